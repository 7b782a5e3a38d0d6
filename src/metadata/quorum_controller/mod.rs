//! Connects the metadata state machine, the quorum and the metadata log. The *quorum* is this node's consensus state
//! machine, which performs no I/O itself. The *feed* passes committed metadata to the rest of the node.
//!
//! ```text
//!  command ─► leader's image ─► propose ─► quorum ─► Persist ─► metadata log ─► fsync ─┐
//!                                                                                      │
//!  reply ◄─── metadata feed ◄─ Committed ◄─ quorum ◄─────────── on_synced ◄────────────┘
//! ```
//!
//! The leader validates each command against its own copy of the [`MetadataImage`], and turns it into events. That copy
//! includes uncommitted events, and is discarded when the leader resigns. Only committed entries reach the
//! [`MetadataFeed`], whichever node proposed them.
//!
//! A storage error stops the quorum until [`QuorumController::recover`] rebuilds it from disk.

#[cfg(all(test, not(loom)))]
mod tests;

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::feed::{MetadataFeed, encode_entry};
use super::metadata_log::MetadataLog;
use crate::clock::{ClockReading, MonotonicTime};
use crate::error::{Error, OtherError, Result};
use crate::ids::IncarnationId;
use crate::metadata::quorum::record::RaftRecord;
use crate::metadata::quorum::{
    Entry, EntryId, MetadataQuorum, Output, Persist, PersistSeq, QuorumStatus, RaftLog, SingleNodeQuorum, VoterChange,
    VoterChangeError, VoterSet,
};
use crate::metadata::state_machine::{Command, MetadataImage, MetadataPosition, Reply};
use crate::partition::{AppendTicket, Partition};
use crate::runtime::background_errors::report_error;
use crate::runtime::completion::Completion;
use crate::runtime::environment::Environment;
use crate::runtime::next_deadline::earlier;
use crate::state_machine::{Decision, EventContext, StateMachine};
use crate::types::{LeaderEpoch, NodeId, Offset};
use crate::util::{sync, trace};

/// Limits the replies that wait for a commit, which may never come if the leader has lost its majority.
const MAX_DEFERRED_REPLIES: usize = 4096;
/// The minimum time between warnings about invalid messages.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Delivers the result of a controller command to its caller.
pub(crate) type Responder = Arc<Completion<Result<Reply>>>;

/// Creates a quorum from its stored log and the content of its snapshot.
type QuorumFactory = Box<dyn Fn(&RaftLog, Bytes) -> Result<Box<dyn MetadataQuorum>> + Send>;

/// An input to [`QuorumController::process`].
pub(crate) enum Input {
    Command(Box<Command>, Responder),
    /// A message from another voter's quorum.
    Message(NodeId, Bytes),
    /// Adds or removes a voter. The reply does not wait for the change to be committed.
    ChangeVoters(VoterChange, Responder),
    /// Transfers the leadership to another voter.
    Resign,
}

/// A message for another member of the quorum. Delivery is not guaranteed.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Outbound {
    pub(crate) to: NodeId,
    pub(crate) message: Bytes,
}

/// Commits metadata changes through the quorum. Its methods block on the local disk, but never on other nodes.
pub(crate) struct QuorumController {
    node_id: NodeId,
    quorum: Box<dyn MetadataQuorum>,
    factory: QuorumFactory,
    raft_log: RaftLog,
    metadata_log: MetadataLog,
    feed: Arc<MetadataFeed>,
    /// The index after the last entry of the local log that is known to be committed. The feed can be further ahead,
    /// because the node also fetches metadata from the active controller.
    committed_end: Offset,
    /// The commands that each new leader executes first.
    bootstrap_commands: Vec<Command>,
    /// The random number from which this node derives an id for each election that it wins. The ids are recorded in the
    /// metadata, so that two copies of the log that have continued separately can be told apart. `None` outside a
    /// running cluster.
    election_seed: Option<u128>,
    /// The last leader other than this node.
    previous_leader: Option<PreviousLeader>,
    /// The earliest time at which another invalid message is logged.
    next_warning: MonotonicTime,
    leadership: Option<Leadership>,
    /// The latest write, until it is synced.
    unsynced: Option<(PersistSeq, AppendTicket)>,
    outbound: Vec<Outbound>,
    /// The error that stopped the quorum, if any.
    failure: Option<Error>,
    /// The error of the latest attempt to take a snapshot, if it failed.
    snapshot_error: Option<Error>,
}

