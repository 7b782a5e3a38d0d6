//! Runs the replicas of one partition step by step, and checks each of their decisions.
//!
//! Each replica has an instance of the [`Replication`] protocol under test, and a [`ModelLog`]. The harness acts as the
//! nodes, the network and the controller. Nothing happens unless a [`Step`] causes it, so a scenario can delay or lose
//! any fetch, response or metadata update. After each step, every replica that could be elected must have all committed
//! records.
//!
//! The number in each call to `check` refers to a rule documented on `Replication`.

use std::time::Duration;

use super::model_controller::ModelController;
use super::model_log::{ModelLog, ModelRecord};
use crate::clock::MonotonicTime;
use crate::cluster::replication::{
    Fetch, FetchDecision, FetchPosition, FetchResponse, FollowerAction, IsrChange, IsrOutcome, Replication,
    ReplicationContext,
};
use crate::types::{LeaderEpoch, NodeId, Offset};

pub(super) type Factory<'a> = &'a dyn Fn(&ReplicationContext) -> Box<dyn Replication>;

/// The time that a follower may lag before it leaves the ISR (Kafka: `replica.lag.time.max.ms`).
pub(super) const MAX_LAG: Duration = Duration::from_secs(30);
const MAX_FETCH_RECORDS: u64 = 3;
/// Without faults, the replicas must converge within this many rounds of one second.
const MAX_ROUNDS: u32 = 300;

/// An event at a node or at the controller. The `usize` field is the index of the node, unless stated otherwise. A step
/// that does not apply, such as an append at a follower, has no effect.
#[derive(Clone, Copy, Debug)]
pub(super) enum Step {
    Append(usize),
    Flush(usize),
    /// A leader deletes its committed records.
    DeleteRecords(usize),
    /// A follower's fetch reaches its leader. Any undelivered response to the follower's previous fetch is lost.
    SendFetch(usize),
    DeliverResponse(usize),
    /// A follower fetches, handles the response, flushes, and fetches again.
    Replicate(usize),
    ApplyMetadata(usize),
    Fence(usize),
    Unfence(usize),
    PowerLoss(usize),
    DiskLoss(usize),
    /// A leader receives fetches with impossible positions.
    InvalidFetches(usize),
    Elect,
    /// The controller handles an ISR change. The field is an index into the changes that are still unhandled, oldest
    /// first.
    AlterPartition(usize),
    /// The leader learns the outcome of its oldest ISR change that the controller has handled.
    DeliverOutcome,
    /// The oldest ISR change that a leader is waiting for times out. The controller may still handle it.
    TimeOut,
    Wait(Duration),
}

pub(super) struct Harness<'a> {
    name: String,
    factory: Factory<'a>,
    now: MonotonicTime,
    controller: ModelController,
    replicas: Vec<Replica>,
    proposals: Vec<Proposal>,
    /// Every record that any leader has committed.
    committed: ModelLog,
}

struct Replica {
    id: NodeId,
    node_epoch: u64,
    protocol: Box<dyn Replication>,
    log: ModelLog,
    /// This node's copy of the controller's state, which may be stale.
    controller: ModelController,
    deadline: Option<MonotonicTime>,
    /// This follower's latest served fetch, as cached in the leader's fetch session. An identical fetch is not passed
    /// to the protocol again.
    session: Option<Fetch>,
    /// The leader's response to this follower's latest fetch, until it is delivered.
    response: Option<Response>,
}

impl Replica {
    fn new(factory: Factory<'_>, id: NodeId, node_epoch: u64, log: ModelLog) -> Self {
        let protocol = factory(&ReplicationContext::new(id, ("conformance", 0).into(), MAX_LAG));
        let controller = ModelController::default();
        Self { id, node_epoch, protocol, log, controller, deadline: None, session: None, response: None }
    }

    fn is_leader(&self) -> bool {
        self.controller.state().leader == Some(self.id)
    }

