//! Tests the member state machine in isolation, with scripted coordinator responses. Each response grants a *lease*:
//! the period during which the member may read its partitions.

use super::*;
use crate::error::{MembershipProblem, OtherError};
use crate::util::random::Random;

struct TestClient {
    member: MemberStateMachine,
    now: MonotonicTime,
    last_request: Option<HeartbeatRequest>,
}

impl TestClient {
    fn new(details: MemberDetails) -> Self {
        let config = MemberConfig { max_poll_interval: POLL_TIMEOUT, ..MemberConfig::new(GROUP.to_owned(), details) };
        let member = MemberStateMachine::new(MonotonicTime(1), config, Random::seeded(7));
        Self { member, now: MonotonicTime(1), last_request: None }
    }

    /// Creates a member that has joined and owns the given partitions.
    fn owning(owned: &PartitionSet) -> Self {
        let mut client = Self::new(details(&["orders"]));
        client.heartbeat().unwrap();
        client.respond(1, Some(owned.clone()), None);
        assert_eq!(client.poll().assigned, *owned);
        client
    }

    fn advance_clock(&mut self, duration: Duration) {
        let end = self.now.after(duration);
        while self.now < end {
            self.now = self.now.after(SECOND / 2);
        }
    }

    /// Advances the clock by `duration` without responding, and returns the intents of the heartbeats that the member
    /// sends.
    fn run_for(&mut self, duration: Duration) -> Vec<HeartbeatIntent> {
        let end = self.now.after(duration);
        let mut intents = Vec::new();
        while self.now < end {
            self.now = self.now.after(SECOND / 2);
            while let Some(request) = self.heartbeat() {
                intents.push(request.intent);
            }
        }
        intents
    }

    fn heartbeat(&mut self) -> Option<HeartbeatRequest> {
        let request = self.member.poll_heartbeat(self.now);
        if request.is_some() {
            self.last_request.clone_from(&request);
        }
        request
    }

    fn respond_to(
        &mut self,
        sequence: u64,
        epoch: u32,
        assignment: Option<PartitionSet>,
        revocation_timeout: Option<Duration>,
    ) {
        let response = HeartbeatResponse {
            sequence,
            epoch: Epoch(epoch),
            incarnation: Incarnation(ClockReading { wall: Timestamp(5), monotonic: MonotonicTime(5) }),
            heartbeat_interval: 5 * SECOND,
            session_timeout: SESSION_TIMEOUT,
            assignment,
            revocation_timeout,
            reset: PartitionSet::default(),
        };
        self.member.handle_response(self.now, sequence, Ok(response));
    }

    /// Responds to the last heartbeat with the given member epoch. An `assignment` of `None` means unchanged.
    fn respond(&mut self, epoch: u32, assignment: Option<PartitionSet>, revocation_timeout: Option<Duration>) {
        let sequence = self.last_request.as_ref().unwrap().report.sequence;
        self.respond_to(sequence, epoch, assignment, revocation_timeout);
    }

    fn reject(&mut self, error: Error) {
        let sequence = self.last_request.as_ref().unwrap().report.sequence;
        self.member.handle_response(self.now, sequence, Err(error));
    }

    fn poll(&mut self) -> AssignmentChanges {
        self.member.on_poll_all_prepared(self.now).unwrap()
    }

    fn readable(&self) -> Option<PartitionSet> {
        self.member.readable(self.now).cloned()
    }
}

fn unknown_member_error() -> Error {
    Error::UnknownMemberId { group: GROUP.to_owned(), member: "m".to_owned(), reason: MembershipProblem::Removed }
}

fn fenced_epoch_error() -> Error {
    Error::FencedMemberEpoch { group: GROUP.to_owned(), member: "m".to_owned(), epoch: 1 }
}

#[test]
fn max_poll_interval_defaults_to_five_minutes() {
    let config = MemberConfig::new(GROUP.to_owned(), MemberDetails::default());
    let mut member = MemberStateMachine::new(MonotonicTime(1), config, Random::seeded(7));
    assert_eq!(member.poll_heartbeat(MonotonicTime(1)).unwrap().details.rebalance_timeout, 300 * SECOND);
}