/// The state that exists only while this node leads the quorum.
struct Leadership {
    epoch: LeaderEpoch,
    /// The leader's working image, which includes uncommitted events and the nodes' sessions.
    image: MetadataImage,
    /// The index after the last entry that `image` reflects.
    end: Offset,
    /// The replies that wait for a commit, in the order of their commands.
    deferred: VecDeque<DeferredReply>,
}

/// A reply that waits for a commit.
struct DeferredReply {
    /// The value of [`Leadership::end`] after the command. The reply is sent once all entries below this index are
    /// committed, even if its own command changed nothing.
    end: Offset,
    responder: Responder,
    reply: Result<Reply>,
}

/// Another node that has led the quorum, and the times of its two latest messages.
struct PreviousLeader {
    node: NodeId,
    last_contact: MonotonicTime,
    second_to_last_contact: MonotonicTime,
}

impl QuorumController {
    /// Loads the metadata log of a node that is the only voter of its quorum.
    pub(crate) fn open(metadata_log: MetadataLog, node_id: NodeId) -> Result<Self> {
        let path = metadata_log.path().to_owned();
        let factory = move |log: &RaftLog, _| match SingleNodeQuorum::restore(node_id, log) {
            Ok(quorum) => Ok(Box::new(quorum) as _),
            Err(reason) => Err(Error::CorruptMetadataLog { path: path.clone(), offset: log.end_index(), reason }),
        };
        let controller = Self::with_quorum(metadata_log, node_id, Arc::default(), Box::new(factory))?;
        controller.publish_stored_entries()?;
        Ok(controller)
    }

    /// Loads the metadata log. The entries after the snapshot are published once the quorum reports them as committed.
    pub(crate) fn with_quorum(
        metadata_log: MetadataLog,
        node_id: NodeId,
        feed: Arc<MetadataFeed>,
        factory: QuorumFactory,
    ) -> Result<Self> {
        let (raft_log, quorum) = load(&metadata_log, &feed, Offset::ZERO, &factory)?;
        Ok(Self {
            committed_end: raft_log.start_index(),
            bootstrap_commands: Vec::new(),
            election_seed: None,
            previous_leader: None,
            next_warning: MonotonicTime(0),
            node_id,
            quorum,
            factory,
            raft_log,
            metadata_log,
            feed,
            leadership: None,
            unsynced: None,
            outbound: Vec::new(),
            failure: None,
            snapshot_error: None,
        })
    }

    /// Publishes the whole log of a sole voter. No other node can overwrite its entries, so they are usable even if a
    /// full disk prevents an election.
    pub(crate) fn publish_stored_entries(&self) -> Result<()> {
        self.publish(self.raft_log.entries())
    }

    /// Publishes the entries that the node had applied before it restarted, up to the position `applied`, and counts
    /// them as committed.
    ///
    /// The quorum does not store which entries are committed, so after a restart it would let a leader replace them. A
    /// leader normally has them all. But suppose that the other voters were started from old copies of
    /// their directories, and have written different entries at the same indexes. Their leader would overwrite metadata
    /// that this node has already acted on. [`Self::persist`] rejects that write, because it is below `committed_end`.
    pub(crate) fn publish_applied_entries(&mut self, applied: MetadataPosition) -> Result<()> {
        let entries = self.feed.entries_leading_to(self.raft_log.entries(), applied);
        self.publish(entries)?;
        self.committed_end = self.committed_end.plus(entries.len() as u64);
        Ok(())
    }

    /// Makes this node record each of its elections in the metadata, with an id that is derived from `seed`.
    pub(crate) const fn record_elections(&mut self, seed: u128) {
        self.election_seed = Some(seed);
    }

    pub(crate) fn set_bootstrap_commands(&mut self, commands: Vec<Command>) {
        self.bootstrap_commands = commands;
    }

    pub(crate) const fn raft_log(&self) -> &RaftLog {
        &self.raft_log
    }

