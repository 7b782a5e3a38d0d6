//! wal-db: a single file. It has no batches, so each record is a separate append, and only the last one syncs.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use wal_db::{Lsn, Wal};

use super::{FORWARDS_ONLY, SINGLE_LOG, Store};
use crate::measure::Tally;
use crate::rows::{Operation, Row};

#[derive(Clone)]
pub struct WalDbStore {
    wal: Arc<Wal>,
    is_durable: bool,
    /// wal-db has no index, so in `get` rows the application keeps the position of each record.
    positions: Option<Vec<Lsn>>,
}

impl Store for WalDbStore {
    fn exclusion(row: &Row) -> Option<&'static str> {
        if row.operation == Operation::Reverse { Some(FORWARDS_ONLY) } else { (row.logs > 1).then_some(SINGLE_LOG) }
    }

    fn open(directory: &Path, row: &Row) -> Result<Self> {
        fs::create_dir_all(directory)?;
        let wal = Arc::new(Wal::open(directory.join("wal"))?);
        Ok(Self { wal, is_durable: row.is_durable(), positions: (row.operation == Operation::Get).then(Vec::new) })
    }

    fn reopen(self, directory: &Path, row: &Row) -> Result<Self> {
        drop(self.wal);
        Ok(Self { positions: self.positions, ..Self::open(directory, row)? })
    }

    fn share(&self, _thread: usize) -> Result<Self> {
        Ok(self.clone())
    }

    fn append(&mut self, records: &mut [Vec<u8>]) -> Result<()> {
        for (index, record) in records.iter().enumerate() {
            let syncs = self.is_durable && index + 1 == records.len();
            let position = if syncs { self.wal.append_and_sync(record)? } else { self.wal.append(record)? };
            if let Some(positions) = &mut self.positions {
                positions.push(position);
            }
        }
        Ok(())
    }

    fn iterate(&self, tally: &mut Tally) -> Result<()> {
        for record in self.wal.iter()? {
            tally.add(record?.data());
        }
        Ok(())
    }

    fn get(&self, number: usize, tally: &mut Tally) -> Result<()> {
        let position = self.positions.as_ref().context("no positions were kept")?[number];
        tally.add(self.wal.iter_from(position)?.next().context("missing record")??.data());
        Ok(())
    }
}
