//! The raw loop: one file, in which each record follows its checksum. It has no index, because all records have one
//! size, and no recovery. It shows how fast any library can be that passes verified records through system calls.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::{Arc, Mutex};

use anyhow::{Context as _, Result, ensure};
use support::raw::crc;

use super::Store;
use crate::measure::Tally;
use crate::rows::Row;

const CHECKSUM_BYTES: usize = 8;
/// A scan reads about this much at a time.
const CHUNK_BYTES: usize = 1 << 20;

#[derive(Clone)]
pub struct RawStore {
    row: Row,
    /// One for each log.
    files: Arc<[File]>,
    /// The length up to which the first file is synced. The lock lets waiting threads share the next sync.
    synced: Arc<Mutex<u64>>,
    buffer: Vec<u8>,
}

impl RawStore {
    fn entry_bytes(&self) -> usize {
        CHECKSUM_BYTES + self.row.record_bytes
    }

    fn sync(&self) -> Result<()> {
        if self.row.threads == 1 {
            return Ok(self.files.iter().try_for_each(File::sync_data)?);
        }
        let file = &self.files[0];
        let written = file.metadata()?.len();
        let mut synced = self.synced.lock().expect("a writer panicked");
        if *synced < written {
            let len = file.metadata()?.len();
            file.sync_data()?;
            *synced = len;
        }
        Ok(())
    }

    /// Calls `visit` with each chunk of the file whose first record is one of `firsts`.
    fn scan(&self, firsts: impl Iterator<Item = usize>, mut visit: impl FnMut(&[u8]) -> Result<()>) -> Result<()> {
        let mut chunk = Vec::new();
        for first in firsts {
            chunk.resize(self.chunk_records().min(self.row.records - first) * self.entry_bytes(), 0);
            self.files[0].read_exact_at(&mut chunk, (first * self.entry_bytes()) as u64)?;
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
        (row.maps_writes || row.maps_reads || row.preallocates).then_some("it uses only plain reads and writes")
    }

    fn open(directory: &Path, row: &Row) -> Result<Self> {
        fs::create_dir_all(directory)?;
        let open =
            |log: usize| File::options().read(true).append(true).create(true).open(directory.join(log.to_string()));
        let files = (0..row.logs).map(open).collect::<Result<_, _>>()?;
        Ok(Self { row: *row, files, synced: Arc::default(), buffer: Vec::new() })
    }

    fn share(&self, _thread: usize) -> Result<Self> {
        Ok(self.clone())
    }

    fn append(&mut self, records: &mut [Vec<u8>]) -> Result<()> {
        for (records, mut file) in records.chunks(records.len() / self.files.len()).zip(self.files.iter()) {
            self.buffer.clear();
            for record in records {
                self.buffer.extend_from_slice(&crc(record).to_le_bytes());
                self.buffer.extend_from_slice(record);
            }
            file.write_all(&self.buffer)?;
        }
        if self.row.is_durable() { self.sync() } else { Ok(()) }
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
        self.files[0].read_exact_at(&mut entry, (number * self.entry_bytes()) as u64)?;
        add_verified(&entry, tally)
    }
}