    /// Returns the status of the quorum. If the quorum has stopped by itself, marks the controller as failed.
    pub(crate) fn check_status(&mut self) -> QuorumStatus {
        let status = self.quorum.status();
        if self.failure.is_none()
            && let Some(error) = &status.error
        {
            self.fail(error.clone());
        }
        status
    }

    /// Returns the partition that stores the metadata log.
    pub(crate) const fn partition(&self) -> &Partition {
        self.metadata_log.partition()
    }

    /// Returns the latest committed image.
    pub(crate) fn image(&self) -> sync::Arc<MetadataImage> {
        self.feed.image()
    }

    #[cfg(feature = "cluster")]
    pub(crate) const fn committed_end(&self) -> Offset {
        self.committed_end
    }

    pub(crate) const fn is_leader(&self) -> bool {
        self.leadership.is_some()
    }

    /// Returns `true` if [`Self::recover`] must be called.
    pub(crate) fn has_failed(&self) -> bool {
        // Check the partition too, because an error during maintenance or a snapshot can poison it without setting
        // `failure`.
        self.failure.is_some() || self.partition().health().is_poisoned()
    }

    /// Returns the time at which [`Self::process`] must be called even without inputs.
    pub(crate) fn deadline(&self) -> Option<MonotonicTime> {
        earlier(self.quorum.deadline(), self.session_deadline())
    }

    fn session_deadline(&self) -> Option<MonotonicTime> {
        self.leadership.as_ref()?.image.deadline()
    }

    /// Commits a command on the calling thread. This node must be the only voter.
    pub(crate) fn call(&mut self, now: ClockReading, command: Command) -> Result<Reply> {
        let responder = Arc::new(Completion::new());
        self.recover();
        self.process(now, [Input::Command(Box::new(command), Arc::clone(&responder))]);
        responder.try_take().unwrap_or(Err(Error::Other(OtherError::NotController { node: self.node_id })))
    }

    /// Processes the inputs and the expired timers, and syncs their writes together. Returns the messages to send to
    /// other nodes.
    pub(crate) fn process(&mut self, now: ClockReading, inputs: impl IntoIterator<Item = Input>) -> Vec<Outbound> {
        self.quorum.tick(now.monotonic);
        self.sync_writes(now);
        for input in inputs {
            match input {
                Input::Command(command, responder) => self.submit(now, *command, responder),
                Input::Message(from, message) => self.receive_message(now.monotonic, from, &message),
                Input::ChangeVoters(change, responder) => responder.complete(self.change_voters(change)),
                Input::Resign => {
                    if let Some(leader) = &self.leadership {
                        self.quorum.resign(leader.epoch, None);
                    }
                }
            }
            self.handle_outputs(now);
        }
        // Check the sessions after the inputs, so that a node is not fenced while its heartbeat is in the queue.
        if self.session_deadline().is_some_and(|deadline| deadline <= now.monotonic) {
            // No caller waits for the reply.
            let _ = self.propose(now, Command::FenceExpiredNodes);
        }
        self.sync_writes(now);
        self.maybe_snapshot();
        std::mem::take(&mut self.outbound)
    }

    /// Rebuilds the quorum from disk if it has failed. If that fails too, commands return the new error.
    pub(crate) fn recover(&mut self) {
        if !self.has_failed() {
            return;
        }
        self.step_down();
        self.failure = None;
        if let Err(error) = self.reload() {
            self.fail(error);
        }
    }

    fn reload(&mut self) -> Result<()> {
        if self.partition().health().is_poisoned() {
            self.partition().reopen()?;
        } else {
            // The quorum assumes that the loaded entries are durable. However, a lack of file descriptors or memory can
            // make a sync fail without poisoning the partition, so repeat the sync.
            self.metadata_log.wait_durable(self.partition().log_end_ticket())?;
        }
        let (raft_log, quorum) = load(&self.metadata_log, &self.feed, self.committed_end, &self.factory)?;
        self.raft_log = raft_log;
        self.quorum = quorum;
        self.committed_end = self.committed_end.max(self.raft_log.start_index());
        Ok(())
    }

    fn not_leader_error(&self) -> Error {
        self.failure.clone().unwrap_or(Error::Other(OtherError::NotController { node: self.node_id }))
    }

