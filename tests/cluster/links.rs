//! Networks that limit the size of frames, and links that are narrow or long. All times are virtual.

use std::time::Duration;

use taffrail::config::Durability;
use taffrail::testkit::LogTestExt as _;
use taffrail::{Offset, Producer, Reader, Record, TopicConfig};

use crate::support::cluster::{Faults, TestCluster};

const MILLISECOND: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
const MEGABIT: u64 = 125_000;
const VALUE: &[u8] = &[7; 8_000];

fn start(partitions: u32, round_trip: Duration) -> TestCluster {
    let cluster = TestCluster::new(3);
    cluster.set_round_trip(round_trip);
    // The bounds of these tests count round trips, and leave no time for syncs.
    cluster.create_topic(
        "t",
        TopicConfig::new().durability(Durability::Auto).partitions(partitions).max_message_bytes(16 << 20),
    );
    cluster.create_topic("quiet", TopicConfig::new());
    cluster.run_for(SECOND);
    cluster
}

/// Limits the links from and to `nodes`, on which no frame then overtakes another.
fn narrow_links(cluster: &TestCluster, nodes: &[u32], megabits: u64) {
    cluster.ignore_priorities();
    for &node in nodes {
        for other in 0..=3 {
            cluster.limit_bandwidth(node, other, Some(megabits * MEGABIT));
            cluster.limit_bandwidth(other, node, Some(megabits * MEGABIT));
        }
    }
}

fn producer(cluster: &TestCluster, node: u32) -> Producer {
    cluster.log(node).producer().open().unwrap()
}

fn reader(cluster: &TestCluster) -> Reader {
    cluster.log(0).reader().topics(["t"]).open().unwrap()
}

fn time(cluster: &TestCluster, work: impl FnOnce()) -> Duration {
    let start = cluster.now();
    work();
    cluster.now().since(start)
}

fn write(producer: &Producer, partitions: u32, count: u32, value: &[u8]) {
    let mut producer = producer.clone();
    for index in 0..count {
        let _ = producer.send("t", Record::new(value).partition(index % partitions)).unwrap();
    }
    producer.flush().unwrap();
}

/// Reads `count` records, and checks their offsets and the size of each poll.
fn read(reader: &mut Reader, partitions: u32, count: u32) {
    let mut next = vec![0; partitions as usize];
    while next.iter().sum::<u64>() < u64::from(count) {
        let records = reader.poll(30 * SECOND).unwrap();
        assert!((1..=(256 << 10) / VALUE.len()).contains(&records.len()), "{} records", records.len());
        for record in &records {
            assert_eq!(record.offset().0, next[record.partition() as usize]);
            next[record.partition() as usize] += 1;
        }
    }
}

fn write_quiet_topic(cluster: &TestCluster, producer: &Producer) -> Duration {
    time(cluster, || {
        producer.send("quiet", Record::new("a")).unwrap().wait().unwrap();
    })
}

/// Lets producers on `nodes` send as fast as they may for 10 s.
fn fill_links(narrow_nodes: &[u32], megabits: u64, partitions: u32, nodes: &[u32]) {
    let cluster = start(partitions, 10 * MILLISECOND);
    narrow_links(&cluster, narrow_nodes, megabits);
    let states = cluster.log(0).partition_states("t").unwrap();
    let producers: Vec<_> = nodes.iter().map(|&node| producer(&cluster, node)).collect();
    let start = cluster.now();
    let mut last_check = start;
    let mut longest_wait = Duration::ZERO;
    let mut count = 0;
    while cluster.now().since(start) < 10 * SECOND {
        for producer in &producers {
            let _ = producer.send("t", Record::new(VALUE).partition(count % partitions)).unwrap();
        }
        count += 1;
        assert!(count as usize * nodes.len() < 6_000, "the producers are not limited by the links");
        if cluster.now().since(last_check) > SECOND {
            longest_wait = longest_wait.max(write_quiet_topic(&cluster, &producers[0]));
            last_check = cluster.now();
        }
    }
    for mut producer in producers {
        producer.flush().unwrap();
    }
    let elapsed = cluster.now().since(start);
    let rate = u64::from(count) * (nodes.len() * VALUE.len()) as u64 / elapsed.as_secs();
    let outcome = format!("{megabits} Mbit/s, {partitions} partitions: {rate} B/s for {elapsed:?}, {longest_wait:?}");
    assert!(cluster.log(0).partition_states("t").unwrap() == states, "an ISR changed; {outcome}");
    // With 200 partitions, the time varies between 13 and 26 s, depending on when the last burst is accepted.
    assert!(longest_wait < 3 * SECOND && elapsed < 30 * SECOND, "{outcome}");
    // Even if all records cross the same link, they use much of it.
    assert!(rate > megabits * MEGABIT / 2, "{outcome}");
}

