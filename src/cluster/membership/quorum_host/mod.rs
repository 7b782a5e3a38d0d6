//! Runs the [`QuorumController`] of a voter or learner, and connects it to the other members of the metadata quorum. A
//! *learner* replicates the metadata log, but does not vote yet.
//!
//! Commands and the messages of other members are queued as *inputs*. One task repeats these steps, called a *round*:
//!
//! 1. Wait for an input or for the controller's next timer.
//! 2. Pass all queued inputs to the controller, which writes the metadata log and so may block.
//! 3. Publish the resulting state of the quorum, send the outgoing messages, and wake the waiting callers.
//!
//! A round that waits for the disk sends no messages, so the other members could conclude that this node has failed,
//! and start an election. To prevent that, the task keeps resending the latest message that it sent to each of them.
//! This is safe, because the network can duplicate messages too, and the quorum's protocol already allows for that.

pub(super) mod confirmations;
mod known_history;

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;

use self::known_history::Comparison;
pub(super) use self::known_history::KnownHistory;
use super::MemberContext;
use super::connection::ControllerConnection;
use super::voter_storage::{LocalVoter, MAX_QUORUM_MESSAGE_BYTES, VoterStorage};
use crate::clock::{ClockReading, MonotonicTime};
use crate::cluster::disk_monitor::DiskMonitor;
#[cfg(feature = "raft")]
use crate::cluster::quorum::is_state_request;
use crate::directory::log_dir::LogDir;
use crate::directory::log_manager::LogManager;
use crate::error::{Error, LogDirProblem, OtherError, Result};
use crate::ids::DirectoryId;
use crate::metadata::quorum::{QuorumStatus, ReplicaStatus, Role, VoterChange};
use crate::metadata::quorum_controller::{Input, Outbound, QuorumController, Responder};
use crate::metadata::state_machine::{Command, MetadataPosition, Reply};
use crate::protocol::{
    FindControllerRequest, FindControllerResponse, QuorumMessageRequest, QuorumMessageResponse, QuorumPosition,
    QuorumReplica, QuorumState,
};
use crate::runtime::background_errors::report_error;
use crate::runtime::completion::Completion;
use crate::runtime::executor::{BoxFuture, join_all, race, yield_now};
use crate::types::{LeaderEpoch, NodeId, Offset};
use crate::util::collections::SortedMap;
use crate::util::sync::{Mutex, Notify};
use crate::util::trace;

const MAX_QUEUED_INPUTS: usize = 4096;
/// The pause before the metadata log is reloaded after a storage error.
const RECOVERY_BACKOFF: Duration = Duration::from_millis(250);
/// The number of election timeouts for which a leader keeps resending its messages while a round waits for the disk.
/// After that, it lets the other voters elect a successor. See [`QuorumHost::hold_off_election`] for the exceptions.
const BLOCKED_LEADER_TIMEOUTS: u32 = 3;
/// The number of times per election timeout that the messages are resent.
const REPEATS_PER_TIMEOUT: u32 = 5;
/// The number of election timeouts for which an empty voter listens for an existing cluster. A node that has lost its
/// controller asks every voter in each election timeout, and its transport may have to reconnect first.
const LISTENING_TIMEOUTS: u32 = 2;

/// Runs the rounds of this node's controller. Nothing runs until the node has a metadata log.
pub(crate) struct QuorumHost {
    connection: Arc<ControllerConnection>,
    history: KnownHistory,
    log_manager: Arc<LogManager>,
    disk: Arc<DiskMonitor>,
    /// Whether this node has already resigned as the controller because of its disk's current failure. Cleared when the
    /// disk works again.
    has_resigned: AtomicBool,
    /// Locked while the metadata log is created.
    storage: Mutex<VoterStorage>,
    inputs: Mutex<Vec<Input>>,
    input_queued: Notify,
    state: Mutex<HostState>,
    round_finished: Notify,
}

/// The state of the quorum after the latest round.
#[derive(Default)]
struct HostState {
    /// `None` if the node has no metadata log.
    directory_id: Option<DirectoryId>,
    /// `None` if the quorum is not running.
    epoch: Option<LeaderEpoch>,
    /// The index after the last entry of the local log that is known to be committed.
    committed_end: Offset,
    /// Set while this node is the active controller.
    leadership: Option<QuorumState>,
    /// The messages to resend while a round waits for the disk, by recipient. A leader keeps its latest message to each
    /// other member. A follower keeps only its latest message to the leader.
    latest_messages: SortedMap<NodeId, Bytes>,
    logged_election: Option<ElectionState>,
}

