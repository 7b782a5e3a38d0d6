//! Appenders, end offsets and deletions while leaders change. Node 0 is the controller and holds no replicas.

use std::time::Duration;

use taffrail::producer::{Appender, Delivery};
use taffrail::{Acks, Error, ErrorKind, Offset, Record, TopicConfig};

use crate::support::cluster::TestCluster;

const WAL: (&str, u32) = ("wal", 0);
const SECOND: Duration = Duration::from_secs(1);
/// A node without replicas.
const CLIENT: u32 = 4;

/// Returns a cluster with one partition, and its three replicas in the order in which they are elected.
fn start(config: TopicConfig) -> (TestCluster, [u32; 3]) {
    let cluster = TestCluster::builder(CLIENT)
        .config(|config| config.api_timeout(3 * SECOND).request_timeout(2 * SECOND))
        .customize(|id, builder| builder.client_only(id == 0 || id == CLIENT))
        .start();
    cluster.create_topic("wal", config.replication_factor(3));
    cluster.run_for(SECOND);
    let followers = cluster.followers("wal", 0);
    let replicas = [cluster.leader("wal", 0), followers[0], followers[1]];
    (cluster, replicas)
}

fn take_over(cluster: &TestCluster, node: u32) -> Appender {
    cluster.log(node).appender(WAL).open().unwrap()
}

fn append(appender: &mut Appender, value: &str) -> Delivery {
    appender.append(&[Record::new(value)]).unwrap()
}

/// Isolates the leader, and lets a new appender commit `b` on its successor.
fn replace_leader(cluster: &TestCluster, leader: u32) -> u32 {
    cluster.isolate(leader);
    let successor = cluster.wait_for_new_leader("wal", 0, leader);
    append(&mut take_over(cluster, successor), "b").wait().unwrap();
    successor
}

#[test]
fn isolated_leaders_batches_are_conflicts() {
    let (cluster, [leader, ..]) = start(TopicConfig::new());
    let mut old = take_over(&cluster, leader);
    append(&mut old, "a").wait().unwrap();
    cluster.isolate(leader);
    let deliveries = ["x", "y", "z"].map(|value| append(&mut old, value));
    let successor = replace_leader(&cluster, leader);
    cluster.heal();
    for delivery in deliveries {
        assert!(matches!(delivery.wait(), Err(Error::AppendConflict { .. })));
    }
    assert_eq!(cluster.values(successor, "wal", 0), ["a", "b"]);
}

/// Commits two batches whose acknowledgements are lost, and retries them after a failover and a takeover.
fn retry_committed_batches(config: TopicConfig) -> [taffrail::Result<Offset>; 2] {
    let (cluster, [leader, successor, _]) = start(config);
    let mut appender = take_over(&cluster, CLIENT);
    cluster.block(leader, CLIENT);
    let deliveries = ["1", "2"].map(|value| append(&mut appender, value));
    cluster.run_for(SECOND / 10);
    cluster.block(CLIENT, successor);
    replace_leader(&cluster, leader);
    cluster.run_for(3 * SECOND);
    cluster.heal();
    let results = deliveries.map(|delivery| Ok(delivery.wait()?.offset));
    assert_eq!(cluster.values(successor, "wal", 0), ["1", "2", "b"]);
    results
}

#[test]
fn retry_returns_the_original_offsets_after_a_takeover() {
    assert_eq!(retry_committed_batches(TopicConfig::new()).map(Result::unwrap), [Offset(1), Offset(2)]);
}

#[test]
fn retry_returns_the_original_offsets_after_its_producer_has_expired() {
    let results = retry_committed_batches(TopicConfig::new().producer_id_expiration(SECOND));
    assert_eq!(results.map(Result::unwrap), [Offset(1), Offset(2)]);
}

#[test]
fn reader_at_the_end_reports_lost_records() {
    for new_records in 0..3 {
        let (cluster, [leader, second, third]) =
            start(TopicConfig::new().min_insync_replicas(1).unclean_leader_election(true));
        let mut appender = take_over(&cluster, CLIENT);
        cluster.kill(third);
        cluster.isolate(second);
        cluster.run_for(60 * SECOND);
        append(&mut appender, "lost").wait().unwrap();
        append(&mut appender, "lost").wait().unwrap();
        let mut reader = cluster.log(CLIENT).reader().partitions([WAL]).open().unwrap();
        let mut read_to_end = || {
            let end = cluster.log(CLIENT).high_watermark(WAL)?;
            while reader.poll_to(WAL, end, 3 * SECOND)?.is_some() {}
            Ok(())
        };
        read_to_end().unwrap();

        cluster.kill(leader);
        cluster.heal();
        cluster.wait_for_new_leader("wal", 0, leader);
        let mut appender = take_over(&cluster, CLIENT);
        for _ in 0..new_records {
            append(&mut appender, "new").wait().unwrap();
        }
        let result = read_to_end();
        assert!(matches!(result, Err(Error::LogTruncation { divergent_offset: Offset(1), .. })), "{result:?}");
    }
}

#[test]
fn lost_batches_are_written_to_the_next_leader() {
    let (cluster, [leader, successor, _]) = start(TopicConfig::new());
    let mut appender = take_over(&cluster, CLIENT);
    cluster.kill(leader);
    let [.., last] = ["a", "b", "c"].map(|value| append(&mut appender, value));
    assert_eq!(last.wait().unwrap().offset, Offset(3));
    assert_eq!(cluster.values(successor, "wal", 0), ["a", "b", "c"]);
}

