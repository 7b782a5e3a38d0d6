//! Connects the metadata state machine, the quorum and the metadata log.
//!
//! ```text
//!  command ─► runner ─► quorum ─► Persist ─► metadata log (page cache) ─► Task::Sync ─┐
//!                ▲                                                                    │ run outside the lock
//!                └────────── Committed ◄──────── quorum ◄───────── Input::Synced ◄────┘
//! ```
//!
//! [`QuorumController::step`] does not wait for appends to be synced. It returns a task, and the caller or a simulator
//! reports the result as another input. A storage error stops the quorum. The next command rebuilds the state machine
//! and the quorum from disk, and fails if that is not possible.

use std::sync::Arc;

use super::completion::Completion;
use super::log_dir::LogDir;
use super::metadata_cache::MetadataCache;
use super::metadata_log::MetadataLog;
use super::runner::{StateMachineRunner, encode_entry, replay_entry};
use crate::clock::{Clock, ClockReading};
use crate::controller::{Command, MetadataImage, Reply};
use crate::error::{Error, Result};
use crate::partition::{AppendTicket, OffsetCheckpoints, Partition};
use crate::quorum::record::RaftRecord;
use crate::quorum::{MetadataQuorum, Output, PersistSeq, RaftLog, SingleNodeQuorum};
use crate::state_machine::{EventContext, RaftStateMachine};
use crate::trace;
use crate::types::{LeaderEpoch, NodeId, Offset};

/// The number of entries after the last snapshot that triggers a new one.
const ENTRIES_PER_SNAPSHOT: usize = 1000;

/// Delivers the result of a controller command to its caller.
pub(super) type Responder = Arc<Completion<Result<Reply>>>;

/// An input to [`QuorumController::step`].
#[derive(Debug)]
pub(super) enum Input {
    Command(Box<Command>, Responder),
    /// The metadata log is durable up to and including this write.
    Synced(SyncToken),
    SyncFailed(SyncToken, Error),
}

/// Identifies a write. A rebuilt quorum restarts its sequence numbers, so the token includes `generation`, the number
/// of rebuilds so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SyncToken {
    generation: u64,
    seq: PersistSeq,
}

/// Blocking work that the caller of [`QuorumController::step`] must perform.
#[derive(Debug)]
pub(super) enum Task {
    /// Wait until the append that the ticket identifies is synced, and report the result.
    Sync(SyncToken, AppendTicket),
    /// Call [`QuorumController::maybe_snapshot`].
    Snapshot,
}

/// Commits metadata changes through the quorum and publishes the resulting image.
#[derive(Debug)]
pub(super) struct QuorumController {
    runner: StateMachineRunner<MetadataImage, Responder>,
    quorum: Box<dyn MetadataQuorum>,
    raft_log: RaftLog,
    metadata_log: MetadataLog,
    node_id: NodeId,
    leader_epoch: Option<LeaderEpoch>,
    /// Incremented whenever the quorum is rebuilt.
    generation: u64,
    /// The error that invalidated the state machine and the quorum, if any.
    failure: Option<Error>,
    cache: Arc<MetadataCache>,
}

impl QuorumController {
    /// Loads the cluster metadata. Call [`Self::start`] before submitting commands.
    pub(super) fn open(
        log_dir: &LogDir,
        checkpoints: &Arc<OffsetCheckpoints>,
        clock: &Arc<dyn Clock>,
        node_id: NodeId,
    ) -> Result<Self> {
        let metadata_log = MetadataLog::open(log_dir, checkpoints, clock)?;
        let (state, raft_log) = load(&metadata_log)?;
        let cache = Arc::new(MetadataCache::new(state.clone()));
        let quorum = restore_quorum(&metadata_log, node_id, &raft_log)?;
        let runner = StateMachineRunner::for_raft_log(state, raft_log.end_index(), clock.now());
        Ok(Self {
            runner,
            quorum,
            raft_log,
            metadata_log,
            node_id,
            leader_epoch: None,
            generation: 0,
            failure: None,
            cache,
        })
    }

