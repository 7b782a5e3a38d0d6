//! Clients with default settings under load: the rounds of a producer, and the polls of a group. All times are virtual.

use std::time::Duration;

use taffrail::consumer::ConsumerRecords;
use taffrail::storage::OperationKind;
use taffrail::testkit::LogTestExt as _;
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
    let intervals = u32::try_from(poll(&mut consumer).len().div_ceil(BASE_RECORDS)).unwrap();
    assert!(intervals > 1);
    cluster.run_for((intervals + 1) * 10 * SECOND);
    let message = consumer.commit().unwrap_err().to_string();
    assert!(message.contains("max_poll_interval"), "{message}");
}

#[test]
fn followers_get_markers_without_a_read_of_the_disk() {
    let cluster = start();
    let mut producer = cluster.log(1).transactional_producer("id").open().unwrap();
    let mut transact = || {
        let transaction = producer.begin().unwrap();
        let _ = transaction.send("t", Record::new("event").partition(0)).unwrap();
        transaction.commit().unwrap();
        cluster.run_for(100 * MILLISECOND);
    };
    transact();
    (1..=3).for_each(|node| cluster.storage(node).record_history());
    transact();
    assert_eq!(count_operations(&cluster, OperationKind::Read, "t-0/"), 0);
}

/// Returns the number of recorded operations of all nodes on the paths that contain `pattern`.
fn count_operations(cluster: &TestCluster, kind: OperationKind, pattern: &str) -> usize {
    let operations = (1..=3).flat_map(|node| cluster.storage(node).history());
    operations.filter(|operation| operation.kind == kind && operation.path.to_string_lossy().contains(pattern)).count()
}

#[test]
fn followers_get_commits_without_a_read_of_the_disk() {
    let cluster = start_with_backlog();
    let mut consumer = member(&cluster);
    poll_sizes(&cluster, &mut consumer, Duration::ZERO, 1);
    (1..=3).for_each(|node| cluster.storage(node).record_history());
    poll_sizes(&cluster, &mut consumer, Duration::ZERO, 3);
    assert_eq!(count_operations(&cluster, OperationKind::Read, "__consumer_offsets"), 0);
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
    for (linger, rounds) in [(Duration::ZERO, 100), (20 * MILLISECOND, 50)] {
        let requests = count_produce_requests(linger);
        assert!(requests <= rounds * REMOTE_LEADERS, "{requests} requests with a linger of {linger:?}");
    }
}

#[test]
fn wait_for_a_round_does_not_use_up_a_short_delivery_timeout() {
    const PARTITIONS: u32 = 180;
    let cluster = TestCluster::new(3);
    cluster.create_topic("t", TopicConfig::new().partitions(PARTITIONS).replication_factor(1));
    cluster.set_round_trip(MILLISECOND);
    let (lost, healthy): (Vec<_>, Vec<_>) = (0..PARTITIONS).partition(|index| cluster.leader("t", *index) == 3);
    let producer = cluster.log(1).producer().delivery_timeout(12 * MILLISECOND).open().unwrap();
    let send = |index: u32| producer.send("t", Record::new("event").partition(index)).unwrap();
    send(healthy[0]).wait().unwrap();
    cluster.block(3, 1);
    let mut deliveries = Vec::new();
    for _ in 0..40 {
        for index in &lost {
            let _ = send(*index);
        }
        deliveries.push(send(healthy[0]));
        cluster.run_for(2 * MILLISECOND);
    }
    cluster.run_for(100 * MILLISECOND);
    for delivery in deliveries {
        delivery.try_wait().unwrap().unwrap();
    }
}

/// What ten rounds cost, each of which has one record for every partition.
#[derive(Debug, PartialEq, Eq)]
struct RoundCosts {
    produce_requests: usize,
    fetch_requests: usize,
    interrupts: usize,
    syncs: usize,
    wake_ups: u64,
}

fn measure_rounds(partitions: u32) -> RoundCosts {
    let cluster = TestCluster::new(3);
    cluster.create_topic("t", TopicConfig::new().partitions(partitions));
    cluster.set_round_trip(2 * MILLISECOND);
    cluster.run_for(SECOND);
    let producer = cluster.log(1).producer().open().unwrap();
    let run_rounds = || {
        for _ in 0..10 {
            for partition in 0..partitions {
                let _ = producer.send("t", Record::new("event").partition(partition)).unwrap();
            }
            cluster.run_for(20 * MILLISECOND);
        }
    };
    run_rounds();
    (1..=3).for_each(|node| cluster.storage(node).record_history());
    let wake_ups = || (1..=3).map(|node| cluster.log(node).task_wake_ups()).sum::<u64>();
    let earlier_wake_ups = wake_ups();
    let frames = cluster.count_frames(run_rounds);
    let count = |kind| frames.get(kind).copied().unwrap_or(0);
    RoundCosts {
        produce_requests: count("ProduceRequest"),
        fetch_requests: count("ReplicaFetchRequest"),
        interrupts: count("InterruptFetchRequest"),
        syncs: count_operations(&cluster, OperationKind::Sync, ""),
        wake_ups: wake_ups() - earlier_wake_ups,
    }
}

#[test]
fn round_has_a_fixed_number_of_frames_syncs_and_wake_ups() {
    for partitions in [12, 60, 180] {
        // Each round has a request to both remote leaders, a fetch on each of the six links, and two syncs on each
        // node. The other fetches follow the updates of the high watermarks.
        //
        // Each partition adds six steps to a round. They count here, because virtual time runs each job of a replica as
        // a task. A worker thread takes one job after another instead.
        let wake_ups = 452 + 10 * 6 * u64::from(partitions);
        let expected = RoundCosts { produce_requests: 20, fetch_requests: 81, interrupts: 0, syncs: 60, wake_ups };
        assert_eq!(measure_rounds(partitions), expected, "{partitions} partitions");
    }
}

#[test]
fn synced_write_takes_one_round_trip() {
    let cluster = start();
    cluster.set_round_trip(2 * MILLISECOND);
    let producer = cluster.log(cluster.leader("t", 0)).producer().open().unwrap();
    let write = || {
        let started_at = cluster.now();
        producer.send("t", Record::new("event").partition(0)).unwrap().wait().unwrap();
        cluster.now().since(started_at)
    };
    write();
    assert_eq!([write(), write(), write()], [2 * MILLISECOND; 3]);
}

/// A producer sends 12 records per millisecond, and each turn of the loop takes about 300 ms. A group with 500 records
/// in a poll would process a seventh of them.
#[test]
fn group_keeps_up_with_a_producer_although_its_commits_are_slow() {
    let cluster = start();
    let mut consumer = member(&cluster);
    let producer = cluster.log(1).producer().open().unwrap();
    cluster.set_round_trip(100 * MILLISECOND);
    let started_at = cluster.now();
    let mut sent = 0;
    let mut processed = 0;
    while cluster.now().since(started_at) < 8 * SECOND {
        // This catches up with the time that the last turn has taken.
        while u128::from(sent) < 12 * cluster.now().since(started_at).as_millis() {
            let _ = producer.send("t", Record::new("event").partition(sent % PARTITIONS)).unwrap();
            sent += 1;
        }
        processed += consumer.poll(10 * MILLISECOND).unwrap().len();
        consumer.commit().unwrap();
    }
    assert!(processed > sent as usize * 3 / 4, "{processed} of {sent}");
}