/// The parts of a [`QuorumStatus`] that an election changes.
#[derive(Clone, Copy, PartialEq, Eq)]
struct ElectionState {
    role: Role,
    epoch: LeaderEpoch,
    leader: Option<NodeId>,
}

impl QuorumHost {
    pub(super) fn start(
        context: &MemberContext<'_>,
        connection: Arc<ControllerConnection>,
        history: KnownHistory,
        storage: VoterStorage,
        voter: Option<LocalVoter>,
    ) -> Arc<Self> {
        let host = Arc::new(Self {
            connection,
            history,
            log_manager: Arc::clone(context.log_manager),
            disk: Arc::clone(context.disk),
            has_resigned: AtomicBool::new(false),
            storage: Mutex::new(storage),
            inputs: Mutex::default(),
            input_queued: Notify::default(),
            state: Mutex::default(),
            round_finished: Notify::default(),
        });
        if let Some(voter) = voter {
            host.spawn(voter);
        }
        host
    }

    /// Creates the metadata log unless it exists, and returns the directory id that identifies this node in the quorum.
    pub(crate) async fn join(self: &Arc<Self>) -> Result<DirectoryId> {
        self.create_log(VoterStorage::create).await
    }

    /// Formats the empty directory of an initial voter, unless this node hears from a node that has joined the cluster.
    ///
    /// All listed voters and all peers of the transport must respond first. The cluster may also have gained nodes that
    /// the configuration does not list. This node cannot ask those, so it then waits for [`LISTENING_TIMEOUTS`]
    /// election timeouts, in which they can make contact.
    pub(super) async fn format_unless_cluster_exists(self: Arc<Self>, log_directory_id: DirectoryId) {
        let connection = &self.connection;
        let config = connection.config();
        let cluster_exists = || connection.locator().joined_peer().is_some();
        let request = FindControllerRequest::default();
        for &node in &connection.locator().configured_nodes() {
            while connection.call_node(node, &request, config.election_timeout).await.is_err() {
                if cluster_exists() {
                    return;
                }
                connection.executor().sleep(config.retry_backoff).await;
            }
        }
        loop {
            connection.executor().sleep(config.election_timeout.saturating_mul(LISTENING_TIMEOUTS)).await;
            if cluster_exists() {
                return;
            }
            trace::info!(connection.env(), "formatting the directory, because no node has joined the cluster yet");
            let voters = config.voters.clone();
            let result = self.create_log(move |storage, log_dir| storage.format(log_dir, log_directory_id, &voters));
            let Err(error) = result.await else { return };
            report_error!(connection.env(), &error, "failed to format the directory, will retry");
        }
    }

    /// Calls `create` and starts the rounds, unless the node has a metadata log. Returns the log's directory id.
    async fn create_log(
        self: &Arc<Self>,
        create: impl FnOnce(&mut VoterStorage, &LogDir) -> Result<LocalVoter> + Send + 'static,
    ) -> Result<DirectoryId> {
        let host = Arc::clone(self);
        let create_once = move || {
            let mut storage = host.storage.lock();
            if let Some(directory_id) = host.directory_id() {
                return Ok(directory_id);
            }
            host.connection.env().check_open()?;
            let voter = create(&mut storage, host.log_manager.log_dir())?;
            let directory_id = voter.directory_id;
            host.log_manager.set_metadata_partition(voter.controller.partition().clone());
            host.spawn(voter);
            Ok(directory_id)
        };
        self.connection.executor().run_blocking(create_once).await
    }

    pub(super) fn directory_id(&self) -> Option<DirectoryId> {
        self.state.lock().directory_id
    }

    /// Returns the state of the quorum, or an error if this node is not the active controller.
    pub(super) fn leadership(&self) -> Result<QuorumState> {
        self.state.lock().leadership.clone().ok_or_else(|| self.not_controller())
    }

    /// Waits until this node is the active controller, and returns its epoch.
    pub(super) async fn until_leader(&self) -> LeaderEpoch {
        self.round_finished.until(|| self.state.lock().leadership.as_ref().map(|quorum| quorum.epoch)).await
    }

    pub(super) fn log_manager(&self) -> &LogManager {
        &self.log_manager
    }

