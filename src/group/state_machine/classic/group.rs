//! The members and the rebalances of one group that uses Kafka's classic protocol (`JoinGroup` and `SyncGroup`).
//!
//! A rebalance has two phases. In `Preparing`, the group waits for all members to join. In `Completing`, it waits for
//! the leader's *sync* (its `SyncGroup` request), which contains the assignment.
//!
//! A *static* member has an instance id, which stays the same when it restarts. The other members are *dynamic*. A
//! *protocol* is one that the members offer in their joins. For consumers, it names an assignor.
//!
//! No method blocks. A join or sync that must wait returns a [`Ticket`], which the caller later passes to
//! [`ClassicGroup::resume`] to get the response. No method writes either: the group collects [`Effects`], which its
//! coordinator carries out.
//!
//! Times such as `now` are durations since the coordinator was loaded, not counting stalls of the process.

use std::cmp::Reverse;
use std::time::Duration;

use bytes::Bytes;

use super::protocol::{
    ClassicReply, JoinRequest, JoinResponse, MemberName, NameProblem, Protocol, SyncRequest, Ticket, WaitingRequest,
};
use super::record::{CONSUMER_PROTOCOL_TYPE, ClassicGroupRecord, ClassicMemberRecord};
use crate::config::GroupConfig;
use crate::error::{Error, MembershipProblem, OtherError, Result};
use crate::group::state_machine::{AwaitedAction, AwaitedMember, Epoch, GroupState, MemberIdentity};
use crate::util::collections::{SortedMap, SortedSet};

/// Kafka's defaults for `group.min.session.timeout.ms` and `group.max.session.timeout.ms`.
const MIN_SESSION_TIMEOUT: Duration = Duration::from_secs(6);
const MAX_SESSION_TIMEOUT: Duration = Duration::from_secs(30 * 60);
const _: () = assert!(
    MIN_SESSION_TIMEOUT.as_secs() == 6 && MAX_SESSION_TIMEOUT.as_secs() == 30 * 60,
    "the message of `InvalidSessionTimeout` names these limits"
);

/// The maximum number of protocols of a member. Selecting one takes quadratic time.
const MAX_PROTOCOLS: usize = 32;
/// The maximum size of a group's members with their metadata and assignments. Its record must fit in a batch.
const MAX_GROUP_BYTES: usize = 16 << 20;
/// The size that is counted for each member and protocol in addition to its strings.
const OVERHEAD_BYTES: usize = 256;

/// A classic group, including the parts that are not persisted.
#[derive(Clone, Debug)]
pub(crate) struct ClassicGroup {
    id: String,
    phase: Phase,
    generation: Epoch,
    protocol_type: String,
    protocol: Option<String>,
    leader: Option<String>,
    members: SortedMap<String, Member>,
    /// The ids that were issued to new members that have not joined with them yet, and when each expires.
    pending: SortedMap<String, Duration>,
    /// The number of the latest ticket.
    last_ticket: u64,
    effects: Effects,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Empty,
    /// Waits until all members have joined, but at least until `earliest_end` and at most until `deadline`. Only the
    /// first rebalance of an empty group has an earliest end.
    Preparing {
        earliest_end: Option<Duration>,
        deadline: Duration,
    },
    /// Waits for the leader's assignment.
    Completing,
    Stable,
}

#[derive(Clone, Debug, Default)]
struct Member {
    instance_id: Option<String>,
    client_id: String,
    client_host: String,
    session_timeout: Duration,
    rebalance_timeout: Duration,
    protocols: Vec<Protocol>,
    assignment: Bytes,
    /// Does not apply while the member is waiting, because it sends no heartbeats then.
    session_deadline: Duration,
    /// Set from the start of a generation until the member syncs.
    sync_deadline: Option<Duration>,
    /// The number of the member's latest ticket.
    ticket: u64,
    /// Whether the member waits for the current phase to end.
    is_waiting: bool,
}

/// The sender of a join.
#[derive(PartialEq, Eq)]
enum Joiner {
    /// A new member without an id.
    New,
    /// A new member with the id that its first join returned.
    Pending,
    /// A static member that has restarted, and gets a new id. Holds its previous id.
    Restarted(String),
    Current(String),
}

impl Joiner {
    /// Returns the id of the member that the join updates or replaces.
    const fn previous_id(&self) -> Option<&String> {
        match self {
            Self::New | Self::Pending => None,
            Self::Restarted(id) | Self::Current(id) => Some(id),
        }
    }
}