#[test]
fn joins_immediately_and_heartbeats_periodically() {
    let mut client = TestClient::new(details(&["orders"]));
    assert_eq!(client.member.deadline(), Some(client.now.after(SECOND / 2)).min(Some(client.now)));
    let request = client.heartbeat().unwrap();
    assert_eq!((request.intent, request.details.rebalance_timeout), (HeartbeatIntent::Join, POLL_TIMEOUT));
    assert_eq!(client.heartbeat(), None, "a heartbeat is already in flight");
    client.advance_clock(5 * SECOND);
    let retry = client.heartbeat().unwrap();
    assert_eq!(
        (retry.member_id.clone(), retry.intent, retry.report.sequence),
        (request.member_id, HeartbeatIntent::Join, 2)
    );
    client.respond_to(1, 9, Some(partition_set("orders", 0..9)), None);
    assert_eq!(client.member.identity(), None, "a superseded response should be ignored");
    client.respond(1, Some(partition_set("orders", 0..2)), None);
    assert_eq!(client.member.identity().unwrap().epoch, Epoch(1));
    client.respond(2, Some(partition_set("orders", 0..9)), None);
    assert_eq!(client.member.identity().unwrap().epoch, Epoch(1), "a duplicate response should be ignored");
    client.advance_clock(SECOND * 9 / 2);
    assert_eq!(client.heartbeat(), None);
    client.advance_clock(SECOND / 2);
    let request = client.heartbeat().unwrap();
    assert_eq!(
        (request.intent, request.report.owned),
        (HeartbeatIntent::KeepAlive(Epoch(1)), partition_set("orders", 0..2))
    );
    assert!(request.report.last_incarnation.is_some());
}

/// Responses take three heartbeat intervals. Without backoff, a retry would supersede every one of them.
#[test]
fn slow_responses_are_eventually_accepted() {
    let mut client = TestClient::owning(&partition_set("orders", 0..2));
    let (mut in_flight, mut accepted): (Vec<(MonotonicTime, u64)>, bool) = (Vec::new(), false);
    for _ in 0..120 {
        client.advance_clock(SECOND / 2);
        client.poll();
        in_flight.extend(client.heartbeat().map(|request| (client.now.after(15 * SECOND), request.report.sequence)));
        let now = client.now;
        for (_, sequence) in in_flight.extract_if(.., |(arrival, _)| *arrival <= now) {
            client.respond_to(sequence, 2, None, None);
        }
        accepted |= client.member.identity().is_some_and(|identity| identity.epoch == Epoch(2));
    }
    assert!(accepted);
}

#[test]
fn ownership_changes_only_on_poll() {
    let mut client = TestClient::new(details(&["orders"]));
    client.heartbeat();
    client.respond(1, Some(partition_set("orders", 0..4)), None);
    assert_eq!(client.readable(), Some(PartitionSet::default()));
    assert_eq!(client.poll().assigned, partition_set("orders", 0..4));
    assert_eq!(client.readable(), Some(partition_set("orders", 0..4)));
    client.advance_clock(5 * SECOND);
    client.heartbeat();
    client.respond(1, Some(partition_set("orders", 0..2)), Some(POLL_TIMEOUT));
    client.advance_clock(5 * SECOND);
    assert_eq!(
        client.heartbeat().unwrap().report.owned,
        partition_set("orders", 0..4),
        "only a poll revokes partitions"
    );
    client.respond(1, Some(partition_set("orders", 0..2)), Some(POLL_TIMEOUT));
    let pending = client.member.pending_changes(client.now);
    assert_eq!(client.readable(), Some(partition_set("orders", 0..4)));
    let changes = client.poll();
    assert_eq!((&changes.revoked, &pending), (&partition_set("orders", 2..4), &changes));
    assert_eq!(
        client.heartbeat().unwrap().report.owned,
        partition_set("orders", 0..2),
        "a revocation should be reported immediately"
    );
    assert_eq!(client.poll(), AssignmentChanges::default());
}

#[test]
fn partitions_that_no_poll_returned_are_released_without_a_poll() {
    let mut client = TestClient::owning(&partition_set("orders", [0]));
    client.advance_clock(5 * SECOND);
    client.heartbeat();
    client.respond(2, Some(partition_set("orders", 0..3)), None);
    client.advance_clock(5 * SECOND);
    assert_eq!(
        client.heartbeat().unwrap().report.owned,
        partition_set("orders", 0..3),
        "offered partitions should be reported as owned"
    );
    client.respond(2, Some(partition_set("orders", 0..2)), Some(POLL_TIMEOUT));
    assert_eq!(client.heartbeat().unwrap().report.owned, partition_set("orders", 0..2));
    client.respond(3, None, None);
    assert_eq!(client.poll().assigned, partition_set("orders", [1]));
}