    /// Waits until `condition` holds. Fails if this node stops being the active controller.
    pub(super) async fn leadership_until(&self, condition: impl Fn(&QuorumState) -> bool) -> Result<QuorumState> {
        let outcome = || match self.leadership() {
            Ok(quorum) if condition(&quorum) => Some(Ok(quorum)),
            Ok(_) => None,
            Err(error) => Some(Err(error)),
        };
        self.round_finished.until(outcome).await
    }

    /// Responds to a node that is looking for the controller, or to a leader that is confirming its epoch.
    pub(crate) fn find_controller(&self, from: NodeId, request: FindControllerRequest) -> FindControllerResponse {
        let locator = self.connection.locator();
        let now = self.connection.executor().running_time();
        let quorum = locator.quorum();
        if !quorum.is_active
            && let Some(address) = request.address
        {
            locator.addresses().add_searching_node(from, address, now);
        }
        let addresses = locator.addresses().describe();
        let searching_nodes = locator.addresses().searching_nodes(now);
        let state = self.state.lock();
        FindControllerResponse {
            quorum,
            directory_id: state.directory_id,
            member_epoch: state.epoch,
            addresses,
            searching_nodes,
        }
    }

    /// Checks that no other node had been elected when this call started, like Raft's `ReadIndex`. A leader that was
    /// paused or cut off would otherwise answer from outdated metadata.
    pub(super) async fn confirm_leadership(&self) -> Result<()> {
        let QuorumState { epoch, voters, .. } = self.leadership()?;
        let confirmation_count = &AtomicUsize::new(0);
        let confirmation_received = &Notify::default();
        // A voter confirms the leadership if it has seen no later epoch. It must also still have the directory with
        // which it joined the quorum, because a voter whose disk was replaced has forgotten the epochs that it saw.
        let ask = |&QuorumReplica { node_id, directory_id, .. }| async move {
            let timeout = self.connection.config().request_timeout;
            let result = self.connection.call_node(node_id, &FindControllerRequest::default(), timeout).await;
            let Ok(response) = result else { return };
            let confirms_epoch = response.member_epoch.is_some_and(|member_epoch| member_epoch <= epoch);
            let has_listed_directory = directory_id.is_none() || directory_id == response.directory_id;
            if confirms_epoch && has_listed_directory {
                confirmation_count.fetch_add(1, Ordering::Relaxed);
                confirmation_received.notify();
            }
        };
        let has_majority = || confirmation_count.load(Ordering::Relaxed) > voters.len() / 2;
        let mut requests: Vec<BoxFuture<'_, _>> = Vec::new();
        for voter in &voters {
            requests.push(Box::pin(ask(voter)));
        }
        let all_responded = async {
            join_all(requests).await;
        };
        let majority_confirmed = confirmation_received.until_true(has_majority);
        let leadership_ended = async {
            // Both a new epoch and an error mean that the leadership in `epoch` has ended.
            let _ = self.leadership_until(|quorum| quorum.epoch != epoch).await;
        };
        race(all_responded, race(majority_confirmed, leadership_ended)).await;
        if has_majority() { Ok(()) } else { Err(self.not_controller()) }
    }

    /// Submits a command, and returns its reply once the command is committed.
    pub(super) async fn execute(&self, command: Command) -> Result<Reply> {
        self.submit(|responder| Input::Command(Box::new(command), responder)).await
    }

    /// Starts a change of the voters, unless another one is in progress.
    pub(super) async fn change_voters(&self, change: VoterChange) -> Result<()> {
        self.submit(|responder| Input::ChangeVoters(change, responder)).await?;
        Ok(())
    }

    /// Asks the quorum to elect another leader.
    pub(super) fn resign(&self) -> Result<()> {
        self.enqueue(Input::Resign)
    }

