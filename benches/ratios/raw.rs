//! Single-threaded baselines that use a plain file efficiently.
//!
//! - Append: copies records into a buffer, checksums it (CRC-32C), and writes it with one `write`. The buffer has the
//!   size of taffrail's batch.
//! - Scan: touches every byte of the file, either memory-mapped or read with `pread` into a reused buffer of taffrail's
//!   read size.
//! - Checksum: reads the file in 1 MiB blocks and checksums each block.

use std::fs::File;
use std::hint::black_box;
use std::io::Write as _;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Result;
use support::raw::crc;

use crate::data::{AppendParams, RecordSource, batch_bytes, touch};
use crate::measure::Workload;
use crate::positional::FileExt as _;

/// The size of a buffered read.
pub(crate) const BLOCK_BYTES: usize = 1 << 20;

/// A buffer for consecutive records, with the size of the equivalent batch including its framing.
pub(crate) struct Block {
    bytes: Vec<u8>,
    record_bytes: usize,
}

impl Block {
    pub(crate) fn new(record_bytes: usize, batch_records: usize) -> Self {
        Self { bytes: vec![0; batch_bytes(record_bytes, batch_records)], record_bytes }
    }

    /// Copies in as many records as fit, and checksums the block.
    #[inline]
    pub(crate) fn fill(&mut self, source: &mut RecordSource) -> &[u8] {
        for slot in self.bytes.chunks_exact_mut(self.record_bytes) {
            slot.copy_from_slice(source.next_record());
        }
        // As in a batch header, the checksum is at bytes 17..21 and covers everything after it.
        let sum = crc(&self.bytes[21..]);
        self.bytes[17..21].copy_from_slice(&sum.to_be_bytes()[4..]);
        &self.bytes
    }
}

/// Appends to a new file. Removing the file is not timed.
pub(crate) fn append(params: AppendParams) -> Result<Duration> {
    let mut source = RecordSource::new(params.record_bytes);
    let mut block = Block::new(params.record_bytes, params.batch_records);
    let directory = tempfile::tempdir()?;
    let mut file = File::create_new(directory.path().join("raw"))?;
    let started = Instant::now();
    for _ in 0..params.batches {
        file.write_all(block.fill(&mut source))?;
    }
    Ok(started.elapsed())
}

/// Touches every byte of the mapped file. The mapping is created once and warmed up by the first run.
pub(crate) fn scan_mapped(path: &Path) -> Result<Workload> {
    let file = File::open(path)?;
    // SAFETY: the file is in a directory private to this run, and is not modified while it is mapped.
    let map = unsafe { memmap2::Mmap::map(&file) }?;
    Ok(Box::new(move || {
        let started = Instant::now();
        black_box(touch(&map));
        Ok(started.elapsed())
    }))
}

/// Reads the file in blocks into one buffer, and calls `visit` for each.
pub(crate) fn read_blocks(path: &Path, mut visit: impl FnMut(&[u8]) -> u64 + 'static) -> Workload {
    let path = path.to_owned();
    let mut buffer = vec![0; BLOCK_BYTES];
    Box::new(move || {
        let started = Instant::now();
        let file = File::open(&path)?;
        let mut position = 0;
        loop {
            let count = file.read_at(&mut buffer, position)?;
            if count == 0 {
                return Ok(started.elapsed());
            }
            black_box(visit(&buffer[..count]));
            position += count as u64;
        }
    })
}
