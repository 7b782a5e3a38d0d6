//! Tests for the single-node quorum.

use super::*;
use crate::metadata::quorum::record::RaftRecord;

const BATCH: Bytes = Bytes::from_static(b"batch");

fn log_with_epoch_and_entries(epoch: i32, entries: u64) -> RaftLog {
    let mut raft_log = RaftLog::default();
    let state = HardState { epoch: LeaderEpoch(epoch), vote: Some(NodeId(0)), quorum_id: None };
    raft_log.apply(RaftRecord::HardState(state)).unwrap();
    for index in 0..entries {
        let entry = Entry { index: Offset(index), epoch: LeaderEpoch(epoch), payload: BATCH, voter_set: None };
        raft_log.apply(RaftRecord::Entry(entry)).unwrap();
    }
    raft_log
}

fn expect_vote(quorum: &mut SingleNodeQuorum) -> Persist {
    let Some(Output::Persist(persist)) = quorum.poll() else { panic!("expected a Persist with the vote") };
    assert!(persist.hard_state.is_some());
    persist
}

fn elected_leader(raft_log: &RaftLog) -> SingleNodeQuorum {
    let mut quorum = SingleNodeQuorum::restore(NodeId(0), raft_log).unwrap();
    let seq = expect_vote(&mut quorum).seq;
    quorum.on_synced(seq);
    while quorum.poll().is_some() {}
    assert_eq!(quorum.status().role, Role::Leader);
    quorum
}

#[test]
fn commits_restored_entries_before_leading() {
    let mut quorum = SingleNodeQuorum::restore(NodeId(0), &log_with_epoch_and_entries(4, 3)).unwrap();
    let persist = expect_vote(&mut quorum);
    assert_eq!(persist.hard_state, Some(HardState { epoch: LeaderEpoch(5), vote: Some(NodeId(0)), quorum_id: None }));
    assert_eq!((quorum.poll(), quorum.status().epoch), (None, LeaderEpoch(4)));
    assert_eq!(quorum.propose(LeaderEpoch(5), BATCH), Err(NotLeader { epoch: LeaderEpoch(4), leader: None }));
    quorum.on_synced(persist.seq);
    assert_eq!(quorum.poll(), Some(Output::Committed { range: Offset(0)..Offset(3) }));
    assert_eq!(quorum.poll(), Some(Output::Leadership { epoch: LeaderEpoch(5), leader: Some(NodeId(0)) }));
    assert_eq!((quorum.poll(), quorum.status().high_watermark), (None, Offset(3)));
}

#[test]
fn commits_start_after_snapshot() {
    let mut raft_log = log_with_epoch_and_entries(1, 3);
    let last_included = EntryId { index: Offset(1), epoch: LeaderEpoch(1) };
    raft_log.apply(RaftRecord::Snapshot(last_included, None)).unwrap();
    let mut quorum = SingleNodeQuorum::restore(NodeId(0), &raft_log).unwrap();
    let seq = expect_vote(&mut quorum).seq;
    quorum.on_synced(seq);
    assert_eq!(quorum.poll(), Some(Output::Committed { range: Offset(2)..Offset(3) }));
}

#[test]
fn proposals_between_two_polls_share_a_persist() {
    let mut quorum = elected_leader(&log_with_epoch_and_entries(0, 0));
    for index in 0..3 {
        assert_eq!(quorum.propose(LeaderEpoch(1), BATCH), Ok(Offset(index)));
    }
    let Some(Output::Persist(first)) = quorum.poll() else { panic!("expected a Persist with three entries") };
    assert_eq!((first.entries.len(), first.hard_state), (3, None));
    assert_eq!(quorum.propose(LeaderEpoch(1), BATCH), Ok(Offset(3)));
    let Some(Output::Persist(second)) = quorum.poll() else { panic!("expected a second Persist") };
    assert_eq!((quorum.poll(), second.seq.0), (None, first.seq.0 + 1));
    quorum.on_synced(first.seq);
    assert_eq!((quorum.poll(), quorum.poll()), (Some(Output::Committed { range: Offset(0)..Offset(3) }), None));
    quorum.on_synced(second.seq);
    quorum.on_synced(first.seq);
    assert_eq!((quorum.poll(), quorum.poll()), (Some(Output::Committed { range: Offset(3)..Offset(4) }), None));
}