/// The work that the coordinator must do after the group has changed.
#[derive(Clone, Debug, Default)]
pub(super) struct Effects {
    /// The group's record must be written.
    pub(super) needs_write: bool,
    /// A static member got a new id during a rebalance. The stored record is of the previous generation, and must get
    /// the new id. Otherwise a new coordinator would load the old id, and fence the member.
    pub(super) renamed: Option<MemberName>,
    /// A waiting join or sync may now have its response, so the waiting requests must be woken.
    pub(super) wakes_waiters: bool,
}

impl ClassicGroup {
    /// Restores a group from its record, and starts the sessions of its members at `now`.
    pub(crate) fn new(id: &str, record: &ClassicGroupRecord, now: Duration) -> Self {
        let mut members = SortedMap::new();
        for member in &record.members {
            let name = record.protocol.clone().unwrap_or_default();
            let restored = Member {
                instance_id: member.instance_id.clone(),
                client_id: member.client_id.clone(),
                client_host: member.client_host.clone(),
                session_timeout: member.session_timeout,
                rebalance_timeout: member.rebalance_timeout,
                protocols: vec![Protocol { name, metadata: member.metadata.clone() }],
                assignment: member.assignment.clone(),
                session_deadline: now + member.session_timeout,
                ..Member::default()
            };
            members.insert(member.member_id.clone(), restored);
        }
        Self {
            id: id.to_owned(),
            phase: if record.members.is_empty() { Phase::Empty } else { Phase::Stable },
            generation: record.generation,
            protocol_type: record.protocol_type.clone(),
            protocol: record.protocol.clone(),
            leader: record.leader.clone(),
            members,
            pending: SortedMap::new(),
            last_ticket: 0,
            effects: Effects::default(),
        }
    }

    /// Returns the current members as a record without a timestamp.
    pub(crate) fn to_record(&self) -> ClassicGroupRecord {
        let members = self.members.iter().map(|(member_id, member)| ClassicMemberRecord {
            member_id: member_id.clone(),
            instance_id: member.instance_id.clone(),
            client_id: member.client_id.clone(),
            client_host: member.client_host.clone(),
            rebalance_timeout: member.rebalance_timeout,
            session_timeout: member.session_timeout,
            metadata: self.metadata_of(member),
            assignment: member.assignment.clone(),
        });
        ClassicGroupRecord {
            protocol_type: self.protocol_type.clone(),
            generation: self.generation,
            protocol: self.protocol.clone(),
            leader: self.leader.clone(),
            timestamp: None,
            members: members.collect(),
        }
    }

    pub(crate) const fn state(&self) -> GroupState {
        match self.phase {
            Phase::Empty => GroupState::Empty,
            Phase::Preparing { .. } => GroupState::PreparingRebalance,
            Phase::Completing => GroupState::CompletingRebalance,
            Phase::Stable => GroupState::Stable,
        }
    }

    pub(crate) fn protocol_type(&self) -> &str {
        &self.protocol_type
    }

    pub(crate) fn has_members(&self) -> bool {
        !self.members.is_empty()
    }

    pub(super) fn member_ids(&self) -> impl Iterator<Item = &String> {
        self.members.keys()
    }

    /// Returns the topics that the members subscribe to, or `None` if these are unknown.
    pub(crate) fn subscribed_topics(&self) -> Option<SortedSet<String>> {
        if self.has_members() && self.protocol_type != CONSUMER_PROTOCOL_TYPE {
            return None;
        }
        let mut topics = SortedSet::new();
        for member in self.members.values() {
            let metadata = member.protocols.first()?.metadata.clone();
            let record = ClassicMemberRecord { metadata, ..ClassicMemberRecord::default() };
            topics.extend(record.subscribed_topics()?);
        }
        Some(topics)
    }

    /// Returns `true` if the group has no state besides its record.
    pub(super) fn is_idle(&self) -> bool {
        self.members.is_empty() && self.pending.is_empty()
    }

    /// Estimates the group's memory in bytes.
    pub(crate) fn size(&self) -> usize {
        let member_bytes: usize = self.members.iter().map(|(id, member)| member.size(id)).sum();
        let pending_bytes: usize = self.pending.keys().map(|id| OVERHEAD_BYTES + id.len()).sum();
        member_bytes + pending_bytes + 2 * self.id.len() + self.protocol_type.len()
    }

