//! Tests of the ISR protocol. Node 1 is the leader, and times are in milliseconds.

use super::isr::RETRY_BACKOFF;
use super::*;

const MAX_LAG_MS: u64 = 30_000;

fn at(millis: u64) -> MonotonicTime {
    MonotonicTime(millis * 1_000_000)
}

fn ids(ids: &[u32]) -> Vec<NodeId> {
    ids.iter().copied().map(NodeId).collect()
}

fn epochs(entries: &[(i32, u64)]) -> &'static [(LeaderEpoch, Offset)] {
    entries.iter().map(|&(epoch, start)| (LeaderEpoch(epoch), Offset(start))).collect::<Vec<_>>().leak()
}

/// Returns a view of a fully durable log. `entries` lists its leader epochs as (epoch, start offset).
fn log(start: u64, end: u64, entries: &[(i32, u64)]) -> LogView<'static> {
    LogView {
        log_start_offset: Offset(start),
        log_end_offset: Offset(end),
        durable_offset: Offset(end),
        high_watermark: Offset(start),
        leader_epochs: epochs(entries),
    }
}

fn protocol(node: u32) -> IsrReplication {
    IsrReplication::new(&ReplicationContext::new(NodeId(node), ("orders", 0).into(), Duration::from_millis(MAX_LAG_MS)))
}

fn response(decision: FetchDecision, leader: &LogView<'_>) -> FetchResponse {
    let LogView { log_start_offset, log_end_offset, high_watermark, .. } = *leader;
    FetchResponse { decision, log_start_offset, log_end_offset, high_watermark }
}

/// Returns the follower's action after one fetch from the leader.
fn reconcile(leader: LogView<'_>, follower: LogView<'_>) -> FollowerAction {
    follower.follow(&response(leader.check_fetch(&follower.fetch_position()), &leader))
}

struct TestLeader {
    protocol: IsrReplication,
    log: LogView<'static>,
    state: PartitionState,
    min_isr: usize,
    active_nodes: ActiveNodes,
    now: MonotonicTime,
    deadline: Option<MonotonicTime>,
    proposals: Vec<IsrChange>,
}

impl TestLeader {
    fn new(isr: &[u32]) -> Self {
        Self::with_log(isr, log(0, 0, &[(3, 0)]))
    }

    fn with_log(isr: &[u32], log: LogView<'static>) -> Self {
        let mut leader = Self {
            protocol: protocol(1),
            log,
            state: PartitionState { leader_epoch: LeaderEpoch(3), ..PartitionState::new(ids(&[1, 2, 3])) },
            min_isr: 1,
            active_nodes: (1..=3).map(|id| (NodeId(id), 1)).collect(),
            now: at(0),
            deadline: None,
            proposals: Vec::new(),
        };
        leader.set_isr(isr);
        leader
    }

    fn poll(&mut self) {
        let output = self.protocol.poll(&self.log, self.now);
        self.log.high_watermark = self.log.high_watermark.max(output.high_watermark);
        self.deadline = output.deadline;
        self.proposals.extend(output.isr_change);
    }

    fn apply_metadata(&mut self) {
        let metadata = PartitionMetadata {
            state: &self.state,
            min_insync_replicas: self.min_isr,
            active_nodes: &self.active_nodes,
        };
        self.protocol.on_metadata(&metadata, &self.log, self.now);
        self.poll();
    }

    fn set_isr(&mut self, isr: &[u32]) {
        self.state.isr = ids(isr);
        self.state.partition_epoch += 1;
        self.apply_metadata();
    }

    fn fence(&mut self, node: u32) {
        self.active_nodes.epochs.remove(&NodeId(node));
        self.apply_metadata();
    }

    fn register(&mut self, node: u32, node_epoch: u64) {
        self.active_nodes.epochs.insert(NodeId(node), node_epoch);
        self.apply_metadata();
    }

    fn append_up_to(&mut self, end: u64) {
        self.log.log_end_offset = Offset(end);
        self.log.durable_offset = Offset(end);
        self.poll();
    }

    fn advance_clock_to(&mut self, millis: u64) {
        self.now = at(millis);
        self.poll();
    }