#[test]
fn removed_member_loses_partitions_and_rejoins_with_new_id() {
    for (error, sends_leave) in [(unknown_member_error(), false), (fenced_epoch_error(), true)] {
        let mut client = TestClient::owning(&partition_set("orders", 0..2));
        client.advance_clock(5 * SECOND);
        let before = client.heartbeat().unwrap();
        client.reject(error);
        assert_eq!((client.readable(), client.member.identity()), (None, None));
        let mut request = client.heartbeat().unwrap();
        if sends_leave {
            assert_eq!((&request.member_id, request.intent), (&before.member_id, HeartbeatIntent::Leave));
            request = client.heartbeat().unwrap();
        }
        assert_eq!(
            (request.intent, request.report.owned.is_empty(), request.report.last_incarnation),
            (HeartbeatIntent::Join, true, None)
        );
        assert_ne!(request.member_id, before.member_id);
        client.respond(9, Some(partition_set("orders", 1..3)), None);
        let changes = client.poll();
        assert_eq!((changes.lost, changes.assigned), (partition_set("orders", 0..2), partition_set("orders", 1..3)));
        assert_eq!(client.readable(), Some(partition_set("orders", 1..3)));
    }
}

/// A consumer that rejoined between polls must not read lost partitions or commit them under its new member id.
#[test]
fn member_cannot_read_or_commit_until_a_poll_returns_its_lost_partitions() {
    let mut client = TestClient::owning(&partition_set("orders", 0..2));
    client.advance_clock(5 * SECOND);
    client.heartbeat().unwrap();
    client.reject(unknown_member_error());
    client.heartbeat().unwrap();
    client.respond(9, Some(partition_set("orders", 1..3)), None);
    assert_eq!((client.readable(), client.member.identity()), (None, None));
    assert_eq!(client.poll().lost, partition_set("orders", 0..2));
    assert!(client.readable().is_some() && client.member.identity().is_some());
}

/// If a revocation arrives after `pending_changes`, the consumer has not committed the affected offsets yet. The
/// revocation therefore waits for the next poll.
#[test]
fn poll_revokes_only_partitions_that_are_ready_to_revoke() {
    let mut client = TestClient::owning(&partition_set("orders", 0..4));
    client.advance_clock(5 * SECOND);
    client.heartbeat().unwrap();
    client.respond(1, Some(partition_set("orders", 0..3)), Some(60 * SECOND));
    let prepared = client.member.pending_changes(client.now).revoked;
    client.advance_clock(5 * SECOND);
    client.heartbeat().unwrap();
    client.respond(1, Some(partition_set("orders", 0..1)), Some(60 * SECOND));
    let changes = client.member.on_poll(client.now, &prepared).unwrap();
    assert_eq!(
        (changes.revoked, client.readable()),
        (partition_set("orders", 3..4), Some(partition_set("orders", 0..3)))
    );
    assert_eq!(client.heartbeat().unwrap().report.owned, partition_set("orders", 0..3));
    assert_eq!(client.member.pending_changes(client.now).revoked, partition_set("orders", 1..3));
    assert_eq!(client.poll().revoked, partition_set("orders", 1..3));
    assert_eq!((client.poll(), client.readable()), (AssignmentChanges::default(), Some(partition_set("orders", 0..1))));
}

#[test]
fn leaves_after_max_poll_interval() {
    for (instance_id, intent) in
        [(None, HeartbeatIntent::LeaveTemporarily), (Some("i".to_owned()), HeartbeatIntent::LeaveTemporarily)]
    {
        let mut client = TestClient::new(MemberDetails { instance_id, ..details(&["orders"]) });
        client.heartbeat();
        client.respond(1, Some(partition_set("orders", 0..2)), None);
        client.poll();
        for step in 0..=120 {
            client.advance_clock(SECOND / 2);
            if let Some(request) = client.heartbeat() {
                if request.intent == intent {
                    // The member leaves at the first half-second step after the 60 s poll timeout.
                    assert_eq!(step, 120);
                    assert!(request.report.owned.is_empty());
                } else {
                    client.respond(1, None, None);
                }
            }
        }
        assert_eq!((client.last_request.as_ref().unwrap().intent, client.readable()), (intent, None));
        client.advance_clock(600 * SECOND);
        assert_eq!((client.heartbeat(), client.member.deadline()), (None, None));
        assert_eq!(client.poll().lost, partition_set("orders", 0..2));
        assert_eq!(client.heartbeat().unwrap().intent, HeartbeatIntent::Join);
    }
}

