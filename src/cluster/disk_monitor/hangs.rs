//! Tracks the replicas whose operations block although the disk passes its test writes. Performs no I/O.
//!
//! The disk monitor takes a *sample* of the running operations at a fixed interval, and makes small *test writes* when
//! one is blocked. It passes an operation to [`Hangs`] once a few test writes have shown that the disk is not to blame.
//! If the operation stays blocked, its replica *hangs*.
//!
//! The times in the comments apply to the default interval of 500 ms.

use super::history::{RECOVERY_SAMPLES, Sample};
use super::storage::BlockedOperations;
use crate::types::TopicPartition;
use crate::util::collections::SortedMap;

/// The number of test writes that must pass after [`Hangs::insert`], with the operation still blocked, until its
/// replica hangs. That is about 7 s after the start of the operation.
const TESTS_UNTIL_HUNG: u32 = 8;
/// The number of further test writes for which a hang is *new*: 1.5 s. The node closes the connections of Kafka clients
/// during that time, because their threads may be blocked on the replica.
const TESTS_WHILE_NEW: u32 = 3;

/// How the disk works for one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReplicaDisk {
    Normal,
    /// The whole disk is slow, or the replica has hung recently. It leaves an ISR that is large enough without it.
    Slow,
    /// Like `Slow`, and an operation of the replica is still blocked.
    Hung,
}

#[derive(Debug, Default)]
pub(super) struct Hangs {
    /// The operations for which the disk is not to blame.
    blocked: SortedMap<TopicPartition, Hang>,
    /// The number of samples since each replica last hung, or 0 while it hangs. A replica is removed after
    /// [`RECOVERY_SAMPLES`].
    samples_since_hung: SortedMap<TopicPartition, u32>,
}

#[derive(Debug)]
struct Hang {
    operations: BlockedOperations,
    passed_tests: u32,
}

impl Hangs {
    pub(super) fn insert(&mut self, name: TopicPartition, operations: BlockedOperations) {
        self.blocked.insert(name, Hang { operations, passed_tests: 0 });
    }

    pub(super) fn contains(&self, name: &TopicPartition) -> bool {
        self.blocked.contains_key(name)
    }

    /// Records one sample. `test` is the result of the latest interval's test write.
    pub(super) fn record(&mut self, test: Sample) {
        for count in self.samples_since_hung.values_mut() {
            *count += 1;
        }
        self.samples_since_hung.retain(|_, count| *count < RECOVERY_SAMPLES);
        self.blocked.retain(|_, hang| hang.operations.are_running());
        for (name, hang) in &mut self.blocked {
            if test == Sample::PassedTest {
                hang.passed_tests = hang.passed_tests.saturating_add(1);
            }
            if hang.passed_tests >= TESTS_UNTIL_HUNG {
                self.samples_since_hung.insert(name.clone(), 0);
            }
        }
    }

    pub(super) fn needs_test(&self) -> bool {
        self.blocked.values().any(|hang| hang.passed_tests < TESTS_UNTIL_HUNG + TESTS_WHILE_NEW)
    }

    pub(super) fn has_new_hang(&self) -> bool {
        let new = TESTS_UNTIL_HUNG..TESTS_UNTIL_HUNG + TESTS_WHILE_NEW;
        self.blocked.values().any(|hang| new.contains(&hang.passed_tests))
    }

    /// Returns the replicas that are not [`ReplicaDisk::Normal`].
    pub(super) fn replicas(&self) -> SortedMap<TopicPartition, ReplicaDisk> {
        let disk = |count| if count == 0 { ReplicaDisk::Hung } else { ReplicaDisk::Slow };
        self.samples_since_hung.iter().map(|(name, count)| (name.clone(), disk(*count))).collect()
    }
}
