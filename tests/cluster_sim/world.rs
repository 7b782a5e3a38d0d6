//! The [`Actor`] trait, and the state that all actors share.

use std::fmt;
use std::time::Duration;

use taffrail::clock::MonotonicTime;
use taffrail::producer::Delivery;
use taffrail::testkit::OtherError;
use taffrail::{Error, Record, Result};

use crate::model::{Process, SharedModel};
use crate::plan::{PartitionId, Plan, USER_PARTITIONS};
use crate::rng::Rng;
use crate::support::cluster::TestCluster;
use crate::time_faults;

/// A client of the cluster, or the source of faults.
pub(crate) trait Actor: Send {
    /// Acts once, and returns the time until the next step. While this method is in a blocking call, the other actors
    /// keep running.
    fn step(&mut self, world: &World, rng: &mut Rng) -> Duration;

    /// Returns `true` if the actor has shown that it works after the faults, and has nothing left to do.
    fn has_recovered(&self, world: &World) -> bool;
}

pub(crate) struct World {
    pub(crate) plan: Plan,
    pub(crate) cluster: TestCluster,
    pub(crate) model: SharedModel,
    pub(crate) faults_end: MonotonicTime,
}

impl World {
    /// Returns `true` until fault injection ends and the recovery phase begins.
    pub(crate) fn is_fault_phase(&self) -> bool {
        self.cluster.now() < self.faults_end
    }

    pub(crate) fn log(&self, line: fmt::Arguments<'_>) {
        self.model.lock().trace.log(line);
    }

    pub(crate) fn count(&self, event: &'static str) {
        self.model.lock().trace.count(event);
    }

    /// Returns the process of a random node, if that node is running.
    pub(crate) fn random_process(&self, rng: &mut Rng) -> Option<Process> {
        let node = self.plan.random_node(rng);
        if !self.plan.runs_clients(node) {
            return None;
        }
        self.model.lock().processes.get(&node).cloned()
    }

    /// Traces the result of a call, and panics on an error that no fault explains. Returns `None` if the process died.
    #[track_caller]
    pub(crate) fn outcome<T>(
        &self,
        process: &Process,
        call: fmt::Arguments<'_>,
        result: Result<T>,
    ) -> Option<Result<T>> {
        if !process.is_alive() {
            return None;
        }
        let node = process.node;
        self.log(format_args!("{call} on node {node}: {:?}", result.as_ref().map(drop)));
        if let Err(error) = &result {
            let is_explained = !is_unexpected(error) || self.is_damage_in_deleted_records(error);
            assert!(is_explained, "unexpected error: {call} on node {node}: {error:?}");
        }
        self.model.lock().check();
        Some(result)
    }

    /// Returns whether `error` reports injected damage that cannot be repaired, because another replica has already
    /// deleted those records.
    fn is_damage_in_deleted_records(&self, error: &Error) -> bool {
        let Error::Corrupt { path, offsets, .. } = error else { return false };
        let model = self.model.lock();
        model.partitions.iter().any(|((topic, index), partition)| {
            path.starts_with(format!("/log/{topic}-{index}"))
                && self.plan.deletes_records(topic)
                && partition.replicas.keys().any(|node| model.damaged.contains_key(node))
                && partition.replicas.values().any(|replica| replica.partition.log_start_offset() > offsets.start)
        })
    }

    /// Like [`Self::outcome`], but also returns `None` for an error.
    #[track_caller]
    pub(crate) fn success<T>(&self, process: &Process, call: fmt::Arguments<'_>, result: Result<T>) -> Option<T> {
        self.outcome(process, call, result)?.ok()
    }

    /// Adds a random record to the history and passes it to `send`. Returns its id and the result.
    pub(crate) fn send(
        &self,
        rng: &mut Rng,
        partition: PartitionId,
        (producer, transaction): (u64, Option<usize>),
        send: &dyn Fn(&str, Record<'_>) -> Result<Delivery>,
    ) -> (usize, Result<Delivery>) {
        let id = self.model.lock().history.send(partition, producer, transaction);
        self.model.lock().ages.on_send(id, self.cluster.now());
        let key = [rng.below(8) as u8];
        let value = vec![id as u8; rng.index(30)];
        let header = id.to_be_bytes();
        let record = if rng.one_in(6) { Record::tombstone(&key) } else { Record::new(&value).key(&key) };
        let mut record = record.header("id", &header).partition(partition.1);
        if let Some(timestamp) = time_faults::timestamp(self, id) {
            record = record.timestamp(timestamp);
        }
        let result = send(partition.0, record);
        (id, result)
    }

    /// Returns the partitions to write to next: a few random ones during the faults, and afterwards all user
    /// partitions, to show that each accepts a record.
    pub(crate) fn pick_partitions(&self, rng: &mut Rng) -> Vec<PartitionId> {
        if self.is_fault_phase() {
            (0..rng.between(1, 3)).map(|_| rng.pick(&USER_PARTITIONS)).collect()
        } else {
            USER_PARTITIONS.to_vec()
        }
    }
}

/// Returns `true` for errors that indicate a bug, because no injected fault can explain them.
fn is_unexpected(error: &Error) -> bool {
    match error {
        Error::TransactionAbortable { cause, .. } | Error::FlushIncomplete { cause, .. } => is_unexpected(cause),
        // An object looks truncated while the store keeps returning short reads.
        Error::Corrupt { path, .. } if path.starts_with("memory://") => false,
        Error::Corrupt { .. }
        | Error::CorruptFile { .. }
        | Error::Internal { .. }
        | Error::InvalidBatch { .. }
        | Error::InvalidConfig { .. }
        | Error::LogTruncation { .. }
        | Error::OffsetOutOfRange { .. }
        | Error::OutOfOrderSequence { .. }
        | Error::CorruptCoordinatorState { .. }
        | Error::InputNotCommitted { .. }
        | Error::UnsupportedProtocol { .. }
        | Error::CleanupPolicyMismatch { .. }
        | Error::ManagedPartition { .. }
        | Error::InvalidLeaderEpoch { .. }
        | Error::Other(OtherError::InvalidRequest { .. } | OtherError::ReplicationViolation { .. }) => true,
        _ => false,
    }
}