    fn receive_fetch(&mut self, node: u32, node_epoch: u64, position: FetchPosition) -> FetchDecision {
        let fetch = Fetch { follower: NodeId(node), node_epoch, position };
        let decision = self.protocol.on_fetch(&fetch, &self.log, self.now);
        self.poll();
        decision
    }

    /// Delivers a valid fetch in node epoch 1 from `node`, whose log is durable up to `offset`.
    fn fetch(&mut self, node: u32, offset: u64) {
        assert_eq!(self.receive_fetch(node, 1, position(offset, offset)), FetchDecision::Serve);
    }

    /// Reports the outcome of `change`, and advances the clock past the retry backoff.
    fn finish(&mut self, change: &IsrChange, outcome: IsrOutcome) {
        self.protocol.on_isr_outcome(change, outcome, self.now);
        self.poll();
        self.expect_no_proposal();
        self.now = self.now.after(RETRY_BACKOFF);
        if self.deadline == Some(self.now) {
            self.poll();
        }
    }

    fn high_watermark(&self) -> u64 {
        self.log.high_watermark.0
    }

    #[track_caller]
    fn expect_proposal(&mut self, isr: &[u32]) -> IsrChange {
        let change = self.proposals.pop().unwrap();
        assert_eq!(change.isr.iter().map(|(id, _)| id.0).collect::<Vec<_>>(), isr);
        assert_eq!(change.partition_epoch, self.state.partition_epoch);
        self.expect_no_proposal();
        change
    }

    #[track_caller]
    fn expect_no_proposal(&self) {
        assert_eq!(self.proposals, []);
    }
}

/// Returns the position of a follower whose log ends at `offset`, and is durable below `durable`.
fn position(offset: u64, durable: u64) -> FetchPosition {
    FetchPosition { offset: Offset(offset), durable_offset: Offset(durable), ..FetchPosition::default() }
}

/// The log ends at 20 and the ISR is {1, 2}. Node 3 is at 12 and was caught up 5 s ago; the controller has just
/// rejected its addition. Node 2 has not fetched yet.
fn leader_with_recently_caught_up_follower() -> TestLeader {
    let mut leader = TestLeader::new(&[1, 2]);
    leader.append_up_to(12);
    leader.fetch(3, 12);
    leader.append_up_to(20);
    leader.advance_clock_to(5_000);
    let change = leader.expect_proposal(&[1, 2, 3]);
    leader.protocol.on_isr_outcome(&change, IsrOutcome::Rejected, leader.now);
    leader
}

/// The log ends at 20, node 2 is at 15, and node 3 is at 12. Node 3 was fenced after the leader proposed adding it to
/// the ISR.
fn leader_with_pending_expansion() -> (TestLeader, IsrChange) {
    let mut leader = TestLeader::new(&[1, 2]);
    leader.append_up_to(20);
    leader.fetch(3, 12);
    let change = leader.expect_proposal(&[1, 2, 3]);
    leader.fence(3);
    leader.fetch(2, 15);
    (leader, change)
}

#[test]
fn high_watermark_waits_for_recently_caught_up_follower_outside_isr() {
    let mut leader = leader_with_recently_caught_up_follower();
    leader.fetch(2, 15);
    assert_eq!(leader.high_watermark(), 12);
    leader.fence(3);
    assert_eq!(leader.high_watermark(), 15);
}

#[test]
fn high_watermark_waits_for_proposed_member_until_proposal_is_rejected() {
    let (mut leader, change) = leader_with_pending_expansion();
    assert_eq!(leader.high_watermark(), 12);
    leader.finish(&change, IsrOutcome::Rejected);
    assert_eq!(leader.high_watermark(), 15);
    leader.expect_no_proposal();
}

#[test]
fn high_watermark_waits_for_lagging_member_until_its_removal_is_confirmed() {
    let mut leader = TestLeader::new(&[1, 2]);
    leader.append_up_to(20);
    leader.fetch(2, 15);
    leader.advance_clock_to(MAX_LAG_MS);
    let change = leader.expect_proposal(&[1]);
    leader.finish(&change, IsrOutcome::Unknown);
    leader.expect_proposal(&[1]);
    assert_eq!((leader.high_watermark(), leader.deadline), (15, None));
    leader.set_isr(&[1]);
    assert_eq!(leader.high_watermark(), 20);
}

