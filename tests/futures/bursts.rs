//! Far more calls at once than a coordinator can commit together.

use taffrail::testkit::LogTestExt as _;
use taffrail::{Log, Offset};

use super::executor::{block_on, poll_once};
use super::fixture::Fixture;
use crate::support::wait_until;

const OFFSETS_TOPIC: &str = "__consumer_offsets";
/// The most commits of one group that a node sends at a time.
const IN_PROGRESS: u64 = 256;

/// Returns the number of records that were ever appended to the offsets topic.
fn written(log: &Log) -> u64 {
    let partitions = log.describe_topic(OFFSETS_TOPIC).unwrap().config.get_partitions();
    let end_of = |index| log.raw_partition(OFFSETS_TOPIC, index).map_or(0, |partition| partition.log_end_offset().0);
    (0..partitions).map(end_of).sum()
}

#[test]
fn each_commit_of_a_burst_is_written_once() {
    // All names have the same hash, and therefore share a partition of the offsets topic.
    let name = |bits: u64| (0..6).map(|bit| if bits >> bit & 1 == 0 { "Aa" } else { "BB" }).collect::<String>();
    let groups: Vec<_> = (0..64).map(name).collect();
    let fixture = Fixture::local_leader();
    let log = &fixture.log;
    let topic = fixture.topic_with_records(1);
    let commit = |group| Box::pin(log.commit_offset_async(group, (&*topic, 0), Offset(1)));
    for group in &groups {
        block_on(commit(group)).unwrap();
    }
    let expected = written(log) + 15_000;

    let stall = fixture.stall_syncs();
    let mut commits: Vec<_> = groups.iter().cycle().take(15_000).map(|group| commit(group)).collect();
    for commit in &mut commits {
        assert!(poll_once(commit).is_none());
    }
    wait_until("all commits are appended", || written(log) >= expected);
    drop(stall);
    for commit in commits {
        block_on(commit).unwrap();
    }
    assert_eq!(written(log), expected);
}

#[test]
fn commit_of_another_group_overtakes_a_burst() {
    const BURST: u64 = 5_000;
    let fixture = Fixture::local_leader();
    let log = &fixture.log;
    let topic = fixture.topic_with_records(1);
    let commit = |group| Box::pin(log.commit_offset_async(group, (&*topic, 0), Offset(1)));
    for group in ["busy", "other"] {
        block_on(commit(group)).unwrap();
    }
    let before = written(log);

    let stall = fixture.stall_syncs();
    let mut commits: Vec<_> = (0..BURST).map(|_| commit("busy")).chain([commit("other")]).collect();
    for commit in &mut commits {
        assert!(poll_once(commit).is_none());
    }
    wait_until("the other group's commit is appended", || written(log) > before + IN_PROGRESS);
    let written_in_stall = written(log) - before;
    drop(stall);
    // The last commit of the burst finishes although nobody polls the earlier ones.
    for commit in commits.into_iter().rev() {
        block_on(commit).unwrap();
    }
    assert_eq!([written_in_stall, written(log) - before], [IN_PROGRESS + 1, BURST + 1]);
}

#[test]
fn blocking_commit_does_not_overtake_the_waiting_commits_of_its_group() {
    const BURST: u64 = 2_000;
    let fixture = Fixture::local_leader();
    let log = &fixture.log;
    let topic = fixture.topic_with_records(1);
    log.commit_offset("group", (&*topic, 0), Offset(0)).unwrap();
    let before = written(log);

    let stall = fixture.stall_syncs();
    let commit = |group| Box::pin(log.commit_offset_async(group, (&*topic, 0), Offset(0)));
    let mut commits: Vec<_> = (0..BURST).map(|_| commit("group")).chain([commit("other")]).collect();
    for commit in &mut commits {
        assert!(poll_once(commit).is_none());
    }
    wait_until("the whole burst is waiting", || written(log) > before + IN_PROGRESS);
    drop(stall);
    log.commit_offset("group", (&*topic, 0), Offset(1)).unwrap();
    // At most the commit that got the previous slot is still on its way.
    assert!(written(log) - before > BURST);
    for commit in commits {
        block_on(commit).unwrap();
    }
}