    /// Passes a message from another voter to the quorum. An invalid message is only logged.
    fn receive_message(&mut self, now: MonotonicTime, from: NodeId, message: &[u8]) {
        if let Some(leader) = &mut self.previous_leader
            && leader.node == from
        {
            leader.second_to_last_contact = leader.last_contact;
            leader.last_contact = now;
        }
        let result = self.quorum.step(from, message);
        if let Err(error) = result
            && now >= self.next_warning
        {
            self.next_warning = now.after(WARNING_INTERVAL);
            trace::warn!(
                self.node_id,
                path = self.metadata_log.path(),
                error = &error,
                "rejected a quorum message from node {from}"
            );
        }
    }

    fn change_voters(&mut self, change: VoterChange) -> Result<Reply> {
        let Some(leader) = &self.leadership else { return Err(self.not_leader_error()) };
        let epoch = leader.epoch;
        let node = match change {
            VoterChange::Add(key) => key.node_id,
            VoterChange::Remove(node) => node,
        };
        match self.quorum.change_voters(epoch, change) {
            // `InProgress` is not a failure, because the requester retries until it sees the change committed.
            Ok(()) | Err(VoterChangeError::InProgress) => Ok(Reply::Done),
            Err(VoterChangeError::NotLeader(_)) => Err(self.not_leader_error()),
            Err(VoterChangeError::Rejected(reason)) => Err(Error::InvalidVoterChange { node, reason }),
        }
    }

    fn become_leader(&mut self, now: ClockReading, epoch: LeaderEpoch) {
        let mut image = MetadataImage::clone(&self.image());
        image.on_loaded(now);
        // Shorten the previous leader's session by the time for which it has been silent, so that it is fenced sooner.
        // Count from its second-to-last message, because the last message does not prove that it was healthy: a leader
        // that can send but not receive steps down, and then sends a vote request.
        if let Some(previous) = self.previous_leader.take() {
            let silence = now.monotonic.since(previous.second_to_last_contact);
            image.shorten_session(previous.node, silence, now.monotonic);
        }
        self.leadership = Some(Leadership { epoch, image, end: self.feed.end(), deferred: VecDeque::new() });
        let mut commands = self.bootstrap_commands.clone();
        if let Some(seed) = self.election_seed {
            let id = seed ^ u128::from(epoch.0.cast_unsigned());
            commands.push(Command::RecordElection { incarnation_id: IncarnationId(id.to_be_bytes()) });
        }
        for command in commands {
            // No caller waits for the reply.
            let _ = self.propose(now, command);
        }
    }

    /// Proposes a command, and defers its reply until everything that the leader has proposed so far is committed.
    fn submit(&mut self, now: ClockReading, command: Command, responder: Responder) {
        if self.leadership.as_ref().is_some_and(|leader| leader.deferred.len() >= MAX_DEFERRED_REPLIES) {
            responder.complete(Err(Error::Other(OtherError::NodeUnavailable { node: self.node_id })));
            return;
        }
        let reply = self.propose(now, command);
        match &mut self.leadership {
            Some(leader) => leader.deferred.push_back(DeferredReply { end: leader.end, responder, reply }),
            None => responder.complete(reply),
        }
    }

    /// Runs a command on the leader's image, and proposes the resulting events as one entry. Returns the uncommitted
    /// reply.
    fn propose(&mut self, now: ClockReading, command: Command) -> Result<Reply> {
        let Some(leader) = &mut self.leadership else { return Err(self.not_leader_error()) };
        let Decision { events, reply, .. } = leader.image.decide(now, command);
        if events.is_empty() {
            return reply;
        }
        let Ok(index) = self.quorum.propose(leader.epoch, encode_entry(&events)) else {
            self.quorum.resign(leader.epoch, None);
            self.step_down();
            return Err(self.not_leader_error());
        };
        for event in &events {
            leader.image.apply(EventContext { offset: index, timestamp: None, producer: None }, event);
        }
        leader.end = index.plus(1);
        reply
    }

    /// Discards the leader's uncommitted state, and fails the waiting commands with `error`. Those commands may still
    /// be committed later.
    fn step_down_with(&mut self, error: &Error) {
        let Some(leader) = self.leadership.take() else { return };
        for deferred in leader.deferred {
            deferred.responder.complete(Err(error.clone()));
        }
    }

    /// Like [`Self::step_down_with`], with the error that tells callers that this node is not the controller.
    fn step_down(&mut self) {
        self.step_down_with(&self.not_leader_error());
    }