#[test]
fn high_watermark_is_frozen_below_min_isr() {
    let mut leader = leader_with_recently_caught_up_follower();
    leader.min_isr = 3;
    leader.set_isr(&[1, 2]);
    leader.fetch(2, 15);
    leader.expect_proposal(&[1, 2, 3]);
    assert_eq!(leader.high_watermark(), 0);
    leader.set_isr(&[1, 2, 3]);
    assert_eq!(leader.high_watermark(), 12);
}

#[test]
fn single_replica_commits_its_durable_records() {
    let mut leader = TestLeader::new(&[1]);
    leader.state.replicas = ids(&[1]);
    leader.min_isr = 2;
    leader.log.log_end_offset = Offset(9);
    leader.log.durable_offset = Offset(4);
    leader.set_isr(&[1]);
    assert_eq!((leader.high_watermark(), leader.deadline), (4, None));
}

#[test]
fn diverging_follower_truncates_by_epoch_and_does_not_advance_high_watermark() {
    let mut leader = TestLeader::with_log(&[1, 2], log(0, 12, &[(1, 0), (3, 10)]));
    let mut follower = protocol(2);

    let diverged = log(0, 15, &[(1, 0), (2, 10)]);
    let first = follower.fetch_position(&diverged);
    assert_eq!((first.offset, first.last_fetched_epoch), (Offset(15), Some(LeaderEpoch(2))));
    let decision = leader.receive_fetch(2, 1, first);
    assert_eq!(decision, FetchDecision::Diverging { epoch: LeaderEpoch(1), end_offset: Offset(10) });
    assert_eq!(leader.high_watermark(), 0);
    let action = follower.on_fetch_response(&response(decision, &leader.log), &diverged);
    assert_eq!(action, FollowerAction::Truncate { offset: Offset(10) });

    let truncated = log(0, 10, &[(1, 0)]);
    let second = follower.fetch_position(&truncated);
    assert_eq!((second.offset, second.last_fetched_epoch), (Offset(10), Some(LeaderEpoch(1))));
    let decision = leader.receive_fetch(2, 1, second);
    let action = follower.on_fetch_response(&response(decision, &leader.log), &truncated);
    assert_eq!(action, FollowerAction::Append { high_watermark: Offset(10), log_start_offset: Offset(0) });
}

#[test]
fn interleaved_epochs_need_several_truncations() {
    let leader = log(0, 30, &[(1, 0), (3, 5), (5, 20)]);
    assert_eq!(
        reconcile(leader, log(0, 15, &[(1, 0), (2, 7), (4, 10)])),
        FollowerAction::Truncate { offset: Offset(10) }
    );
    assert_eq!(reconcile(leader, log(0, 10, &[(1, 0), (2, 7)])), FollowerAction::Truncate { offset: Offset(5) });
}

#[test]
fn epoch_without_records_is_truncated() {
    let action = reconcile(log(0, 12, &[(1, 0), (3, 12)]), log(0, 10, &[(1, 0), (2, 10)]));
    assert_eq!(action, FollowerAction::Truncate { offset: Offset(10) });
}

#[test]
fn out_of_range_follower_resets_or_truncates_its_log() {
    let leader = log(10, 20, &[(3, 10)]);
    assert_eq!(reconcile(leader, log(0, 9, &[(3, 0)])), FollowerAction::Restart { offset: Offset(10) });
    assert_eq!(reconcile(leader, log(0, 25, &[])), FollowerAction::Truncate { offset: Offset(20) });
    assert_eq!(reconcile(leader, log(25, 25, &[])), FollowerAction::Restart { offset: Offset(20) });
    assert_eq!(reconcile(leader, log(0, 15, &[(4, 0)])), FollowerAction::Retry);
}

#[test]
fn records_that_the_leader_cannot_verify_are_discarded() {
    let leader = log(10, 20, &[(3, 10)]);
    assert_eq!(reconcile(leader, log(0, 10, &[(2, 0)])), FollowerAction::Restart { offset: Offset(10) });
    for follower in [log(0, 10, &[(3, 0)]), log(10, 10, &[(2, 10)]), log(10, 10, &[])] {
        assert_eq!(leader.check_fetch(&follower.fetch_position()), FetchDecision::Serve);
    }
}

