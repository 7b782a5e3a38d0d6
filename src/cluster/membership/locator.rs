//! Tracks which voter is the active controller.
//!
//! Every response to a metadata fetch describes the quorum in a [`QuorumState`]. If those responses stop for an
//! election timeout, or the controller reports that it has stepped down, this node *searches*: it asks other nodes for
//! their `QuorumState` until it has found the new controller.
//!
//! `QuorumState::is_active` always speaks for the node that holds the value: that node is the active controller, or is
//! in contact with it. Another node's contact does not help this node. Only a description from the active controller
//! itself therefore sets the local flag. Any other description is at most a *hint*, which updates the voters and the
//! node to which requests go, while the search continues.
//!
//! A voter that was formatted again, or restored from an old copy, can claim to be the controller of a quorum of its
//! own. Two checks keep this node from following such a voter:
//!
//! - A quorum is *unrelated*, and is ignored, if it has another metadata log and lacks some of the known voters.
//! - A quorum is *confirmed* once its controller is known to have all the metadata that this node has seen. If a
//!   controller lacks some of it, the search returns to the voters of the last confirmed quorum.

use std::sync::Arc;
use std::time::Duration;

use super::MemberContext;
use super::address_book::AddressBook;
use super::node_state::NodeState;
use crate::clock::MonotonicTime;
use crate::cluster::rpc::router::Router;
use crate::config::ClusterConfig;
use crate::error::{Error, Result};
use crate::ids::{DirectoryId, MetadataLogId};
use crate::metadata::feed::MetadataFeed;
use crate::metadata::quorum::MAX_VOTERS;
use crate::metadata::state_machine::MetadataImage;
use crate::protocol::{FindControllerRequest, FindControllerResponse, QuorumReplica, QuorumState};
use crate::runtime::background_errors::report_error;
use crate::runtime::executor::{BoxFuture, join_all, race};
use crate::types::{LeaderEpoch, NodeId, Offset};
use crate::util::collections::{SortedMap, SortedSet};
use crate::util::sync::{Mutex, Notify};
use crate::util::{metrics, trace};

/// The number of nodes to ask in each round of the search for the controller, in addition to the known voters.
const OTHER_NODES_PER_ROUND: usize = 3;
/// The number of rounds for which the address of a searching node is kept. A node that is not a voter is asked only in
/// some of the rounds.
const SEARCH_ADDRESS_ROUNDS: u32 = 10;
/// The number of rounds after which a search has taken longer than a normal election.
const ROUNDS_UNTIL_WARNING: usize = 3;

/// This node's knowledge of the quorum.
pub(super) struct ControllerLocator {
    router: Arc<Router>,
    config: ClusterConfig,
    feed: Arc<MetadataFeed>,
    /// The id of the metadata log that this node followed when it last ran.
    stored_log_id: Option<MetadataLogId>,
    /// The nodes that were registered when this node last ran.
    stored_nodes: Vec<NodeId>,
    addresses: AddressBook,
    state: Mutex<LocatorState>,
    changed: Notify,
}

struct LocatorState {
    /// `is_active` is set while this node is the active controller, or is in contact with it.
    quorum: QuorumState,
    /// The running time at which this node last heard from the active controller, or else at which it started.
    last_contact: MonotonicTime,
    /// The voters of the latest controller that was known to have all the metadata that this node has seen.
    confirmed_voters: Vec<NodeId>,
    /// The stage in each node's latest response to the search. It is recorded only until this node has joined the
    /// cluster, to explain why a new cluster does not form.
    directories: SortedMap<NodeId, DirectoryStage>,
}

/// How far a node has come towards being part of a cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DirectoryStage {
    /// The node has no metadata log.
    Unformatted,
    /// The node has a metadata log, but does not know the id that its cluster's first leader gives that log.
    Formatted,
    /// The node knows the id of its cluster's metadata log.
    Joined,
}

impl DirectoryStage {
    const fn of(response: &FindControllerResponse) -> Self {
        if response.quorum.log_id.is_some() {
            Self::Joined
        } else if response.directory_id.is_some() {
            Self::Formatted
        } else {
            Self::Unformatted
        }
    }
}

/// What this node learns from a description of the quorum.
enum Observation {
    /// It comes from an active controller that this node should follow.
    Contact,
    /// It does not come from an active controller, but is newer than what this node knows.
    Hint,
    Outdated,
}