#[test]
fn sync_report_does_not_cover_future_writes() {
    let mut quorum = SingleNodeQuorum::restore(NodeId(0), &log_with_epoch_and_entries(0, 0)).unwrap();
    quorum.on_synced(PersistSeq(u64::MAX));
    let seq = expect_vote(&mut quorum).seq;
    assert_eq!(quorum.poll(), None);
    quorum.on_synced(seq);
    assert!(matches!(quorum.poll(), Some(Output::Leadership { .. })));
    assert_eq!(quorum.propose(LeaderEpoch(1), BATCH), Ok(Offset(0)));
    quorum.on_synced(PersistSeq(u64::MAX));
    assert!(matches!(quorum.poll(), Some(Output::Persist(_))));
    assert_eq!(quorum.poll(), None);
}

#[test]
fn rejects_proposals_for_other_epochs() {
    let mut quorum = elected_leader(&log_with_epoch_and_entries(6, 0));
    let not_leader = NotLeader { epoch: LeaderEpoch(7), leader: Some(NodeId(0)) };
    for epoch in [0, 6, 8] {
        assert_eq!(quorum.propose(LeaderEpoch(epoch), BATCH), Err(not_leader));
    }
    assert_eq!(
        not_leader.to_string(),
        "this node is not the leader of the requested epoch; the current epoch is 7, led by node 0"
    );
    assert_eq!(quorum.poll(), None);
}

#[test]
fn is_reelected_after_resigning() {
    let mut quorum = elected_leader(&log_with_epoch_and_entries(0, 0));
    assert_eq!(quorum.propose(LeaderEpoch(1), BATCH), Ok(Offset(0)));
    quorum.resign(LeaderEpoch(0), None);
    assert_eq!(quorum.propose(LeaderEpoch(1), BATCH), Ok(Offset(1)));
    quorum.resign(LeaderEpoch(1), Some(NodeId(3)));
    assert!(quorum.propose(LeaderEpoch(1), BATCH).is_err());
    let persist = expect_vote(&mut quorum);
    assert_eq!((persist.entries.len(), quorum.poll()), (2, None));
    let mut raft_log = log_with_epoch_and_entries(1, 0);
    assert_eq!(raft_log.apply_write(&persist), Ok(()));
    quorum.on_synced(persist.seq);
    assert_eq!(quorum.poll(), Some(Output::Committed { range: Offset(0)..Offset(2) }));
    assert_eq!(quorum.poll(), Some(Output::Leadership { epoch: LeaderEpoch(2), leader: Some(NodeId(0)) }));
    assert_eq!(quorum.propose(LeaderEpoch(2), BATCH), Ok(Offset(2)));
}

#[test]
fn storage_error_is_permanent() {
    let mut quorum = elected_leader(&log_with_epoch_and_entries(0, 0));
    assert_eq!(quorum.propose(LeaderEpoch(1), BATCH), Ok(Offset(0)));
    let Some(Output::Persist(persist)) = quorum.poll() else { panic!("expected a Persist with one entry") };
    quorum.on_storage_error(Error::timed_out());
    quorum.on_storage_error(Error::Forked);
    quorum.on_synced(persist.seq);
    assert_eq!(quorum.poll(), None);
    assert_eq!(quorum.propose(LeaderEpoch(1), BATCH), Err(NotLeader { epoch: LeaderEpoch(1), leader: None }));
    let status = quorum.status();
    assert_eq!((status.role, status.leader), (Role::Stopped, None));
    assert!(matches!(status.error, Some(Error::TimedOut { .. })));
}

#[test]
fn rejects_peer_messages() {
    let mut quorum = elected_leader(&log_with_epoch_and_entries(0, 0));
    let error = quorum.step(NodeId(4), b"hello").unwrap_err();
    assert_eq!(error.to_string(), "invalid quorum message from node 4: node 0 is the only voter");
    assert_eq!((quorum.poll(), quorum.deadline()), (None, None));
}

#[test]
fn reports_epoch_and_index_exhaustion() {
    let reason = SingleNodeQuorum::restore(NodeId(0), &log_with_epoch_and_entries(i32::MAX, 0)).unwrap_err();
    assert_eq!(reason, "cannot start a new epoch: 2147483647 is the maximum");
    let mut full = log_with_epoch_and_entries(1, 0);
    let last_included = EntryId { index: Offset(Offset::MAX.0 - 2), epoch: LeaderEpoch(1) };
    full.apply(RaftRecord::Snapshot(last_included, None)).unwrap();
    let mut quorum = elected_leader(&full);
    assert_eq!(quorum.propose(LeaderEpoch(2), BATCH), Ok(Offset(Offset::MAX.0 - 1)));
    assert!(quorum.propose(LeaderEpoch(2), BATCH).is_err());
}
