//! Callers that each wait for their own record share batches, and a partition that is offline delays no other.
//!
//! A wait with a timeout of zero does all that a blocked thread has done, so one thread can play many callers.

use std::time::Duration;

use taffrail::producer::{Appender, Delivery};
use taffrail::testkit::LogTestExt;
use taffrail::{Error, ErrorKind, Offset, Producer, ReadOptions, Record, TopicConfig};

use crate::support::cluster::TestCluster;

const TOPIC: &str = "orders";
const SECOND: Duration = Duration::from_secs(1);
const VALUE: [u8; 100] = [b'v'; 100];

/// Returns a cluster with a replicated topic of one partition, and the leader of that partition.
fn start(config: TopicConfig) -> (TestCluster, u32) {
    let cluster = TestCluster::new(3);
    cluster.create_topic(TOPIC, config.replication_factor(3));
    cluster.run_for(SECOND);
    let leader = cluster.leader(TOPIC, 0);
    (cluster, leader)
}

/// Returns a cluster with a topic of two partitions. Partition 0 is offline.
fn start_with_offline_partition() -> TestCluster {
    let cluster = TestCluster::new(2);
    cluster.create_topic(TOPIC, TopicConfig::new().partitions(2).replication_factor(1));
    cluster.kill(cluster.leader(TOPIC, 0));
    cluster.run_until("the partition is offline", || cluster.state(TOPIC, 0).leader.is_none());
    cluster.run_for(SECOND);
    cluster
}

/// Returns the number of records in each committed batch of partition 0, from the offset `start` on.
fn batch_sizes(cluster: &TestCluster, start: u64) -> Vec<u32> {
    let replica = cluster.log(cluster.leader(TOPIC, 0)).raw_partition(TOPIC, 0).unwrap();
    let fetched = replica.try_read(Offset(start), ReadOptions::new()).unwrap();
    fetched.batches().iter().map(|batch| batch.header().record_count()).collect()
}

fn send(producer: &Producer, partition: u32) -> Delivery {
    producer.try_send(TOPIC, Record::new(&VALUE).partition(partition)).unwrap()
}

fn begin_wait(delivery: Delivery) -> Delivery {
    assert!(delivery.wait_timeout(Duration::ZERO).is_none());
    delivery
}

fn append(appender: &mut Appender, count: usize) -> Delivery {
    begin_wait(appender.append(&vec![Record::new(&VALUE); count]).unwrap())
}

#[derive(Clone, Copy, Debug)]
enum Call {
    Wait,
    Flush,
    Append,
}

#[test]
fn callers_share_a_batch_once_the_send_window_is_full() {
    for call in [Call::Wait, Call::Flush, Call::Append] {
        for is_local in [true, false] {
            let (cluster, leader) = start(TopicConfig::new());
            let log = cluster.log(if is_local { leader } else { 0 });
            let mut producer = log.producer().linger(Duration::MAX).open().unwrap();
            send(&producer, 0).wait().unwrap();
            let mut appender = log.appender((TOPIC, 0)).open().unwrap();
            let mut begin_call = || match call {
                Call::Wait => begin_wait(send(&producer, 0)),
                Call::Flush => {
                    let delivery = send(&producer, 0);
                    assert!(producer.flush_timeout(Duration::ZERO).is_none());
                    delivery
                }
                Call::Append => append(&mut appender, 1),
            };
            let deliveries: Vec<_> = (0..100).map(|_| begin_call()).collect();

            cluster.run_for(SECOND);
            let offsets = deliveries.iter().map(|delivery| delivery.try_wait().unwrap().unwrap().offset.0);
            assert!(offsets.eq(2..102));
            assert_eq!(batch_sizes(&cluster, 2), [1, 1, 1, 1, 1, 95], "{call:?}");
        }
    }
}

#[test]
fn flush_waits_for_a_batch_that_cannot_be_sent_yet() {
    let (cluster, _) = start(TopicConfig::new());
    let mut producer = cluster.log(0).producer().idempotent(false).linger(Duration::MAX).open().unwrap();
    let deliveries: Vec<_> = (0..10).map(|_| begin_wait(send(&producer, 0))).collect();
    producer.flush().unwrap();
    assert!(deliveries.iter().all(|delivery| matches!(delivery.try_wait(), Some(Ok(_)))));
    assert_eq!(batch_sizes(&cluster, 0), [1, 9]);
}

