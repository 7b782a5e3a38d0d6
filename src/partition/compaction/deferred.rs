//! Counts the *deferred* bytes: those that a round of compaction has to keep, but that a later round can remove. They
//! are tombstones and transaction markers that have not expired yet, and batches that carry a producer's state.
//!
//! These bytes count as compacted, so they do not raise the dirty ratio, and only expired tombstones start a round
//! by themselves. A log that is short of space uses the counts to decide whether forcing another round would free anything.

use std::time::Duration;

use super::super::producers::state_manager::PRODUCER_EXPIRATION_CHECK_INTERVAL;
use crate::record::header::BatchHeader;
use crate::types::{Offset, Timestamp};

/// Selects the records that a round removes without waiting for `delete.retention.ms`. In a cluster, the round still
/// keeps such a record until every replica has synced it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EarlyRemoval {
    Nothing,
    /// The markers of transactions that have no batches left.
    Markers,
    /// Those markers, and the tombstones that an earlier round has compacted.
    MarkersAndTombstones,
}

impl EarlyRemoval {
    pub(super) fn includes_markers(self) -> bool {
        self != Self::Nothing
    }

    pub(super) fn includes_tombstones(self) -> bool {
        self == Self::MarkersAndTombstones
    }
}

/// The retained bytes of one round that a later round can remove.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct DeferredBytes {
    markers: Total,
    tombstones: Total,
    /// Batches that are kept only because they carry the state of an active producer.
    producer_state: Total,
}

/// The size of some batches, and the conditions for removing all of them.
#[derive(Clone, Copy, Debug, Default)]
struct Total {
    bytes: u64,
    /// The offset up to which every replica must have synced the log.
    end_offset: Offset,
    expires_at: Option<Timestamp>,
}

/// The deferred bytes that have expired, or that a round may remove early.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ExpiredBytes {
    /// Bytes that a round would remove now.
    pub(super) removable: u64,
    /// Bytes that cannot be removed until every replica has synced them.
    pub(super) unreplicated: u64,
}

impl DeferredBytes {
    /// Counts a marker whose transaction has no batches left.
    pub(super) fn add_marker(&mut self, header: &BatchHeader, delete_horizon: Timestamp) {
        self.markers.add(header.size(), header.next_offset(), delete_horizon);
    }

    /// Counts `count` tombstones in a batch, each at the average size of its records.
    pub(super) fn add_tombstones(&mut self, header: &BatchHeader, count: u32, delete_horizon: Timestamp) {
        let bytes = header.size() * u64::from(count) / u64::from(header.record_count().max(1));
        self.tombstones.add(bytes, header.next_offset(), delete_horizon);
    }

    /// Counts `bytes` that are needed until their producer expires.
    pub(super) fn add_producer_state(&mut self, bytes: u64, expires_at: Timestamp) {
        self.producer_state.add(bytes, Offset::ZERO, expires_at);
    }

    /// Returns whether a round at `now` would remove all the tombstones, given that it may do so below `removable_end`.
    pub(super) fn has_expired_tombstones(&self, now: Timestamp, removable_end: Offset) -> bool {
        self.tombstones.expires_at.is_some_and(|time| time <= now) && self.tombstones.end_offset <= removable_end
    }

    /// Returns the bytes that have expired for a round that starts at `now`. A hold keeps the tombstones from
    /// `first_held` onwards.
    ///
    /// Only totals are known, so each kind counts either entirely or not at all. For example, no tombstone counts until
    /// the last one has expired, and none counts while the hold keeps any of them.
    pub(super) fn expired(
        &self,
        now: Timestamp,
        early: EarlyRemoval,
        fully_replicated_offset: Offset,
        first_held: Offset,
    ) -> ExpiredBytes {
        let tombstones = if self.tombstones.end_offset <= first_held { self.tombstones } else { Total::default() };
        let totals = [
            (self.markers, early.includes_markers()),
            (tombstones, early.includes_tombstones()),
            (self.producer_state, false),
        ];
        let mut expired = ExpiredBytes::default();
        for (total, is_removed_early) in totals {
            let has_expired = total.expires_at.is_some_and(|time| time <= now);
            if !has_expired && !is_removed_early {
                continue;
            }
            if total.end_offset <= fully_replicated_offset {
                expired.removable += total.bytes;
            } else {
                expired.unreplicated += total.bytes;
            }
        }
        expired
    }
}

impl Total {
    fn add(&mut self, bytes: u64, end_offset: Offset, expires_at: Timestamp) {
        self.bytes += bytes;
        self.end_offset = self.end_offset.max(end_offset);
        self.expires_at = self.expires_at.max(Some(expires_at));
    }
}

/// Returns the time by which a producer that is idle from `now` on has been removed from the producer state.
pub(super) fn producer_expiry(now: Timestamp, expiration: Duration) -> Timestamp {
    let delay = expiration.saturating_add(PRODUCER_EXPIRATION_CHECK_INTERVAL);
    Timestamp(now.0.saturating_add(i64::try_from(delay.as_millis()).unwrap_or(i64::MAX)))
}
