//! The raw loop: one file, in which each record follows its checksum. It has no index, because all records have one
//! size, and no recovery. It shows what the system calls and the checksums cost.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use support::raw::crc;

use super::Store;
use crate::measure::Tally;
use crate::rows::Row;

const CHECKSUM_BYTES: usize = 8;
/// A scan reads about this much at a time.
const CHUNK_BYTES: usize = 1 << 20;

pub struct RawStore {
    row: Row,
    file: File,
    buffer: Vec<u8>,
}

impl RawStore {
    fn entry_bytes(&self) -> usize {
        CHECKSUM_BYTES + self.row.record_bytes
    }

    /// Calls `visit` with each chunk of the file whose first record is one of `firsts`.
    fn scan(&self, firsts: impl Iterator<Item = usize>, mut visit: impl FnMut(&[u8]) -> Result<()>) -> Result<()> {
        let mut chunk = Vec::new();
        for first in firsts {
            chunk.resize(self.chunk_records().min(self.row.records - first) * self.entry_bytes(), 0);
            self.file.read_exact_at(&mut chunk, (first * self.entry_bytes()) as u64)?;
            visit(&chunk)?;
        }
        Ok(())
    }

    fn chunk_records(&self) -> usize {
        CHUNK_BYTES / self.entry_bytes()
    }
}

fn add_verified(entry: &[u8], tally: &mut Tally) -> Result<()> {
    let (checksum, record) = entry.split_first_chunk().context("the entry is too short")?;
    ensure!(crc(record) == u64::from_le_bytes(*checksum), "the checksum does not match");
    tally.add(record);
    Ok(())
}

impl Store for RawStore {
    fn exclusion(row: &Row) -> Option<&'static str> {
        let is_plain = row.threads == 1 && row.logs == 1 && !(row.maps_writes || row.maps_reads || row.preallocates);
        (!is_plain).then_some("it has one thread, one log, and only plain reads and writes")
    }

    fn open(directory: &Path, row: &Row) -> Result<Self> {
        fs::create_dir_all(directory)?;
        let file = File::options().read(true).append(true).create(true).open(directory.join("log"))?;
        Ok(Self { row: *row, file, buffer: Vec::new() })
    }

    fn append(&mut self, records: &mut [Vec<u8>]) -> Result<()> {
        self.buffer.clear();
        for record in records {
            self.buffer.extend_from_slice(&crc(record).to_le_bytes());
            self.buffer.extend_from_slice(record);
        }
        self.file.write_all(&self.buffer)?;
        if self.row.is_durable() {
            self.file.sync_data()?;
        }
        Ok(())
    }

    fn iterate(&self, tally: &mut Tally) -> Result<()> {
        self.scan((0..self.row.records).step_by(self.chunk_records()), |chunk| {
            chunk.chunks(self.entry_bytes()).try_for_each(|entry| add_verified(entry, tally))
        })
    }

    fn reverse(&self, tally: &mut Tally) -> Result<()> {
        self.scan((0..self.row.records).step_by(self.chunk_records()).rev(), |chunk| {
            chunk.rchunks(self.entry_bytes()).try_for_each(|entry| add_verified(entry, tally))
        })
    }

    fn get(&self, number: usize, tally: &mut Tally) -> Result<()> {
        let mut entry = vec![0; self.entry_bytes()];
        self.file.read_exact_at(&mut entry, (number * self.entry_bytes()) as u64)?;
        add_verified(&entry, tally)
    }
}
