//! writeahead: each thread has a `WriteHandle` and blocks on its futures. The API takes ownership of the records.

use std::mem;
use std::path::Path;
use std::sync::Arc;

use anyhow::Result;
use futures_executor::{block_on, block_on_stream};
use writeahead::{RecordID, SimpleFile, WriteAhead, WriteAheadOptions, WriteHandle};

use super::{FORWARDS_ONLY, SINGLE_LOG, Store};
use crate::measure::Tally;
use crate::rows::{Operation, Row};

/// The batch size for filling the log before a read benchmark. Large batches save time because every write syncs, and
/// they do not affect the reads.
const PREPARATION_BATCH_RECORDS: usize = 1000;

#[derive(Clone)]
pub struct WriteAheadStore {
    handle: WriteHandle,
    wal: Arc<WriteAhead<SimpleFile>>,
    is_durable: bool,
    pending: Vec<Vec<u8>>,
    /// writeahead has no index, so for read benchmarks this adapter keeps the position of each record.
    positions: Vec<RecordID>,
}

impl Store for WriteAheadStore {
    fn exclusion(row: &Row) -> Option<&'static str> {
        match row.operation {
            Operation::Append => Some("it always syncs"),
            Operation::Reverse => Some(FORWARDS_ONLY),
            _ => (row.logs > 1).then_some(SINGLE_LOG),
        }
    }

    fn open(directory: &Path, row: &Row) -> Result<Self> {
        let mut wal = WriteAhead::with_options(WriteAheadOptions { log_dir: directory.into(), ..Default::default() });
        wal.start()?;
        let handle = wal.writer()?;
        let is_durable = row.is_durable();
        Ok(Self { handle, wal: Arc::new(wal), is_durable, pending: Vec::new(), positions: Vec::new() })
    }

    fn reopen(self, directory: &Path, row: &Row) -> Result<Self> {
        drop((self.handle, self.wal));
        Ok(Self { positions: self.positions, ..Self::open(directory, row)? })
    }

    fn share(&self, _thread: usize) -> Result<Self> {
        Ok(self.clone())
    }

    fn append(&mut self, records: &mut [Vec<u8>]) -> Result<()> {
        if self.is_durable {
            return block_on(self.handle.write_batch(records.to_vec())).map(drop);
        }
        self.pending.extend_from_slice(records);
        if self.pending.len() < PREPARATION_BATCH_RECORDS { Ok(()) } else { self.settle() }
    }

    fn settle(&mut self) -> Result<()> {
        if !self.pending.is_empty() {
            self.positions.extend(block_on(self.handle.write_batch(mem::take(&mut self.pending)))?);
        }
        Ok(())
    }

    fn iterate(&self, tally: &mut Tally) -> Result<()> {
        for entry in block_on_stream(self.wal.create_stream()?) {
            tally.add(&entry?.1);
        }
        Ok(())
    }

    fn get(&self, number: usize, tally: &mut Tally) -> Result<()> {
        let RecordID { file_id, file_offset } = self.positions[number];
        tally.add(&self.wal.read(file_id, file_offset)?);
        Ok(())
    }
}
