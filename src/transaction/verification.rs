//! The permission to start a transaction in a partition (KIP-890).
//!
//! A batch that arrives after its transaction's marker would open a transaction that nothing ends. To prevent this, a
//! leader sets a [`VerificationGuard`], asks the coordinator whether the transaction is ongoing, and only then appends.
//! A marker that arrives in between clears the guard, so the append fails.

use crate::partition::Partition;
use crate::state_machine::ProducerIdentity;
use crate::types::TopicId;

/// Lets a producer start a transaction in some partitions, until a marker arrives or the guard is dropped.
#[must_use = "dropping the guard withdraws the permission"]
pub(crate) struct VerificationGuard<'a> {
    partitions: &'a [(TopicId, &'a Partition)],
    producer: ProducerIdentity,
}

impl<'a> VerificationGuard<'a> {
    pub(super) fn set(partitions: &'a [(TopicId, &'a Partition)], producer: ProducerIdentity) -> Self {
        for (_, partition) in partitions {
            partition.with_producers(|state| state.set_verification_guard(producer.id, producer.epoch));
        }
        Self { partitions, producer }
    }

    /// Leaves the permission in place, for batches that are appended later.
    pub(crate) fn keep_until_marker(self) {
        std::mem::forget(self);
    }
}

impl Drop for VerificationGuard<'_> {
    fn drop(&mut self) {
        for (_, partition) in self.partitions {
            partition.with_producers(|state| state.clear_verification_guard(self.producer.id, self.producer.epoch));
        }
    }
}
