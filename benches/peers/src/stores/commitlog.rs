//! commitlog: appends a reused `MessageBuf`, and reads ranges of bytes.

use std::path::Path;

use anyhow::Result;
use commitlog::message::{HEADER_SIZE, MessageBuf, MessageSet as _};
use commitlog::{CommitLog, LogOptions, ReadLimit};

use super::Store;
use crate::measure::Tally;
use crate::rows::Row;

/// The size of each read when iterating. commitlog's default of 8 KiB needs more system calls. From 128 KiB on, glibc
/// would allocate each buffer with `mmap`.
const READ_BYTES: usize = 120 << 10;

pub struct CommitLogStore {
    log: CommitLog,
    batch: MessageBuf,
    /// The stored size of each record. Reads are limited in bytes, not in records, so knowing this size lets commitlog
    /// read exactly the records needed.
    message_bytes: usize,
}

impl CommitLogStore {
    fn read(&self, start: usize, records: usize) -> Result<MessageBuf> {
        // The extra byte is needed to read the last message of the log.
        Ok(self.log.read(start as u64, ReadLimit::max_bytes(records * self.message_bytes + 1))?)
    }
}

impl Store for CommitLogStore {
    fn exclusion(row: &Row) -> Option<&'static str> {
        row.is_durable().then_some("its `flush` does not sync the log file")
    }

    fn open(directory: &Path, row: &Row) -> Result<Self> {
        let log = CommitLog::new(LogOptions::new(directory))?;
        Ok(Self { log, batch: MessageBuf::default(), message_bytes: HEADER_SIZE + row.record_bytes })
    }

    fn append(&mut self, records: &mut [Vec<u8>]) -> Result<()> {
        self.batch.clear();
        for record in &*records {
            self.batch.push(record).map_err(|error| anyhow::anyhow!("{error:?}"))?;
        }
        self.log.append(&mut self.batch)?;
        Ok(())
    }

    fn iterate(&self, tally: &mut Tally) -> Result<()> {
        let mut start = 0;
        while (start as u64) < self.log.next_offset() {
            let messages = self.read(start, READ_BYTES / self.message_bytes)?;
            messages.iter().for_each(|message| tally.add(message.payload()));
            start += messages.len();
        }
        Ok(())
    }

    fn reverse(&self, tally: &mut Tally) -> Result<()> {
        let mut end = usize::try_from(self.log.next_offset())?;
        while end > 0 {
            let start = end.saturating_sub(READ_BYTES / self.message_bytes);
            let messages = self.read(start, end - start)?;
            messages.iter().collect::<Vec<_>>().iter().rev().for_each(|message| tally.add(message.payload()));
            end = start;
        }
        Ok(())
    }

    fn get(&self, number: usize, tally: &mut Tally) -> Result<()> {
        self.read(number, 1)?.iter().for_each(|message| tally.add(message.payload()));
        Ok(())
    }
}