    fn leader_epoch(&self) -> LeaderEpoch {
        self.controller.state().leader_epoch
    }

    fn leads(&self, epoch: LeaderEpoch) -> bool {
        self.is_leader() && self.leader_epoch() == epoch
    }
}

struct Response {
    header: FetchResponse,
    records: Vec<ModelRecord>,
    /// Whether the leader served the fetch, and the follower's log really is a prefix of the leader's.
    is_prefix: bool,
}

/// An ISR change that a leader has requested.
struct Proposal {
    change: IsrChange,
    /// `None` until the controller has handled the change.
    outcome: Option<IsrOutcome>,
    /// Whether the leader is still waiting for the outcome. After a timeout it is not, although the controller may
    /// still handle the change.
    is_awaited: bool,
}

impl Proposal {
    const fn is_unhandled(&self) -> bool {
        self.outcome.is_none()
    }
}

impl<'a> Harness<'a> {
    /// Creates a partition that is led by node 0, with all replicas in sync.
    pub(super) fn new(name: String, factory: Factory<'a>, replicas: usize, min_isr: usize) -> Self {
        let ids: Vec<_> = (0..).map(NodeId).take(replicas).collect();
        let mut harness = Self {
            name,
            factory,
            now: MonotonicTime::default(),
            replicas: ids.iter().map(|id| Replica::new(factory, *id, 1, ModelLog::default())).collect(),
            controller: ModelController::new(ids, min_isr, 1),
            proposals: Vec::new(),
            committed: ModelLog::default(),
        };
        harness.run_on_all(Step::ApplyMetadata);
        harness
    }

    pub(super) fn run(&mut self, steps: &[Step]) {
        for &step in steps {
            self.step(step);
            let is_safe = self.controller.electable().all(|id| self.has_committed_records(id));
            self.check(is_safe, 1, "a committed record is not durable on a replica that may be elected");
        }
    }

    /// Ends all faults, and checks that the replicas converge and become idle.
    pub(super) fn settle(&mut self) {
        self.run_on_all(Step::Unfence);
        for _ in 0..MAX_ROUNDS {
            self.run_on_all(Step::ApplyMetadata);
            self.run_on_all(Step::Flush);
            self.run_on_all(Step::Replicate);
            if self.has_converged() && self.is_idle() {
                return;
            }
            for _ in 0..self.proposals.len() {
                self.run(&[Step::AlterPartition(0), Step::DeliverOutcome]);
            }
            self.run(&[Step::Wait(Duration::from_secs(1))]);
        }
        self.check(self.has_converged(), 5, "healthy replicas did not all reach the leader's offsets and the ISR");
        self.check(self.is_idle(), 6, "an idle partition still has a deadline or proposes changes");
    }

    fn run_on_all(&mut self, step: fn(usize) -> Step) {
        for node in 0..self.replicas.len() {
            self.run(&[step(node)]);
        }
    }

    fn step(&mut self, step: Step) {
        match step {
            Step::Append(node) => self.append(node),
            Step::Flush(node) => self.flush(node),
            Step::DeleteRecords(node) => self.delete_records(node),
            Step::SendFetch(node) => self.send_fetch(node),
            Step::DeliverResponse(node) => self.deliver_response(node),
            Step::Replicate(node) => self.replicate(node),
            Step::ApplyMetadata(node) => self.apply_metadata(node),
            Step::Fence(node) => self.controller.fence(self.replicas[node].id),
            Step::Unfence(node) => self.controller.unfence(self.replicas[node].id, self.replicas[node].node_epoch),
            Step::PowerLoss(node) => self.restart(node),
            Step::DiskLoss(node) => self.lose_disk(node),
            Step::InvalidFetches(node) => self.send_invalid_fetches(node),
            Step::Elect => self.controller.elect(),
            Step::AlterPartition(index) => self.alter_partition(index),
            Step::DeliverOutcome => self.deliver_outcome(),
            Step::TimeOut => self.time_out_proposal(),
            Step::Wait(duration) => self.wait(duration),
        }
        self.proposals.retain(|proposal| proposal.is_awaited || proposal.is_unhandled());
    }