    /// Passes another member's message to the quorum, which validates the sender and the content. Drops the message
    /// unless the sender has the same [history](known_history) of committed metadata as this node. A node that runs on
    /// a copy of a directory may have another.
    ///
    /// Each message carries its sender's *position* in that history. This node cannot check a position that is ahead
    /// of its own. It then responds with its own position, which the sender checks before it sends the message again.
    pub(crate) fn receive(&self, from: NodeId, request: &QuorumMessageRequest) -> Result<QuorumMessageResponse> {
        let message = &request.message;
        if message.len() > MAX_QUORUM_MESSAGE_BYTES {
            return Err(Error::Other(OtherError::RequestTooLarge {
                size: message.len(),
                limit: MAX_QUORUM_MESSAGE_BYTES,
            }));
        }
        // A sole voter may run on an old copy of its directory. To find out, it asks any node that contacts it to
        // describe its log. That exchange must work between different histories, so two cases skip the check:
        // - The sole voter accepts all messages. This is safe, because it follows no other node.
        // - Any node accepts a request to describe its log (a *state request*), which changes nothing.
        if !self.is_sole_voter() && !is_state_request(message) {
            let checked = request.checked_position.as_ref().map(decode_position);
            match self.history.compare(decode_position(&request.position), checked) {
                Comparison::Same => {}
                Comparison::Different => {
                    report_other_history(&self.connection, from);
                    return Ok(QuorumMessageResponse::default());
                }
                Comparison::NeedsCheck(own) => {
                    return Ok(QuorumMessageResponse { error: None, position_to_check: Some(encode_position(own)) });
                }
            }
        }
        self.enqueue(Input::Message(from, Bytes::copy_from_slice(message)))?;
        Ok(QuorumMessageResponse::default())
    }

    fn is_sole_voter(&self) -> bool {
        self.state.lock().leadership.as_ref().is_some_and(|quorum| quorum.voters.len() == 1)
    }

    async fn submit(&self, input: impl FnOnce(Responder) -> Input) -> Result<Reply> {
        let responder = Arc::new(Completion::new());
        self.enqueue(input(Arc::clone(&responder)))?;
        self.round_finished.until(|| responder.try_take()).await
    }

    fn not_controller(&self) -> Error {
        Error::Other(OtherError::NotController { node: self.connection.env().node_id() })
    }

    fn enqueue(&self, input: Input) -> Result<()> {
        if self.directory_id().is_none() {
            return Err(self.not_controller());
        }
        let mut inputs = self.inputs.lock();
        if inputs.len() >= MAX_QUEUED_INPUTS {
            return Err(Error::Other(OtherError::NodeUnavailable { node: self.connection.env().node_id() }));
        }
        inputs.push(input);
        drop(inputs);
        self.input_queued.notify();
        Ok(())
    }

    fn spawn(self: &Arc<Self>, LocalVoter { mut controller, directory_id, .. }: LocalVoter) {
        self.state.lock().directory_id = Some(directory_id);
        // Run the first round at once. If this node is the only voter, it elects itself in that round, so the first
        // requests find a controller and need no retry.
        self.run_round(&mut controller);
        self.connection.executor().spawn_control(Arc::clone(self).run(controller)).detach();
    }

    /// Runs rounds until the metadata log turns out to be unusable.
    async fn run(self: Arc<Self>, mut controller: Box<QuorumController>) {
        let executor = self.connection.executor();
        loop {
            if controller.has_failed() {
                if let Some(Error::InvalidLogDir { reason, .. }) = controller.check_status().error {
                    self.stop_node(reason);
                    return;
                }
                executor.sleep(RECOVERY_BACKOFF).await;
            } else {
                let has_input = self.input_queued.until_true(|| !self.inputs.lock().is_empty());
                let deadline = controller.deadline().unwrap_or(MonotonicTime(u64::MAX));
                executor.timeout_at(executor.to_clock_time(deadline), has_input).await;
            }
            // The controller moves to the blocking pool for the round, and comes back as the round's result.
            let host = Arc::clone(&self);
            let round = move || {
                host.run_round(&mut controller);
                controller
            };
            let mut round = pin!(executor.run_blocking(round));
            let finished_in_time = self.hold_off_election(round.as_mut()).await;
            if let Some(finished) = finished_in_time {
                controller = finished;
            } else {
                self.withdraw_leadership();
                controller = round.await;
                self.publish_state(&mut controller);
            }
            yield_now().await;
        }
    }

