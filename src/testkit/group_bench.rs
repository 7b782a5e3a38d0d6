//! A simulated large consumer group for the benchmarks. Not part of the public API.

use std::sync::Arc;
use std::time::Duration;

use crate::clock::{ClockReading, MonotonicTime};
use crate::config::GroupConfig;
use crate::group::state_machine::{
    AssignableTopic, Command, GroupCoordinatorShard, HeartbeatIntent, HeartbeatRequest, HeartbeatResponse,
    MemberDetails, MemberReport, Reply, Subscription, TopicsSnapshot,
};
use crate::state_machine::{EventContext, StateMachine};
use crate::types::{Offset, Timestamp, TopicId};

const TOPIC: &str = "orders";

/// A group coordinator with one group and its simulated members.
#[derive(Debug)]
pub struct SimulatedGroup {
    coordinator: GroupCoordinatorShard,
    now: ClockReading,
    offset: Offset,
    members: Vec<SimulatedMember>,
}

/// The state that a client keeps as a member of a group.
#[derive(Debug)]
pub(super) struct SimulatedMember {
    /// The previous heartbeat, updated with its response.
    pub(super) request: HeartbeatRequest,
}

impl SimulatedMember {
    pub(super) fn joining(group: &str, member_id: String) -> Self {
        let details = MemberDetails {
            subscription: Subscription { topics: [TOPIC.to_owned()].into(), ..Subscription::default() },
            rebalance_timeout: Duration::from_secs(60),
            ..MemberDetails::default()
        };
        let group = group.to_owned();
        let report = MemberReport::default();
        Self { request: HeartbeatRequest { group, member_id, intent: HeartbeatIntent::Join, details, report } }
    }

    pub(super) fn next_heartbeat(&mut self) -> Command {
        self.request.report.sequence += 1;
        Command::Heartbeat(Box::new(self.request.clone()))
    }

    pub(super) fn apply(&mut self, response: HeartbeatResponse) {
        self.request.intent = HeartbeatIntent::KeepAlive(response.epoch);
        self.request.report.last_incarnation = Some(response.incarnation);
        if let Some(assignment) = response.assignment {
            self.request.report.owned = assignment;
        }
    }
}

/// The result of a command.
struct Outcome {
    /// The number of records that the command produced.
    records: usize,
    reply: Reply,
}

impl SimulatedGroup {
    /// Creates one topic with `partitions` partitions, and `members` members that have not joined yet.
    #[must_use]
    pub fn unjoined(members: usize, partitions: u32) -> Self {
        let now = ClockReading { wall: Timestamp(1), monotonic: MonotonicTime(1) };
        let members =
            (0..members).map(|index| SimulatedMember::joining("billing", format!("member-{index:016}"))).collect();
        let mut group = Self { coordinator: GroupCoordinatorShard::default(), now, offset: Offset::ZERO, members };
        group.coordinator.on_loaded(now);
        group.set_max_members(group.members.len() + 1);
        group.set_partition_count(partitions);
        group
    }

    /// Creates a group in which every member has joined and reached its target assignment.
    #[must_use]
    pub fn stable(members: usize, partitions: u32) -> Self {
        let mut group = Self::unjoined(members, 0);
        for member in 0..members {
            group.heartbeat(member);
        }
        group.set_partition_count(partitions);
        // The group is stable once a whole round of heartbeats produces no records.
        loop {
            let mut records = 0;
            for member in 0..members {
                records += group.heartbeat(member);
            }
            if records == 0 {
                return group;
            }
        }
    }

    /// Sets the topic's partition count.
    ///
    /// # Panics
    ///
    /// Panics if the coordinator rejects the update.
    pub fn set_partition_count(&mut self, partitions: u32) {
        let topic = AssignableTopic {
            id: TopicId([7; 16]),
            partitions,
            grown_from: None,
            racks: Vec::new(),
            is_internal: false,
            held_groups: Vec::new(),
        };
        let topics = TopicsSnapshot([(TOPIC.to_owned(), topic)].into());
        let outcome = self.execute(Command::UpdateTopics(Arc::new(topics)));
        assert_eq!(outcome.reply, Reply::Done);
    }

    fn set_max_members(&mut self, max_members: usize) {
        let config = GroupConfig::new().max_members(max_members);
        let outcome = self.execute(Command::Configure(config));
        assert_eq!(outcome.reply, Reply::Done);
    }

    /// Returns the number of simulated members, whether or not they have joined.
    #[must_use]
    pub const fn member_count(&self) -> usize {
        self.members.len()
    }

    /// Sends a heartbeat for one member and returns the number of records it produces. The member applies any new
    /// assignment immediately.
    ///
    /// # Panics
    ///
    /// Panics if `member` is out of range or the heartbeat is rejected.
    pub fn heartbeat(&mut self, member: usize) -> usize {
        let heartbeat = self.members[member].next_heartbeat();
        let Outcome { records, reply } = self.execute(heartbeat);
        let Reply::Heartbeat(response) = reply else { panic!("{reply:?}") };
        self.members[member].apply(response);
        records
    }

    /// Sends one heartbeat, which makes the coordinator compute the target assignment if it is outdated, and returns
    /// the number of resulting records. The records are not applied, so each call repeats the computation.
    ///
    /// # Panics
    ///
    /// Panics if there are no members or the heartbeat is rejected.
    pub fn compute_target_assignment(&mut self) -> usize {
        let heartbeat = self.members[0].next_heartbeat();
        let decision = self.coordinator.decide(self.now, heartbeat);
        assert!(decision.reply.is_ok());
        decision.events.len()
    }

    /// Runs `command` and applies its events.
    fn execute(&mut self, command: Command) -> Outcome {
        let decision = self.coordinator.decide(self.now, command);
        for event in &decision.events {
            let context = EventContext { offset: self.offset, timestamp: Some(self.now.wall), producer: None };
            self.coordinator.apply(context, event);
            self.offset = self.offset.plus(1);
        }
        let reply = decision.reply.expect("the coordinator should accept the command");
        Outcome { records: decision.events.len(), reply }
    }
}
