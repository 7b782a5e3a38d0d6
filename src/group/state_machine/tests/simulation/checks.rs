//! The checks of the group simulation. Safety is checked at every step, and liveness after the faults stop.

use super::*;
use crate::error::OtherError;
use crate::ids::PartitionId;

/// Scenarios that at least one seed must reach for the simulation to be meaningful. A group is *homogeneous* if all
/// members have the same subscription.
pub(super) const REQUIRED_SCENARIOS: [&str; 30] = [
    "packet dropped",
    "duplicate heartbeat",
    "stale heartbeat",
    "partitions added",
    "topic deleted",
    "uncommitted records lost",
    "coordinator restarted",
    "member survived suspension",
    "paused permanently",
    "disconnected permanently",
    "stopped polling permanently",
    "session timeout",
    "rebalance timeout",
    "temporary leave",
    "static member replaced",
    "fenced member epoch",
    "unknown member id",
    "fenced instance id",
    "stale member epoch",
    "commit at an earlier epoch",
    "coordinator loading",
    "unrevoked partitions",
    "unreleased partitions",
    "released some partitions",
    "received partitions while revoking",
    "offsets reset while owned",
    "uniform, homogeneous",
    "uniform, heterogeneous",
    "range",
    "single membership change, homogeneous",
];

impl Simulation {
    /// Asserts that the coordinator released only partitions that the consumer no longer owns.
    pub(super) fn check_released(&self, before: &SortedMap<String, PartitionSet>) {
        let after = held_partitions(&self.harness.coordinator);
        for client in &self.clients {
            // A member that has left or is rejoining reads nothing.
            let identity = client.member.as_ref().and_then(MemberStateMachine::identity);
            let Some(id) =
                client.member_id.as_ref().filter(|id| identity.is_some_and(|identity| identity.member_id == **id))
            else {
                continue;
            };
            let (Some(held_before), Some(held)) = (before.get(id), after.get(id)) else { continue };
            let released = held_before.difference(held);
            assert!(
                !released.intersects(&client.owned),
                "{released:?} was released before the consumer of {id} polled"
            );
        }
    }

    /// Asserts that a member cannot commit with the epoch at which it had a partition that it has released.
    pub(super) fn check_releases_advance_epochs(&mut self, before: &consumer_group::ConsumerGroup) {
        let after = self.harness.coordinator.group(GROUP).map_or_default(|group| group.consumer_group.clone());
        for (id, member) in after.members() {
            let old = before.member(id).and_then(|member| member.current.as_ref());
            let (Some(old), Some(new)) = (old, &member.current) else { continue };
            let Presence::Active(epoch) = new.presence else { continue };
            let kept = new.assigned.union(&new.revoking);
            let has_released = !old.assigned.is_subset(&kept) || !old.revoking.is_subset(&new.revoking);
            assert!(!has_released || Some(epoch) > old.epoch(), "{id} has kept its epoch: {old:?}, then {new:?}");
            if has_released && !new.revoking.is_empty() {
                self.mark_covered("released some partitions");
            }
            if !new.revoking.is_empty() && !new.assigned.is_subset(&old.assigned) {
                self.mark_covered("received partitions while revoking");
            }
            if !new.reset.is_empty() {
                self.mark_covered("offsets reset while owned");
            }
        }
    }

    /// Commits the log up to `end`, asserting that the group epoch only increases.
    pub(super) fn advance_high_watermark(&mut self, end: usize) {
        let newly_committed = self.harness.log[self.high_watermark..end].to_vec();
        self.high_watermark = end;
        for entry in newly_committed {
            let LogEntry::Record(record, _) = entry else { continue };
            match GroupCoordinatorShard::decode(&record.key, record.value.as_deref()).unwrap() {
                Some(Event::GroupEpoch { epoch: Some(epoch), .. }) => {
                    assert!(
                        epoch > self.committed_epoch,
                        "group epoch did not increase: {:?} to {epoch:?}",
                        self.committed_epoch
                    );
                    self.committed_epoch = epoch;
                }
                Some(Event::CurrentAssignment { current: Some(current), .. }) => {
                    match (current.presence, current.phase) {
                        (Presence::TemporarilyLeft, _) => self.mark_covered("temporary leave"),
                        (_, ReconciliationPhase::Unrevoked) => self.mark_covered("unrevoked partitions"),
                        (_, ReconciliationPhase::Unreleased) => self.mark_covered("unreleased partitions"),
                        (_, ReconciliationPhase::Stable) => {}
                    }
                }
                // Epochs restart when the group is deleted.
                Some(Event::GroupEpoch { epoch: None, .. }) => self.committed_epoch = Epoch(0),
                _ => {}
            }
        }
    }

    /// Asserts that no partition is readable by two clients.
    pub(super) fn check_exclusive_readers(&self) {
        let mut read = SortedMap::new();
        for (index, client) in self.clients.iter().enumerate() {
            let readable = client.member.as_ref().and_then(|member| member.readable(self.now()));
            for partition in readable.into_iter().flat_map(PartitionSet::iter) {
                let before = read.insert(partition, index);
                assert_eq!(before, None, "{partition:?} is readable by client {index} and another client");
            }
        }
    }

