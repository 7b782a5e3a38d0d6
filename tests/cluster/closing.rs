//! Tests how long closing waits for other nodes, and what it reports.

use std::time::Duration;

use taffrail::{Consumer, ErrorKind, Log, Offset, Producer, Record, TopicConfig};

use crate::support::cluster::TestCluster;

const SECOND: Duration = Duration::from_secs(1);

fn start(voters: &[u32]) -> TestCluster {
    let cluster = TestCluster::builder(3).voters(voters.iter().copied()).start();
    cluster.create_topic("t", TopicConfig::new().partitions(3).replication_factor(3));
    sending_producer(&cluster.log(0), 0).close().unwrap();
    cluster
}

/// Returns a producer that has sent two records without waiting.
fn sending_producer(log: &Log, partition: u32) -> Producer {
    let producer = log.producer().open().unwrap();
    for value in ["a", "b"] {
        let _ = producer.send("t", Record::new(value).partition(partition)).unwrap();
    }
    producer
}

/// Returns a consumer that has read two records, and commits them when it is closed.
fn reading_consumer(log: &Log, group: &str) -> Consumer {
    let builder = log.consumer(group).subscribe(["t"]).auto_commit(3600 * SECOND);
    let mut consumer = builder.open().unwrap();
    assert_eq!(consumer.poll(60 * SECOND).unwrap().len(), 2);
    consumer
}

fn stop_others(cluster: &TestCluster, last: u32, stop: fn(&TestCluster, u32)) {
    for id in (0..=3).filter(|id| *id != last) {
        stop(cluster, id);
        cluster.run_for(3 * SECOND);
    }
}

#[test]
fn last_node_closes_soon_and_reports_what_is_unfinished() {
    let cases: [(&[u32], u32); 5] = [(&[1, 2, 3], 1), (&[1, 2, 3], 2), (&[1, 2, 3], 3), (&[1], 1), (&[1], 2)];
    for (voters, last) in cases {
        for stop in [TestCluster::stop, TestCluster::kill] {
            let cluster = start(voters);
            let log = cluster.log(last);
            let consumers = ["g", "h", "i"].map(|group| reading_consumer(&log, group));
            let mut appender = log.appender(("t", 1)).open().unwrap();
            let mut transactional = log.transactional_producer("id").open().unwrap();
            let transaction = transactional.begin().unwrap();
            transaction.send("t", Record::new("c").partition(2)).unwrap().wait().unwrap();
            let monitor = log.lag_monitor().start().unwrap();
            stop_others(&cluster, last, stop);

            let start = cluster.now();
            let mut reports = Vec::new();
            for mut consumer in consumers {
                consumer.commit_with_callback(|result| assert!(result.is_err()));
                reports.push((consumer.close(), "commit the offsets of"));
            }
            for _ in 0..3 {
                reports.push((sending_producer(&log, 0).close(), "2 records for t-0"));
            }
            let _ = appender.append(&[Record::new("d")]).unwrap();
            drop((appender, transaction, monitor));
            transactional.close().unwrap();
            reports.push((log.close(), "1 record for t-1"));

            let elapsed = cluster.now().since(start);
            assert!(elapsed < 30 * SECOND, "node {last} with voters {voters:?} took {elapsed:?}");
            for (result, text) in reports {
                let error = result.expect_err(text);
                assert!(error.to_string().contains(text), "{error}");
            }
        }
    }
}

#[test]
fn last_node_closes_without_errors_if_nothing_is_unfinished() {
    let cluster = start(&[1, 2, 3]);
    let log = cluster.log(3);
    let mut consumer = reading_consumer(&log, "g");
    consumer.commit().unwrap();
    let producer = log.producer().open().unwrap();
    stop_others(&cluster, 3, TestCluster::stop);
    let start = cluster.now();
    consumer.close().unwrap();
    producer.close().unwrap();
    log.close().unwrap();
    assert!(cluster.now().since(start) < 30 * SECOND);
}