    /// Returns the most that a join adds to [`Self::size`].
    pub(crate) fn join_growth(&self, request: &JoinRequest) -> usize {
        let mut member = Member::joining(request);
        let Ok(previous_id) = self.find(&request.name) else {
            return member.size(&request.new_member_id) + request.protocol_type.len();
        };
        let previous = &self.members[previous_id];
        member.assignment = previous.assignment.clone();
        member.size(previous_id).saturating_sub(previous.size(previous_id))
    }

    pub(super) fn take_effects(&mut self) -> Effects {
        std::mem::take(&mut self.effects)
    }

    pub(super) fn is_waiting(&self, ticket: &Ticket) -> bool {
        let member = self.members.get(&ticket.member.member_id);
        member.is_some_and(|member| member.is_waiting && member.ticket == ticket.number)
    }

    /// Handles a join that may grow the group by at most `free_bytes`.
    pub(super) fn join(
        &mut self,
        request: JoinRequest,
        config: &GroupConfig,
        free_bytes: usize,
        now: Duration,
    ) -> Result<ClassicReply> {
        let joiner = self.check_join(&request, config)?;
        let previous_id = joiner.previous_id();
        let mut member = Member { session_deadline: now + request.session_timeout, ..Member::joining(&request) };
        let JoinRequest { name, new_member_id, protocol_type, .. } = request;
        let member_id = if name.member_id.is_empty() { new_member_id } else { name.member_id };
        let previous = previous_id.and_then(|id| self.members.get_key_value(id));
        if let Some((_, previous)) = previous {
            member.instance_id.clone_from(&previous.instance_id);
            member.assignment = previous.assignment.clone();
            member.sync_deadline = previous.sync_deadline;
        }
        let previous_size = previous.map_or(0, |(id, previous)| previous.size(id));
        self.check_growth(member.size(&member_id), previous_size, free_bytes)?;
        // A new dynamic member only receives its id, and must join again with it (KIP-394).
        if joiner == Joiner::New && member.instance_id.is_none() && request.requires_member_id {
            self.pending.insert(member_id.clone(), member.session_deadline);
            return Ok(ClassicReply::MemberIdRequired(member_id));
        }

        let name = MemberName { member_id: member_id.clone(), instance_id: member.instance_id.clone() };
        let has_same_protocols = previous.is_some_and(|(_, previous)| previous.protocols == member.protocols);
        let was_leader = previous_id.is_some_and(|id| self.leader.as_ref() == Some(id));
        if was_leader {
            self.leader = Some(member_id.clone());
        }
        self.insert_member(&member_id, member, previous_id);
        self.protocol_type = protocol_type;
        match joiner {
            Joiner::New | Joiner::Pending => self.delay_initial_rebalance(config, now),
            // If a static member restarts in a stable group and the protocol stays the same, the member keeps its
            // assignment, and no rebalance is needed. Only its new id must be stored.
            Joiner::Restarted(old_id) if self.phase == Phase::Stable && self.select_protocol() == self.protocol => {
                self.effects.needs_write = true;
                let response = if was_leader {
                    self.restarted_leader_response(&member_id, old_id, request.can_skip_assignment)
                } else {
                    self.join_response(&member_id)
                };
                return Ok(ClassicReply::Joined(response));
            }
            Joiner::Restarted(_) => self.effects.renamed = Some(name.clone()),
            Joiner::Current(_) => {
                if has_same_protocols && self.is_retry_of_completed_join(&member_id) {
                    return Ok(ClassicReply::Joined(self.join_response(&member_id)));
                }
            }
        }
        self.start_rebalance(now);
        Ok(self.await_join(name, now))
    }

    /// Returns whether a member that joins again with unchanged protocols has only missed its response. It then gets
    /// the response again, without a rebalance.
    fn is_retry_of_completed_join(&self, member_id: &str) -> bool {
        match self.phase {
            Phase::Completing => true,
            // In a stable group, the leader rejoins in order to start a rebalance.
            Phase::Stable => self.leader.as_deref() != Some(member_id),
            Phase::Empty | Phase::Preparing { .. } => false,
        }
    }

    /// Adds a member, in place of the one with `previous_id` if that is given.
    fn insert_member(&mut self, member_id: &str, member: Member, previous_id: Option<&String>) {
        if let Some(previous_id) = previous_id {
            let previous = self.members.remove(previous_id);
            if previous.is_some_and(|previous| previous.is_waiting) {
                self.effects.wakes_waiters = true;
            }
        }
        self.pending.remove(member_id);
        self.members.insert(member_id.to_owned(), member);
    }