#[test]
fn producers_on_all_nodes_do_not_starve_replication() {
    for (megabits, partitions) in [(10, 6), (2, 1), (2, 30), (10, 200)] {
        fill_links(&[1, 2, 3], megabits, partitions, &[1, 2, 3]);
    }
}

#[test]
fn producers_of_one_node_share_its_links() {
    fill_links(&[1, 2, 3], 2, 3, &[1; 20]);
}

#[test]
fn producer_does_not_flood_a_link_between_other_nodes() {
    fill_links(&[3], 2, 3, &[0]);
}

#[test]
fn reader_does_not_flood_a_narrow_link() {
    let cluster = start(12, 2 * MILLISECOND);
    write(&producer(&cluster, 0), 12, 600, VALUE);
    narrow_links(&cluster, &[0], 2);
    let states = cluster.log(0).partition_states("t").unwrap();
    read(&mut reader(&cluster), 12, 600);
    assert!(cluster.log(0).partition_states("t").unwrap() == states, "an ISR changed");
}

#[test]
fn steady_producer_does_not_wait_during_a_failover() {
    let cluster = start(1, 2 * MILLISECOND);
    let mut producer = producer(&cluster, 0);
    for step in 0..500 {
        if step == 300 {
            cluster.kill(cluster.leader("t", 0));
        }
        assert_eq!(time(&cluster, || drop(producer.send("t", Record::new(VALUE)).unwrap())), Duration::ZERO);
        cluster.run_for(20 * MILLISECOND);
    }
    producer.flush().unwrap();
}

#[test]
fn backlog_for_a_dead_leader_does_not_delay_other_partitions() {
    let cluster = start(3, 2 * MILLISECOND);
    let mut producer = producer(&cluster, 0);
    write(&producer, 3, 3, VALUE);
    cluster.kill(cluster.leader("t", 0));
    for _ in 0..500 {
        let _ = producer.try_send("t", Record::new(VALUE).partition(0)).unwrap();
    }
    assert_eq!(time(&cluster, || drop(producer.send("t", Record::new(VALUE).partition(1)).unwrap())), Duration::ZERO);
    producer.flush().unwrap();
}

#[test]
fn producer_keeps_its_batches_in_flight_on_a_long_link() {
    for round_trip in [20 * MILLISECOND, 200 * MILLISECOND] {
        let cluster = start(1, round_trip);
        let producer = producer(&cluster, 0);
        let [first, second] = [(); 2].map(|()| time(&cluster, || write(&producer, 1, 1_600, VALUE)));
        // These are ten times five batches, and a commit takes up to three round trips.
        assert!(first < 50 * round_trip && second < 35 * round_trip, "{first:?}, then {second:?}");
    }
}

/// The batches wait for longer than flow control allows, but not in a link. Only echo requests can show that.
#[test]
fn slow_disks_do_not_limit_the_bytes_in_flight() {
    for (node, round_trip) in [(0, 2 * MILLISECOND), (1, 2 * MILLISECOND), (0, 60 * MILLISECOND)] {
        let cluster = start(30, round_trip);
        for node in 1..=3 {
            cluster.log(node).slow_down_replicas(SECOND / 2);
        }
        let elapsed = time(&cluster, || write(&producer(&cluster, node), 30, 3_000, VALUE));
        assert!(elapsed < 8 * SECOND, "{elapsed:?} from node {node} with a round trip of {round_trip:?}");
    }
}

#[test]
fn silent_follower_does_not_limit_the_other_partitions_of_its_leader() {
    let cluster = TestCluster::new(3);
    cluster.create_topic("t", TopicConfig::new().partitions(30).replication_factor(2));
    cluster.run_for(SECOND);
    let with_follower = |follower| {
        let has_path = |index: &u32| cluster.leader("t", *index) == 1 && cluster.followers("t", *index) == [follower];
        (0..30).filter(has_path).collect::<Vec<_>>()
    };
    let (healthy, stalled) = (with_follower(2), with_follower(3));
    cluster.log(2).slow_down_replicas(SECOND / 2);
    cluster.clog(1, 3, 60 * SECOND);
    let producer = producer(&cluster, 0);
    let send = |partitions: &[u32], count| {
        let records = partitions.iter().cycle().take(count).map(|index| Record::new(VALUE).partition(*index));
        records.map(|record| producer.send("t", record).unwrap()).collect::<Vec<_>>()
    };
    let _stalled = send(&stalled, 20);
    let elapsed = time(&cluster, || assert!(send(&healthy, 200).into_iter().all(|delivery| delivery.wait().is_ok())));
    assert!(elapsed < 4 * SECOND, "{elapsed:?}");
}

