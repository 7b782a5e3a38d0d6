//! Consistency checks: batch order and offset ranges, indexes against the log, and leader epochs against their
//! checkpoint.

use std::ops::Range;
use std::path::Path;

use taffrail::record::{Batch, BatchHeader, ControlRecord};
use taffrail::segment::{AbortedTransaction, IndexEntry, TimeIndex, TimeIndexEntry, TxnIndex};
use taffrail::types::{LeaderEpoch, ProducerId};
use taffrail::{Offset, OffsetIndex, Result, Timestamp};

use super::Event;
use super::directory::{PartitionFiles, SegmentFile, read_file};

/// The next offset and the leader epoch after the batches checked so far.
#[derive(Clone, Copy)]
pub(super) struct LogEnd {
    next_offset: Offset,
    epoch: Option<LeaderEpoch>,
}

/// The properties of a batch that index entries are checked against.
struct BatchSummary {
    position: u64,
    last_offset: Offset,
    max_timestamp: Option<Timestamp>,
    /// The producer id, if this batch is an abort marker.
    aborted_producer: Option<ProducerId>,
}

/// Checks one segment, batch by batch.
pub(super) struct SegmentChecker<'c> {
    segment: &'c SegmentFile,
    /// The base offset of the next segment, or `None` if this is the last one.
    next_base: Option<Offset>,
    files: &'c PartitionFiles,
    end: Option<LogEnd>,
    batches: Vec<BatchSummary>,
    is_corrupt: bool,
    pub(super) problems: Vec<String>,
}

impl<'c> SegmentChecker<'c> {
    pub(super) fn new(
        segment: &'c SegmentFile,
        next_base: Option<Offset>,
        files: &'c PartitionFiles,
        end: Option<LogEnd>,
    ) -> Self {
        Self { segment, next_base, files, end, batches: Vec::new(), is_corrupt: false, problems: Vec::new() }
    }

    /// Returns the state from which to check the next segment.
    pub(super) fn finish(self) -> LogEnd {
        self.end.unwrap_or(LogEnd { next_offset: self.segment.base, epoch: None })
    }

    pub(super) fn report(&mut self, position: u64, message: &str) {
        self.problems.push(format!("{} at byte {position}: {message}", self.segment.name));
    }

    pub(super) fn report_corruption(&mut self, bytes: &Range<u64>, reason: &str) {
        self.is_corrupt = true;
        self.report(bytes.start, &format!("{} bytes are corrupt: {reason}", bytes.end - bytes.start));
    }

    /// Checks trailing zeros. Only the active segment of an unclosed partition may have them.
    pub(super) fn check_preallocation(&mut self, bytes: &Range<u64>) {
        if self.next_base.is_some() || self.files.is_clean {
            self.report(bytes.start, &format!("{} zeros at the end of a closed segment", bytes.end - bytes.start));
        }
    }

    pub(super) fn check_batch(&mut self, position: u64, batch: &Batch<'_>) {
        self.check_header(position, batch.header());
        if let (Some(ControlRecord::Abort { .. }), Some(summary)) = (batch.control(), self.batches.last_mut()) {
            summary.aborted_producer = batch.header().producer_id();
        }
    }

    pub(super) fn check_header(&mut self, position: u64, header: &BatchHeader) {
        let (base, epoch) = (header.base_offset(), header.leader_epoch());
        if base < self.segment.base || self.next_base.is_some_and(|next| header.last_offset() >= next) {
            self.report(
                position,
                &format!("offsets {base} to {} are outside this segment's range", header.last_offset()),
            );
        }
        if let Some(end) = self.end {
            if base < end.next_offset {
                self.report(position, &format!("offset {base} is out of order, expected at least {}", end.next_offset));
            }
            if epoch < end.epoch {
                self.report(
                    position,
                    &format!("leader epoch {epoch:?} is lower than the previous epoch {:?}", end.epoch),
                );
            }
        }
        let expected = self.files.epochs.epoch_for_offset(base);
        if expected.is_some() && epoch.is_some() && epoch != expected {
            self.report(position, &format!("leader epoch is {epoch:?}, but the checkpoint has {expected:?}"));
        }
        self.end = Some(LogEnd { next_offset: header.next_offset(), epoch });
        let (last_offset, max_timestamp) = (header.last_offset(), header.max_timestamp());
        self.batches.push(BatchSummary { position, last_offset, max_timestamp, aborted_producer: None });
    }