    /// Returns the response for a static leader that has restarted, and that must not compute a new assignment.
    fn restarted_leader_response(
        &self,
        member_id: &str,
        previous_id: String,
        can_skip_assignment: bool,
    ) -> JoinResponse {
        let mut response = self.join_response(member_id);
        if can_skip_assignment {
            response.skip_assignment = true;
        } else {
            // A client that predates KIP-814 computes an assignment if it is the leader, so report its old member id as
            // the leader. The client then acts as a follower.
            response.leader = previous_id;
            response.members = Vec::new();
        }
        response
    }

    /// Starts or extends the time for which the first rebalance of an empty group waits for more new members.
    fn delay_initial_rebalance(&mut self, config: &GroupConfig, now: Duration) {
        let deadline = match self.phase {
            Phase::Empty => now + self.rebalance_timeout(),
            Phase::Preparing { earliest_end: Some(_), deadline } => deadline,
            Phase::Preparing { earliest_end: None, .. } | Phase::Completing | Phase::Stable => return,
        };
        self.phase = Phase::Preparing { earliest_end: Some(now + config.initial_rebalance_delay), deadline };
    }

    /// Validates a join, and identifies its sender.
    fn check_join(&self, request: &JoinRequest, config: &GroupConfig) -> Result<Joiner> {
        let JoinRequest { name, protocols, session_timeout, .. } = request;
        if !(MIN_SESSION_TIMEOUT..=MAX_SESSION_TIMEOUT).contains(session_timeout) {
            return Err(Error::Other(OtherError::InvalidSessionTimeout { timeout: *session_timeout }));
        }
        let joiner = match self.find(name) {
            Ok(id) if name.member_id.is_empty() => Joiner::Restarted(id.clone()),
            Ok(id) => Joiner::Current(id.clone()),
            Err(_) if name.member_id.is_empty() => Joiner::New,
            Err(_) if name.instance_id.is_none() && self.pending.contains_key(&name.member_id) => Joiner::Pending,
            Err(problem) => return Err(self.name_error(name, problem)),
        };
        if joiner == Joiner::New && self.members.len() + self.pending.len() >= config.max_members {
            return Err(Error::GroupMaxSizeReached { group: self.id.clone(), limit: config.max_members });
        }
        if request.protocol_type.is_empty() || !(1..=MAX_PROTOCOLS).contains(&protocols.len()) {
            return Err(self.protocol_error("a member needs a protocol type, and between 1 and 32 protocols"));
        }
        if self.has_members() && request.protocol_type != self.protocol_type {
            return Err(self.protocol_error("its members have another protocol type"));
        }
        let has_common_protocol =
            protocols.iter().any(|protocol| self.is_supported_by_others(&protocol.name, joiner.previous_id()));
        if !has_common_protocol {
            return Err(self.protocol_error("none of the member's protocols is supported by all other members"));
        }
        Ok(joiner)
    }

    /// Returns whether all members except `excluded_id` support `protocol`.
    fn is_supported_by_others(&self, protocol: &str, excluded_id: Option<&String>) -> bool {
        let mut others = self.members.iter().filter(|(id, _)| Some(*id) != excluded_id);
        others.all(|(_, member)| member.supports(protocol))
    }

    /// Fails if replacing `removed` bytes with `added` bytes exceeds the group's size limit or `free_bytes`.
    fn check_growth(&self, added: usize, removed: usize, free_bytes: usize) -> Result<()> {
        let growth = added.saturating_sub(removed);
        let size = self.size();
        let new_size = size + growth;
        let limit = MAX_GROUP_BYTES.min(size + free_bytes);
        if growth > 0 && new_size > limit {
            return Err(Error::RecordTooLarge {
                size: new_size as u64,
                limit: limit as u64,
                container: "the memory of a classic group",
            });
        }
        Ok(())
    }

    /// Counts the member as joined for the rebalance in progress.
    fn await_join(&mut self, member: MemberName, now: Duration) -> ClassicReply {
        let ticket = self.issue_ticket(member, WaitingRequest::Join);
        self.try_complete_join(now);
        if self.is_waiting(&ticket) {
            ClassicReply::Waiting(ticket)
        } else {
            ClassicReply::Joined(self.join_response(&ticket.member.member_id))
        }
    }

