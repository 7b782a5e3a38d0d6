//! Clients with default settings under load: the rounds of a producer, and the polls of a group. All times are virtual.

use std::time::Duration;

use taffrail::consumer::ConsumerRecords;
use taffrail::storage::OperationKind;
use taffrail::{Consumer, Record, TopicConfig};

use crate::support::cluster::TestCluster;

const MILLISECOND: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
const PARTITIONS: u32 = 12;
const BACKLOG: usize = 30_000;
/// The size of a group's first poll.
const BASE_RECORDS: usize = 500;

fn start() -> TestCluster {
    let cluster = TestCluster::new(3);
    cluster.create_topic("t", TopicConfig::new().partitions(PARTITIONS));
    cluster.run_for(SECOND);
    cluster
}

/// Returns a cluster whose commits take at least 10 ms, and whose topic has [`BACKLOG`] records.
fn start_with_backlog() -> TestCluster {
    let cluster = start();
    let producer = cluster.log(1).producer().open().unwrap();
    for partition in (0..PARTITIONS).cycle().take(BACKLOG) {
        let _ = producer.send("t", Record::new("event").partition(partition)).unwrap();
    }
    producer.close().unwrap();
    cluster.set_round_trip(10 * MILLISECOND);
    cluster
}

fn member(cluster: &TestCluster) -> Consumer {
    cluster.log(1).consumer("g").subscribe(["t"]).open().unwrap()
}

fn poll(consumer: &mut Consumer) -> ConsumerRecords {
    let records = consumer.poll(60 * SECOND).unwrap();
    assert!(!records.is_empty());
    records
}

/// Runs the README's loop for `turns` polls, or to the end of the backlog. Returns the size of each poll.
fn poll_sizes(cluster: &TestCluster, consumer: &mut Consumer, time_per_record: Duration, turns: usize) -> Vec<usize> {
    let mut sizes = Vec::new();
    while sizes.len() < turns && sizes.iter().sum::<usize>() < BACKLOG {
        let count = poll(consumer).len();
        cluster.run_for(time_per_record * u32::try_from(count).unwrap());
        consumer.commit().unwrap();
        sizes.push(count);
    }
    sizes
}

#[test]
fn quick_handler_shares_each_commit_among_more_records() {
    let cluster = start_with_backlog();
    let sizes = poll_sizes(&cluster, &mut member(&cluster), Duration::from_micros(1), usize::MAX);
    assert_eq!(sizes[0], BASE_RECORDS);
    assert!(sizes.len() <= 12, "{sizes:?}");
}

#[test]
fn slow_handler_keeps_small_polls() {
    let cluster = start_with_backlog();
    assert_eq!(poll_sizes(&cluster, &mut member(&cluster), MILLISECOND, 5), [BASE_RECORDS; 5]);
}

#[test]
fn explicit_limit_holds_for_a_quick_handler() {
    let cluster = start_with_backlog();
    let mut consumer = cluster.log(1).consumer("g").subscribe(["t"]).max_poll_records(BASE_RECORDS).open().unwrap();
    assert_eq!(poll_sizes(&cluster, &mut consumer, Duration::ZERO, 5), [BASE_RECORDS; 5]);
}

#[test]
fn commit_of_each_record_does_not_enlarge_polls() {
    let cluster = start_with_backlog();
    let mut consumer = member(&cluster);
    for record in &poll(&mut consumer) {
        consumer.commit_offsets([(("t", record.partition()), record.offset().plus(1))]).unwrap();
    }
    assert_eq!(poll(&mut consumer).len(), BASE_RECORDS);
}

#[test]
fn handler_that_slows_down_in_a_large_poll_keeps_its_partitions() {
    const MAX_POLL_INTERVAL: Duration = Duration::from_secs(10);
    type Iterate = fn(ConsumerRecords, &dyn Fn());
    let iterations: [Iterate; 3] = [
        |records, handle| records.iter().for_each(|_| handle()),
        |records, handle| records.into_iter().for_each(|_| handle()),
        |records, handle| {
            for partition in records.partitions() {
                for _ in partition {
                    handle();
                }
            }
        },
    ];
    for iterate in iterations {
        let cluster = start_with_backlog();
        let builder = cluster.log(1).consumer("g").subscribe(["t"]);
        let mut consumer = builder.max_poll_interval(MAX_POLL_INTERVAL).open().unwrap();
        poll_sizes(&cluster, &mut consumer, Duration::ZERO, 3);

        let started_at = cluster.now();
        iterate(poll(&mut consumer), &|| cluster.run_for(10 * MILLISECOND));
        assert!(cluster.now().since(started_at) > 2 * MAX_POLL_INTERVAL);
        consumer.commit().unwrap();
        assert_eq!(poll(&mut consumer).len(), BASE_RECORDS);
    }
}

#[test]
fn handler_that_hangs_in_a_large_poll_loses_its_partitions() {
    let cluster = start_with_backlog();
    let mut consumer = cluster.log(1).consumer("g").subscribe(["t"]).max_poll_interval(10 * SECOND).open().unwrap();
    poll_sizes(&cluster, &mut consumer, Duration::ZERO, 3);
    assert!(poll(&mut consumer).len() > BASE_RECORDS);
    cluster.run_for(20 * SECOND);
    let message = consumer.commit().unwrap_err().to_string();
    assert!(message.contains("max_poll_interval"), "{message}");
}

#[test]
fn followers_get_commits_without_a_read_of_the_disk() {
    let cluster = start_with_backlog();
    let mut consumer = member(&cluster);
    poll_sizes(&cluster, &mut consumer, Duration::ZERO, 1);
    (1..=3).for_each(|node| cluster.storage(node).record_history());
    poll_sizes(&cluster, &mut consumer, Duration::ZERO, 3);
    for operation in (1..=3).flat_map(|node| cluster.storage(node).history()) {
        let is_offsets_topic = operation.path.to_string_lossy().contains("__consumer_offsets");
        assert!(!is_offsets_topic || operation.kind != OperationKind::Read, "{operation:?}");
    }
}

/// Returns the produce requests for one second in which each millisecond has a record for another partition.
fn count_produce_requests(linger: Duration) -> usize {
    let cluster = start();
    let producer = cluster.log(1).producer().linger(linger).open().unwrap();
    let frames = cluster.count_frames(|| {
        for partition in (0..PARTITIONS).cycle().take(1000) {
            let _ = producer.send("t", Record::new("event").partition(partition)).unwrap();
            cluster.run_for(MILLISECOND);
        }
    });
    frames["ProduceRequest"]
}

#[test]
fn each_round_has_one_request_for_each_leader() {
    const REMOTE_LEADERS: usize = 2;
    for (linger, rounds) in [(Duration::ZERO, 200), (20 * MILLISECOND, 50)] {
        let requests = count_produce_requests(linger);
        assert!(requests <= rounds * REMOTE_LEADERS, "{requests} requests with a linger of {linger:?}");
    }
}
