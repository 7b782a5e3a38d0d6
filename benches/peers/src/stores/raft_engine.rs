//! raft-engine: one Raft group per log, and one `LogBatch` per append.
//!
//! A group must have a single writer, so each thread has its own. All groups share one file.

use std::fs::{self, File};
use std::mem;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use protobuf::well_known_types::BytesValue;
use raft_engine::{Config, Engine, LogBatch, MessageExt, ReadableSize};

use super::Store;
use crate::measure::{Tally, record_number};
use crate::rows::Row;

/// The number of entries per read when iterating.
const READ_ENTRIES: u64 = 100;
/// The size of raft-engine's files in the benchmarks that sync. The default of 128 MiB would only make the preparation
/// slower.
const RECYCLED_FILE_SIZE: ReadableSize = ReadableSize::mb(16);

/// The smallest possible entry type: a message with only the record, which contains its own index.
#[derive(Clone)]
struct Entries;

impl MessageExt for Entries {
    type Entry = BytesValue;

    fn index(entry: &BytesValue) -> u64 {
        record_number(&entry.value) + 1
    }
}

pub struct RaftEngineStore {
    engine: Arc<Engine>,
    first_group: u64,
    row: Row,
    batch: LogBatch,
    entries: Vec<BytesValue>,
}

impl RaftEngineStore {
    fn new(engine: Arc<Engine>, first_group: u64, row: Row) -> Self {
        let entries = vec![BytesValue::new(); row.batch_records / row.logs];
        Self { engine, first_group, row, batch: LogBatch::default(), entries }
    }

    /// Exchanges the buffers of `records` and of the entries, so that raft-engine does not pay for an extra copy.
    fn swap_entries(&mut self, records: &mut [Vec<u8>]) {
        self.entries.iter_mut().zip(records).for_each(|(entry, record)| mem::swap(&mut entry.value, record));
    }

    /// Reads the entries in windows that start at `starts`, and calls `visit` with each window.
    fn read(&self, starts: impl Iterator<Item = u64>, mut visit: impl FnMut(&[BytesValue])) -> Result<()> {
        let mut entries = Vec::new();
        for start in starts {
            entries.clear();
            self.engine.fetch_entries_to::<Entries>(
                self.first_group,
                start,
                start + READ_ENTRIES,
                None,
                &mut entries,
            )?;
            visit(&entries);
        }
        Ok(())
    }

    fn window_starts(&self) -> impl DoubleEndedIterator<Item = u64> {
        (0..self.row.records as u64 / READ_ENTRIES).map(|window| window * READ_ENTRIES + 1)
    }
}

/// Opens an engine in the state that it reaches in long use, where it overwrites recycled files. That makes its syncs
/// faster. The first file is never a recycled one, so this function fills it, which moves the engine on to a recycled
/// file.
fn open_with_recycled_files(config: Config, row: &Row) -> Result<Engine> {
    let directory = config.dir.clone();
    let engine = Engine::open(Config {
        target_file_size: RECYCLED_FILE_SIZE,
        prefill_for_recycle: true,
        prefill_limit: Some(ReadableSize(row.payload_bytes() as u64 * 11 / 10 + RECYCLED_FILE_SIZE.0)),
        ..config
    })?;
    for size in [usize::try_from(RECYCLED_FILE_SIZE.0)?, 8] {
        let mut batch = LogBatch::default();
        batch.add_entries::<Entries>(u64::MAX, &[BytesValue { value: vec![0; size], ..BytesValue::new() }])?;
        engine.write(&mut batch, /* sync */ true)?;
    }
    for entry in fs::read_dir(directory)? {
        File::open(entry?.path())?.sync_all()?;
    }
    Ok(engine)
}

impl Store for RaftEngineStore {
    fn open(directory: &Path, row: &Row) -> Result<Self> {
        let dir = directory.to_str().context("the directory name is not UTF-8")?.to_owned();
        // The records are random, so compressing them would only take time.
        let config = Config { dir, batch_compression_threshold: ReadableSize(0), ..Config::default() };
        let recycles = row.is_durable() && !row.is_first_fill;
        let engine = if recycles { open_with_recycled_files(config, row)? } else { Engine::open(config)? };
        Ok(Self::new(Arc::new(engine), 0, *row))
    }

    fn share(&self, thread: usize) -> Result<Self> {
        Ok(Self::new(Arc::clone(&self.engine), thread as u64, self.row))
    }

    fn append(&mut self, records: &mut [Vec<u8>]) -> Result<()> {
        for (records, group) in records.chunks_mut(self.entries.len()).zip(self.first_group..) {
            self.swap_entries(records);
            self.batch.add_entries::<Entries>(group, &self.entries)?;
            self.swap_entries(records);
        }
        self.engine.write(&mut self.batch, self.row.is_durable())?;
        Ok(())
    }

    fn iterate(&self, tally: &mut Tally) -> Result<()> {
        self.read(self.window_starts(), |entries| entries.iter().for_each(|entry| tally.add(&entry.value)))
    }

    fn reverse(&self, tally: &mut Tally) -> Result<()> {
        self.read(self.window_starts().rev(), |entries| entries.iter().rev().for_each(|entry| tally.add(&entry.value)))
    }

    fn get(&self, number: usize, tally: &mut Tally) -> Result<()> {
        let entry = self.engine.get_entry::<Entries>(self.first_group, number as u64 + 1)?;
        tally.add(&entry.context("missing record")?.value);
        Ok(())
    }
}