    /// Marks the member as waiting, and returns its ticket.
    fn issue_ticket(&mut self, name: MemberName, request: WaitingRequest) -> Ticket {
        self.last_ticket += 1;
        if let Some(member) = self.members.get_mut(&name.member_id) {
            if member.is_waiting {
                // The new ticket invalidates the one that the member was waiting with.
                self.effects.wakes_waiters = true;
            }
            member.ticket = self.last_ticket;
            member.is_waiting = true;
        }
        Ticket { member: name, number: self.last_ticket, request }
    }

    /// Handles a sync that may grow the group by at most `free_bytes`.
    pub(super) fn sync(&mut self, request: SyncRequest, free_bytes: usize, now: Duration) -> Result<ClassicReply> {
        let SyncRequest { member, protocol_type, protocol, assignments } = request;
        let name = self.check_and_renew_session(&member, now)?;
        let has_other_type = protocol_type.is_some_and(|other| other != self.protocol_type);
        let has_other_protocol = protocol.is_some() && protocol != self.protocol;
        if has_other_type || has_other_protocol {
            return Err(self.protocol_error("it has selected another protocol"));
        }
        if let Phase::Preparing { .. } = self.phase {
            return Err(self.rebalance_error());
        }
        if self.phase == Phase::Completing && self.leader.as_ref() == Some(&name.member_id) {
            self.assign(assignments.into_iter().collect(), free_bytes, now)?;
        }
        if let Some(member) = self.members.get_mut(&name.member_id) {
            member.sync_deadline = None;
        }
        if self.phase == Phase::Stable {
            return Ok(self.sync_response(&name.member_id));
        }
        let ticket = self.issue_ticket(name, WaitingRequest::Sync { generation: self.generation });
        Ok(ClassicReply::Waiting(ticket))
    }

    /// Installs the leader's assignment. Members that it omits get an empty one.
    fn assign(&mut self, mut assignments: SortedMap<String, Bytes>, free_bytes: usize, now: Duration) -> Result<()> {
        let added = self.members.keys().filter_map(|id| assignments.get(id)).map(Bytes::len).sum();
        if let Err(error) = self.check_growth(added, 0, free_bytes) {
            self.start_rebalance(now);
            return Err(error);
        }
        for (id, member) in &mut self.members {
            member.assignment = assignments.remove(id).unwrap_or_default();
        }
        self.enter(Phase::Stable, now);
        self.effects.needs_write = true;
        Ok(())
    }

    /// Continues the join or sync that returned `ticket`. Returns a ticket again if the member must keep waiting.
    pub(super) fn resume(&mut self, ticket: Ticket, now: Duration) -> Result<ClassicReply> {
        let member_id = self.find(&ticket.member).map_err(|problem| self.name_error(&ticket.member, problem))?;
        let is_latest_ticket = self.members.get(member_id).is_some_and(|member| member.ticket == ticket.number);
        if !is_latest_ticket {
            return Err(self.rebalance_error());
        }
        if self.is_waiting(&ticket) {
            return Ok(ClassicReply::Waiting(ticket));
        }
        match (ticket.request, self.phase) {
            (WaitingRequest::Sync { generation }, Phase::Stable) if generation == self.generation => {
                Ok(self.sync_response(member_id))
            }
            (WaitingRequest::Sync { .. }, _) => Err(self.rebalance_error()),
            // The next rebalance began before the member learned of the last one, so its join counts for the new one.
            (WaitingRequest::Join, Phase::Preparing { .. }) => Ok(self.await_join(ticket.member, now)),
            (WaitingRequest::Join, _) => Ok(ClassicReply::Joined(self.join_response(member_id))),
        }
    }

    pub(super) fn heartbeat(&mut self, member: &MemberIdentity, now: Duration) -> Result<()> {
        self.check_and_renew_session(member, now)?;
        if let Phase::Preparing { .. } = self.phase { Err(self.rebalance_error()) } else { Ok(()) }
    }