    /// Returns the partition that stores the metadata log.
    pub(super) const fn partition(&self) -> &Partition {
        self.metadata_log.partition()
    }

    /// Returns the cache in which committed images are published.
    pub(super) const fn cache(&self) -> &Arc<MetadataCache> {
        &self.cache
    }

    /// Starts the election and returns the tasks that must finish before a command can commit.
    pub(super) fn start(&mut self) -> Vec<Task> {
        self.drain()
    }

    /// Processes one input and returns the tasks that the caller must run.
    pub(super) fn step(&mut self, now: ClockReading, input: Input) -> Vec<Task> {
        let mut tasks = Vec::new();
        match input {
            Input::Command(command, responder) => match self.reload_if_failed(now) {
                Ok(startup_tasks) => {
                    tasks = startup_tasks;
                    match &self.failure {
                        None => self.runner.submit(now, *command, responder),
                        // The controller failed again while restarting.
                        Some(failure) => responder.complete(Err(failure.clone())),
                    }
                }
                Err(error) => responder.complete(Err(error)),
            },
            Input::Synced(token) if token.generation == self.generation => self.quorum.on_synced(token.seq),
            Input::SyncFailed(token, error) if token.generation == self.generation => self.fail(error),
            // The write was made before the quorum was rebuilt, so its requests have already failed.
            Input::Synced(_) | Input::SyncFailed(..) => {}
        }
        tasks.extend(self.drain());
        tasks
    }

    /// Rebuilds the state machine and the quorum from disk after a failure.
    fn reload_if_failed(&mut self, now: ClockReading) -> Result<Vec<Task>> {
        // Maintenance or a snapshot can poison the partition without setting `failure`.
        let is_poisoned = self.metadata_log.partition().is_poisoned();
        if self.failure.is_none() && !is_poisoned {
            return Ok(Vec::new());
        }
        if is_poisoned {
            self.metadata_log.partition().reopen()?;
        }
        let (state, raft_log) = load(&self.metadata_log)?;
        self.quorum = restore_quorum(&self.metadata_log, self.node_id, &raft_log)?;
        self.runner = StateMachineRunner::for_raft_log(state, raft_log.end_index(), now);
        self.raft_log = raft_log;
        self.leader_epoch = None;
        self.generation += 1;
        self.failure = None;
        Ok(self.drain())
    }

    fn fail(&mut self, error: Error) {
        for responder in self.runner.drain_responders() {
            responder.complete(Err(error.clone()));
        }
        self.quorum.on_storage_error(error.clone());
        self.failure.get_or_insert(error);
    }

    /// Proposes pending events and handles the quorum's outputs until none remain. Returns the resulting tasks.
    fn drain(&mut self) -> Vec<Task> {
        let mut tasks = Vec::new();
        loop {
            self.propose();
            let Some(output) = self.quorum.poll() else { break };
            match output {
                Output::Persist(persist) => match self.persist(&persist) {
                    Ok(append_ticket) => {
                        let token = SyncToken { generation: self.generation, seq: persist.seq };
                        tasks.push(Task::Sync(token, append_ticket));
                    }
                    Err(error) => self.fail(error),
                },
                Output::Committed(range) => {
                    self.on_committed(range.end);
                    tasks.extend(self.needs_snapshot().then_some(Task::Snapshot));
                }
                Output::Leadership { epoch, leader } => self.leader_epoch = leader.is_some().then_some(epoch),
                // A single node has no peers to send to or to receive snapshots from.
                _ => {}
            }
        }
        // A reply without events needs no commit if no earlier write is in flight.
        self.release_replies();
        if let Some(failure) = &self.failure {
            // Commands submitted after the failure would otherwise never get a reply.
            let failure = failure.clone();
            self.runner.drain_responders().into_iter().for_each(|responder| responder.complete(Err(failure.clone())));
        }
        tasks
    }

