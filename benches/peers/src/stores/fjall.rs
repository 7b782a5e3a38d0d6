//! fjall: one keyspace per log, with big-endian sequence numbers as keys.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result};
use fjall::{Database, Keyspace, KeyspaceCreateOptions, OwnedWriteBatch, PersistMode};

use super::Store;
use crate::measure::Tally;
use crate::rows::Row;

/// fjall recommends a cache that holds the whole data set, if that fits in memory.
const CACHE_BYTES: u64 = 1 << 30;

#[derive(Clone)]
pub struct FjallStore {
    keyspaces: Vec<Keyspace>,
    database: Database,
    next_key: Arc<AtomicU64>,
    mode: PersistMode,
}

impl Store for FjallStore {
    fn open(directory: &Path, row: &Row) -> Result<Self> {
        let database = Database::builder(directory).cache_size(CACHE_BYTES).open()?;
        // No row looks up a missing key, so the last level needs no Bloom filters.
        let options = || KeyspaceCreateOptions::default().expect_point_read_hits(true);
        let keyspaces = (0..row.logs).map(|log| database.keyspace(&format!("log-{log}"), options));
        let keyspaces = keyspaces.collect::<Result<_, _>>()?;
        let mode = if row.is_durable() { PersistMode::SyncData } else { PersistMode::Buffer };
        Ok(Self { keyspaces, database, next_key: Arc::default(), mode })
    }

    fn share(&self, _thread: usize) -> Result<Self> {
        Ok(self.clone())
    }

    fn append(&mut self, records: &mut [Vec<u8>]) -> Result<()> {
        let records_per_log = records.len() / self.keyspaces.len();
        let first_key = self.next_key.fetch_add(records_per_log as u64, Ordering::Relaxed);
        if let [record] = &*records {
            // With separate calls, one thread's sync can cover the records of the others.
            self.keyspaces[0].insert(first_key.to_be_bytes(), record.as_slice())?;
            if self.mode != PersistMode::Buffer {
                self.database.persist(self.mode)?;
            }
            return Ok(());
        }
        let mut batch = OwnedWriteBatch::with_capacity(self.database.clone(), records.len());
        for (records, keyspace) in records.chunks(records_per_log).zip(&self.keyspaces) {
            for (record, key) in records.iter().zip(first_key..) {
                batch.insert(keyspace, key.to_be_bytes(), record.as_slice());
            }
        }
        Ok(batch.durability(Some(self.mode)).commit()?)
    }

    fn settle(&mut self) -> Result<()> {
        while self.keyspaces[0].sealed_memtable_count() + self.database.active_compactions() > 0 {
            thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    }

    fn iterate(&self, tally: &mut Tally) -> Result<()> {
        for entry in self.keyspaces[0].iter() {
            tally.add(&entry.value()?);
        }
        Ok(())
    }

    fn reverse(&self, tally: &mut Tally) -> Result<()> {
        for entry in self.keyspaces[0].iter().rev() {
            tally.add(&entry.value()?);
        }
        Ok(())
    }

    fn get(&self, number: usize, tally: &mut Tally) -> Result<()> {
        tally.add(&self.keyspaces[0].get((number as u64).to_be_bytes())?.context("missing record")?);
        Ok(())
    }
}
