//! The model of what a group member's application has processed, and so of the offsets that a commit may store.

use std::collections::BTreeMap;

/// The offsets from `min` to `max`, which all stand for the same progress.
///
/// Suppose that record 4 is processed, 5 and 6 are transaction markers, and record 7 is not processed. A commit may
/// then store 5, 6 or 7.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct OffsetSpan {
    pub(super) min: u64,
    pub(super) max: u64,
}

impl OffsetSpan {
    pub(super) const fn exactly(offset: u64) -> Self {
        Self { min: offset, max: offset }
    }

    /// Returns the only offset, or `None` if there are several.
    pub(super) const fn exact(self) -> Option<u64> {
        if self.min == self.max { Some(self.min) } else { None }
    }

    pub(super) fn contains(self, offset: u64) -> bool {
        (self.min..=self.max).contains(&offset)
    }
}

/// The records of one partition that a member has received since its last seek or assignment, and has not processed.
#[derive(Clone, Debug, Default)]
pub(super) struct Progress {
    /// The position before the records that the next poll or commit confirms. In a transaction, only the commit does.
    pub(super) unconfirmed: Option<OffsetSpan>,
    /// The pending records that are not done, by their id. Ids increase in the order of delivery.
    pub(super) unfinished: BTreeMap<u64, UnfinishedRecord>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct UnfinishedRecord {
    pub(super) serial: u64,
    pub(super) offset: u64,
    /// The position before the record.
    pub(super) start: OffsetSpan,
    pub(super) is_dropped: bool,
}

impl Progress {
    /// Returns the position before the first unprocessed record, or `None` if all records are processed.
    pub(super) fn unprocessed_start(&self) -> Option<OffsetSpan> {
        self.first_unfinished().map(|record| record.start).or(self.unconfirmed)
    }

    pub(super) fn first_unfinished(&self) -> Option<UnfinishedRecord> {
        self.unfinished.values().next().copied()
    }

    pub(super) fn has_dropped_record(&self) -> bool {
        self.unfinished.values().any(|record| record.is_dropped)
    }
}