#[test]
fn process_suspension_does_not_expire_poll_timer() {
    let mut client = TestClient::owning(&partition_set("orders", 0..2));
    client.now = client.now.after(3600 * SECOND);
    assert_eq!(client.readable(), None, "the lease should have expired");
    assert_eq!(client.poll(), AssignmentChanges::default(), "an expired lease should not lose partitions");
    client.heartbeat().unwrap();
    client.respond(1, None, None);
    assert_eq!(client.readable(), Some(partition_set("orders", 0..2)));
}

/// The member has revoked its partitions in time, but a slow coordinator or a suspended process delays the
/// acknowledgement. The member must stay in the group past the revocation deadline, because leaving would lose its
/// remaining partitions.
#[test]
fn stays_in_group_while_revocation_is_unacknowledged() {
    let mut client = TestClient::owning(&partition_set("orders", 0..2));
    client.advance_clock(5 * SECOND);
    client.heartbeat().unwrap();
    client.respond(1, Some(partition_set("orders", 0..1)), Some(POLL_TIMEOUT / 2));
    assert_eq!(client.poll().revoked, partition_set("orders", 1..2));
    client.heartbeat().unwrap();
    client.now = client.now.after(3600 * SECOND);
    assert_eq!(client.readable(), None, "the lease should have expired");
    let intents = client.run_for(POLL_TIMEOUT / 2);
    assert!(
        intents.iter().all(|intent| *intent == HeartbeatIntent::KeepAlive(Epoch(1))),
        "the member should stay in the group: {intents:?}"
    );
    client.respond(2, None, None);
    assert_eq!((client.poll(), client.readable()), (AssignmentChanges::default(), Some(partition_set("orders", 0..1))));

    // The process is suspended between the revocation request and the next poll.
    let mut client = TestClient::owning(&partition_set("orders", 0..2));
    client.advance_clock(5 * SECOND);
    client.heartbeat().unwrap();
    client.respond(1, Some(partition_set("orders", 0..1)), Some(POLL_TIMEOUT));
    client.now = client.now.after(3600 * SECOND);
    assert_eq!(
        client.heartbeat().unwrap().intent,
        HeartbeatIntent::KeepAlive(Epoch(1)),
        "a suspension should count as one second"
    );
    client.respond(1, Some(partition_set("orders", 0..1)), Some(POLL_TIMEOUT / 2));
    assert_eq!(client.poll().revoked, partition_set("orders", 1..2));
}

#[test]
fn lease_starts_when_heartbeat_is_sent() {
    let mut client = TestClient::new(details(&["orders"]));
    client.heartbeat();
    let sent_at = client.now;
    client.advance_clock(3 * SECOND);
    client.respond(1, Some(partition_set("orders", 0..2)), Some(20 * SECOND));
    client.poll();
    client.now = MonotonicTime(sent_at.after(20 * SECOND).0 - 1);
    assert!(client.readable().is_some());
    client.now = sent_at.after(20 * SECOND);
    assert_eq!(client.readable(), None, "the revocation deadline has passed");
    // A member that fails to revoke leaves at the deadline, measured as the coordinator measures it.
    let mut client = TestClient::owning(&partition_set("orders", 0..2));
    client.advance_clock(5 * SECOND);
    client.heartbeat().unwrap();
    client.respond(1, Some(partition_set("orders", 0..1)), Some(20 * SECOND));
    let intents = client.run_for(19 * SECOND);
    assert!(intents.iter().all(|intent| *intent == HeartbeatIntent::KeepAlive(Epoch(1))), "{intents:?}");
    let intents = client.run_for(2 * SECOND);
    assert_eq!(intents[intents.len() - 2..], [HeartbeatIntent::Leave, HeartbeatIntent::Join]);
    assert_eq!(client.poll().lost, partition_set("orders", 0..2));

    let mut client = TestClient::owning(&partition_set("orders", 0..2));
    client.now = MonotonicTime(MonotonicTime(1).after(SESSION_TIMEOUT).0 - 1);
    assert!(client.readable().is_some());
    client.now = MonotonicTime(1).after(SESSION_TIMEOUT);
    assert_eq!(client.readable(), None);
}

