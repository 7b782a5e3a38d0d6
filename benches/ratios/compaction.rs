//! Compares compaction with a baseline that reads a file of the same size, checksums it (CRC-32C), writes half of it to
//! a new file, and syncs.
//!
//! Records have 16-byte keys and 1 KiB values. Each key occurs twice, so half of the records are removed. Throughput is
//! measured in input bytes. Unlike the baseline, compaction reads the retained records twice and its time includes
//! deleting the old files. Recreating the log is not timed.

use std::fs::{self, File};
use std::hint::black_box;
use std::io::Write as _;
use std::path::Path;
use std::time::Instant;

use anyhow::Result;
use support::raw::crc;
use taffrail::config::{CleanupPolicy, Durability};
use taffrail::{BatchBuilder, Partition, PartitionConfig, Record};

use crate::data::{RECORD_BYTES, RecordSource};
use crate::measure::Workload;
use crate::positional::FileExt as _;
use crate::raw::BLOCK_BYTES;

/// The name of this benchmark's row in the output table.
pub(crate) const NAME: &str = "compact 1 KiB";
const CONFIG: PartitionConfig =
    PartitionConfig::new().durability(Durability::Os).cleanup_policy(CleanupPolicy::Compact).segment_bytes(1 << 30);

/// Returns the log size in bytes, and a workload that recreates and compacts the log.
pub(crate) fn subject(directory: &Path, records: usize) -> Result<(usize, Workload)> {
    let path = directory.join("compacted-0");
    let log_bytes = create_partition(&path, records)?.stats().bytes.try_into()?;
    let workload = move || {
        let _ = fs::remove_dir_all(&path);
        let partition = create_partition(&path, records)?;
        let started = Instant::now();
        let report = partition.compact_all()?;
        let elapsed = started.elapsed();
        assert_eq!(report.records_dropped, records as u64 / 2);
        Ok(elapsed)
    };
    Ok((log_bytes, Box::new(workload)))
}

/// Returns the memory that the cleaner's key-to-offset map uses per key, in bytes.
pub(crate) fn bytes_per_key(records: usize) -> Result<f64> {
    let directory = tempfile::TempDir::new()?;
    let partition = create_partition(&directory.path().join("keys-0"), records)?;
    let report = partition.compact_all()?;
    Ok(report.map_bytes as f64 / report.keys as f64)
}

fn create_partition(path: &Path, records: usize) -> Result<Partition> {
    let partition = Partition::open(path, CONFIG)?;
    let mut source = RecordSource::new(RECORD_BYTES);
    let mut batch = BatchBuilder::new();
    for index in 0..records {
        let key = format!("{:016}", index % (records / 2));
        batch.push(&Record::new(source.next_record()).key(&key))?;
        if batch.len() == 100 || index + 1 == records {
            let _append = partition.append(&mut batch)?;
        }
    }
    partition.roll()?;
    partition.sync()?;
    Ok(partition)
}

/// Reads and checksums a file of `bytes` bytes, writes every other block to a new file, and syncs it.
pub(crate) fn baseline(directory: &Path, bytes: usize) -> Result<Workload> {
    let from = directory.join("raw-from");
    let to = directory.join("raw-to");
    let blocks = bytes.div_ceil(BLOCK_BYTES);
    let mut file = File::create_new(&from)?;
    for index in 0..blocks {
        file.write_all(&vec![u8::try_from(index % 251)?; BLOCK_BYTES])?;
    }
    file.sync_all()?;
    let mut buffer = vec![0; BLOCK_BYTES];
    Ok(Box::new(move || {
        let _ = fs::remove_file(&to);
        let started = Instant::now();
        let file = File::open(&from)?;
        let mut out = File::create_new(&to)?;
        for index in 0..blocks {
            file.read_exact_at(&mut buffer, (index * BLOCK_BYTES) as u64)?;
            black_box(crc(&buffer));
            if index % 2 == 1 {
                out.write_all(&buffer)?;
            }
        }
        out.sync_data()?;
        Ok(started.elapsed())
    }))
}