#[test]
fn timeout_fails_later_batches_and_ends_the_appender() {
    let (cluster, [leader, ..]) = start(TopicConfig::new());
    let mut appender = cluster.log(CLIENT).appender(WAL).delivery_timeout(SECOND).open().unwrap();
    cluster.block(CLIENT, leader);
    let first = append(&mut appender, "x");
    cluster.run_for(SECOND / 2);
    let second = append(&mut appender, "y");
    assert_eq!(first.wait().unwrap_err().kind(), ErrorKind::OutcomeUnknown);
    assert!(matches!(second.try_wait(), Some(Err(_))));
    let third = appender.append(&[Record::new("z")]);
    assert!(matches!(third, Err(Error::AppenderFailed { .. })));
}

#[test]
fn replaced_leader_draws_no_conclusion_from_its_own_end() {
    let (cluster, [leader, ..]) = start(TopicConfig::new());
    let successor = replace_leader(&cluster, leader);
    let end = cluster.log(successor).high_watermark(WAL).unwrap();
    let log = cluster.log(leader);
    assert_eq!(log.high_watermark(WAL).unwrap_err().kind(), ErrorKind::Retriable);
    assert_eq!(log.delete_records(WAL, end).unwrap_err().kind(), ErrorKind::Retriable);
    let delivery = append(&mut log.appender(WAL).at(end).open().unwrap(), "c");
    assert!(delivery.wait_timeout(3 * SECOND).is_none());
    cluster.heal();
    assert_eq!(delivery.wait().unwrap().offset, end);
}

#[test]
fn followers_confirm_the_end_offset_without_a_controller() {
    let (cluster, _) = start(TopicConfig::new());
    take_over(&cluster, CLIENT);
    cluster.kill(0);
    assert_eq!(cluster.log(CLIENT).high_watermark(WAL).unwrap(), Offset(1));
}

#[test]
fn deletion_waits_for_every_in_sync_replica() {
    let (cluster, replicas) = start(TopicConfig::new());
    append(&mut take_over(&cluster, CLIENT), "a").wait().unwrap();
    let pin = cluster.log(replicas[2]).partition(WAL).unwrap().pin(Offset(1)).unwrap();
    assert_eq!(cluster.log(CLIENT).delete_records(WAL, Offset(2)).unwrap_err().kind(), ErrorKind::Retriable);
    drop(pin);
    assert_eq!(cluster.log(replicas[1]).delete_records(WAL, Offset(2)).unwrap(), Offset(2));
    assert_eq!(replicas.map(|node| cluster.log(node).partition(WAL).unwrap().log_start_offset()), [Offset(2); 3]);
}

#[test]
fn deletion_waits_for_records_that_are_about_to_be_committed() {
    let (cluster, [leader, ..]) = start(TopicConfig::new());
    let log = cluster.log(leader);
    let producer = log.producer().acks(Acks::Leader).open().unwrap();
    let end = producer.send("wal", Record::new("a")).unwrap().wait().unwrap().offset.plus(1);
    assert!(log.partition(WAL).unwrap().high_watermark() < end);
    assert_eq!(log.delete_records(WAL, end).unwrap(), end);
}

#[test]
fn appender_continues_on_a_leader_that_was_down_during_a_deletion() {
    let (cluster, [leader, successor, _]) = start(TopicConfig::new());
    let mut appender = take_over(&cluster, CLIENT);
    cluster.stop(successor);
    append(&mut appender, "a").wait().unwrap();
    cluster.log(CLIENT).delete_records(WAL, Offset(2)).unwrap();
    cluster.restart(successor);
    cluster.run_until("the replica is in sync", || cluster.isr("wal", 0).len() == 3);
    cluster.stop(leader);
    assert_eq!(cluster.wait_for_new_leader("wal", 0, leader), successor);
    assert_eq!(append(&mut appender, "b").wait().unwrap().offset, Offset(2));
}

#[test]
fn appender_without_producer_state_notices_whether_an_unclean_election_has_replaced_its_batch() {
    for (is_replaced, is_deleted) in [(false, false), (true, false), (true, true)] {
        let config = TopicConfig::new().min_insync_replicas(1).unclean_leader_election(true);
        let (cluster, [leader, second, third]) = start(config.producer_id_expiration(SECOND));
        let mut appender = take_over(&cluster, CLIENT);
        cluster.kill(third);
        cluster.isolate(second);
        cluster.run_until("the leader is alone", || cluster.isr("wal", 0) == [leader]);
        if is_replaced {
            append(&mut appender, "lost").wait().unwrap();
        }
        cluster.kill(leader);
        cluster.heal();
        cluster.wait_for_new_leader("wal", 0, leader);
        if is_replaced {
            assert_eq!(take_over(&cluster, CLIENT).next_offset(), appender.next_offset());
        }
        if is_deleted {
            cluster.log(CLIENT).delete_records(WAL, appender.next_offset()).unwrap();
        }
        cluster.run_for(3 * SECOND);
        match append(&mut appender, "x").wait() {
            Ok(_) => assert!(!is_replaced),
            Err(error) => assert!(is_replaced && matches!(error, Error::AppendConflict { .. }), "{error}"),
        }
    }
}
