//! Wraps the default metadata quorum to report its writes, elections and commits to the model.

use bytes::Bytes;
use taffrail::clock::MonotonicTime;
use taffrail::testkit::OtherError;
use taffrail::testkit::quorum::{
    EntryId, InvalidMessage, MetadataQuorum, NotLeader, Output, Persist, PersistSeq, QuorumContext, QuorumStatus,
    ReplicaKey, VoterChange, VoterChangeError,
};
use taffrail::types::{LeaderEpoch, NodeId};
use taffrail::{Error, Offset};

use crate::metadata::overwrite;
use crate::model::{Model, SharedModel};

#[derive(Debug)]
struct Observer {
    inner: Box<dyn MetadataQuorum>,
    model: SharedModel,
    key: ReplicaKey,
    /// The epoch of each entry that this member has written, by index.
    log: Vec<LeaderEpoch>,
    /// The index after the last entry that this member has committed.
    committed_end: Offset,
    unsynced: Vec<Persist>,
    /// Whether the latest output was [`Output::Restore`]. The node syncs that snapshot before it polls again.
    is_restoring: bool,
}

pub(crate) fn create(model: &SharedModel, context: &QuorumContext<'_>) -> Result<Box<dyn MetadataQuorum>, String> {
    #[cfg(feature = "raft")]
    let inner = Box::new(taffrail::testkit::quorum::RaftQuorum::restore(context)?);
    #[cfg(not(feature = "raft"))]
    let inner = Box::new(taffrail::testkit::quorum::SingleNodeQuorum::restore(context.local.node_id, context.log)?);
    Ok(Box::new(Observer {
        inner,
        model: model.clone(),
        key: context.local,
        log: model.lock().metadata.on_start(context),
        committed_end: context.log.start_index(),
        unsynced: Vec::new(),
        is_restoring: false,
    }))
}

impl Observer {
    fn observe(&mut self, output: &Output) {
        let Model { metadata, trace, .. } = &mut *self.model.lock();
        let node = self.key.node_id;
        match output {
            Output::Persist(write) => {
                let keeps_commits = write.entries.iter().all(|entry| entry.index >= self.committed_end);
                assert!(keeps_commits, "node {node} overwrites committed metadata");
                overwrite(&mut self.log, &write.entries);
                metadata.on_write(self.key, &write.entries, trace);
                self.unsynced.push(write.clone());
            }
            Output::Committed { range, .. } => {
                assert_eq!(range.start, self.committed_end, "the metadata commits of node {node} are not contiguous");
                self.committed_end = range.end;
                metadata.on_commit(node, &self.log, range.clone(), trace);
            }
            Output::Restore { last_included, snapshot, .. } => {
                trace.log(format_args!("node {node} restores the metadata snapshot {last_included}"));
                trace.count("metadata snapshots restored");
                assert!(last_included.index >= self.committed_end, "node {node} restores an outdated snapshot");
                self.log = metadata.on_snapshot(*last_included, snapshot);
                self.committed_end = Offset(self.log.len() as u64);
                self.is_restoring = true;
                metadata.on_restore(self.key, &self.log, /* is synced */ false);
            }
            &Output::Leadership { epoch, leader: Some(leader), .. } => {
                metadata.on_leader_known(epoch, leader);
                if leader == node {
                    metadata.on_elected(node, &self.log, epoch, trace);
                }
            }
            _ => {}
        }
    }

    fn report_synced(&mut self, seq: PersistSeq) {
        for write in self.unsynced.extract_if(.., |write| write.seq <= seq) {
            self.model.lock().metadata.on_synced(self.key, &write);
        }
    }
}

impl MetadataQuorum for Observer {
    fn tick(&mut self, now: MonotonicTime) {
        self.inner.tick(now);
    }

    fn step(&mut self, from: NodeId, message: &[u8]) -> Result<(), InvalidMessage> {
        let node = self.key.node_id;
        self.inner.step(from, message).inspect_err(|error| {
            let trace = &mut self.model.lock().trace;
            trace.log(format_args!("node {node}: {error}"));
            trace.count("rejected quorum messages");
        })
    }

    fn propose(&mut self, epoch: LeaderEpoch, batch: Bytes) -> Result<Offset, NotLeader> {
        self.inner.propose(epoch, batch)
    }

    fn resign(&mut self, epoch: LeaderEpoch, successor: Option<NodeId>) {
        self.inner.resign(epoch, successor);
    }

    fn change_voters(&mut self, epoch: LeaderEpoch, change: VoterChange) -> Result<(), VoterChangeError> {
        self.inner.change_voters(epoch, change)
    }

    fn on_snapshot_created(&mut self, last_included: EntryId, snapshot: Bytes) {
        self.model.lock().metadata.on_snapshot(last_included, &snapshot);
        self.model.lock().trace.count("metadata snapshots");
        // The snapshot can include entries that this member has not reported as committed yet, because the node also
        // fetches committed metadata from the controller.
        self.committed_end = self.committed_end.max(Offset(last_included.index.0 + 1));
        self.inner.on_snapshot_created(last_included, snapshot);
    }

    fn on_synced(&mut self, seq: PersistSeq) {
        self.report_synced(seq);
        self.inner.on_synced(seq);
    }

    fn on_storage_error(&mut self, cause: Error) {
        self.model.lock().trace.log(format_args!("the quorum stops on node {}: {cause}", self.key.node_id));
        self.is_restoring = false;
        self.inner.on_storage_error(cause);
    }

    fn poll(&mut self) -> Option<Output> {
        if std::mem::take(&mut self.is_restoring) {
            self.report_synced(PersistSeq(u64::MAX));
            self.model.lock().metadata.on_restore(self.key, &self.log, /* is synced */ true);
        }
        self.inner.poll().inspect(|output| self.observe(output))
    }

    fn deadline(&self) -> Option<MonotonicTime> {
        self.inner.deadline()
    }

    fn status(&self) -> QuorumStatus {
        let status = self.inner.status();
        // Fail here, because the node would recover from a stopped quorum by reloading its log, which would hide the
        // bug.
        assert!(
            !matches!(status.error, Some(Error::Other(OtherError::QuorumStopped { .. }))),
            "the quorum has failed: {status:?}"
        );
        status
    }
}
