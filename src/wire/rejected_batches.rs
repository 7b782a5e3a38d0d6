//! Keeps a producer's pipelined batches from overtaking one that was rejected.
//!
//! The `Produce` handler records each rejection here, and looks for a *predecessor* of each new batch: a recently
//! rejected batch with the same partition and producer, and a lower sequence.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hash};
use std::time::Duration;

use crate::clock::MonotonicTime;
use crate::record::header::BatchHeader;
use crate::types::Sequence;
use crate::util::collections::SortedMap;

/// The time for which a rejection is kept. It covers the requests that the client had already sent.
const RETENTION: Duration = Duration::from_secs(30);
/// The maximum number of rejections that are recorded individually.
const MAX_ENTRIES: usize = 1024;

/// The idempotent batches that were recently rejected on one connection.
///
/// Suppose that a producer has sent batches A and B, and A is rejected with a retriable error. B must then get a
/// retriable error too, which the partition alone would not give it:
///
/// - If the partition does not know the producer, it accepts any sequence, because the producer's state may have
///   expired. It would append B, and then reject the retry of A as out of order.
/// - If the partition knows the producer, it rejects B as out of order. After that error, librdkafka would start a new
///   epoch in all of its partitions, and send batches again that other leaders have already written.
#[derive(Default)]
pub(super) struct RejectedBatches {
    /// The rejection with the lowest sequence, by a hash of the partition and the producer.
    lowest: SortedMap<u64, Rejection>,
    /// The time of the latest retriable rejection for which `lowest` had no room.
    overflowed_at: Option<MonotonicTime>,
}

struct Rejection {
    sequence: Sequence,
    time: MonotonicTime,
    is_retriable: bool,
}

impl RejectedBatches {
    /// Records the rejection of `batch`, unless it is not idempotent or has a predecessor.
    pub(super) fn insert(&mut self, partition: impl Hash, batch: &BatchHeader, is_retriable: bool, now: MonotonicTime) {
        let Some(sequence) = batch.base_sequence() else { return };
        if self.has_predecessor(&partition, batch, now) {
            return;
        }
        self.remove(&partition, batch);
        if self.lowest.len() == MAX_ENTRIES {
            self.lowest.retain(|_, rejection| now.since(rejection.time) < RETENTION);
        }
        if self.lowest.len() < MAX_ENTRIES {
            self.lowest.insert(key(&partition, batch), Rejection { sequence, time: now, is_retriable });
        } else if is_retriable {
            self.overflowed_at = Some(now);
        }
    }

    /// Forgets the rejections of this batch's producer.
    pub(super) fn remove(&mut self, partition: impl Hash, batch: &BatchHeader) {
        if !self.lowest.is_empty() {
            self.lowest.remove(&key(partition, batch));
        }
    }

    /// Returns whether the same producer sent `partition` an earlier batch that was recently rejected.
    pub(super) fn has_predecessor(&self, partition: impl Hash, batch: &BatchHeader, now: MonotonicTime) -> bool {
        self.predecessor(partition, batch, now).is_some()
    }

    /// Returns whether `batch` has a predecessor that the client will send again. If none is known, but a retriable
    /// rejection recently did not fit in the map, assumes that it has one.
    pub(super) fn may_await_retry(&self, partition: impl Hash, batch: &BatchHeader, now: MonotonicTime) -> bool {
        match self.predecessor(partition, batch, now) {
            Some(rejection) => rejection.is_retriable,
            None => self.overflowed_at.is_some_and(|time| now.since(time) < RETENTION),
        }
    }

    fn predecessor(&self, partition: impl Hash, batch: &BatchHeader, now: MonotonicTime) -> Option<&Rejection> {
        if self.lowest.is_empty() {
            return None;
        }
        let rejection = self.lowest.get(&key(partition, batch))?;
        let is_recent = now.since(rejection.time) < RETENTION;
        let sequence = batch.base_sequence()?;
        if is_recent && precedes(rejection.sequence, sequence) { Some(rejection) } else { None }
    }
}

/// Returns `true` if `first` comes before `second`. Sequences wrap from `i32::MAX` to 0, so `second` counts as later if
/// it is less than half of that range ahead.
const fn precedes(first: Sequence, second: Sequence) -> bool {
    let distance = second.0.wrapping_sub(first.0) & i32::MAX;
    distance != 0 && distance < i32::MAX / 2
}

/// Returns the map key for the batch's partition and producer. The key is a hash, so that entries have a fixed size. A
/// collision could only delay a batch on the same connection.
fn key(partition: impl Hash, batch: &BatchHeader) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one((partition, batch.producer_id(), batch.producer_epoch()))
}
