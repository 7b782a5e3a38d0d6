//! A simplified partition log for the replication conformance suite. It has offsets and leader epochs, but no files or
//! record contents.

use crate::cluster::replication::LogView;
use crate::partition::metadata::leader_epochs::LeaderEpochCache;
use crate::types::{LeaderEpoch, Offset};

/// A record's offset and leader epoch, which together identify it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct ModelRecord {
    offset: Offset,
    epoch: LeaderEpoch,
}

#[derive(Default)]
pub(super) struct ModelLog {
    start: Offset,
    durable_offset: Offset,
    high_watermark: Offset,
    records: Vec<ModelRecord>,
    epochs: LeaderEpochCache,
}

impl ModelLog {
    pub(super) fn starting_at(start: Offset) -> Self {
        Self { start, durable_offset: start, high_watermark: start, ..Self::default() }
    }

    pub(super) fn view(&self) -> LogView<'_> {
        LogView {
            log_start_offset: self.start,
            log_end_offset: self.end(),
            durable_offset: self.durable_offset,
            high_watermark: self.high_watermark,
            leader_epochs: self.epochs.entries(),
        }
    }

    pub(super) fn end(&self) -> Offset {
        self.start.plus(self.records.len() as u64)
    }

    /// Returns the records that the log has from `start` up to `end`.
    pub(super) fn read(&self, start: Offset, end: Offset) -> &[ModelRecord] {
        let index = |offset| self.records.partition_point(|record| record.offset < offset);
        self.records.get(index(start)..index(end)).unwrap_or_default()
    }

    /// Returns `true` if both logs reach `end` and agree on the records below it that neither has deleted.
    pub(super) fn matches(&self, other: &Self, end: Offset) -> bool {
        let start = self.start.max(other.start);
        end <= self.end().min(other.end()) && self.read(start, end) == other.read(start, end)
    }

    pub(super) fn begin_epoch(&mut self, epoch: LeaderEpoch) {
        self.epochs.assign(epoch, self.end());
    }

    pub(super) fn append(&mut self, epoch: LeaderEpoch) {
        self.begin_epoch(epoch);
        self.records.push(ModelRecord { offset: self.end(), epoch });
    }

    pub(super) fn extend(&mut self, records: &[ModelRecord]) {
        for record in records {
            self.append(record.epoch);
        }
    }

    pub(super) fn sync(&mut self) {
        self.durable_offset = self.end();
    }

    pub(super) fn truncate(&mut self, offset: Offset) {
        self.records.retain(|record| record.offset < offset);
        self.start = self.start.min(offset);
        self.durable_offset = self.durable_offset.min(offset);
        self.high_watermark = self.high_watermark.min(offset);
        self.epochs.truncate_from_end(self.end());
    }

    /// Loses the unsynced records and the high watermark.
    pub(super) fn lose_power(&mut self) {
        self.truncate(self.durable_offset);
        self.high_watermark = self.start;
    }

    pub(super) fn advance_high_watermark(&mut self, offset: Offset) {
        self.high_watermark = self.high_watermark.max(offset.min(self.durable_offset));
    }

    pub(super) fn advance_start(&mut self, offset: Offset) {
        self.start = self.start.max(offset.min(self.high_watermark));
        self.records.retain(|record| record.offset >= self.start);
        self.epochs.truncate_from_start(self.start);
    }
}