    /// Checks an offset commit to a group that has members, and renews the session of the member that sent it.
    ///
    /// Commits are accepted in `Preparing`, because members commit their final offsets then. As in Kafka, only
    /// transactional commits are accepted in `Completing`. Before KIP-447, a transactional commit did not name a
    /// member, so such a commit is accepted without one.
    pub(crate) fn check_commit(
        &mut self,
        member: Option<&MemberIdentity>,
        is_transactional: bool,
        now: Duration,
    ) -> Result<()> {
        if let Some(member) = member {
            self.check_and_renew_session(member, now)?;
        } else if !is_transactional {
            return Err(Error::UnknownMemberId {
                group: self.id.clone(),
                member: String::new(),
                reason: MembershipProblem::NotSubscribed,
            });
        }
        if self.phase == Phase::Completing && !is_transactional { Err(self.rebalance_error()) } else { Ok(()) }
    }

    pub(super) fn leave(&mut self, names: &[MemberName], now: Duration) -> Vec<std::result::Result<(), NameProblem>> {
        let count = self.members.len();
        let mut results = Vec::with_capacity(names.len());
        for name in names {
            results.push(self.remove_member(name));
        }
        self.after_removal(count, now);
        results
    }

    /// Removes a member, or a member id that was issued but not used yet.
    fn remove_member(&mut self, name: &MemberName) -> std::result::Result<(), NameProblem> {
        let was_pending = self.pending.remove(&name.member_id).is_some();
        if !was_pending {
            let member_id = self.find(name)?.clone();
            self.members.remove(&member_id);
        }
        Ok(())
    }

    /// Returns `true` if [`Self::tick`] would remove a member.
    pub(crate) fn has_expired_members(&self, now: Duration) -> bool {
        self.members.values().any(|member| member.is_expired(now))
    }

    /// Returns the members that the group is waiting for.
    pub(crate) fn awaited_members(&self, now: Duration) -> impl Iterator<Item = AwaitedMember> {
        self.members.iter().filter_map(move |(member_id, member)| {
            let (action, deadline) = self.awaited_action(member_id, member, now)?;
            let remaining = deadline.saturating_sub(now);
            Some(AwaitedMember { group: self.id.clone(), member_id: member_id.clone(), action, remaining })
        })
    }

    /// Returns what the group needs from a member, and the time at which it stops waiting.
    fn awaited_action(&self, member_id: &str, member: &Member, now: Duration) -> Option<(AwaitedAction, Duration)> {
        if member.is_waiting {
            return None;
        }
        // The member chooses its heartbeat interval, which should be at most a third of its session timeout. A member
        // that has been silent for more than half of its session has therefore missed a heartbeat.
        let session_left = member.session_deadline.saturating_sub(now);
        if session_left < member.session_timeout / 2 {
            return Some((AwaitedAction::Heartbeat, member.session_deadline));
        }
        match self.phase {
            Phase::Preparing { deadline, .. } => Some((AwaitedAction::Join, deadline)),
            Phase::Completing if self.leader.as_deref() == Some(member_id) => {
                Some((AwaitedAction::Assign, member.sync_deadline?))
            }
            Phase::Empty | Phase::Completing | Phase::Stable => None,
        }
    }

    /// Removes the members that missed a deadline, and ends the join phase if its time has come.
    pub(super) fn tick(&mut self, now: Duration) {
        let count = self.members.len();
        self.pending.retain(|_, deadline| *deadline > now);
        self.members.retain(|_, member| !member.is_expired(now));
        self.after_removal(count, now);
    }

    /// Returns the earliest time after `now` at which [`Self::tick`] may change the group.
    pub(super) fn next_deadline(&self, now: Duration) -> Option<Duration> {
        let mut earliest: Option<Duration> = None;
        let mut consider = |time: Duration| {
            if time > now {
                earliest = Some(earliest.unwrap_or(time).min(time));
            }
        };
        if let Phase::Preparing { earliest_end, deadline } = self.phase {
            consider(deadline);
            if let Some(earliest_end) = earliest_end {
                consider(earliest_end);
            }
        }
        for member in self.members.values() {
            consider(member.session_deadline);
            if let Some(sync_deadline) = member.sync_deadline {
                consider(sync_deadline);
            }
        }
        for deadline in self.pending.values() {
            consider(*deadline);
        }
        earliest
    }

    /// Starts a rebalance if there are fewer members than `previous_count`, and ends the join phase if it is over.
    fn after_removal(&mut self, previous_count: usize, now: Duration) {
        if self.members.len() < previous_count {
            self.effects.wakes_waiters = true;
            self.start_rebalance(now);
        }
        self.try_complete_join(now);
    }