impl LocatorState {
    /// `reported.is_active` must be set only if the active controller itself has sent `reported`.
    ///
    /// Suppose that this node knows of epoch 5 and the high watermark 100. A description from the active controller is
    /// a contact if it has at least those values. A description from another node is a hint if it has epoch 6. If it
    /// has epoch 5 and the high watermark 120, it is a hint only while this node is searching.
    fn classify(&self, reported: &QuorumState, now: MonotonicTime, session_timeout: Duration) -> Observation {
        let is_in_contact = self.quorum.is_active;
        // After a session timeout without a controller, also accept one with a lower epoch. That can mean that the
        // metadata log was replaced, which this node can detect only by fetching from that controller.
        let has_search_timed_out = !is_in_contact && now.since(self.last_contact) > session_timeout;
        if reported.is_active && (progress(reported) >= progress(&self.quorum) || has_search_timed_out) {
            return Observation::Contact;
        }
        // Adopting a hint starts a search. While the controller responds, only a later election justifies that.
        let is_newer = if is_in_contact {
            reported.epoch > self.quorum.epoch
        } else {
            progress(reported) > progress(&self.quorum)
        };
        if is_newer { Observation::Hint } else { Observation::Outdated }
    }
}

/// The parts of a [`QuorumState`] whose changes wake the waiters.
#[derive(PartialEq)]
struct QuorumSummary {
    controller: NodeId,
    epoch: LeaderEpoch,
    is_active: bool,
    voters: Vec<MemberIdentity>,
    learners: Vec<MemberIdentity>,
}

#[derive(PartialEq)]
struct MemberIdentity {
    node_id: NodeId,
    directory_id: Option<DirectoryId>,
}

impl QuorumSummary {
    fn of(quorum: &QuorumState) -> Self {
        let identity =
            |member: &QuorumReplica| MemberIdentity { node_id: member.node_id, directory_id: member.directory_id };
        Self {
            controller: quorum.controller,
            epoch: quorum.epoch,
            is_active: quorum.is_active,
            voters: quorum.voters.iter().map(identity).collect(),
            learners: quorum.learners.iter().map(identity).collect(),
        }
    }
}

impl ControllerLocator {
    pub(super) fn new(
        context: &MemberContext<'_>,
        config: ClusterConfig,
        feed: Arc<MetadataFeed>,
        stored: &NodeState,
    ) -> Self {
        let voters = stored.known_voters(&config);
        let search_address_lifetime = config.election_timeout.saturating_mul(SEARCH_ADDRESS_ROUNDS);
        let state = Mutex::new(LocatorState {
            quorum: quorum_of(voters),
            last_contact: context.scheduler.executor().running_time(),
            confirmed_voters: voters.to_vec(),
            directories: SortedMap::new(),
        });
        Self {
            router: Arc::clone(context.router),
            config,
            feed,
            stored_log_id: stored.log_id,
            stored_nodes: stored.nodes.clone(),
            addresses: AddressBook::new(
                Arc::clone(context.router.transport()),
                context.env.node_id(),
                stored.addresses.clone(),
                stored.applied.version,
                search_address_lifetime,
            ),
            state,
            changed: Notify::default(),
        }
    }

    pub(super) const fn addresses(&self) -> &AddressBook {
        &self.addresses
    }

    /// Tells the transport and the router which nodes are registered, so that they can forget the others.
    pub(super) fn set_nodes(&self, image: &MetadataImage) {
        self.addresses.update(image);
        self.router.set_registered_nodes(image.nodes().map(|node| node.registration.id).collect());
    }

    /// Returns the last known controller.
    pub(super) fn controller(&self) -> NodeId {
        self.state.lock().quorum.controller
    }

    pub(super) fn voters(&self) -> Vec<NodeId> {
        self.state.lock().quorum.voters.iter().map(|voter| voter.node_id).collect()
    }

    /// Returns `true` if the last known controller was closed, which explains why it does not respond.
    pub(super) fn has_controller_shut_down(&self) -> bool {
        self.feed.image().has_shut_down(self.controller())
    }

    pub(super) fn quorum(&self) -> QuorumState {
        let log_id = self.log_id();
        QuorumState { log_id, ..self.state.lock().quorum.clone() }
    }

    /// Returns the id of the metadata log that this node follows, once it is known.
    pub(super) fn log_id(&self) -> Option<MetadataLogId> {
        self.stored_log_id.or_else(|| self.feed.image().log_id())
    }