    /// Stops the quorum until [`Self::recover`] is called.
    fn fail(&mut self, error: Error) {
        trace::warn!(
            self.node_id,
            path = self.metadata_log.path(),
            error = &error,
            "the controller stopped, and will reload its log"
        );
        self.step_down_with(&error);
        self.quorum.on_storage_error(error.clone());
        self.unsynced = None;
        self.failure.get_or_insert(error);
    }

    /// Handles outputs and syncs until the quorum has nothing more to write.
    fn sync_writes(&mut self, now: ClockReading) {
        loop {
            self.handle_outputs(now);
            let Some((seq, ticket)) = self.unsynced.take() else { return };
            match self.metadata_log.wait_durable(ticket) {
                Ok(()) => self.quorum.on_synced(seq),
                Err(error) => self.fail(error),
            }
        }
    }

    fn handle_outputs(&mut self, now: ClockReading) {
        loop {
            self.release_replies();
            let Some(output) = self.quorum.poll() else { return };
            if let Err(error) = self.handle_output(now, output) {
                self.fail(error);
            }
        }
    }

    fn handle_output(&mut self, now: ClockReading, output: Output) -> Result<()> {
        match output {
            Output::Persist(persist) => self.persist(&persist)?,
            Output::Committed { range } => self.commit(range)?,
            Output::Leadership { epoch, leader } => self.change_leader(now, epoch, leader),
            Output::Send { to, message } => self.outbound.push(Outbound { to, message }),
            Output::Restore { last_included, voter_set, snapshot } => {
                self.install_snapshot(last_included, voter_set, &snapshot)?;
            }
        }
        Ok(())
    }

    /// Handles the quorum's announcement of an epoch and its `leader`, which is `None` if no leader is known.
    fn change_leader(&mut self, now: ClockReading, epoch: LeaderEpoch, leader: Option<NodeId>) {
        // Any leadership that this node had before has ended, even if the node also leads the new epoch.
        self.step_down();
        let Some(node) = leader else { return };
        if node == self.node_id {
            self.become_leader(now, epoch);
        } else {
            self.previous_leader =
                Some(PreviousLeader { node, last_contact: now.monotonic, second_to_last_contact: now.monotonic });
        }
    }

    fn persist(&mut self, persist: &Persist) -> Result<()> {
        // A write replaces all entries from its first index onwards, and a committed entry must never be replaced.
        if persist.entries.first().is_some_and(|entry| entry.index < self.committed_end) {
            let reason = "the leader lacks committed entries; it may run on a copy of a voter's directory".to_owned();
            return Err(Error::Other(OtherError::QuorumStopped { reason }));
        }
        if let Err(reason) = self.raft_log.apply_write(persist) {
            return Err(self.metadata_log.corruption_error(self.raft_log.end_index(), reason));
        }
        let ticket = self.metadata_log.append(persist)?;
        self.unsynced = Some((persist.seq, ticket));
        Ok(())
    }

    fn entries(&self, range: Range<Offset>) -> Result<Vec<Entry>> {
        let mut entries = Vec::new();
        for index in (range.start.0..range.end.0).map(Offset) {
            let Some(entry) = self.raft_log.entry(index) else {
                return Err(self.metadata_log.corruption_error(index, "the quorum refers to a missing entry"));
            };
            entries.push(entry.clone());
        }
        Ok(entries)
    }

    /// Publishes the entries that the quorum has reported as committed.
    fn commit(&mut self, range: Range<Offset>) -> Result<()> {
        // After a restart or a reload, the quorum reports entries again that are published already. Skip those.
        let entries = self.entries(range.start.max(self.committed_end)..range.end)?;
        // Suppose that this node has proposed entry 7 in epoch 3, and that the leader of epoch 4 has committed another
        // entry 7. The deferred replies are matched only by index, so the lost proposal would be reported as committed.
        // Step down first, which fails those replies.
        if let Some(leader) = &self.leadership
            && let Some(last) = entries.last()
            && last.epoch > leader.epoch
        {
            self.step_down();
        }
        self.publish(&entries)?;
        self.committed_end = self.committed_end.max(range.end);
        Ok(())
    }

