//! Far more calls at once than a coordinator can commit together.

use taffrail::Offset;
use taffrail::testkit::LogTestExt as _;

use super::executor::{block_on, poll_once};
use super::fixture::Fixture;
use crate::support::wait_until;

const OFFSETS_TOPIC: &str = "__consumer_offsets";
const COMMITS: u64 = 15_000;

#[test]
fn each_commit_of_a_burst_is_written_once() {
    let fixture = Fixture::local_leader();
    let log = &fixture.log;
    let topic = fixture.topic_with_records(1);
    let commit = || Box::pin(log.commit_offset_async("group", (&*topic, 0), Offset(1)));
    block_on(commit()).unwrap();
    let partitions = log.describe_topic(OFFSETS_TOPIC).unwrap().config.get_partitions();
    let end_of = |index| log.raw_partition(OFFSETS_TOPIC, index).map_or(0, |partition| partition.log_end_offset().0);
    let written = || (0..partitions).map(end_of).sum::<u64>();
    let expected = written() + COMMITS;

    let stall = fixture.stall_syncs();
    let mut commits: Vec<_> = (0..COMMITS).map(|_| commit()).collect();
    for commit in &mut commits {
        assert!(poll_once(commit).is_none());
    }
    wait_until("all commits are appended", || written() >= expected);
    drop(stall);
    for commit in commits {
        block_on(commit).unwrap();
    }
    assert_eq!(written(), expected);
}