    /// Returns a node that has sent this node a frame, and had joined the cluster by then.
    pub(super) fn joined_peer(&self) -> Option<NodeId> {
        self.router.endpoint().joined_peer()
    }

    /// Explains why a new cluster has not formed yet, as the text that follows "timed out waiting for". Returns `None`
    /// if this node or a voter may have the metadata of an existing cluster, because formatting is then the wrong
    /// remedy.
    pub(super) fn describe_unformed_cluster(&self) -> Option<String> {
        let directories = self.state.lock().directories.clone();
        let has_joined = |voter| directories.get(voter) == Some(&DirectoryStage::Joined);
        let voters = self.voters();
        if self.log_id().is_some() || voters.iter().any(has_joined) {
            return None;
        }
        let voters_in = |stage: Option<&DirectoryStage>| {
            let voters = voters.iter().filter(|voter| directories.get(*voter) == stage);
            voters.map(|voter| voter.0).collect::<Vec<_>>()
        };
        // A node is *silent* if it has never responded to this node's search.
        let silent_voters = voters_in(None);
        let unformatted = voters_in(Some(&DirectoryStage::Unformatted));
        if let Some(node) = self.joined_peer() {
            let condition = format!(
                "an active controller; node {node} has joined a cluster with this id, but no configured voter has its \
                 metadata; configure its current voters or restore their directories, or else stop all its nodes and \
                 restart the voters to create a new cluster"
            );
            // A silent voter may still have that cluster's metadata.
            return silent_voters.is_empty().then_some(condition);
        }
        let mut other_nodes = self.configured_nodes();
        other_nodes.remove(&self.router.env().node_id());
        let silent_nodes: Vec<_> =
            other_nodes.iter().filter(|node| !directories.contains_key(*node)).map(|node| node.0).collect();
        // With `format_if_empty`, a voter formats itself only after all configured nodes have responded, whether they
        // are voters or not. A silent node can therefore be the reason why a voter is not formatted.
        let problem = if !silent_voters.is_empty() {
            format!("; voters {silent_voters:?} have not responded")
        } else if !unformatted.is_empty() && !silent_nodes.is_empty() {
            format!(
                "; voters {unformatted:?} are not formatted, and peers {silent_nodes:?} have not responded, so they \
                 may have the cluster; start them, or take them out of the transport's peers"
            )
        } else if !unformatted.is_empty() {
            format!("; voters {unformatted:?} are not formatted")
        } else {
            String::new()
        };
        Some(format!(
            "an active controller; a new cluster forms once all its voters are running, and each was formatted with the \
             same list of voters (`LogBuilder::format_if_empty`, or `--format`){problem}"
        ))
    }

    /// Waits until `condition` holds. It is checked when the controller, its availability or the members change.
    pub(super) async fn until(&self, condition: &(dyn Fn(&QuorumState) -> bool + Sync)) {
        self.changed.until_true(|| condition(&self.state.lock().quorum)).await;
    }

    /// Waits until a node other than `controller` is known to be the controller.
    pub(super) async fn until_replaced(&self, controller: NodeId) {
        self.until(&|quorum| quorum.controller != controller).await;
    }

    /// Waits until this node can register without the risk of joining the wrong quorum: the controller has been found,
    /// and its quorum includes all the confirmed voters.
    pub(super) async fn until_safe_to_register(&self) {
        // A node that follows no metadata log yet may join any quorum.
        if self.log_id().is_none() {
            return;
        }
        let is_safe = || {
            let state = self.state.lock();
            // With one voter, there is no other controller to find. If that voter is the wrong one, it rejects the
            // registration, which tells the application why.
            let has_controller = state.quorum.is_active || state.quorum.voters.len() == 1;
            has_controller && includes_voters(&state.quorum, &state.confirmed_voters)
        };
        self.changed.until_true(is_safe).await;
    }

    /// Returns `true` if `quorum` has a different metadata log and lacks some of the voters that this node knows. This
    /// happens if a voter is formatted as a new cluster by mistake. Such a quorum is ignored, because the other voters
    /// may still have the right log.
    pub(super) fn is_unrelated(&self, quorum: &QuorumState) -> bool {
        let has_different_log = self.log_id().is_some_and(|id| Some(id) != quorum.log_id);
        has_different_log && !includes_voters(quorum, &self.voters())
    }