#[test]
fn retries_retriable_errors_and_stops_on_fatal_ones() {
    let mut client = TestClient::new(details(&["orders"]));
    client.heartbeat();
    client.reject(Error::Other(OtherError::CoordinatorLoading { group: GROUP.to_owned() }));
    assert_eq!(client.heartbeat(), None);
    client.advance_clock(SECOND / 2);
    assert_eq!(client.heartbeat().unwrap().intent, HeartbeatIntent::Join);
    client.respond(1, Some(partition_set("orders", [0])), None);
    client.poll();
    client.advance_clock(5 * SECOND);
    client.heartbeat();
    client.reject(Error::FencedInstanceId { group: GROUP.to_owned(), instance: "i".to_owned() });
    assert_eq!(
        client.heartbeat().unwrap().intent,
        HeartbeatIntent::Leave,
        "a fenced member should release its partitions"
    );
    assert_eq!((client.heartbeat(), client.member.deadline(), client.readable()), (None, None, None));
    for _ in 0..2 {
        assert!(matches!(client.member.on_poll_all_prepared(client.now), Err(Error::FencedInstanceId { .. })));
    }
    client.member.subscribe(client.now, subscription_to(&["bills"]));
    let request = client.heartbeat().unwrap();
    assert_eq!((request.intent, request.details.subscription), (HeartbeatIntent::Join, subscription_to(&["bills"])));
}

#[test]
fn close_sends_leave_and_is_final() {
    let mut client = TestClient::owning(&partition_set("orders", [0]));
    let leave = client.member.close(closed_error()).unwrap();
    assert_eq!((leave.intent, leave.report.owned.is_empty()), (HeartbeatIntent::LeaveTemporarily, true));
    assert_eq!((client.heartbeat(), client.member.deadline(), client.readable()), (None, None, None));
    assert!(matches!(client.member.on_poll_all_prepared(client.now), Err(Error::Closed { .. })));
    assert_eq!(
        TestClient::new(details(&[])).member.close(closed_error()),
        None,
        "a member that never sent a heartbeat need not leave"
    );
}

#[test]
fn subscription_change_triggers_heartbeat() {
    let mut client = TestClient::owning(&partition_set("orders", [0]));
    assert_eq!(client.heartbeat(), None);
    client.member.subscribe(client.now, subscription_to(&["bills"]));
    assert_eq!(client.heartbeat().unwrap().details.subscription, subscription_to(&["bills"]));
}

#[test]
fn removal_is_attributed_to_the_timeout_that_expired_first() {
    let cases = [
        (None, 5 * SECOND, MembershipProblem::Removed),
        (None, SESSION_TIMEOUT, MembershipProblem::SessionTimeout { timeout: SESSION_TIMEOUT }),
        (Some(10 * SECOND), SESSION_TIMEOUT, MembershipProblem::RebalanceTimeout { timeout: POLL_TIMEOUT }),
    ];
    for (revocation_timeout, silence, expected) in cases {
        let mut client = TestClient::owning(&partition_set("orders", 0..2));
        client.advance_clock(5 * SECOND);
        let id = client.heartbeat().unwrap().member_id;
        client.respond(1, None, revocation_timeout);
        client.advance_clock(silence);
        assert_eq!(client.member.diagnose(client.now, &id), expected);
        client.heartbeat().unwrap();
        client.reject(unknown_member_error());
        assert_eq!(client.member.diagnose(client.now, &id), expected, "the cause should survive the rejoin");
    }
}

#[test]
fn missed_revocation_is_reported_as_rebalance_timeout() {
    let mut client = TestClient::owning(&partition_set("orders", 0..2));
    client.advance_clock(5 * SECOND);
    let id = client.heartbeat().unwrap().member_id;
    client.respond(1, Some(partition_set("orders", 0..1)), Some(2 * SECOND));
    assert!(client.run_for(3 * SECOND).contains(&HeartbeatIntent::Leave));
    assert_eq!(client.member.diagnose(client.now, &id), MembershipProblem::RebalanceTimeout { timeout: POLL_TIMEOUT });
}
