//! Tracks the replicas whose operations block although the disk passes its test writes. Performs no I/O.
//!
//! The times in the comments apply to the default interval of 500 ms.

use super::history::{RECOVERY_SAMPLES, Sample};
use super::storage::BlockedOperations;
use crate::types::TopicPartition;
use crate::util::collections::SortedMap;

/// The number of further test writes that an operation must outlast until its replica hangs: 7 s after its start.
const TESTS_UNTIL_HUNG: u32 = 8;
/// The number of test writes after that for which the hang is new.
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
    /// The number of samples since each replica last hung, up to [`RECOVERY_SAMPLES`].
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