    /// Returns `true` if this node has yet to join a cluster, and knows neither `from` nor any present or former voter
    /// of its `quorum`. A new node has no metadata log id by which to recognize its cluster. Without this check, it
    /// would join an older cluster with the same cluster id as soon as a leftover node of that cluster contacted it.
    fn is_stranger(&self, from: NodeId, quorum: &QuorumState) -> bool {
        if self.log_id().is_some() {
            return false;
        }
        let mut known = self.configured_nodes();
        known.extend(self.voters());
        let knows_voter = quorum.voters.iter().any(|voter| known.contains(&voter.node_id));
        let knows_former_voter = quorum.removed_voters.iter().any(|voter| known.contains(voter));
        !known.contains(&from) && !knows_voter && !knows_former_voter
    }

    /// Adopts the description of the quorum that node `from` sent, unless it is outdated, invalid,
    /// [unrelated](Self::is_unrelated) or from a [stranger](Self::is_stranger).
    pub(super) fn observe(&self, from: NodeId, mut quorum: QuorumState) {
        let is_valid = (1..=MAX_VOTERS).contains(&quorum.voters.len())
            && quorum.learners.len() <= MAX_VOTERS
            && quorum.removed_voters.len() <= MAX_VOTERS;
        if !is_valid || self.is_unrelated(&quorum) || self.is_stranger(from, &quorum) {
            return;
        }
        // The sender may be in contact with the controller, but that does not mean that this node is.
        if from != quorum.controller {
            quorum.is_active = false;
        }
        let now = self.router.executor().running_time();
        self.update(|state| match state.classify(&quorum, now, self.config.session_timeout) {
            Observation::Contact => {
                state.quorum = quorum;
                state.last_contact = now;
            }
            Observation::Hint => state.quorum = quorum,
            Observation::Outdated => {}
        });
    }

    /// Records that the controller of `quorum` has all the metadata that this node has seen.
    pub(super) fn confirm(&self, quorum: &QuorumState) {
        let voters: Vec<_> = quorum.voters.iter().map(|voter| voter.node_id).collect();
        let mut state = self.state.lock();
        if state.confirmed_voters != voters {
            state.confirmed_voters = voters;
            drop(state);
            self.changed.notify();
        }
    }

    /// Returns `true` if some confirmed voters are not part of `quorum`. They may have metadata that it lacks.
    pub(super) fn has_confirmed_voters_outside(&self, quorum: &QuorumState) -> bool {
        !includes_voters(quorum, &self.state.lock().confirmed_voters)
    }

    /// Forgets the controller, and searches for it among the confirmed voters.
    pub(super) fn restart_search(&self) {
        self.update(|state| state.quorum = quorum_of(&state.confirmed_voters));
    }

    /// Records the result of an election that this node has seen as a member of the quorum. Like a hint, it names the
    /// new controller but does not count as contact with it.
    pub(super) fn observe_election(&self, epoch: LeaderEpoch, leader: NodeId) {
        self.update(|LocatorState { quorum, .. }| {
            if epoch > quorum.epoch {
                quorum.epoch = epoch;
                quorum.controller = leader;
                quorum.is_active = false;
            }
        });
    }

    /// If `node` is the last known controller, marks it as inactive, which starts a search for the active one.
    pub(super) fn mark_unavailable(&self, node: NodeId) {
        self.update(|state| {
            if state.quorum.controller == node {
                state.quorum.is_active = false;
            }
        });
    }

    /// Applies `change`. If the controller, its epoch, its availability or the members changed, wakes the waiters and
    /// reports the new state.
    fn update(&self, change: impl FnOnce(&mut LocatorState)) {
        let mut state = self.state.lock();
        let before = QuorumSummary::of(&state.quorum);
        change(&mut state);
        let after = QuorumSummary::of(&state.quorum);
        drop(state);
        if before != after {
            self.announce_change(&before, &after);
        }
    }

    /// Wakes the waiting tasks, and reports the state of the quorum after a change.
    fn announce_change(&self, before: &QuorumSummary, after: &QuorumSummary) {
        self.changed.notify();
        if before.is_active && after.controller != before.controller {
            self.report_lost_controller(before.controller);
        }
        if after.is_active {
            let controller = after.controller;
            let epoch = after.epoch;
            let voters: Vec<_> = after.voters.iter().map(|voter| voter.node_id.0).collect();
            let learners: Vec<_> = after.learners.iter().map(|learner| learner.node_id.0).collect();
            trace::info!(
                self.router.env(),
                "node {controller} is the active controller in epoch {epoch}, with voters {voters:?} and \
                 learners {learners:?}"
            );
        }
        self.report_metrics();
    }