#[test]
fn lag_of_idle_follower_starts_at_first_missing_append() {
    let mut leader = TestLeader::new(&[1, 2]);
    leader.fetch(2, 0);
    assert_eq!(leader.deadline, None);
    leader.advance_clock_to(100_000);
    leader.append_up_to(1);
    leader.advance_clock_to(100_000 + MAX_LAG_MS - 1);
    leader.append_up_to(2);
    assert_eq!(leader.deadline, Some(at(100_000 + MAX_LAG_MS)));
    leader.expect_no_proposal();
    leader.advance_clock_to(100_000 + MAX_LAG_MS);
    leader.expect_proposal(&[1]);
}

#[test]
fn follower_that_never_syncs_is_removed_until_it_syncs() {
    let mut leader = TestLeader::new(&[1, 2]);
    leader.min_isr = 2;
    for second in 0..=30 {
        leader.expect_no_proposal();
        leader.advance_clock_to(second * 1_000);
        leader.append_up_to(second + 1);
        leader.receive_fetch(2, 1, position(second + 1, 0));
    }
    leader.expect_proposal(&[1]);
    leader.set_isr(&[1]);
    assert_eq!(leader.high_watermark(), 0);
    leader.expect_no_proposal();
    leader.fetch(2, 31);
    leader.expect_proposal(&[1, 2]);
}

#[test]
fn slow_follower_delays_no_record_beyond_the_lag_limit() {
    let mut leader = TestLeader::new(&[1, 2]);
    // Record n is appended at second n, and the follower copies at half that rate.
    for second in 0.. {
        leader.advance_clock_to(second * 1_000);
        if !leader.proposals.is_empty() {
            break;
        }
        leader.append_up_to(second + 1);
        leader.fetch(2, second / 2);
        assert!(leader.deadline.unwrap() <= at(leader.high_watermark() * 1_000 + MAX_LAG_MS));
    }
    leader.expect_proposal(&[1]);
}

#[test]
fn follower_joins_and_stays_without_ever_reaching_the_log_end() {
    let mut leader = TestLeader::new(&[1]);
    leader.append_up_to(100);
    for second in 100..200 {
        leader.advance_clock_to(second * 1_000);
        leader.append_up_to(second + 1);
        leader.receive_fetch(2, 1, position(second, second - 3));
        if second == 120 {
            leader.expect_proposal(&[1, 2]);
            leader.set_isr(&[1, 2]);
        }
    }
    leader.expect_no_proposal();
}

#[test]
fn follower_outside_isr_delays_commits_only_for_the_round_trip_in_which_it_can_join() {
    let mut leader = TestLeader::new(&[1]);
    leader.append_up_to(10);
    leader.fetch(2, 5);
    leader.append_up_to(20);
    assert_eq!((leader.high_watermark(), leader.deadline), (20, None));
    leader.advance_clock_to(100);
    leader.fetch(2, 10);
    leader.append_up_to(30);
    assert_eq!((leader.high_watermark(), leader.deadline), (20, Some(at(300))));
    leader.advance_clock_to(300);
    assert_eq!((leader.high_watermark(), leader.deadline), (30, None));
    leader.expect_no_proposal();
}

#[test]
fn new_member_must_reach_the_start_of_the_leader_epoch() {
    let mut leader = TestLeader::with_log(&[1, 2, 3], log(0, 10, &[(1, 0), (3, 10)]));
    leader.set_isr(&[1, 2]);
    leader.fetch(3, 9);
    leader.expect_no_proposal();
    leader.fetch(3, 10);
    leader.expect_proposal(&[1, 2, 3]);
}

#[test]
fn caught_up_follower_joins_when_its_registration_arrives() {
    let mut leader = TestLeader::new(&[1]);
    leader.receive_fetch(2, 7, position(0, 0));
    leader.advance_clock_to(10 * MAX_LAG_MS);
    leader.expect_no_proposal();
    leader.register(2, 7);
    assert_eq!(leader.expect_proposal(&[1, 2]).isr, [(NodeId(1), 1), (NodeId(2), 7)]);
}