    /// Reads the segment's indexes and checks them against its batches.
    pub(super) fn check_indexes(&mut self, directory: &Path) -> Result<Event<'static>> {
        let base = self.segment.base;
        let offsets = self.read_index(directory, "index", |bytes| OffsetIndex::from_bytes(base, bytes))?;
        let times = self.read_index(directory, "timeindex", |bytes| TimeIndex::from_bytes(base, bytes))?;
        let aborted = self.read_index(directory, "txnindex", |bytes| TxnIndex::from_bytes(base, bytes))?;
        let offsets = offsets.map(|index| index.entries()).unwrap_or_default();
        let times = times.map(|index| index.entries()).unwrap_or_default();
        let aborted = aborted.map(|index| index.entries()).unwrap_or_default();
        if !self.is_corrupt {
            for entry in &offsets {
                self.check_offset_entry(*entry);
            }
            for entry in &times {
                self.check_time_entry(*entry);
            }
            for entry in &aborted {
                self.check_txn_entry(*entry);
            }
        }
        Ok(Event::Indexes { offsets, times, aborted })
    }

    /// Reads an index file. A closed segment must have an offset index and a time index; the transaction index is
    /// optional.
    fn read_index<I>(
        &mut self,
        directory: &Path,
        extension: &str,
        parse: impl FnOnce(&[u8]) -> std::result::Result<I, taffrail::error::Corruption>,
    ) -> Result<Option<I>> {
        let name = Path::new(&self.segment.name).with_extension(extension);
        let path = directory.join(&name);
        let is_closed = self.next_base.is_some() || self.files.is_clean;
        if !path.exists() {
            if is_closed && extension != "txnindex" {
                self.problems.push(format!("{} is missing", name.display()));
            }
            return Ok(None);
        }
        match parse(&read_file(&path)?) {
            Ok(index) => Ok(Some(index)),
            Err(reason) => {
                self.problems.push(format!("{}: {reason}", name.display()));
                Ok(None)
            }
        }
    }

    fn report_index_problem(&mut self, extension: &str, message: &str) {
        self.problems.push(format!("{}: {message}", Path::new(&self.segment.name).with_extension(extension).display()));
    }

    /// Checks that a batch starts at the entry's position, and that the entry's offset ends that batch or a later one.
    /// One entry can cover several batches that were appended together.
    fn check_offset_entry(&mut self, entry: IndexEntry) {
        let index = self.batches.partition_point(|batch| batch.position < entry.position);
        let points_to_batch = self
            .batches
            .get(index)
            .is_some_and(|batch| batch.position == entry.position && batch.last_offset <= entry.offset);
        if !points_to_batch || self.batches.binary_search_by_key(&entry.offset, |batch| batch.last_offset).is_err() {
            self.report_index_problem(
                "index",
                &format!("no batch matches offset {} at byte {}", entry.offset, entry.position),
            );
        }
    }

    /// Checks that the entry's timestamp is the maximum up to its offset.
    fn check_time_entry(&mut self, entry: TimeIndexEntry) {
        let count = self.batches.partition_point(|batch| batch.last_offset <= entry.offset);
        let max_timestamp = self.batches[..count].iter().filter_map(|batch| batch.max_timestamp).max();
        if max_timestamp != Some(entry.timestamp) {
            let message = format!(
                "max timestamp up to offset {} is {} in the index, but {max_timestamp:?} in the log",
                entry.offset, entry.timestamp
            );
            self.report_index_problem("timeindex", &message);
        }
    }

    /// Checks that the entry's last offset holds an abort marker for its producer.
    fn check_txn_entry(&mut self, entry: AbortedTransaction) {
        let marker = self.batches.binary_search_by_key(&entry.last_offset, |batch| batch.last_offset);
        if !marker.is_ok_and(|index| self.batches[index].aborted_producer == Some(entry.producer_id)) {
            let message = format!("no abort marker at offset {} for {:?}", entry.last_offset, entry.producer_id);
            self.report_index_problem("txnindex", &message);
        }
    }
}