    fn append(&mut self, node: usize) {
        let replica = &mut self.replicas[node];
        if replica.is_leader() {
            replica.log.append(replica.leader_epoch());
            self.poll(node);
        }
    }

    fn flush(&mut self, node: usize) {
        let log = &mut self.replicas[node].log;
        if log.view().durable_offset < log.end() {
            log.sync();
            self.poll(node);
        }
    }

    fn delete_records(&mut self, node: usize) {
        let replica = &mut self.replicas[node];
        if replica.is_leader() {
            replica.log.advance_start(Offset::MAX);
        }
    }

    fn replicate(&mut self, node: usize) {
        if !self.replicas[node].is_leader() {
            self.run(&[Step::SendFetch(node), Step::DeliverResponse(node), Step::Flush(node), Step::SendFetch(node)]);
        }
    }

    /// Restarts a node with an empty log, unless no other replica could be elected.
    fn lose_disk(&mut self, node: usize) {
        let id = self.replicas[node].id;
        if self.controller.electable().any(|other| other != id) {
            self.controller.report_data_loss(id);
            self.replicas[node].log = ModelLog::default();
            self.restart(node);
        }
    }

    fn alter_partition(&mut self, index: usize) {
        let mut unhandled = self.proposals.iter_mut().filter(|proposal| proposal.is_unhandled());
        if let Some(proposal) = unhandled.nth(index) {
            let outcome = self.controller.alter_partition(&proposal.change);
            proposal.outcome = Some(outcome);
        }
    }

    fn wait(&mut self, duration: Duration) {
        self.now = self.now.after(duration);
        for node in 0..self.replicas.len() {
            if self.replicas[node].deadline.is_some_and(|deadline| deadline <= self.now) {
                self.poll(node);
            }
        }
    }

    fn restart(&mut self, node: usize) {
        let replica = &mut self.replicas[node];
        replica.log.lose_power();
        let log = std::mem::take(&mut replica.log);
        *replica = Replica::new(self.factory, replica.id, replica.node_epoch + 1, log);
        self.run(&[Step::Fence(node), Step::Unfence(node), Step::ApplyMetadata(node)]);
    }

    fn apply_metadata(&mut self, node: usize) {
        let replica = &mut self.replicas[node];
        if replica.controller == self.controller {
            return;
        }
        if replica.leader_epoch() != self.controller.state().leader_epoch {
            replica.session = None;
            replica.response = None;
            replica.deadline = None;
        }
        replica.controller.clone_from(&self.controller);
        if replica.is_leader() {
            replica.log.begin_epoch(replica.leader_epoch());
        }
        replica.protocol.on_metadata(&replica.controller.metadata(), &replica.log.view(), self.now);
        self.poll(node);
    }

    /// If `node` is a leader, asks its protocol for the high watermark and any ISR change, and checks and applies them.
    fn poll(&mut self, node: usize) {
        let replica = &mut self.replicas[node];
        if !replica.is_leader() {
            return;
        }
        let output = replica.protocol.poll(&replica.log.view(), self.now);
        replica.deadline = output.deadline;
        replica.log.advance_high_watermark(output.high_watermark);
        self.committed.extend(replica.log.read(self.committed.end(), output.high_watermark));
        let is_durable = output.high_watermark <= replica.log.view().durable_offset;
        let is_consistent = replica.log.matches(&self.committed, output.high_watermark);
        self.check(is_durable, 1, "the high watermark is above the leader's durable offset");
        self.check(is_consistent, 1, "two leaders committed different records at the same offset");
        if let Some(deadline) = output.deadline {
            self.check(deadline > self.now, 6, "a deadline is not in the future");
        }
        if let Some(change) = output.isr_change {
            self.check_proposal(self.replicas[node].id, &change);
            self.proposals.push(Proposal { change, outcome: None, is_awaited: true });
        }
    }

