//! The model of what a group member's application has processed, and so of the offsets that a commit may store.

use std::collections::BTreeSet;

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

/// What a member has fetched from one partition since its last seek or assignment. See `handlers` for pending records.
#[derive(Clone, Debug, Default)]
pub(super) struct Progress {
    /// The position before the records that the next poll or commit confirms. In a transaction, only the commit does.
    pub(super) unconfirmed: Option<OffsetSpan>,
    /// Set during a poll that has moved back to an unfinished record. It is the lowest offset that it may have chosen.
    pub(super) earliest_start: Option<u64>,
    /// The offsets that the consumer may have read when it had no room for their records. It keeps such records in
    /// memory, and so can return them after compaction has removed them.
    pub(super) read_ahead: BTreeSet<u64>,
}