#[test]
fn close_reports_uncommitted_offsets_after_the_session_has_expired() {
    let cluster = start(&[1, 2, 3]);
    let consumer = reading_consumer(&cluster.log(3), "g");
    stop_others(&cluster, 3, TestCluster::stop);
    cluster.run_for(400 * SECOND);
    consumer.close().unwrap_err();
}

#[test]
fn closing_a_clone_leaves_the_delivery_timeout_to_flush() {
    let cluster = start(&[1, 2, 3]);
    stop_others(&cluster, 3, TestCluster::stop);
    let mut producer = sending_producer(&cluster.log(3), 0);
    let start = cluster.now();
    assert_eq!(producer.clone().close().unwrap_err().kind(), ErrorKind::OutcomeUnknown);
    assert!(cluster.now().since(start) < 10 * SECOND);
    producer.flush().unwrap_err();
    assert_eq!(cluster.now().since(start).as_secs(), 120);
}

/// The two calls that wait for a producer's records.
const CLOSES: [fn(Log, Producer) -> taffrail::Result<()>; 2] = [|_, producer| producer.close(), |log, _| log.close()];

#[test]
fn slow_close_is_not_cut_short_even_without_a_controller() {
    for close in CLOSES {
        let cluster = start(&[0]);
        let leader = cluster.leader("t", 1);
        cluster.restart(4);
        let producer = cluster.log(4).producer().batch_size(10_000).open().unwrap();
        cluster.kill(0);
        cluster.limit_bandwidth(4, leader, Some(20_000));
        for _ in 0..150 {
            let _ = producer.try_send("t", Record::new(&"v".repeat(9000)).partition(1)).unwrap();
        }
        let start = cluster.now();
        close(cluster.log(4), producer).unwrap();
        assert_eq!(cluster.log(leader).high_watermark(("t", 1)).unwrap(), Offset(150));
        assert!(cluster.now().since(start) > 60 * SECOND);
    }
}

#[test]
fn close_outlasts_a_slow_failover() {
    for close in CLOSES {
        let cluster = TestCluster::builder(3).voters(1..=3).config(|config| config.session_timeout(9 * SECOND)).start();
        cluster.create_topic("t", TopicConfig::new().replication_factor(3));
        let controller = cluster.controller();
        cluster.run_for(SECOND);
        cluster.kill(controller);
        let producer = sending_producer(&cluster.log(0), 0);
        let delivery = producer.send("t", Record::new("c")).unwrap();
        close(cluster.log(0), producer).unwrap();
        assert_eq!(delivery.wait().unwrap().offset, Offset(2));
    }
}

#[test]
fn offline_topic_does_not_cut_short_a_close_that_waits_for_another() {
    let cluster = TestCluster::builder(4).config(|config| config.session_timeout(9 * SECOND)).start();
    cluster.create_topic("scratch", TopicConfig::new().replication_factor(1));
    cluster.stop(cluster.leader("scratch", 0));
    cluster.log(0).create_topic("t", TopicConfig::new()).unwrap();
    sending_producer(&cluster.log(0), 0).close().unwrap();
    cluster.kill(cluster.leader("t", 0));
    sending_producer(&cluster.log(0), 0).close().unwrap();
}

#[test]
fn closing_the_log_reports_a_commit_that_it_gives_up() {
    let cluster = start(&[1, 2, 3]);
    let log = cluster.log(1);
    let mut consumer = reading_consumer(&log, "g");
    stop_others(&cluster, 1, TestCluster::kill);
    consumer.commit_with_callback(|result| assert!(result.is_err()));

    let start = cluster.now();
    let error = log.close().unwrap_err();
    assert!(error.to_string().contains(r#"commit the offsets of group "g" for t-0"#), "{error}");
    let elapsed = cluster.now().since(start);
    assert!(elapsed < 10 * SECOND, "the commit and the leave request each took a shutdown timeout: {elapsed:?}");
}