#[test]
fn appends_that_share_batches_stay_atomic_and_keep_their_offsets() {
    for seed in 0..4 {
        let mut random = fastrand::Rng::with_seed(seed);
        let (cluster, leader) = start(TopicConfig::new().max_message_bytes(random.u32(1500..30_000)));
        let mut appender = cluster.log(0).appender((TOPIC, 0)).open().unwrap();
        let mut deliveries = Vec::new();
        let mut append_ends = Vec::new();
        let mut end = 1;
        for index in 0..100 {
            let count = random.usize(1..12);
            deliveries.push(append(&mut appender, count));
            end += count as u64;
            append_ends.push(end);
            if random.u8(..20) == 0 {
                cluster.run_for(Duration::from_millis(3));
            }
            if index == 50 {
                cluster.kill(leader);
            }
        }

        let acknowledged_ends = deliveries.into_iter().map(|delivery| delivery.wait().unwrap().offset.0 + 1);
        assert_eq!(acknowledged_ends.collect::<Vec<_>>(), append_ends, "seed {seed}");
        let sizes = batch_sizes(&cluster, 1);
        assert!(sizes.len() < append_ends.len(), "seed {seed}: no batch was shared");
        let mut batch_end = 1;
        for size in sizes {
            batch_end += u64::from(size);
            assert!(append_ends.contains(&batch_end), "seed {seed}: an append is split at {batch_end}");
        }
    }
}

#[test]
fn conflict_fails_all_appends_of_a_shared_batch() {
    let (cluster, _) = start(TopicConfig::new());
    let [mut old, new] = [(); 2].map(|()| cluster.log(0).appender((TOPIC, 0)).open().unwrap());
    let deliveries: Vec<_> = (0..20).map(|_| append(&mut old, 2)).collect();
    assert!(deliveries.into_iter().all(|delivery| matches!(delivery.wait(), Err(Error::AppendConflict { .. }))));
    assert_eq!(cluster.log(0).high_watermark((TOPIC, 0)).unwrap(), new.next_offset());
}

#[test]
fn delivery_timeout_runs_while_an_awaited_batch_stays_open() {
    let cluster = start_with_offline_partition();
    let producer = cluster.log(0).producer().linger(Duration::MAX).delivery_timeout(SECOND).open().unwrap();
    let _ = begin_wait(send(&producer, 0));
    cluster.run_for(SECOND / 2);
    let sent_at = cluster.now();
    assert_eq!(send(&producer, 0).wait().unwrap_err().kind(), ErrorKind::Retriable);
    assert_eq!(cluster.now().since(sent_at), SECOND);
}

#[test]
fn record_that_joins_a_waiting_batch_gets_most_of_its_delivery_timeout() {
    let cluster = start_with_offline_partition();
    let producer = cluster.log(0).producer().delivery_timeout(SECOND).open().unwrap();
    let mut sent = Vec::new();
    for _ in 0..30 {
        sent.push((cluster.now(), begin_wait(send(&producer, 0))));
        cluster.run_for(SECOND / 40);
    }
    for (sent_at, delivery) in sent {
        delivery.wait().unwrap_err();
        assert!((SECOND * 9 / 10..=SECOND).contains(&cluster.now().since(sent_at)));
    }
}

#[test]
fn queued_records_reserve_memory_in_proportion_to_their_size() {
    const RECORDS: u32 = 400;
    for partitions in [1, 10, 100] {
        let cluster = TestCluster::new(1);
        cluster.create_topic(TOPIC, TopicConfig::new().partitions(partitions));
        let memory = 8 * RECORDS as usize * VALUE.len();
        let mut producer = cluster.log(0).producer().buffer_memory(memory).open().unwrap();
        cluster.block(0, 1);
        for index in 0..RECORDS {
            let _ = begin_wait(send(&producer, index % partitions));
        }
        cluster.heal();
        producer.flush().unwrap();
    }
}

#[test]
fn records_without_a_key_avoid_an_offline_partition() {
    let cluster = start_with_offline_partition();
    for seed in 0..8 {
        let producer = cluster.log(0).producer().batch_size(300).seed(seed).open().unwrap();
        for _ in 0..20 {
            assert_eq!(producer.send(TOPIC, Record::new(&VALUE)).unwrap().partition(), 1);
        }
    }
}

#[test]
fn batches_do_not_linger_for_an_offline_partition() {
    let cluster = start_with_offline_partition();
    let producer = cluster.log(0).producer().open().unwrap();
    send(&producer, 1).wait().unwrap();
    let _ = send(&producer, 0);
    cluster.run_for(SECOND);
    let delivery = send(&producer, 1);
    // A round trip takes 2 ms.
    cluster.run_for(Duration::from_millis(4));
    assert!(delivery.try_wait().is_some());
}