    /// Waits for `round` and returns its output. Meanwhile, resends this node's latest messages to prevent an election.
    ///
    /// The resending stops if this node's disk has failed or has been declared slow. A leader also stops after
    /// [`BLOCKED_LEADER_TIMEOUTS`] election timeouts, but only if an election would help: there must be another voter,
    /// and no other node's disk may be stalling too.
    ///
    /// Returns `None` if the round is still running one election timeout after the resending has stopped. The other
    /// voters may be electing a new leader by then.
    ///
    /// With an election timeout of 1 s, for example, a blocked leader resends its messages every 200 ms for 3 s. It
    /// then waits silently for 1 s, and returns `None`.
    async fn hold_off_election<T>(&self, mut round: impl Future<Output = T> + Send + Unpin) -> Option<T> {
        let executor = self.connection.executor();
        let timeout = self.connection.config().election_timeout;
        let give_up_at = executor.running_time().after(timeout.saturating_mul(BLOCKED_LEADER_TIMEOUTS));
        loop {
            let repeat_at = executor.now().after(timeout / REPEATS_PER_TIMEOUT);
            if let Some(output) = executor.timeout_at(repeat_at, &mut round).await {
                return Some(output);
            }
            let would_election_help = self.is_replaceable_leader() && !self.disk.is_another_disk_stalling();
            let is_disk_unhealthy = self.disk.has_failed() || self.disk.is_slow();
            if is_disk_unhealthy || (would_election_help && executor.running_time() >= give_up_at) {
                // Stop repeating the messages. The other voters notice after one election timeout.
                return executor.timeout_at(executor.now().after(timeout), round).await;
            }
            let messages = self.state.lock().latest_messages.clone();
            for (to, message) in messages {
                self.send(to, message);
            }
        }
    }

    /// Stops the whole node with an error, because its metadata log is unusable and must not take part in the quorum
    /// again.
    fn stop_node(&self, reason: LogDirProblem) {
        *self.state.lock() = HostState::default();
        let error = self.log_manager.log_dir().error(reason);
        trace::error!(self.connection.env(), error = &error, "this node cannot be part of the cluster");
        self.connection.env().fail(error);
    }

    /// Returns `true` if this node is the active controller, and another voter could take over.
    fn is_replaceable_leader(&self) -> bool {
        self.state.lock().leadership.as_ref().is_some_and(|quorum| quorum.voters.len() > 1)
    }

    /// Stops acting as the active controller, because a round has waited so long for the disk that the other voters are
    /// electing a successor.
    ///
    /// Nodes outside the quorum do not see that election. They keep fetching metadata from this node for as long as it
    /// answers, so it must reject their fetches to make them look for the successor.
    fn withdraw_leadership(&self) {
        if self.is_replaceable_leader() {
            self.state.lock().leadership = None;
            self.connection.locator().mark_unavailable(self.connection.env().node_id());
            self.round_finished.notify();
        }
    }

    /// If the disk has failed, hands the controller's role to another voter.
    ///
    /// The resignation goes before all other inputs, because those may write to the metadata log. A failed write would
    /// stop this node's part of the quorum before it could resign, and the other voters would notice only after an
    /// election timeout.
    ///
    /// A node resigns only once for each failure of its disk. Otherwise, if the disks of all voters failed, the voters
    /// would pass the role around for ever.
    fn resign_if_disk_failed(&self, inputs: &mut Vec<Input>) {
        let can_hand_over = self.is_replaceable_leader();
        if can_hand_over {
            // If a file operation has failed, test the disk now, so that `has_failed` is up to date.
            self.disk.check_errors();
        }
        if !self.disk.has_failed() {
            self.has_resigned.store(false, Ordering::Relaxed);
        } else if can_hand_over && !self.has_resigned.load(Ordering::Relaxed) {
            self.has_resigned.store(true, Ordering::Relaxed);
            inputs.insert(0, Input::Resign);
        }
    }

    fn run_round(&self, controller: &mut QuorumController) {
        controller.recover();
        let mut inputs = std::mem::take(&mut *self.inputs.lock());
        self.resign_if_disk_failed(&mut inputs);
        // The controller uses this time to decide whether other nodes have been silent for too long. Running time
        // excludes pauses of this process, during which it could not have heard from them.
        let wall = self.connection.env().clock().wall();
        let now = ClockReading { wall, monotonic: self.connection.executor().running_time() };
        let outbound = controller.process(now, inputs);
        controller.report_snapshot_error(self.connection.env());
        // Publish a new epoch before sending a vote in it. Otherwise, this node could still report the old epoch to the
        // old leader's `confirm_leadership` after helping to elect a new leader.
        self.publish_state(controller);
        self.keep_latest_messages(&controller.check_status(), &outbound);
        for Outbound { to, message } in outbound {
            self.send(to, message);
        }
        self.round_finished.notify();
    }