    fn publish(&self, entries: &[Entry]) -> Result<()> {
        self.feed.append(entries).map_err(|(index, reason)| self.metadata_log.corruption_error(index, reason))
    }

    /// Sends the deferred replies whose entries are committed.
    fn release_replies(&mut self) {
        let Some(leader) = &mut self.leadership else { return };

        let count = leader.deferred.partition_point(|deferred| deferred.end <= self.committed_end);
        for deferred in leader.deferred.drain(..count) {
            deferred.responder.complete(deferred.reply);
        }
    }

    /// Replaces the stored state and the image with a snapshot from the leader.
    fn install_snapshot(&mut self, last_included: EntryId, voter_set: Option<VoterSet>, bytes: &[u8]) -> Result<()> {
        let image = decode_snapshot(&self.metadata_log, last_included, bytes)?;
        self.step_down();
        let raft_log = self.log_after_snapshot(RaftRecord::Snapshot(last_included, voter_set))?;
        self.metadata_log.install_snapshot(&raft_log, last_included, bytes)?;
        self.raft_log = raft_log;
        self.committed_end = self.committed_end.max(last_included.index.plus(1));
        self.feed.restore(last_included, image);
        Ok(())
    }

    /// Takes a snapshot if enough entries have accumulated. Snapshots are optional, so a failure does not stop the
    /// quorum, and the next call to `process` tries again.
    fn maybe_snapshot(&mut self) {
        let is_due = self.committed_end >= self.raft_log.start_index().plus(self.feed.snapshot_interval());
        if !is_due {
            // A snapshot from the leader may have replaced the one that failed.
            self.snapshot_error = None;
            return;
        }
        // The snapshot is taken from the feed, which must not be ahead of the local log.
        if self.failure.is_none() && self.feed.end() == self.committed_end {
            self.snapshot_error = self.take_snapshot().err();
        }
    }

    /// Adds the failure of the latest snapshot, if any, to the background errors.
    pub(crate) fn report_snapshot_error(&self, env: &Environment) {
        if let Some(error) = &self.snapshot_error {
            report_error!(env, error, "failed to write a metadata snapshot");
        }
    }

    fn take_snapshot(&mut self) -> Result<()> {
        let Some((last_included, bytes)) = self.feed.snapshot() else { return Ok(()) };
        // The feed may have moved ahead of the local log since the caller checked.
        if last_included.index >= self.committed_end {
            return Ok(());
        }
        let raft_log = self.log_after_snapshot(self.raft_log.snapshot_marker(last_included))?;
        self.metadata_log.write_snapshot(&raft_log, last_included, &bytes)?;
        self.raft_log = raft_log;
        self.quorum.on_snapshot_created(last_included, bytes);
        Ok(())
    }

    /// Returns a copy of the Raft log without the entries that the snapshot marker `record` covers.
    fn log_after_snapshot(&self, record: RaftRecord) -> Result<RaftLog> {
        let mut raft_log = self.raft_log.clone();
        raft_log
            .apply(record)
            .map_err(|reason| self.metadata_log.corruption_error(self.raft_log.end_index(), reason))?;
        Ok(raft_log)
    }
}

/// Reads the Raft log, publishes its snapshot and creates the quorum.
fn load(
    metadata_log: &MetadataLog,
    feed: &MetadataFeed,
    committed_end: Offset,
    factory: &QuorumFactory,
) -> Result<(RaftLog, Box<dyn MetadataQuorum>)> {
    let (raft_log, snapshot) = metadata_log.load()?;
    if let Some((last_included, bytes)) = &snapshot {
        feed.restore(*last_included, decode_snapshot(metadata_log, *last_included, bytes)?);
    }
    let end = raft_log.end_index();
    if end < committed_end {
        return Err(metadata_log.corruption_error(end, "committed entries are missing"));
    }
    let snapshot_bytes = match snapshot {
        Some((_, bytes)) => bytes,
        None => Bytes::new(),
    };
    let quorum = factory(&raft_log, snapshot_bytes)?;
    Ok((raft_log, quorum))
}

fn decode_snapshot(metadata_log: &MetadataLog, last_included: EntryId, bytes: &[u8]) -> Result<MetadataImage> {
    MetadataImage::restore(bytes).map_err(|reason| metadata_log.corruption_error(last_included.index, reason))
}
