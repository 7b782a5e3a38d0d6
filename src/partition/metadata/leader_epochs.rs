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
use crate::util::invariant::debug_invariant;

/// The leader epochs of a partition and their start offsets (Kafka: `LeaderEpochFileCache`, stored in
/// `leader-epoch-checkpoint`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LeaderEpochCache {
    entries: Vec<(LeaderEpoch, Offset)>,
}

impl LeaderEpochCache {
    /// Creates an empty cache.
    pub(crate) fn new() -> Self {
        Self::default()
    }

    /// Creates a cache from checkpoint entries.
    ///
    /// # Errors
    ///
    /// Returns [`Corruption::Malformed`] if an epoch is negative, or if epochs or start offsets are not strictly
    /// increasing.
    pub(crate) fn from_entries(entries: Vec<(LeaderEpoch, Offset)>) -> Result<Self, Corruption> {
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
    pub(crate) fn entries(&self) -> &[(LeaderEpoch, Offset)] {
        &self.entries
    }

    /// Returns the latest epoch, if any.
    pub(crate) fn latest(&self) -> Option<LeaderEpoch> {
        self.entries.last().map(|(epoch, _)| *epoch)
    }

    /// Returns the epoch that contains `offset`, or `None` if `offset` precedes the first entry.
    pub(crate) fn epoch_for_offset(&self, offset: Offset) -> Option<LeaderEpoch> {
        let next_index = self.entries.partition_point(|(_, start)| *start <= offset);
        let index = next_index.checked_sub(1)?;
        let (epoch, _) = self.entries.get(index)?;
        Some(*epoch)
    }

    /// Records that `epoch` starts at `start`. Returns `true` if the cache changed.
    ///
    /// Does nothing if `epoch` is negative, or if it is already the latest epoch and starts at or before `start`.
    /// Otherwise, entries with an equal or higher epoch or start offset are removed first.
    pub(crate) fn assign(&mut self, epoch: LeaderEpoch, start: Offset) -> bool {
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
    pub(crate) fn truncate_from_end(&mut self, end: Offset) -> bool {
        let new_len = self.entries.partition_point(|(_, start)| *start < end);
        let changed = new_len < self.entries.len();
        self.entries.truncate(new_len);
        changed
    }

    /// Removes the epochs that end at or before `start`, and makes the epoch that contains `start` begin there. Returns
    /// `true` if the cache changed.
    pub(crate) fn truncate_from_start(&mut self, start: Offset) -> bool {
        let next_index = self.entries.partition_point(|(_, epoch_start)| *epoch_start <= start);
        let Some(index) = next_index.checked_sub(1) else { return false };
        let (epoch, previous_start) = self.entries[index];
        let changed = index > 0 || previous_start < start;
        self.entries[index] = (epoch, start);
        self.entries.drain(..index);
        changed
    }

    /// Takes time proportional to the number of epochs.
    pub(crate) fn check_invariants(&self) {
        debug_invariant!(
            self.entries.is_sorted_by(|(epoch, start), (next, next_start)| epoch < next && start < next_start),
            "leader epochs and their start offsets ascend: {:?}",
            self.entries
        );
    }
}

/// Returns the largest known epoch less than or equal to `requested`, and its end offset. The latest epoch ends at
/// `log_end`. The entries must be strictly increasing.
///
/// If `requested` precedes all known epochs, returns `requested` and the start offset of the first epoch. Returns
/// `None` if `requested` is negative or above the latest epoch, or if `entries` is empty.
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

/// Tests the leader epoch cache against results from Kafka's `LeaderEpochFileCache` and against a simple model.
#[cfg(all(test, not(loom)))]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn entries(list: &[(i32, u64)]) -> Vec<(LeaderEpoch, Offset)> {
        list.iter().map(|&(epoch, start)| (LeaderEpoch(epoch), Offset(start))).collect()
    }

    /// Builds a cache from (leader epoch, start offset) pairs.
    fn epochs(list: &[(i32, u64)]) -> LeaderEpochCache {
        LeaderEpochCache::from_entries(entries(list)).unwrap()
    }

