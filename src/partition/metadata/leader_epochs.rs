//! Maps leader epochs to their start offsets. Replicas compare these maps to find where their logs diverge (KIP-101).
//!
//! ```text
//!  epochs   2@6        3@8                 5@20              log end 30
//!  offsets  6 7        8 … 19              20 … 29
//! ```
//!
//! Here `2@6` means that epoch 2 starts at offset 6. Epochs are non-negative, and both epochs and start offsets are
//! strictly increasing. An epoch ends where the next one starts, and the latest ends at the log end offset. Offsets
//! below the first entry have no known epoch.

use crate::error::Corruption;
use crate::types::{LeaderEpoch, Offset};

/// The leader epochs of a partition and their start offsets (Kafka: `LeaderEpochFileCache`, stored in
/// `leader-epoch-checkpoint`).
///
/// ```
/// use taffrail::partition::LeaderEpochCache;
/// use taffrail::types::LeaderEpoch;
/// use taffrail::Offset;
/// let mut epochs = LeaderEpochCache::new();
/// epochs.assign(LeaderEpoch(2), Offset(6));
/// epochs.assign(LeaderEpoch(5), Offset(20));
/// assert_eq!(epochs.epoch_for_offset(Offset(19)), Some(LeaderEpoch(2)));
/// assert_eq!(epochs.end_offset_for(LeaderEpoch(4), Offset(30)), Some((LeaderEpoch(2), Offset(20))));
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeaderEpochCache {
    entries: Vec<(LeaderEpoch, Offset)>,
}

impl LeaderEpochCache {
    /// Creates an empty cache.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a cache from checkpoint entries.
    ///
    /// # Errors
    ///
    /// Returns [`Corruption::Malformed`] if an epoch is negative, or if epochs or start offsets are not strictly
    /// increasing.
    pub fn from_entries(entries: Vec<(LeaderEpoch, Offset)>) -> Result<Self, Corruption> {
        if let Some((epoch, _)) = entries.iter().find(|(epoch, _)| epoch.0 < 0) {
            return Err(Corruption::Malformed { reason: format!("leader epoch {epoch} is negative") });
        }
        for pair in entries.windows(2) {
            let [(epoch, start), (next, next_start)] = pair else { continue };
            if next <= epoch || next_start <= start {
                let reason = format!(
                    "leader epochs are out of order: epoch {next} at offset {next_start} follows epoch {epoch} \
                     at offset {start}"
                );
                return Err(Corruption::Malformed { reason });
            }
        }
        Ok(Self { entries })
    }

    /// Returns each epoch and its start offset, in ascending order.
    #[must_use]
    pub fn entries(&self) -> &[(LeaderEpoch, Offset)] {
        &self.entries
    }

    /// Returns the latest epoch, if any.
    #[must_use]
    pub fn latest(&self) -> Option<LeaderEpoch> {
        self.entries.last().map(|(epoch, _)| *epoch)
    }

    /// Returns the epoch that contains `offset`, or `None` if `offset` precedes the first entry.
    #[must_use]
    pub fn epoch_for_offset(&self, offset: Offset) -> Option<LeaderEpoch> {
        let next_index = self.entries.partition_point(|(_, start)| *start <= offset);
        let index = next_index.checked_sub(1)?;
        let (epoch, _) = self.entries.get(index)?;
        Some(*epoch)
    }

    /// Records that `epoch` starts at `start`. Returns `true` if the cache changed.
    ///
    /// Does nothing if `epoch` is negative, or if it is already the latest epoch and starts at or before `start`.
    /// Otherwise, entries with an equal or higher epoch or start offset are removed first.
    pub fn assign(&mut self, epoch: LeaderEpoch, start: Offset) -> bool {
        let is_current =
            self.entries.last().is_some_and(|(latest, epoch_start)| *latest == epoch && start >= *epoch_start);
        if is_current || epoch.0 < 0 {
            return false;
        }
        let new_len = self.entries.partition_point(|(other, epoch_start)| *other < epoch && *epoch_start < start);
        self.entries.truncate(new_len);
        self.entries.push((epoch, start));
        true
    }

    /// Removes the epochs that start at or after `end`. Returns `true` if the cache changed.
    pub fn truncate_from_end(&mut self, end: Offset) -> bool {
        let new_len = self.entries.partition_point(|(_, start)| *start < end);
        let changed = new_len < self.entries.len();
        self.entries.truncate(new_len);
        changed
    }

    /// Removes the epochs that end at or before `start`, and makes the epoch that contains `start` begin there. Returns
    /// `true` if the cache changed.
    pub fn truncate_from_start(&mut self, start: Offset) -> bool {
        let next_index = self.entries.partition_point(|(_, epoch_start)| *epoch_start <= start);
        let Some(index) = next_index.checked_sub(1) else { return false };
        let (epoch, previous_start) = self.entries[index];
        let changed = index > 0 || previous_start < start;
        self.entries[index] = (epoch, start);
        self.entries.drain(..index);
        changed
    }

    /// Returns the largest known epoch less than or equal to `requested`, and its end offset. The latest epoch ends at
    /// `log_end`.
    ///
    /// If `requested` precedes all known epochs, returns `requested` and the start offset of the first epoch. Returns
    /// `None` if `requested` is negative or above the latest epoch, or if the cache is empty.
    #[must_use]
    pub fn end_offset_for(&self, requested: LeaderEpoch, log_end: Offset) -> Option<(LeaderEpoch, Offset)> {
        end_offset_for(&self.entries, requested, log_end)
    }
}

/// Implements [`LeaderEpochCache::end_offset_for`] for a slice of strictly increasing entries.
pub(crate) fn end_offset_for(
    entries: &[(LeaderEpoch, Offset)],
    requested: LeaderEpoch,
    log_end: Offset,
) -> Option<(LeaderEpoch, Offset)> {
    if requested.0 < 0 {
        return None;
    }
    if entries.last().is_some_and(|(latest, _)| *latest == requested) {
        return Some((requested, log_end));
    }
    let next_index = entries.partition_point(|(epoch, _)| *epoch <= requested);
    let &(_, next_start) = entries.get(next_index)?;
    if next_index == 0 {
        return Some((requested, next_start));
    }
    let (floor_epoch, _) = entries[next_index - 1];
    Some((floor_epoch, next_start))
}

/// If the log was truncated below a reader's `position`, returns the first offset at which the log differs from what
/// the reader saw (KIP-320). `epoch` is the leader epoch of the last record that the reader saw.
pub(crate) fn divergent_offset(
    entries: &[(LeaderEpoch, Offset)],
    log_end: Offset,
    position: Offset,
    epoch: LeaderEpoch,
) -> Option<Offset> {
    if entries.is_empty() {
        return None;
    }
    let Some((found_epoch, epoch_end)) = end_offset_for(entries, epoch, log_end) else {
        // The reader's epoch is negative or newer than every epoch in this log, so the log lacks its last record.
        return Some(log_end.min(position));
    };
    if found_epoch == epoch && epoch_end >= position {
        return None;
    }
    Some(epoch_end.min(position))
}
