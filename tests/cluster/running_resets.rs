//! Resets a running group whose coordinator is on another node, or fails.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use taffrail::admin::OffsetResetTarget;
use taffrail::clock::MonotonicTime;
use taffrail::{Error, Offset, Record, TopicConfig};

use crate::support::cluster::TestCluster;

const SECOND: Duration = Duration::from_secs(1);
const OPERATOR: u32 = 4;
const MEMBER: u32 = 5;

/// Node `victim` stops reaching the operator's node after `delay`, and fails four seconds later. Returns whether the
/// reset has succeeded, and the offsets that the group has read again.
fn reset_during_failure(victim: u32, delay: Duration) -> (bool, Vec<u64>) {
    let builder =
        TestCluster::builder(MEMBER).customize(|node, log| if node < OPERATOR { log } else { log.client_only(true) });
    let cluster = Arc::new(builder.start());
    cluster.create_topic("t", TopicConfig::new().replication_factor(3));
    let producer = cluster.log(1).producer().open().unwrap();
    for _ in 0..4 {
        producer.send("t", Record::new("v")).unwrap().wait().unwrap();
    }
    let mut consumer = cluster.log(MEMBER).consumer("g").subscribe(["t"]).auto_commit(SECOND).open().unwrap();
    for _ in 0..5 {
        consumer.poll(SECOND).unwrap();
    }

    let blocked_at = cluster.now().after(delay);
    let replayed = Arc::new(Mutex::new(Vec::new()));
    let (weak, offsets, consumer) = (Arc::downgrade(&cluster), Arc::clone(&replayed), Mutex::new(consumer));
    cluster.on_step(move || {
        let Some(cluster) = weak.upgrade() else { return MonotonicTime(u64::MAX) };
        let now = cluster.now();
        if now < blocked_at {
            return blocked_at;
        }
        cluster.block(victim, OPERATOR);
        if now >= blocked_at.after(4 * SECOND) {
            cluster.isolate(victim);
        }
        if let Some(mut consumer) = consumer.try_lock() {
            offsets.lock().extend(consumer.try_poll().unwrap().iter().map(|record| record.offset().0));
        }
        now.after(SECOND / 10)
    });
    let result = cluster.log(OPERATOR).reset_running_group("g", "t", OffsetResetTarget::Offset(Offset(2)));
    assert!(result.as_ref().err().is_none_or(Error::is_timeout), "{result:?}");
    cluster.run_for(10 * SECOND);
    (result.is_ok(), replayed.lock().clone())
}

#[test]
fn reset_whose_response_is_lost_is_not_applied_twice() {
    let mut unconfirmed = 0;
    for victim in 1..=3 {
        for millis in (8..=14).step_by(2) {
            let (has_succeeded, replayed) = reset_during_failure(victim, Duration::from_millis(millis));
            let is_applied_once = replayed == [2, 3];
            assert!(is_applied_once || (!has_succeeded && replayed.is_empty()), "{victim}, {millis} ms: {replayed:?}");
            unconfirmed += usize::from(is_applied_once && !has_succeeded);
        }
    }
    assert!(unconfirmed > 0, "no response was lost");
}

/// The first poll returns the records of a local replica before the coordinator has answered.
#[test]
fn reset_holds_against_a_consumer_that_has_sought() {
    for node in 1..=3 {
        let cluster = TestCluster::new(3);
        cluster.create_topic("t", TopicConfig::new().replication_factor(3));
        let log = cluster.log(node);
        log.producer().open().unwrap().send("t", Record::new("v")).unwrap().wait().unwrap();
        log.commit_offset("g", ("t", 0), Offset(0)).unwrap();
        cluster.run_for(SECOND);
        let mut consumer = log.consumer("g").assign([("t", 0)]).open().unwrap();
        consumer.seek(("t", 0), Offset(0)).unwrap();
        assert_eq!(consumer.poll(10 * SECOND).unwrap().len(), 1);
        cluster.run_for(SECOND);
        log.reset_group_offsets("g", "t", OffsetResetTarget::Earliest).unwrap();
        assert!(matches!(consumer.commit(), Err(Error::OffsetsReset { .. })), "node {node}");
    }
}