    /// Returns a cache in which epochs 2, 3 and 5 start at offsets 6, 8 and 20.
    fn sample_cache() -> LeaderEpochCache {
        epochs(&[(2, 6), (3, 8), (5, 20)])
    }

    #[test]
    fn epoch_ends_at_start_of_next_epoch() {
        // Each case has the requested epoch and the expected (epoch, end offset).
        let cases = [
            (-1, None),
            (0, Some((0, 6))),
            (2, Some((2, 8))),
            (3, Some((3, 20))),
            (4, Some((3, 20))),
            (5, Some((5, 30))),
            (6, None),
        ];
        for (requested, expected) in cases {
            let expected = expected.map(|(epoch, end)| (LeaderEpoch(epoch), Offset(end)));
            assert_eq!(
                end_offset_for(sample_cache().entries(), LeaderEpoch(requested), Offset(30)),
                expected,
                "epoch {requested}"
            );
        }
        assert_eq!(end_offset_for(LeaderEpochCache::new().entries(), LeaderEpoch(0), Offset(30)), None);
    }

    #[test]
    fn assign_removes_conflicting_entries() {
        let mut cache = sample_cache();
        assert!(!cache.assign(LeaderEpoch(5), Offset(25)));
        assert_eq!(cache, sample_cache());
        assert!(cache.assign(LeaderEpoch(5), Offset(15)));
        assert_eq!(cache, epochs(&[(2, 6), (3, 8), (5, 15)]));
        assert!(cache.assign(LeaderEpoch(4), Offset(30)));
        assert_eq!(cache, epochs(&[(2, 6), (3, 8), (4, 30)]));
        assert!(cache.assign(LeaderEpoch(6), Offset(8)));
        assert_eq!(cache, epochs(&[(2, 6), (6, 8)]));
        assert!(!cache.assign(LeaderEpoch(-1), Offset(40)));
        assert!(!cache.assign(LeaderEpoch(6), Offset(8)));
        assert_eq!(cache, epochs(&[(2, 6), (6, 8)]));
    }

    #[test]
    fn truncate_from_end_removes_later_epochs() {
        let mut cache = sample_cache();
        assert!(cache.truncate_from_end(Offset(20)));
        assert_eq!(cache, epochs(&[(2, 6), (3, 8)]));
        assert!(!cache.truncate_from_end(Offset(9)));
        assert_eq!(cache, epochs(&[(2, 6), (3, 8)]));
        assert!(cache.truncate_from_end(Offset(0)));
        assert_eq!(cache, LeaderEpochCache::new());
    }

    #[test]
    fn truncate_from_start_moves_first_epoch() {
        let mut cache = sample_cache();
        assert!(!cache.truncate_from_start(Offset(3)));
        assert_eq!(cache, sample_cache());
        assert!(!cache.truncate_from_start(Offset(6)));
        assert_eq!(cache, sample_cache());
        assert!(cache.truncate_from_start(Offset(8)));
        assert_eq!(cache, epochs(&[(3, 8), (5, 20)]));
        assert!(cache.truncate_from_start(Offset(12)));
        assert_eq!(cache, epochs(&[(3, 12), (5, 20)]));
        assert!(cache.truncate_from_start(Offset(50)));
        assert_eq!(cache, epochs(&[(5, 50)]));
    }

    #[test]
    fn follower_finds_divergence_point() {
        let leader = epochs(&[(1, 0), (3, 10)]);
        let mut follower = epochs(&[(1, 0), (2, 10)]);
        let diverged = end_offset_for(leader.entries(), LeaderEpoch(2), Offset(12));
        assert_eq!(diverged, Some((LeaderEpoch(1), Offset(10))));
        let follower_end = end_offset_for(follower.entries(), LeaderEpoch(1), Offset(15));
        assert_eq!(follower_end, Some((LeaderEpoch(1), Offset(10))));
        assert!(follower.truncate_from_end(Offset(10)));
        assert_eq!(end_offset_for(leader.entries(), LeaderEpoch(1), Offset(12)), Some((LeaderEpoch(1), Offset(10))));
        assert_eq!(follower, epochs(&[(1, 0)]));
    }