    fn start_rebalance(&mut self, now: Duration) {
        if matches!(self.phase, Phase::Preparing { .. }) {
            return;
        }
        let deadline = now + self.rebalance_timeout();
        self.enter(Phase::Preparing { earliest_end: None, deadline }, now);
        for member in self.members.values_mut() {
            member.sync_deadline = None;
        }
    }

    /// Returns whether the group is in `Preparing`, and has no reason to wait for more joins.
    fn is_join_phase_over(&self, now: Duration) -> bool {
        let Phase::Preparing { earliest_end, deadline } = self.phase else { return false };
        if !self.has_members() || now >= deadline {
            return true;
        }
        let have_all_joined = self.pending.is_empty() && self.members.values().all(|member| member.is_waiting);
        let awaits_new_members = earliest_end.is_some_and(|end| now < end);
        have_all_joined && !awaits_new_members
    }

    /// Starts the next generation if the join phase is over.
    fn try_complete_join(&mut self, now: Duration) {
        if !self.is_join_phase_over(now) {
            return;
        }
        // Remove the members that have not joined. A static member stays until its session expires.
        self.members.retain(|_, member| member.is_waiting || member.instance_id.is_some());
        let leader = self.select_leader();
        let next_deadline = now + self.rebalance_timeout();
        // If only absent static members are left, none can lead, so keep waiting.
        if leader.is_none() && self.has_members() {
            self.phase = Phase::Preparing { earliest_end: None, deadline: next_deadline };
            return;
        }
        self.leader = leader;
        self.generation = self.generation.next();
        self.protocol = self.select_protocol();
        for member in self.members.values_mut() {
            member.assignment = Bytes::new();
            member.sync_deadline = Some(next_deadline);
        }
        if self.has_members() {
            self.enter(Phase::Completing, now);
        } else {
            self.effects.needs_write = true;
            self.enter(Phase::Empty, now);
        }
    }

    /// Returns the current leader if it has joined the rebalance, and otherwise the member that joined first.
    fn select_leader(&self) -> Option<String> {
        if let Some(leader) = &self.leader
            && self.members.get(leader).is_some_and(|member| member.is_waiting)
        {
            return Some(leader.clone());
        }
        let joined = self.members.iter().filter(|(_, member)| member.is_waiting);
        let (first_id, _) = joined.min_by_key(|(_, member)| member.ticket)?;
        Some(first_id.clone())
    }

    /// Starts a phase, which releases the members that waited for the previous one to end.
    fn enter(&mut self, phase: Phase, now: Duration) {
        self.phase = phase;
        for member in self.members.values_mut().filter(|member| member.is_waiting) {
            member.is_waiting = false;
            member.session_deadline = now + member.session_timeout;
            self.effects.wakes_waiters = true;
        }
    }

    /// Returns the protocol that most members prefer among those that all support.
    fn select_protocol(&self) -> Option<String> {
        let first = self.members.values().next()?;
        let mut common = Vec::new();
        for protocol in &first.protocols {
            if self.members.values().all(|member| member.supports(&protocol.name)) {
                common.push(&protocol.name);
            }
        }
        let best = common.iter().copied().min_by_key(|name| {
            // On a tie, keep the current protocol.
            let is_change = self.protocol.as_ref() != Some(*name);
            (Reverse(self.votes_for(name, &common)), is_change)
        });
        best.cloned()
    }

    /// Returns the number of members that prefer `protocol` to all other `candidates`.
    fn votes_for(&self, protocol: &str, candidates: &[&String]) -> usize {
        let choices = self.members.values().filter_map(|member| member.preferred_protocol(candidates));
        choices.filter(|choice| *choice == protocol).count()
    }

    fn rebalance_timeout(&self) -> Duration {
        self.members.values().map(|member| member.rebalance_timeout).max().unwrap_or_default()
    }

    /// Returns the id of the member that `name` refers to.
    fn find(&self, name: &MemberName) -> std::result::Result<&String, NameProblem> {
        let MemberName { member_id, instance_id } = name;
        if let Some((id, member)) = self.members.get_key_value(member_id)
            && (instance_id.is_none() || member.instance_id == *instance_id)
        {
            return Ok(id);
        }
        if instance_id.is_none() {
            return Err(NameProblem::Unknown);
        }
        let instance_owner = self.members.iter().find(|(_, member)| member.instance_id == *instance_id);
        match instance_owner {
            // A static member that has restarted knows only its instance id.
            Some((id, _)) if member_id.is_empty() => Ok(id),
            Some(_) => Err(NameProblem::Fenced),
            None => Err(NameProblem::Unknown),
        }
    }