    /// Warns that `controller` was replaced or has fallen silent, unless it was closed. A rejected request is no reason
    /// for a warning, because a new controller rejects those that arrive just before it is active.
    fn report_lost_controller(&self, controller: NodeId) {
        if !self.feed.image().has_shut_down(controller) {
            trace::warn!(
                self.router.env(),
                "lost the controller: node {controller} has stepped down or does not respond"
            );
        }
    }

    fn report_metrics(&self) {
        if !metrics::ENABLED {
            return;
        }
        let quorum = self.quorum();
        let node = self.router.env().node_id().to_string();
        let labels = [node.as_str()];
        let mut max_lag = 0;
        for voter in &quorum.voters {
            let end_index = voter.end_index.unwrap_or_default();
            max_lag = max_lag.max(quorum.high_watermark.0.saturating_sub(end_index.0));
        }
        metrics::QUORUM_LEADER.set(&labels, if quorum.is_active { quorum.controller.0.into() } else { -1.0 });
        metrics::QUORUM_EPOCH.set(&labels, quorum.epoch.0.into());
        metrics::QUORUM_VOTERS.set(&labels, metrics::to_f64(quorum.voters.len() as u64));
        metrics::QUORUM_MAX_LAG.set(&labels, metrics::to_f64(max_lag));
    }

    /// Searches for the controller whenever it is not known to be active.
    pub(super) async fn run(&self) {
        loop {
            // Search until a controller is active, and then watch it until it is not.
            race(self.until(&|quorum| quorum.is_active), self.search()).await;
            self.addresses.end_search();
            race(self.until(&|quorum| !quorum.is_active), self.detect_silence()).await;
        }
    }

    /// Stops the node if the other nodes are connected to another process with its id.
    fn fail_if_duplicate(&self) {
        if self.router.transport().is_duplicate() {
            self.fail(Error::DuplicateNodeId { node: self.router.env().node_id() });
        }
    }

    /// Fails if at least half of the voters are *foreign*: a node of another cluster has responded in their place. The
    /// remaining voters are then no majority, and cannot elect a controller.
    pub(super) fn check_voters(&self) -> Result<()> {
        let voters = self.voters();
        let mut foreign_count = 0;
        for &voter in &voters {
            let Err(error) = self.router.check_same_cluster(voter) else { continue };
            foreign_count += 1;
            if 2 * foreign_count >= voters.len() {
                return Err(error);
            }
        }
        Ok(())
    }

    /// Acts on a failure of [`Self::check_voters`]. A node that has not joined a cluster yet stops, because its
    /// configuration is wrong. A node that has joined reports the error, and waits for the real voters to return.
    fn handle_foreign_voters(&self) {
        let Err(error) = self.check_voters() else { return };
        if self.log_id().is_none() {
            self.fail(error);
        } else {
            report_error!(self.router.env(), &error, "failed to find the controller");
        }
    }

    fn fail(&self, error: Error) {
        trace::error!(self.router.env(), error = &error, "this node cannot be part of the cluster");
        self.router.env().fail(error);
    }

    /// Marks a controller on another node as unavailable once it has not responded for an election timeout.
    async fn detect_silence(&self) {
        loop {
            self.fail_if_duplicate();
            self.report_metrics();
            let now = self.router.executor().running_time();
            let controller = self.controller();
            // The controller's own node is always in contact with it.
            let last_contact =
                if controller == self.router.env().node_id() { now } else { self.state.lock().last_contact };
            let deadline = last_contact.after(self.config.election_timeout);
            if deadline <= now {
                self.report_lost_controller(controller);
                self.mark_unavailable(controller);
                return;
            }
            self.router.executor().sleep(deadline.since(now)).await;
        }
    }