    fn check_proposal(&self, leader: NodeId, change: &IsrChange) {
        let state = self.controller.state();
        let members: Vec<_> = change.isr.iter().map(|(id, _)| *id).collect();
        let assigned = state.replicas.iter().filter(|id| members.contains(id)).count();
        let is_valid = members.contains(&leader) && assigned == members.len();
        self.check(is_valid, 2, "a proposed ISR lacks the leader, or has a duplicate or unassigned member");
        // A new member must have all committed records, but only if the controller would accept the change now.
        if self.controller.check(change) == IsrOutcome::Accepted {
            let is_safe = members.iter().all(|id| state.isr.contains(id) || self.has_committed_records(*id));
            self.check(is_safe, 2, "a committed record is not durable on a proposed member");
        }
    }

    fn deliver_outcome(&mut self) {
        for (index, proposal) in self.proposals.iter().enumerate() {
            if proposal.is_awaited
                && let Some(outcome) = proposal.outcome
            {
                self.report_outcome(index, outcome);
                return;
            }
        }
    }

    fn time_out_proposal(&mut self) {
        if let Some(index) = self.proposals.iter().position(|proposal| proposal.is_awaited) {
            self.report_outcome(index, IsrOutcome::Unknown);
        }
    }

    /// Reports `outcome` to the replica that made the proposal at `index`, if it is still the leader of that epoch.
    fn report_outcome(&mut self, index: usize, outcome: IsrOutcome) {
        let proposal = &mut self.proposals[index];
        proposal.is_awaited = false;
        if let Some(leader) = self.replicas.iter().position(|replica| replica.leads(proposal.change.leader_epoch)) {
            self.replicas[leader].protocol.on_isr_outcome(&proposal.change, outcome, self.now);
            self.poll(leader);
        }
    }

    /// Returns the index of the replica that is the leader in the leader epoch that `node` knows.
    fn leader_of(&self, node: usize) -> Option<usize> {
        self.replicas.iter().position(|replica| replica.leads(self.replicas[node].leader_epoch()))
    }

    /// Passes a follower's fetch to its leader, and keeps the response for [`Step::DeliverResponse`].
    fn send_fetch(&mut self, node: usize) {
        let follower = &mut self.replicas[node];
        if follower.is_leader() {
            return;
        }
        follower.response = None;
        let position = follower.protocol.fetch_position(&follower.log.view());
        let fetch = Fetch { follower: follower.id, node_epoch: follower.node_epoch, position };
        // A position before the end of the log asks the node to truncate first.
        if position.offset < follower.log.end() {
            self.truncate(node, position.offset);
            return;
        }
        let Some(leader) = self.leader_of(node) else { return };
        // The leader serves a repeated fetch from its session, without asking the protocol, unless the leader has
        // deleted the requested offset since.
        let is_retained = position.offset >= self.replicas[leader].log.view().log_start_offset;
        let is_in_session = is_retained && self.replicas[node].session == Some(fetch);
        let decision = if is_in_session { FetchDecision::Serve } else { self.receive_fetch(leader, &fetch) };
        let is_served = decision == FetchDecision::Serve;

        let log = &self.replicas[leader].log;
        let view = log.view();
        let response = Response {
            header: FetchResponse {
                decision,
                log_start_offset: view.log_start_offset,
                log_end_offset: view.log_end_offset,
                high_watermark: view.high_watermark,
            },
            records: log.read(position.offset, position.offset.plus(MAX_FETCH_RECORDS)).to_vec(),
            is_prefix: is_served && is_retained && log.matches(&self.replicas[node].log, position.offset),
        };
        self.replicas[node].session = if is_served { Some(fetch) } else { None };
        self.replicas[node].response = Some(response);
    }

