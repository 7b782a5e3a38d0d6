//! Computes the last stable offset (KIP-98).
//!
//! A transaction is unstable from its first record until the high watermark passes its marker. The last stable offset
//! is the lowest first offset of any unstable transaction, capped at the high watermark.

use std::collections::VecDeque;

use crate::types::Offset;
use crate::util::collections::SortedSet;
use crate::util::mutants;

/// The transactions that hold back a partition's last stable offset.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct UnstableTransactions {
    /// First offset of each open transaction, which identifies it uniquely.
    ongoing: SortedSet<Offset>,
    /// First offset and marker offset of completed transactions whose marker is not yet below the high watermark, in
    /// marker order. A transaction that lies entirely within another one is left out, because it cannot affect the last
    /// stable offset. The first offsets are therefore in ascending order too.
    unreplicated: VecDeque<(Offset, Offset)>,
}

impl UnstableTransactions {
    pub(crate) fn begin(&mut self, first_offset: Offset) {
        self.ongoing.insert(first_offset);
    }

    pub(crate) fn forget(&mut self, first_offset: Offset) {
        self.ongoing.remove(&first_offset);
    }

    /// Completes a transaction. Returns the first offset of the oldest one still open, or the offset after the marker
    /// if there is none.
    pub(crate) fn complete(&mut self, first_offset: Offset, marker_offset: Offset) -> Offset {
        self.ongoing.remove(&first_offset);
        while self.unreplicated.back().is_some_and(|(other, _)| *other >= first_offset) {
            self.unreplicated.pop_back();
        }
        self.unreplicated.push_back((first_offset, marker_offset));
        self.last_stable_after(first_offset, marker_offset)
    }

    /// Returns the result of [`Self::complete`] without changing any state.
    pub(crate) fn last_stable_after(&self, first_offset: Offset, marker_offset: Offset) -> Offset {
        self.ongoing.iter().copied().find(|other| *other != first_offset).unwrap_or(marker_offset.plus(1))
    }

    /// Adds the completed transactions to a state that was read from the snapshot at `snapshot_offset`, because
    /// snapshots do not store them. `replayed` is the result of replaying the batches before that offset.
    pub(crate) fn restore_unreplicated(&mut self, replayed: Self, snapshot_offset: Offset) {
        self.unreplicated = replayed.unreplicated;
        for &first_offset in &replayed.ongoing {
            if !self.ongoing.contains(&first_offset) {
                // The snapshot shows that the transaction has ended, but the replay could not read its marker. Assume
                // the last offset that the marker can have.
                self.complete(first_offset, Offset(snapshot_offset.0.saturating_sub(1)));
            }
        }
    }

    /// Prunes transactions whose marker is below `high_watermark`, and returns the last stable offset.
    pub(crate) fn update_last_stable(&mut self, high_watermark: Offset) -> Offset {
        while self.unreplicated.front().is_some_and(|(_, marker_offset)| *marker_offset < high_watermark) {
            self.unreplicated.pop_front();
        }
        let mut last_stable = high_watermark;
        if let Some(&(first_offset, _)) = self.unreplicated.front() {
            last_stable = last_stable.min(first_offset);
        }
        if let Some(&first_offset) = self.ongoing.first() {
            mutants::inject!(LSO_IGNORES_OPEN_TXN, return last_stable);
            last_stable = last_stable.min(first_offset);
        }
        last_stable
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn earlier_transaction_that_ends_last_holds_back_the_last_stable_offset() {
        let mut transactions = UnstableTransactions::default();
        for (first, marker) in [(1, 2), (3, 4), (0, 5), (6, 7)] {
            transactions.begin(Offset(first));
            transactions.complete(Offset(first), Offset(marker));
        }
        assert_eq!(transactions.unreplicated, [(Offset(0), Offset(5)), (Offset(6), Offset(7))]);
        let last_stable =
            [3, 5, 6, 7, 8].map(|high_watermark| transactions.update_last_stable(Offset(high_watermark)).0);
        assert_eq!(last_stable, [0, 0, 6, 6, 8]);
    }

    #[test]
    fn transaction_with_an_unreadable_marker_is_unstable_up_to_the_snapshot() {
        let mut replayed = UnstableTransactions::default();
        replayed.begin(Offset(3));
        let mut transactions = UnstableTransactions::default();
        transactions.restore_unreplicated(replayed, Offset(9));
        assert_eq!(transactions.update_last_stable(Offset(8)), Offset(3));
        assert_eq!(transactions.update_last_stable(Offset(9)), Offset(9));
    }
}
