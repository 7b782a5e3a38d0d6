//! Keeps a producer's pipelined batches from overtaking one that was rejected.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hash};
use std::time::Duration;

use crate::clock::MonotonicTime;
use crate::record::header::BatchHeader;
use crate::types::Sequence;

/// How long after a rejection the requests that the client had already sent may still be handled.
const RETENTION: Duration = Duration::from_secs(30);
/// Further rejections are not recorded.
const MAX_ENTRIES: usize = 1024;

/// The idempotent batches that were recently rejected on one connection.
///
/// A partition accepts any sequence from a producer that it does not know, because the producer's state may have
/// expired. If the first batch is rejected and the second accepted, the retry of the first is therefore out of order.
#[derive(Default)]
pub(super) struct RejectedBatches {
    /// The lowest rejected sequence and the time of its rejection, by a hash of the partition and the producer.
    lowest: BTreeMap<u64, (Sequence, MonotonicTime)>,
}

impl RejectedBatches {
    pub(super) fn insert(&mut self, partition: impl Hash, batch: &BatchHeader, now: MonotonicTime) {
        let Some(sequence) = batch.base_sequence() else { return };
        if self.has_predecessor(&partition, batch, now) {
            return;
        }
        self.remove(&partition, batch);
        if self.lowest.len() == MAX_ENTRIES {
            self.lowest.retain(|_, (_, time)| now.since(*time) < RETENTION);
        }
        if self.lowest.len() < MAX_ENTRIES {
            self.lowest.insert(key(&partition, batch), (sequence, now));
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
        !self.lowest.is_empty()
            && self.lowest.get(&key(partition, batch)).is_some_and(|(rejected, time)| {
                now.since(*time) < RETENTION && batch.base_sequence().is_some_and(|sequence| sequence.0 > rejected.0)
            })
    }
}

/// A hash bounds the size of an entry. A collision could only delay a batch on the same connection.
fn key(partition: impl Hash, batch: &BatchHeader) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one((partition, batch.producer_id(), batch.producer_epoch()))
}