    fn receive_fetch(&mut self, leader: usize, fetch: &Fetch) -> FetchDecision {
        let replica = &mut self.replicas[leader];
        let decision = replica.protocol.on_fetch(fetch, &replica.log.view(), self.now);
        self.poll(leader);
        decision
    }

    fn send_invalid_fetches(&mut self, leader: usize) {
        if !self.replicas[leader].is_leader() {
            return;
        }
        let position = FetchPosition { offset: Offset::MAX, durable_offset: Offset::MAX, ..FetchPosition::default() };
        for node in 0..self.replicas.len() {
            let sender = &mut self.replicas[node];
            sender.session = None;
            // A leader does not fetch from itself, so use its turn for a fetch from an unknown node.
            let follower = if node == leader { NodeId(u32::MAX) } else { sender.id };
            let fetch = Fetch { follower, node_epoch: sender.node_epoch, position };
            self.receive_fetch(leader, &fetch);
        }
    }

    fn deliver_response(&mut self, node: usize) {
        let follower = &mut self.replicas[node];
        let Some(Response { header, records, is_prefix }) = follower.response.take() else { return };
        match follower.protocol.on_fetch_response(&header, &follower.log.view()) {
            FollowerAction::Append { high_watermark, log_start_offset } => {
                follower.log.extend(&records);
                follower.log.advance_high_watermark(high_watermark);
                follower.log.advance_start(log_start_offset);
                self.check(is_prefix, 3, "a follower appended to a log that is not a prefix of the leader's");
                let is_within_leader_offsets =
                    high_watermark <= header.high_watermark && log_start_offset <= header.log_start_offset;
                self.check(
                    is_within_leader_offsets,
                    3,
                    "a follower's high watermark or log start offset passed the leader's",
                );
            }
            FollowerAction::Truncate { offset } => self.truncate(node, offset),
            FollowerAction::Restart { offset } => {
                self.check(offset <= header.log_start_offset, 3, "a follower skipped records that the leader has");
                // Truncating first checks that the discarded log has no committed record that the leader still has.
                self.truncate(node, Offset::ZERO);
                self.replicas[node].log = ModelLog::starting_at(offset);
            }
            FollowerAction::Retry => {}
        }
    }

    fn truncate(&mut self, node: usize, offset: Offset) {
        if let Some(leader) = self.leader_of(node) {
            let log = &self.replicas[leader].log;
            let committed = log.read(offset, log.view().high_watermark);
            let removed = self.replicas[node].log.read(offset, Offset::MAX);
            let is_safe = removed.iter().all(|record| !committed.contains(record));
            self.check(is_safe, 4, "a follower removed a committed record that the leader has");
        }
        self.replicas[node].log.truncate(offset);
    }

    fn has_committed_records(&self, id: NodeId) -> bool {
        let log = &self.replicas[id.0 as usize].log;
        let end = self.committed.end();
        log.view().durable_offset >= end && log.matches(&self.committed, end)
    }

    fn has_converged(&self) -> bool {
        let state = self.controller.state();
        let Some(leader) = state.leader else { return false };
        if state.isr.len() != state.replicas.len() {
            return false;
        }
        let start = self.replicas[leader.0 as usize].log.view().log_start_offset;
        let end = self.committed.end();
        self.replicas.iter().all(|replica| {
            let log = replica.log.view();
            log.log_end_offset == end && log.high_watermark == end && log.log_start_offset >= start
        })
    }

    fn is_idle(&self) -> bool {
        self.proposals.is_empty() && self.replicas.iter().all(|replica| replica.deadline.is_none())
    }

    /// Panics unless `condition` holds. `rule` is the number of a rule documented on `Replication`.
    #[track_caller]
    fn check(&self, condition: bool, rule: u32, violation: &str) {
        assert!(condition, "rule {rule} is violated in {}: {violation}", self.name);
    }
}