    /// Asserts that every subscribed partition has a reader and that the assignment is balanced.
    pub(super) fn check_converged(&mut self) {
        let mut resolver = self.resolver();
        let members = self.describe_members();
        let mut subscriptions = SortedMap::new();
        let mut subscribed = PartitionSet::default();
        let mut read = PartitionSet::default();
        for member in &members {
            let topics = resolver.resolve(&member.details.as_ref().unwrap().subscription);
            subscribed = subscribed.union(&resolver.partitions(&topics));
            subscriptions.insert(member.member_id.clone(), topics);
        }
        let mut shares = Vec::new();
        for index in self.live_clients() {
            let member = self.clients[index].member.as_ref().unwrap();
            let readable = member.readable(self.now()).cloned().unwrap_or_default();
            read = read.union(&readable);
            let topics = member.identity().and_then(|identity| subscriptions.remove(&identity.member_id));
            shares.push((topics.expect("every live client should be a member"), readable));
        }
        assert!(subscriptions.is_empty(), "members without a live client: {subscriptions:?}");
        assert_eq!(read, subscribed, "every subscribed partition should have a reader");
        match self.harness.describe_assignor() {
            Assignor::Uniform => {
                let is_homogeneous = shares.iter().all(|(topics, _)| *topics == shares[0].0);
                check_uniform(&shares, is_homogeneous);
                self.mark_covered(if is_homogeneous { "uniform, homogeneous" } else { "uniform, heterogeneous" });
            }
            Assignor::Range => {
                check_range(&shares);
                self.mark_covered("range");
            }
        }
    }

    fn resolver(&self) -> topics::TopicResolver {
        topics::TopicResolver::new(Arc::new(TopicsSnapshot(self.topics.clone())))
    }

    /// Maps each partition to the live client that reads it.
    fn readers(&self) -> SortedMap<PartitionId, usize> {
        let readable_by = |index: usize| {
            let readable = self.clients[index].member.as_ref().and_then(|member| member.readable(self.now()));
            readable.into_iter().flat_map(PartitionSet::iter).map(move |partition| (partition, index))
        };
        self.live_clients().flat_map(readable_by).collect()
    }

    pub(super) fn describe_members(&mut self) -> Vec<MemberDescription> {
        match self.harness.run(Command::Describe { group: GROUP.to_owned() }) {
            Ok(Reply::Description(description)) => description.members,
            _ => Vec::new(),
        }
    }

    /// Asserts that a stable group writes no membership records and moves no partitions, even across a suspension.
    pub(super) fn check_quiescent(&mut self) {
        let before = self.harness.log.len();
        let readers = self.readers();
        self.run_for(2 * HEARTBEAT_INTERVAL);
        self.harness.advance_clock(3600 * SECOND);
        assert!(self.readers().is_empty(), "all leases should have expired");
        self.run_for(2 * HEARTBEAT_INTERVAL);
        assert_eq!(self.readers(), readers);
        let records = self.harness.log[before..].iter().filter(|entry| match entry {
            // A key starts with its record type, a big-endian `i16`. Types 0 and 1 are offset commits.
            LogEntry::Record(record, _) => record.key[1] > 1,
            LogEntry::Marker(..) => false,
        });
        // Without live clients, the group is empty and its deletion may write records, so the check does not apply.
        assert!(
            self.live_clients().next().is_none() || records.count() == 0,
            "a stable group wrote membership records"
        );
    }

    /// Asserts that recomputing the target assignment changes nothing.
    pub(super) fn check_fixpoint(&self) {
        let Some(group) = self.harness.coordinator.group(GROUP) else { return };
        let mut staged = staged_group::StagedGroup::new(GROUP, Some(&group.consumer_group), self.harness.now.wall);
        staged.bump_group_epoch();
        staged.update_target_assignment(&mut self.resolver());
        let moved: Vec<_> =
            staged.into_events().into_iter().filter(|event| matches!(event, Event::TargetAssignment { .. })).collect();
        assert_eq!(moved, []);
    }