#[test]
fn distant_reader_is_faster_than_a_producer() {
    for (partitions, max_poll_records) in [(1, 20), (12, usize::MAX)] {
        let cluster = start(partitions, 20 * MILLISECOND);
        let producer = producer(&cluster, 0);
        let writing = time(&cluster, || write(&producer, partitions, 4_000, VALUE));
        let mut reader = cluster.log(0).reader().topics(["t"]).max_poll_records(max_poll_records).open().unwrap();
        let reading = time(&cluster, || read(&mut reader, partitions, 4_000));
        assert!(3 * reading < 2 * writing, "{partitions} partitions: read in {reading:?}, written in {writing:?}");
    }
}

#[test]
fn distant_follower_catches_up_faster_than_a_producer_on_the_leader_writes() {
    let cluster = start(1, 20 * MILLISECOND);
    let follower = cluster.followers("t", 0)[0];
    let leader = cluster.leader("t", 0);
    cluster.block(leader, follower);
    cluster.run_until("the follower has left", || cluster.isr("t", 0).len() == 2);
    let producer = producer(&cluster, leader);
    let writing = time(&cluster, || write(&producer, 1, 3_000, VALUE));
    let replica = cluster.log(follower).raw_partition("t", 0).unwrap();
    cluster.heal();
    cluster.run_until("it fetches again", || replica.log_end_offset().0 > 0);
    let catching_up = time(&cluster, || cluster.run_until("it has caught up", || replica.log_end_offset().0 == 3_000));
    assert!(3 * catching_up < 2 * writing, "caught up in {catching_up:?}, written in {writing:?}");
}

#[test]
fn frames_fit_four_mebibytes_with_room_for_an_envelope() {
    for (partitions, record_bytes, faults) in
        [(12, 900_000, Faults::NONE), (3, 3_000_000, Faults::LOSSY), (1, 8_000_000, Faults::LOSSY)]
    {
        let cluster = start(partitions, 2 * MILLISECOND);
        cluster.set_faults(faults);
        cluster.stop(3);
        write(&producer(&cluster, 0), partitions, partitions, &vec![7; record_bytes]);
        cluster.restart(3);
        cluster.run_until("node 3 is in sync", || (0..partitions).all(|index| cluster.isr("t", index).len() == 3));
        read(&mut reader(&cluster), partitions, partitions);
        let largest = cluster.largest_frame_bytes();
        assert!(largest <= 4_000_000, "{largest} bytes with records of {record_bytes}");
    }
}

#[test]
fn distant_reader_that_discards_its_fetches_does_not_read_ahead() {
    let cluster = start(1, 20 * MILLISECOND);
    write(&producer(&cluster, 0), 1, 1_000, VALUE);
    let seek = |reader: &mut Reader| reader.seek(("t", 0), Offset(0));
    let pause = |reader: &mut Reader| reader.pause(("t", 0)).and_then(|()| reader.resume(("t", 0)));
    for discard in [seek, pause] {
        let mut reader = reader(&cluster);
        let before = cluster.bytes_sent();
        for _ in 0..10 {
            assert!(!reader.poll(SECOND).unwrap().is_empty());
            discard(&mut reader).unwrap();
        }
        let bytes = cluster.bytes_sent() - before;
        assert!(bytes < 10 << 20, "{bytes} bytes for ten polls");
    }
}

#[test]
fn records_that_were_read_ahead_do_not_delay_another_partition() {
    let cluster = start(6, 20 * MILLISECOND);
    let quiet = (1..6).find(|index| cluster.leader("t", *index) == cluster.leader("t", 0)).unwrap();
    let producer = producer(&cluster, 0);
    write(&producer, 1, 2_000, VALUE);
    let mut reader = reader(&cluster);
    let mut poll_slowly = || {
        cluster.run_for(30 * MILLISECOND);
        reader.poll(SECOND).unwrap()
    };
    for _ in 0..20 {
        producer.send("t", Record::new("a").partition(quiet)).unwrap().wait().unwrap();
        assert!((0..5).any(|_| poll_slowly().iter().any(|record| record.partition() == quiet)));
    }
}

#[test]
fn poll_to_does_not_wait_for_the_buffered_records_of_other_partitions() {
    let cluster = start(6, 2 * MILLISECOND);
    let producer = producer(&cluster, 0);
    let mut reader = reader(&cluster);
    assert!(reader.poll(SECOND).unwrap().is_empty());
    for partition in (0..6).rev() {
        producer.send("t", Record::new("a").partition(partition)).unwrap().wait().unwrap();
    }
    assert_eq!(reader.poll_to(("t", 0), Offset(1), SECOND).unwrap().unwrap().len(), 1);
    read(&mut reader, 6, 5);
}