    /// Proposes the next batch of events if this node is the leader.
    fn propose(&mut self) {
        let Some(epoch) = self.leader_epoch else { return };
        let Some(batch) = self.runner.next_batch() else { return };
        if self.quorum.propose(epoch, encode_entry::<MetadataImage>(&batch)).is_err() {
            let failure = self.quorum.status().error;
            self.fail(failure.unwrap_or(Error::LogChanged { offset: self.raft_log.end_index() }));
        }
    }

    fn persist(&mut self, persist: &crate::quorum::Persist) -> Result<AppendTicket> {
        let append_ticket = self.metadata_log.append(persist)?;
        let result = self.raft_log.apply_write(persist);
        result.map_err(|reason| self.metadata_log.corruption_error(self.raft_log.end_index(), reason))?;
        Ok(append_ticket)
    }

    fn on_committed(&mut self, end: Offset) {
        self.runner.on_committed(end);
        if self.runner.is_fully_committed() {
            self.cache.publish(self.runner.state_machine().clone());
        }
        self.release_replies();
    }

    fn release_replies(&mut self) {
        while let Some((responder, reply)) = self.runner.next_reply() {
            responder.complete(reply);
        }
    }

    fn needs_snapshot(&self) -> bool {
        self.raft_log.entries().len() >= ENTRIES_PER_SNAPSHOT && self.runner.is_fully_committed()
    }

    /// Takes a snapshot if enough entries have accumulated. Snapshots are optional, so a failure is only logged. The
    /// snapshot is attempted again after the next commit.
    pub(super) fn maybe_snapshot(&mut self) {
        let Some(last_included) =
            self.raft_log.last_entry_id().filter(|_| self.failure.is_none() && self.needs_snapshot())
        else {
            return;
        };
        let snapshot = self.runner.state_machine().snapshot();
        let mut raft_log = self.raft_log.clone();
        let result = raft_log.apply(RaftRecord::Snapshot(last_included));
        let result = result.map_err(|reason| self.metadata_log.corruption_error(last_included.index, reason));
        match result.and_then(|()| self.metadata_log.write_snapshot(&raft_log, last_included, &snapshot)) {
            Ok(()) => {
                self.raft_log = raft_log;
                self.quorum.on_snapshot_created(last_included);
            }
            Err(error) => trace::warn(self.metadata_log.path(), || {
                format!("failed to write metadata snapshot, will retry: {error}")
            }),
        }
    }
}

/// Reads the Raft log, and rebuilds the image from the latest snapshot and the entries after it.
fn load(metadata_log: &MetadataLog) -> Result<(MetadataImage, RaftLog)> {
    let (raft_log, snapshot) = metadata_log.load()?;
    let corrupt = |offset: Offset, reason| metadata_log.corruption_error(offset, reason);
    let (mut state, replay_start) = match snapshot {
        None => (MetadataImage::default(), Offset::ZERO),
        Some((last_included, bytes)) => {
            let restored = MetadataImage::restore(&bytes).map_err(|reason| corrupt(last_included.index, reason))?;
            (restored, last_included.index.plus(1))
        }
    };
    for entry in raft_log.entries().iter().filter(|entry| entry.index >= replay_start) {
        let context = EventContext { offset: entry.index, timestamp: None, producer: None };
        replay_entry(&mut state, context, &entry.payload).map_err(|reason| corrupt(entry.index, reason))?;
    }
    Ok((state, raft_log))
}

fn restore_quorum(metadata_log: &MetadataLog, node_id: NodeId, raft_log: &RaftLog) -> Result<Box<dyn MetadataQuorum>> {
    let quorum = SingleNodeQuorum::restore(node_id, raft_log)
        .map_err(|reason| metadata_log.corruption_error(raft_log.end_index(), reason))?;
    Ok(Box::new(quorum))
}