    /// Remembers the messages that [`Self::hold_off_election`] resends if a later round waits for the disk.
    fn keep_latest_messages(&self, status: &QuorumStatus, outbound: &[Outbound]) {
        let messages = &mut self.state.lock().latest_messages;
        for Outbound { to, message } in outbound {
            messages.insert(*to, message.clone());
        }
        if status.leader == Some(self.connection.env().node_id()) {
            messages.retain(|to, _| status.voters.iter().chain(&status.learners).any(|member| member.node_id == *to));
        } else {
            messages.retain(|to, _| status.leader == Some(*to));
        }
    }

    fn send(&self, to: NodeId, message: Bytes) {
        let connection = Arc::clone(&self.connection);
        let history = self.history.clone();
        let position = encode_position(history.position());
        let mut request = QuorumMessageRequest { message, position, checked_position: None };
        let send = async move {
            let timeout = connection.config().election_timeout;
            // Errors are ignored, because the quorum resends lost messages.
            let Ok(response) = connection.call_node(to, &request, timeout).await else { return };
            // A recipient that is behind this node has dropped the message, and asks this node to compare the
            // histories.
            let Some(position) = response.position_to_check else { return };
            if history.contradicts(decode_position(&position)) {
                report_other_history(&connection, to);
                return;
            }
            request.checked_position = Some(position);
            let _ = connection.call_node(to, &request, timeout).await;
        };
        self.connection.executor().spawn_control(send).detach();
    }

    fn log_election(&self, &QuorumStatus { role, epoch, leader, .. }: &QuorumStatus) {
        let current = ElectionState { role, epoch, leader };
        let previous = self.state.lock().logged_election.replace(current);
        if previous == Some(current) {
            return;
        }
        let env = self.connection.env();
        if let Some(leader) = leader {
            trace::debug!(env, "node {leader} leads the quorum in epoch {epoch}; this node's role is {role:?}");
        } else {
            trace::debug!(env, "the quorum has no known leader in epoch {epoch}; this node's role is {role:?}");
        }
    }

    /// Copies the controller's status to where other tasks can read it: to `self.state`, and to the locator, which
    /// tracks the active controller for this node.
    fn publish_state(&self, controller: &mut QuorumController) {
        self.connection.update_identity();
        let status = controller.check_status();
        self.log_election(&status);
        let log_id = controller.image().log_id();
        let node_id = self.connection.env().node_id();
        let describe = |&ReplicaStatus { node_id, directory_id, end_index, .. }| QuorumReplica {
            node_id,
            directory_id,
            end_index,
        };
        // The first leader of a new cluster becomes the active controller only once it has committed the id that
        // identifies the cluster's metadata log.
        let is_active = controller.is_leader() && log_id.is_some();
        let leadership = if is_active {
            Some(QuorumState {
                log_id,
                controller: node_id,
                is_active: true,
                epoch: status.epoch,
                high_watermark: status.high_watermark,
                voters: status.voters.iter().map(describe).collect(),
                learners: status.learners.iter().map(describe).collect(),
                removed_voters: status.removed_voters.clone(),
            })
        } else {
            None
        };
        let mut state = self.state.lock();
        state.epoch = if status.error.is_none() { Some(status.epoch) } else { None };
        state.committed_end = controller.committed_end();
        state.leadership.clone_from(&leadership);
        drop(state);
        let locator = self.connection.locator();
        match leadership {
            Some(quorum) => {
                locator.confirm(&quorum);
                locator.observe(node_id, quorum);
            }
            None => locator.mark_unavailable(node_id),
        }
        if let Some(leader) = status.leader {
            locator.observe_election(status.epoch, leader);
        }
    }
}

/// Without Raft, the quorum has no messages.
#[cfg(not(feature = "raft"))]
const fn is_state_request(_message: &[u8]) -> bool {
    false
}

fn report_other_history(connection: &ControllerConnection, node: NodeId) {
    let error = Error::invalid_request(format!(
        "node {node} has another history of this cluster's metadata; one of the two nodes runs on a copy of a \
         directory, so stop the copy or correct its peers"
    ));
    report_error!(connection.env(), &error, "ignoring a member of the quorum");
}

const fn encode_position(MetadataPosition { version, incarnation_id }: MetadataPosition) -> QuorumPosition {
    QuorumPosition { version, incarnation_id }
}

const fn decode_position(&QuorumPosition { version, incarnation_id }: &QuorumPosition) -> MetadataPosition {
    MetadataPosition { version, incarnation_id }
}