#[test]
fn rejected_retry_does_not_revert_an_expansion_with_unknown_outcome() {
    let mut leader = TestLeader::new(&[1]);
    leader.fetch(2, 0);
    let first = leader.expect_proposal(&[1, 2]);
    leader.finish(&first, IsrOutcome::Unknown);
    let retry = leader.expect_proposal(&[1, 2]);
    leader.fence(2);
    leader.finish(&retry, IsrOutcome::Rejected);
    leader.append_up_to(5);
    assert_eq!(leader.high_watermark(), 0);

    // Proposing the unchanged ISR ends the partition epoch in which the first attempt could succeed.
    leader.expect_proposal(&[1]);
    leader.set_isr(&[1]);
    assert_eq!(leader.high_watermark(), 5);
}

#[test]
fn accepted_or_stale_change_stays_pending_until_new_metadata() {
    for outcome in [IsrOutcome::Accepted, IsrOutcome::Stale] {
        let (mut leader, change) = leader_with_pending_expansion();
        leader.finish(&change, outcome);
        leader.apply_metadata();
        leader.expect_no_proposal();
        assert_eq!(leader.high_watermark(), 12);
        leader.set_isr(&[1, 2]);
        assert_eq!(leader.high_watermark(), 15);
    }
}

#[test]
fn outcome_and_metadata_of_earlier_partition_epoch_are_ignored() {
    let (mut leader, change) = leader_with_pending_expansion();
    leader.finish(&IsrChange { partition_epoch: 0, ..change }, IsrOutcome::Rejected);
    leader.state.partition_epoch = 0;
    leader.state.isr = ids(&[1]);
    leader.apply_metadata();
    assert_eq!(leader.high_watermark(), 12);
}

#[test]
fn follower_that_restarts_with_less_data_must_catch_up_again() {
    let mut leader = TestLeader::new(&[1, 2, 3]);
    leader.append_up_to(10);
    leader.fetch(2, 10);
    leader.receive_fetch(2, 2, position(4, 4));
    leader.expect_proposal(&[1, 3]);
    // This fetch was sent before the restart.
    leader.fetch(2, 10);
    leader.fetch(3, 10);
    assert_eq!(leader.high_watermark(), 4);
    leader.set_isr(&[1, 3]);
    leader.register(2, 2);
    leader.expect_no_proposal();
    leader.receive_fetch(2, 2, position(10, 10));
    leader.expect_proposal(&[1, 2, 3]);
}

#[test]
fn fetch_from_before_a_restart_does_not_add_follower_to_isr() {
    let mut leader = TestLeader::new(&[1, 2]);
    leader.fetch(2, 0);
    leader.register(2, 2);
    leader.set_isr(&[1]);
    leader.expect_no_proposal();
}

#[test]
fn lower_durable_offset_alone_is_not_data_loss() {
    let mut leader = TestLeader::new(&[1, 2]);
    leader.append_up_to(10);
    leader.fetch(2, 10);
    leader.receive_fetch(2, 1, position(10, 0));
    leader.expect_no_proposal();
    assert_eq!(leader.high_watermark(), 10);
}

#[test]
fn new_leader_epoch_resets_follower_progress() {
    let mut leader = TestLeader::new(&[1, 2, 3]);
    leader.append_up_to(10);
    leader.fetch(2, 10);
    leader.advance_clock_to(1_000);
    leader.state.leader_epoch = LeaderEpoch(5);
    leader.set_isr(&[1, 2]);
    assert_eq!((leader.high_watermark(), leader.deadline), (0, Some(at(1_000 + MAX_LAG_MS))));
}

#[test]
fn invalid_fetches_do_not_commit_records() {
    let mut leader = TestLeader::new(&[1, 2]);
    leader.append_up_to(10);
    leader.fetch(1, 10);
    leader.fetch(9, 10);
    assert_eq!(leader.receive_fetch(2, 1, position(u64::MAX, u64::MAX)), FetchDecision::OutOfRange);
    leader.receive_fetch(2, 1, position(0, 10));
    assert_eq!(leader.high_watermark(), 0);
    leader.expect_no_proposal();
}
