//! okaywal: one entry per append, with one chunk per record.
//!
//! Checkpoints do nothing, so okaywal discards the records after 768 KiB and reuses its files.

use std::path::Path;

use anyhow::Result;
use okaywal::{LogVoid, WriteAheadLog};

use super::{SINGLE_LOG, Store};
use crate::rows::{Operation, Row};

pub struct OkayWalStore(WriteAheadLog);

impl Store for OkayWalStore {
    fn exclusion(row: &Row) -> Option<&'static str> {
        match row.operation {
            Operation::Append => Some("it always syncs"),
            Operation::DurableAppend if row.is_first_fill && row.logs == 1 => {
                Some("it always fills its files in advance")
            }
            Operation::DurableAppend => (row.logs > 1).then_some(SINGLE_LOG),
            _ => Some("it keeps records only until the next checkpoint"),
        }
    }

    fn open(directory: &Path, _row: &Row) -> Result<Self> {
        Ok(Self(WriteAheadLog::recover(directory, LogVoid)?))
    }

    fn share(&self, _thread: usize) -> Result<Self> {
        Ok(Self(self.0.clone()))
    }

    fn append(&mut self, records: &mut [Vec<u8>]) -> Result<()> {
        let mut entry = self.0.begin_entry()?;
        for record in &*records {
            entry.write_chunk(record)?;
        }
        entry.commit()?;
        Ok(())
    }
}