    /// Asks other nodes for the controller, in rounds of one election timeout, until the future is dropped.
    async fn search(&self) {
        let executor = self.router.executor();
        let timeout = self.config.election_timeout;
        let request = &FindControllerRequest { address: self.router.transport().advertised_address() };
        for round in 0..=usize::MAX {
            self.handle_foreign_voters();
            self.fail_if_duplicate();
            self.report_metrics();
            let deadline = executor.now().after(timeout);
            let voters = self.voters();
            // Do not warn if the only voter was closed on purpose. No successor can be elected, so the search is
            // expected to last until that voter restarts.
            let awaits_restart = voters.len() == 1 && self.has_controller_shut_down();
            if round == ROUNDS_UNTIL_WARNING && !awaits_restart {
                let voters: Vec<_> = voters.iter().map(|id| id.0).collect();
                trace::warn!(
                    self.router.env(),
                    "cannot find an active controller: a majority of the voters {voters:?} must be reachable, \
                     and in a new cluster all of them must be formatted and running"
                );
            }
            // Ask each voter up to five times in a round, and the other nodes once.
            let mut requests: Vec<BoxFuture<'_, _>> = Vec::new();
            for &voter in &voters {
                requests.push(Box::pin(self.ask_repeatedly(voter, request, timeout / 5, deadline)));
            }
            for node in self.other_nodes(&voters, round) {
                requests.push(Box::pin(self.ask_repeatedly(node, request, timeout, deadline)));
            }
            // The requests never finish, so this always waits until the deadline.
            let _: Option<Vec<()>> = executor.timeout_at(deadline, join_all(requests)).await;
        }
    }

    /// Asks `node` for the controller until the future is dropped, and pauses for `interval` after each attempt.
    async fn ask_repeatedly(
        &self,
        node: NodeId,
        request: &FindControllerRequest,
        interval: Duration,
        deadline: MonotonicTime,
    ) {
        let executor = self.router.executor();
        loop {
            if let Ok(response) = self.router.call(node, request, deadline).await {
                let has_joined_cluster = self.log_id().is_some();
                if !has_joined_cluster {
                    self.state.lock().directories.insert(node, DirectoryStage::of(&response));
                }
                if !self.is_unrelated(&response.quorum) {
                    self.addresses.merge(response.addresses, response.searching_nodes, executor.running_time());
                }
                self.observe(node, response.quorum);
            }
            executor.sleep(interval).await;
        }
    }

    /// Returns the listed voters and the transport's peers, which may include this node.
    pub(super) fn configured_nodes(&self) -> SortedSet<NodeId> {
        self.config.voters.iter().copied().chain(self.router.transport().peers()).collect()
    }

    /// Returns the ids of all nodes that this node has heard of, including its own.
    pub(super) fn known_nodes(&self) -> SortedSet<NodeId> {
        let mut known = self.configured_nodes();
        for node in self.feed.image().nodes() {
            known.insert(node.registration.id);
        }
        known.extend(&self.stored_nodes);
        if self.log_id().is_none() {
            known.extend(self.joined_peer());
        }
        known
    }

    /// Returns the other active nodes that have refused this node's latest attempt to connect, which suggests that
    /// their processes have ended. Heartbeats carry this list, so that the controller can fence those nodes early.
    pub(super) fn nodes_refusing_connections(&self) -> Vec<NodeId> {
        let mut nodes = self.feed.image().active_nodes();
        nodes.retain(|&node| node != self.router.env().node_id() && self.router.transport().is_refusing(node));
        nodes
    }

    /// Returns the non-voters to ask in this round. They can name the controller even if all `voters` were replaced.
    fn other_nodes(&self, voters: &[NodeId], round: usize) -> Vec<NodeId> {
        let mut nodes = Vec::new();
        for &node in &self.known_nodes() {
            if !voters.contains(&node) && node != self.router.env().node_id() {
                nodes.push(node);
            }
        }
        // Each round takes the next few nodes, wrapping around at the end. Of the nodes 4 to 8, round 0 takes 4, 5 and
        // 6, and round 1 takes 7, 8 and 4.
        let first = round.wrapping_mul(OTHER_NODES_PER_ROUND) % nodes.len().max(1);
        let count = nodes.len().min(OTHER_NODES_PER_ROUND);
        let mut selected = Vec::with_capacity(count);
        for index in first..first + count {
            selected.push(nodes[index % nodes.len()]);
        }
        selected
    }
}

/// Describes a quorum of which only the voters are known.
fn quorum_of(voters: &[NodeId]) -> QuorumState {
    QuorumState {
        controller: voters.first().copied().unwrap_or_default(),
        voters: voters.iter().map(|&node_id| QuorumReplica { node_id, ..Default::default() }).collect(),
        ..Default::default()
    }
}

/// Returns the key that orders descriptions of a quorum from older to newer.
const fn progress(quorum: &QuorumState) -> (LeaderEpoch, Offset) {
    (quorum.epoch, quorum.high_watermark)
}

fn includes_voters(quorum: &QuorumState, nodes: &[NodeId]) -> bool {
    nodes.iter().all(|node| quorum.voters.iter().any(|voter| voter.node_id == *node))
}