    /// Checks that a member is in the current generation, and renews its session.
    fn check_and_renew_session(&mut self, identity: &MemberIdentity, now: Duration) -> Result<MemberName> {
        let name = MemberName { member_id: identity.member_id.clone(), instance_id: identity.instance_id.clone() };
        self.find(&name).map_err(|problem| self.name_error(&name, problem))?;
        // `find` also accepts an instance id without a member id, but the sender must know its member id here.
        let Some(member) = self.members.get_mut(&name.member_id) else {
            return Err(self.name_error(&name, NameProblem::Unknown));
        };
        if identity.epoch != self.generation {
            return Err(Error::Other(OtherError::IllegalGeneration {
                group: self.id.clone(),
                generation: identity.epoch.0,
            }));
        }
        member.session_deadline = now + member.session_timeout;
        Ok(name)
    }

    fn metadata_of(&self, member: &Member) -> Bytes {
        self.protocol.as_ref().and_then(|name| member.metadata(name)).cloned().unwrap_or_default()
    }

    fn join_response(&self, member_id: &str) -> JoinResponse {
        let leader = self.leader.clone().unwrap_or_default();
        let mut members = Vec::new();
        if leader == member_id {
            for (id, member) in &self.members {
                let name = MemberName { member_id: id.clone(), instance_id: member.instance_id.clone() };
                members.push((name, self.metadata_of(member)));
            }
        }
        JoinResponse {
            generation: self.generation,
            protocol_type: self.protocol_type.clone(),
            protocol: self.protocol.clone().unwrap_or_default(),
            member_id: member_id.to_owned(),
            skip_assignment: false,
            members,
            leader,
        }
    }

    fn sync_response(&self, member_id: &str) -> ClassicReply {
        ClassicReply::Synced {
            protocol_type: self.protocol_type.clone(),
            protocol: self.protocol.clone().unwrap_or_default(),
            assignment: self.members.get(member_id).map_or_default(|member| member.assignment.clone()),
        }
    }

    fn name_error(&self, name: &MemberName, problem: NameProblem) -> Error {
        let group = self.id.clone();
        match problem {
            NameProblem::Unknown => {
                Error::UnknownMemberId { group, member: name.member_id.clone(), reason: MembershipProblem::Removed }
            }
            NameProblem::Fenced => {
                Error::FencedInstanceId { group, instance: name.instance_id.clone().unwrap_or_default() }
            }
        }
    }

    fn protocol_error(&self, reason: &str) -> Error {
        Error::InconsistentGroupProtocol { group: self.id.clone(), reason: reason.to_owned() }
    }

    fn rebalance_error(&self) -> Error {
        Error::Other(OtherError::RebalanceInProgress { group: self.id.clone() })
    }
}

impl Member {
    fn joining(request: &JoinRequest) -> Self {
        Self {
            instance_id: request.name.instance_id.clone(),
            client_id: request.client_id.clone(),
            client_host: request.client_host.clone(),
            session_timeout: request.session_timeout,
            rebalance_timeout: request.rebalance_timeout,
            protocols: request.protocols.clone(),
            ..Self::default()
        }
    }

    fn metadata(&self, protocol: &str) -> Option<&Bytes> {
        self.protocols.iter().find(|other| other.name == protocol).map(|protocol| &protocol.metadata)
    }

    fn supports(&self, protocol: &str) -> bool {
        self.metadata(protocol).is_some()
    }

    /// Returns the protocol among `candidates` that the member prefers most.
    fn preferred_protocol(&self, candidates: &[&String]) -> Option<&String> {
        self.protocols.iter().map(|protocol| &protocol.name).find(|name| candidates.contains(name))
    }

    /// Returns whether the member has missed its session deadline or its sync deadline.
    fn is_expired(&self, now: Duration) -> bool {
        if self.is_waiting {
            return false;
        }
        self.session_deadline <= now || self.sync_deadline.is_some_and(|deadline| deadline <= now)
    }

    fn size(&self, id: &str) -> usize {
        let mut size =
            OVERHEAD_BYTES + id.len() + self.client_id.len() + self.client_host.len() + self.assignment.len();
        if let Some(instance_id) = &self.instance_id {
            size += instance_id.len();
        }
        for protocol in &self.protocols {
            size += OVERHEAD_BYTES + protocol.name.len() + protocol.metadata.len();
        }
        size
    }
}