    /// Asserts that adding or removing one member moves no more partitions than necessary.
    pub(super) fn check_stickiness(&mut self) {
        let before = self.readers();
        let members = self.describe_members();
        let mut subscriptions: Vec<_> =
            members.into_iter().map(|member| member.details.unwrap().subscription).collect();
        subscriptions.dedup();
        let initial_assignor = self.harness.describe_assignor();
        let is_joining = self.one_in(2) || subscriptions.is_empty();
        if is_joining {
            let subscription = subscriptions.first().cloned().unwrap_or_else(|| subscription_to(&["orders"]));
            self.start_client(MemberDetails { subscription, ..MemberDetails::default() });
        } else if self.one_in(2) {
            self.close_client();
        } else {
            self.kill_client();
        }
        self.wait_for_convergence();
        self.check_converged();
        if subscriptions.len() > 1 || [initial_assignor, self.harness.describe_assignor()] != [Assignor::Uniform; 2] {
            return;
        }
        let after = self.readers();
        let is_running = |client: &usize| self.clients[*client].member.is_some();
        let moved: Vec<_> =
            before.iter().filter(|(partition, client)| is_running(client) && after[*partition] != **client).collect();
        if is_joining {
            let newcomer = self.clients.len() - 1;
            assert!(moved.iter().all(|(partition, _)| after[*partition] == newcomer), "{moved:?}");
            assert!(moved.len() <= after.len() / self.live_clients().count(), "{moved:?}");
        } else {
            assert!(moved.is_empty(), "{moved:?}");
        }
        self.mark_covered("single membership change, homogeneous");
    }

    /// Asserts that a heartbeat reports every partition that the consumer still owns.
    pub(super) fn check_reported(&self, index: usize, request: &HeartbeatRequest) {
        let client = &self.clients[index];
        if matches!(request.intent, HeartbeatIntent::Join | HeartbeatIntent::KeepAlive(_))
            && client.member_id.as_ref() == Some(&request.member_id)
        {
            let unreported = client.owned.difference(&request.report.owned);
            assert!(unreported.is_empty(), "client {index} released {unreported:?} before its consumer polled");
        }
    }

    pub(super) fn record_error_coverage(&mut self, result: &Result<Reply>) {
        match result {
            Err(Error::FencedMemberEpoch { .. }) => self.mark_covered("fenced member epoch"),
            Err(Error::UnknownMemberId { .. }) => self.mark_covered("unknown member id"),
            Err(Error::FencedInstanceId { .. }) => self.mark_covered("fenced instance id"),
            Err(Error::StaleMemberEpoch { .. }) => self.mark_covered("stale member epoch"),
            Err(Error::Other(OtherError::CoordinatorLoading { .. })) => self.mark_covered("coordinator loading"),
            _ => {}
        }
    }

    /// Records which timeouts caused a tick to remove members.
    pub(super) fn record_timeout_coverage(&mut self, before: &SortedMap<String, state::MemberTimers>) {
        let elapsed = self.harness.coordinator.transient.clock.elapsed();
        for (member, timers) in before {
            let is_member = self.harness.coordinator.transient.member_timers(GROUP, member).is_some();
            match timers.session_deadline <= elapsed {
                _ if is_member => {}
                true => self.mark_covered("session timeout"),
                false => self.mark_covered("rebalance timeout"),
            }
        }
    }
}

/// Asserts that no chain of possible partition transfers leads from a member to one with at least two partitions fewer.
/// `shares` holds each member's subscribed topics and readable partitions.
fn check_uniform(shares: &[(SortedSet<TopicId>, PartitionSet)], is_homogeneous: bool) {
    let load = |index: usize| shares[index].1.count();
    for from in 0..shares.len() {
        let mut reached = SortedSet::from([from]);
        loop {
            let is_reachable = |to: usize| {
                let mut topics = reached.iter().flat_map(|index| shares[*index].1.topics());
                topics.any(|(topic, _)| shares[to].0.contains(&topic))
            };
            let Some(next) = (0..shares.len()).find(|to| !reached.contains(to) && is_reachable(*to)) else { break };
            assert!(load(next) + 2 > load(from), "{shares:?}");
            reached.insert(next);
        }
    }
    let loads: Vec<_> = (0..shares.len()).map(load).collect();
    let spread = loads.iter().max().unwrap_or(&0) - loads.iter().min().unwrap_or(&0);
    assert!(!is_homogeneous || spread <= 1, "{loads:?}");
}

/// Asserts that the subscribers' shares of each topic differ by at most one.
fn check_range(shares: &[(SortedSet<TopicId>, PartitionSet)]) {
    for topic in shares.iter().flat_map(|(topics, _)| topics) {
        let subscribers = shares.iter().filter(|(topics, _)| topics.contains(topic));
        let counts: Vec<_> = subscribers.map(|(_, held)| held.for_topic(*topic).count()).collect();
        assert!(counts.iter().max().unwrap() - counts.iter().min().unwrap() <= 1, "{topic}: {counts:?}");
    }
}

impl Harness {
    fn describe_assignor(&mut self) -> Assignor {
        self.coordinator.group(GROUP).map_or_default(|group| group.consumer_group.assignor())
    }
}

/// Returns each member's partitions, including those pending revocation.
pub(super) fn held_partitions(coordinator: &GroupCoordinatorShard) -> SortedMap<String, PartitionSet> {
    let mut held = SortedMap::new();
    for (_, group) in coordinator.groups() {
        for (member_id, member) in group.consumer_group.members() {
            if let Some(current) = &member.current {
                held.insert(member_id.clone(), current.assigned.union(&current.revoking));
            }
        }
    }
    held
}