    #[test]
    fn non_increasing_entries_are_corrupt() {
        let lists: [&[(i32, u64)]; 5] =
            [&[(2, 6), (2, 8)], &[(3, 6), (2, 8)], &[(2, 6), (3, 6)], &[(2, 6), (3, 5)], &[(-1, 0), (3, 5)]];
        for list in lists {
            assert!(
                matches!(LeaderEpochCache::from_entries(entries(list)), Err(Corruption::Malformed { .. })),
                "{list:?}"
            );
        }
        assert_eq!(LeaderEpochCache::from_entries(Vec::new()), Ok(LeaderEpochCache::new()));
        assert_eq!(LeaderEpochCache::from_entries(entries(&[(0, 0)])).unwrap().entries(), entries(&[(0, 0)]));
    }

    /// A direct implementation of Kafka's rules that uses linear search. Each entry is an epoch and its start offset.
    #[derive(Clone, Debug, Default)]
    struct Model(Vec<(i32, u64)>);

    impl Model {
        fn assign(&mut self, epoch: i32, start: u64) {
            match self.0.last() {
                Some(&(latest, entry_start)) if latest == epoch && start >= entry_start => {}
                _ => {
                    while self.0.last().is_some_and(|&(other, entry_start)| other >= epoch || entry_start >= start) {
                        self.0.pop();
                    }
                    self.0.push((epoch, start));
                }
            }
        }

        fn truncate_from_end(&mut self, end: u64) {
            self.0.retain(|&(_, start)| start < end);
        }

        fn truncate_from_start(&mut self, start: u64) {
            let dropped = self.0.iter().copied().rfind(|&(_, entry_start)| entry_start <= start);
            self.0.retain(|&(_, entry_start)| entry_start > start);
            if let Some((epoch, _)) = dropped {
                self.0.insert(0, (epoch, start));
            }
        }

        fn epoch_at(&self, offset: u64) -> Option<i32> {
            self.0.iter().rfind(|&&(_, start)| start <= offset).map(|&(epoch, _)| epoch)
        }

        fn end_offset_for(&self, requested: i32, log_end: u64) -> Option<(i32, u64)> {
            let floor_epoch = self.0.iter().rfind(|&&(epoch, _)| epoch <= requested).map(|&(epoch, _)| epoch);
            match self.0.iter().find(|&&(epoch, _)| epoch > requested) {
                Some(&(_, start)) => Some((floor_epoch.unwrap_or(requested), start)),
                None if floor_epoch == Some(requested) => Some((requested, log_end)),
                None => None,
            }
        }
    }

    proptest! {
        #![proptest_config(crate::util::counts::proptest_config())]

        #[test]
        fn epoch_cache_matches_model(steps in prop::collection::vec((0_u8..6, 0_i32..8, 0_u64..40), 0..40)) {
            let mut epochs = LeaderEpochCache::new();
            let mut model = Model::default();
            for (kind, epoch, offset) in steps {
                let before = epochs.clone();
                let changed = match kind {
                    0 => { model.truncate_from_end(offset); epochs.truncate_from_end(Offset(offset)) }
                    1 => { model.truncate_from_start(offset); epochs.truncate_from_start(Offset(offset)) }
                    _ => { model.assign(epoch, offset); epochs.assign(LeaderEpoch(epoch), Offset(offset)) }
                };
                prop_assert_eq!(epochs.entries(), entries(&model.0));
                prop_assert_eq!(changed, epochs != before);
                prop_assert_eq!(LeaderEpochCache::from_entries(epochs.entries().to_vec()), Ok(epochs.clone()));
                prop_assert_eq!(epochs.latest(), model.0.last().map(|&(epoch, _)| LeaderEpoch(epoch)));
                for probe in 0..45 {
                    prop_assert_eq!(epochs.epoch_for_offset(Offset(probe)), model.epoch_at(probe).map(LeaderEpoch));
                }
                for requested in 0..10 {
                    let expected =
                        model.end_offset_for(requested, 50).map(|(epoch, end)| (LeaderEpoch(epoch), Offset(end)));
                    prop_assert_eq!(end_offset_for(epochs.entries(), LeaderEpoch(requested), Offset(50)), expected);
                }
            }
        }
    }
}
