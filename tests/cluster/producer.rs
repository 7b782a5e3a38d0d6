//! Producers in a cluster: acknowledgements, retries, ordering, memory and shutdown.
//!
//! By default, node 0 is the controller and holds no replicas. The data nodes are numbered from 1.
//!
//! `cluster.block(from, to)` drops the messages that one node sends to another, until `cluster.heal()`.

use std::sync::{Arc, mpsc};
use std::time::Duration;

use taffrail::clock::{Clock, SystemClock};
use taffrail::cluster::transport::InProcessNetwork;
use taffrail::config::ClusterConfig;
use taffrail::error::TimeoutReason;
use taffrail::producer::{BufferFullPolicy, Delivery, ProducerBuilder};
use taffrail::storage::MemoryStorage;
use taffrail::types::NodeId;
use taffrail::{Acks, Error, Log, Offset, Producer, Record, TopicConfig};

use crate::support::cluster::{Faults, TestCluster};
use crate::support::fault_stride;

const TOPIC: &str = "orders";
/// Long enough for several round trips.
const MOMENT: Duration = Duration::from_millis(50);
const SECOND: Duration = Duration::from_secs(1);

/// Returns a cluster with one partition, and its three replicas in the order in which they are elected.
fn start() -> (TestCluster, [u32; 3]) {
    let cluster = TestCluster::new(3);
    cluster.create_topic(TOPIC, TopicConfig::new().replication_factor(3));
    cluster.run_for(SECOND);
    let leader = cluster.leader(TOPIC, 0);
    let followers = cluster.followers(TOPIC, 0);
    (cluster, [leader, followers[0], followers[1]])
}

/// Returns a builder for a producer that puts each record in its own batch.
fn unbatched(cluster: &TestCluster, node: u32) -> ProducerBuilder {
    cluster.log(node).producer().batch_size(1)
}

fn send(producer: &Producer, value: &str) -> Delivery {
    producer.send(TOPIC, Record::new(value)).unwrap()
}

/// Sends each character as a record.
fn send_each(producer: &Producer, values: &str) -> Vec<Delivery> {
    values.chars().map(|value| send(producer, &value.to_string())).collect()
}

fn offsets(deliveries: Vec<Delivery>) -> Vec<u64> {
    deliveries.into_iter().map(|delivery| delivery.wait().unwrap().offset.0).collect()
}

/// Sends each character as a record, and returns the acknowledged offsets.
fn produce(producer: &Producer, values: &str) -> Vec<u64> {
    offsets(send_each(producer, values))
}

/// Runs the cluster for [`MOMENT`], and returns the concatenated values in each node's replica.
fn replica_values<const N: usize>(cluster: &TestCluster, nodes: [u32; N]) -> [String; N] {
    cluster.run_for(MOMENT);
    nodes.map(|node| cluster.values(node, TOPIC, 0).concat())
}

#[track_caller]
fn wait_for_replica_values(cluster: &TestCluster, nodes: &[u32], expected: &str) {
    let matches = |node: &u32| cluster.values(*node, TOPIC, 0).concat() == expected;
    cluster.run_until(&format!("the log is {expected}"), || nodes.iter().all(matches));
}

/// Expects a delivery timeout, and returns its `is_outcome_unknown` and `cause`.
#[track_caller]
fn expect_timeout(delivery: Delivery) -> (bool, Error) {
    match delivery.wait() {
        Err(Error::TimedOut { reason: TimeoutReason::Delivery { is_outcome_unknown, cause, .. }, .. }) => {
            (is_outcome_unknown, (*cause).clone())
        }
        other => panic!("expected a delivery timeout, got {other:?}"),
    }
}

#[test]
fn produces_from_leader_follower_and_client_only_node() {
    let (cluster, nodes @ [leader, follower, _]) = start();
    let mut next = 0;
    for node in [leader, follower, 0] {
        for acks in [Acks::None, Acks::Leader, Acks::All] {
            for idempotent in [false, true] {
                let producer = unbatched(&cluster, node).acks(acks).idempotent(idempotent).open().unwrap();
                assert_eq!(produce(&producer, "abcdefgh"), (next..next + 8).collect::<Vec<_>>());
                producer.close().unwrap();
                next += 8;
            }
        }
    }
    wait_for_replica_values(&cluster, &nodes, &"abcdefgh".repeat(18));
}

#[test]
fn acks_leader_loses_the_unreplicated_tail() {
    let (cluster, nodes @ [first, second, third]) = start();
    let producer = unbatched(&cluster, 0).acks(Acks::Leader).open().unwrap();
    produce(&producer, "abc");
    assert_eq!(replica_values(&cluster, nodes), ["abc", "abc", "abc"]);

    cluster.block(first, second);
    cluster.block(first, third);
    assert_eq!(produce(&producer, "d"), [3]);
    assert_eq!(replica_values(&cluster, nodes), ["abcd", "abc", "abc"]);

    cluster.unblock(first, second);
    wait_for_replica_values(&cluster, &[second], "abcd");
    cluster.block(first, second);
    assert_eq!(produce(&producer, "e"), [4]);
    assert_eq!(replica_values(&cluster, nodes), ["abcde", "abcd", "abc"]);

    cluster.kill(first);
    assert_eq!(cluster.wait_for_new_leader(TOPIC, 0, first), second);
    wait_for_replica_values(&cluster, &[second, third], "abcd");

    cluster.heal();
    cluster.restart(first);
    wait_for_replica_values(&cluster, &nodes, "abcd");
    assert_eq!(produce(&producer, "fgh"), [4, 5, 6], "the producer should recover from the sequence gap");
    wait_for_replica_values(&cluster, &nodes, "abcdfgh");
}

#[test]
fn acks_all_retry_is_stored_once_whether_or_not_the_new_leader_has_it() {
    for successor_has_record in [true, false] {
        let (cluster, nodes @ [leader, successor, other]) = start();
        let (ahead, behind) = if successor_has_record { (successor, other) } else { (other, successor) };
        let producer = unbatched(&cluster, 0).open().unwrap();
        assert_eq!(produce(&producer, "abcd"), [0, 1, 2, 3]);
        assert_eq!(nodes.map(|node| cluster.values(node, TOPIC, 0).len()), [4; 3]);

        cluster.block(leader, behind);
        let delivery = send(&producer, "e");
        assert_eq!(replica_values(&cluster, [leader, ahead, behind]), ["abcde", "abcde", "abcd"]);
        assert_eq!(cluster.log(leader).partition((TOPIC, 0)).unwrap().high_watermark().0, 4);

        cluster.kill(leader);
        cluster.block(successor, other);
        assert_eq!(cluster.wait_for_new_leader(TOPIC, 0, leader), successor);
        cluster.run_for(SECOND);
        assert_eq!(replica_values(&cluster, [successor]), ["abcde"]);
        assert!(delivery.try_wait().is_none(), "the retry is not committed yet");

        cluster.heal();
        assert_eq!(delivery.wait().unwrap().offset.0, 4);
        assert_eq!(produce(&producer, "f"), [5]);
        cluster.restart(leader);
        wait_for_replica_values(&cluster, &nodes, "abcdef");
    }
}

#[test]
fn acks_all_is_rejected_with_two_nodes_down() {
    let (cluster, [leader, second, third]) = start();
    cluster.kill(second);
    cluster.kill(third);
    cluster.run_until("the ISR shrinks", || cluster.isr(TOPIC, 0) == [leader]);
    cluster.run_for(MOMENT);
    for node in [leader, 0] {
        let producer = unbatched(&cluster, node).delivery_timeout(SECOND).open().unwrap();
        let failure = expect_timeout(send(&producer, "x"));
        assert!(matches!(failure, (false, Error::NotEnoughReplicas { in_sync: 1, required: 2, .. })), "{failure:?}");
    }
    assert_eq!(replica_values(&cluster, [leader]), [""]);
    assert_eq!(produce(&unbatched(&cluster, 0).acks(Acks::Leader).open().unwrap(), "a"), [0]);

    // `NotEnoughReplicas` means that nothing was written, so the batch is retried even without idempotence.
    let deliveries = send_each(&unbatched(&cluster, 0).idempotent(false).open().unwrap(), "bc");
    cluster.run_for(SECOND);
    cluster.restart(second);
    assert_eq!(offsets(deliveries), [1, 2]);
}

#[test]
fn stalled_high_watermark_blocks_acknowledgements_and_limits_batches_in_flight() {
    for is_local in [true, false] {
        let (cluster, [leader, follower, _]) = start();
        let mut producer = unbatched(&cluster, if is_local { leader } else { 0 }).open().unwrap();
        // The producer has only one batch in flight until its first acknowledgement, and up to five afterwards.
        // `appended` is what the leader holds while the follower is paused.
        for (values, appended) in [("abc", "a"), ("defghij", "abcdefgh")] {
            cluster.pause(follower);
            let deliveries = send_each(&producer, values);
            assert_eq!(cluster.values(leader, TOPIC, 0).concat() == appended, is_local, "only local sends append now");
            cluster.run_for(SECOND);
            cluster.log(leader).partition((TOPIC, 0)).unwrap().sync().unwrap();
            assert_eq!(replica_values(&cluster, [leader]), [appended]);
            assert!(deliveries.iter().all(|delivery| delivery.try_wait().is_none()));
            cluster.resume(follower);
            producer.flush().unwrap();
            assert!(deliveries.iter().all(|delivery| matches!(delivery.try_wait(), Some(Ok(_)))));
        }
    }
}

#[test]
fn deposed_local_leader_resends_to_its_successor() {
    let (cluster, nodes @ [leader, ..]) = start();
    let producer = unbatched(&cluster, leader).open().unwrap();
    produce(&producer, "a");
    cluster.isolate(leader);
    let deliveries = send_each(&producer, "bcdefgh");
    cluster.wait_for_new_leader(TOPIC, 0, leader);
    produce(&unbatched(&cluster, 0).open().unwrap(), "1234567");
    cluster.heal();
    assert_eq!(offsets(deliveries), (8..15).collect::<Vec<_>>());
    wait_for_replica_values(&cluster, &nodes, "a1234567bcdefgh");
}

#[test]
fn lossy_network_with_failovers_keeps_order_without_duplicates() {
    for seed in (0..6).step_by(fault_stride()) {
        let cluster = TestCluster::builder(3).seed(seed).faults(Faults::LOSSY).start();
        cluster.create_topic(TOPIC, TopicConfig::new().partitions(3).replication_factor(3));
        let mut producer = unbatched(&cluster, u32::from(seed % 2 == 0)).open().unwrap();
        let mut deliveries = Vec::new();
        for victim in [2, 1, 3] {
            for step in 0..60 {
                let value = (deliveries.len() / 3).to_string();
                deliveries.push(producer.send(TOPIC, Record::new(&value).partition(step % 3)).unwrap());
                cluster.run_for(Duration::from_millis(10));
                match (step, victim) {
                    (40, 1) => cluster.isolate(victim),
                    (40, _) => cluster.kill(victim),
                    _ => {}
                }
            }
            cluster.run_for(11 * SECOND);
            if victim == 1 {
                cluster.heal();
            } else {
                cluster.restart(victim);
            }
            cluster.run_until("the node rejoins", || (0..3).all(|index| cluster.isr(TOPIC, index).len() == 3));
        }
        producer.flush().unwrap();
        assert_eq!(offsets(deliveries), (0..180).map(|index| index / 3).collect::<Vec<_>>(), "seed {seed}");
        let expected: Vec<_> = (0..60).map(|value| value.to_string()).collect();
        for partition in 0..3 {
            assert_eq!(cluster.values(cluster.leader(TOPIC, partition), TOPIC, partition), expected, "seed {seed}");
        }
    }
}

#[test]
fn unknown_outcome_is_not_retried_without_idempotence() {
    let (cluster, [leader, successor, _]) = start();
    let producer = unbatched(&cluster, 0).idempotent(false).open().unwrap();
    produce(&producer, "a");
    cluster.block(leader, 0);
    let unknown = send(&producer, "b");
    let queued = send(&producer, "c");
    assert_eq!(replica_values(&cluster, [successor]), ["ab"]);
    cluster.kill(leader);
    assert!(matches!(unknown.wait(), Err(Error::DeliveryUnknown { .. })));
    queued.wait().unwrap();
    assert_eq!(replica_values(&cluster, [successor]), ["abc"]);
}

#[test]
fn batch_with_unknown_outcome_is_not_resent_with_a_new_sequence_number() {
    let (cluster, [leader, successor, other]) = start();
    let producer = unbatched(&cluster, 0).acks(Acks::Leader).open().unwrap();
    produce(&producer, "a");
    cluster.run_for(MOMENT);
    cluster.block(leader, successor);
    cluster.block(leader, other);
    produce(&producer, "b");
    cluster.kill(leader);
    let mut in_flight = send_each(&producer, "cdefghi");
    assert_eq!(offsets(in_flight.split_off(5)), [1, 2]);
    assert!(in_flight.into_iter().all(|delivery| matches!(delivery.wait(), Err(Error::DeliveryUnknown { .. }))));
    assert_eq!(replica_values(&cluster, [successor]), ["ahi"]);
}

#[test]
fn retries_are_recognized_after_a_clean_restart_of_the_only_replica() {
    let cluster = TestCluster::new(2);
    cluster.create_topic(TOPIC, TopicConfig::new().replication_factor(1));
    let leader = cluster.leader(TOPIC, 0);
    // The data nodes are 1 and 2, so this is the one that is not the leader.
    let client = 3 - leader;
    let producer = unbatched(&cluster, client).open().unwrap();
    produce(&producer, "a");
    cluster.block(leader, client);
    let in_flight = send_each(&producer, "bcdef");
    cluster.run_for(SECOND);
    // A producer snapshot has only the last batch of each producer, so the leader must find the others in its log.
    cluster.stop(leader);
    cluster.heal();
    cluster.restart(leader);
    assert_eq!(produce(&producer, "g"), [6]);
    assert_eq!(offsets(in_flight), [1, 2, 3, 4, 5]);
    assert_eq!(replica_values(&cluster, [leader]), ["abcdefg"]);
}

#[test]
fn timeouts_of_different_calls_match_one_pattern() {
    let (cluster, [leader, follower, _]) = start();
    let log = cluster.log(follower);
    let mut producer = unbatched(&cluster, follower).delivery_timeout(SECOND).open().unwrap();
    produce(&producer, "a");
    let mut reader = log.reader().topics([TOPIC]).open().unwrap();
    assert_eq!(reader.poll(SECOND).unwrap().len(), 1);
    cluster.power_loss(0);
    cluster.power_loss(leader);

    let errors = [
        send(&producer, "b").wait().unwrap_err(),
        reader.poll_to((TOPIC, 0), Offset(2), MOMENT).unwrap_err(),
        log.cluster().unwrap().wait_for_nodes(5, MOMENT).unwrap_err(),
        log.create_topic("other", TopicConfig::new()).unwrap_err(),
    ];
    for error in errors {
        assert!(error.is_timeout(), "{error:?}");
        assert!(matches!(&error, Error::TimedOut { reason, .. } if reason.may_have_taken_effect()), "{error:?}");
    }
    assert!(producer.flush().unwrap_err().is_timeout());
}

#[test]
fn expired_batch_is_never_appended_after_a_later_batch() {
    for (idempotent, was_written) in [(true, true), (true, false), (false, true), (false, false)] {
        let (cluster, [leader, ..]) = start();
        let mut producer = unbatched(&cluster, 0).idempotent(idempotent).delivery_timeout(SECOND).open().unwrap();
        produce(&producer, "a");
        if was_written {
            cluster.block(leader, 0);
        } else {
            cluster.block(0, leader);
        }
        let sent_at = cluster.now();
        assert!(matches!(
            expect_timeout(send(&producer, "b")),
            (true, Error::TimedOut { reason: TimeoutReason::Request { .. }, .. })
        ));
        assert_eq!(cluster.now().since(sent_at), SECOND);
        assert!(producer.flush().unwrap_err().to_string().contains("its outcome is unknown"));
        cluster.heal();
        produce(&producer, "c");
        cluster.run_for(SECOND);
        assert_eq!(replica_values(&cluster, [leader]), [if idempotent && !was_written { "ac" } else { "abc" }]);
    }
}

#[test]
fn delivery_times_out_without_a_leader() {
    let cluster = TestCluster::new(1);
    cluster.create_topic(TOPIC, TopicConfig::new());
    cluster.kill(1);
    cluster.run_until("the partition is offline", || cluster.state(TOPIC, 0).leader.is_none());
    let producer = unbatched(&cluster, 0).open().unwrap();
    let sent_at = cluster.now();
    for delivery in send_each(&producer, "abcdefg") {
        assert!(matches!(expect_timeout(delivery), (false, Error::LeaderNotAvailable { .. })));
    }
    assert_eq!(cluster.now().since(sent_at), 120 * SECOND);
    let invalid = unbatched(&cluster, 0).delivery_timeout(Duration::ZERO).open();
    assert!(matches!(invalid, Err(Error::InvalidConfig { setting: "delivery_timeout", .. })));
}

#[test]
fn memory_is_bounded_while_the_leader_is_down() {
    let (cluster, [leader, ..]) = start();
    let builder = cluster.log(0).producer().batch_size(1000).buffer_memory(10_000);
    let producer = builder.buffer_full_policy(BufferFullPolicy::Block(SECOND)).open().unwrap();
    cluster.kill(leader);
    let value = "v".repeat(100);
    let send_slowly = |_| {
        // This is longer than a batch waits for the batches in flight.
        cluster.run_for(Duration::from_millis(6));
        producer.try_send(TOPIC, Record::new(&value)).ok()
    };
    let deliveries: Vec<_> = (0..200).map_while(send_slowly).collect();
    // The first batch has one record. The next nine stay open past their linger time, and fill up with eight records
    // each.
    assert_eq!(deliveries.len(), 1 + 9 * 8);
    assert!(matches!(producer.send(TOPIC, Record::new(&value)), Err(Error::BufferExhausted { .. })));
    cluster.run_until("all are acknowledged", || deliveries.iter().all(|delivery| delivery.try_wait().is_some()));
    assert_eq!(offsets(deliveries), (0..73).collect::<Vec<_>>());
    assert_eq!(produce(&producer, &"v".repeat(3000)), (73..3073).collect::<Vec<_>>());
}

#[test]
fn open_batch_leaves_in_the_next_round_despite_a_stalled_batch() {
    let (cluster, [leader, follower, _]) = start();
    let producer = cluster.log(leader).producer().open().unwrap();
    produce(&producer, "a");
    cluster.pause(follower);
    let stored_after = |millis| {
        cluster.run_for(Duration::from_millis(millis));
        cluster.values(leader, TOPIC, 0).concat()
    };
    let _ = send(&producer, "b");
    assert_eq!(stored_after(1), "ab");
    let _ = send(&producer, "c");
    assert_eq!(stored_after(13), "ab");
    assert_eq!(stored_after(2), "abc");
}

#[test]
fn deferred_batch_leaves_in_the_next_round_unless_it_is_awaited() {
    const MILLISECOND: Duration = Duration::from_millis(1);
    let latency_millis = |wait: fn(&TestCluster, Delivery)| {
        let (cluster, [leader, ..]) = start();
        cluster.create_topic("fast", TopicConfig::new().partitions(6).replication_factor(1));
        let partition = (0..6).find(|index| cluster.leader("fast", *index) == leader).unwrap();
        // Without idempotence, a batch waits for the previous one of its partition.
        let producer = cluster.log(0).producer().idempotent(false).open().unwrap();
        cluster.set_round_trip(18 * MILLISECOND);
        let send = || producer.send("fast", Record::new("a").partition(partition)).unwrap();
        send().wait().unwrap();
        // This record starts a round, so the following rounds start after 15 and 30 ms.
        let _ = send();
        let started_at = cluster.now();
        cluster.run_for(MILLISECOND);
        let deferred = send();
        cluster.run_for(16 * MILLISECOND);
        wait(&cluster, deferred);
        cluster.now().since(started_at).as_millis()
    };
    let awaited = latency_millis(|_, delivery| assert!(delivery.wait().is_ok()));
    let watched = latency_millis(|cluster, delivery| {
        cluster.run_until("the batch is acknowledged", || delivery.try_wait().is_some());
    });
    assert_eq!([awaited, watched], [18 + 18, 30 + 18]);
}

#[test]
fn only_the_default_batch_size_grows() {
    let value = "v".repeat(5000);
    // The first five batches of 16, 32, 64, 128 and 256 KiB hold 3, 6, 13, 26 and 52 records.
    for (is_default, records_in_flight) in [(true, 100), (false, 15)] {
        let (cluster, [leader, follower, _]) = start();
        // Another producer shows the node that its links are fast.
        let mut other = cluster.log(leader).producer().open().unwrap();
        for _ in 0..400 {
            let _ = send(&other, &value);
        }
        other.flush().unwrap();
        let mut builder = cluster.log(leader).producer();
        if !is_default {
            builder = builder.batch_size(16 << 10);
        }
        let producer = builder.open().unwrap();
        produce(&producer, "a");
        cluster.pause(follower);
        for _ in 0..120 {
            let _ = send(&producer, &value);
        }
        assert_eq!(cluster.values(leader, TOPIC, 0).len(), 401 + records_in_flight);
    }
}

#[test]
fn slow_partition_does_not_delay_others_in_the_same_request() {
    for idempotent in [true, false] {
        let (cluster, [leader, follower, _]) = start();
        cluster.create_topic("fast", TopicConfig::new().partitions(6).replication_factor(1));
        let partition = (0..6).find(|index| cluster.leader("fast", *index) == leader).unwrap();
        let producer = unbatched(&cluster, 0).idempotent(idempotent).open().unwrap();
        cluster.pause(follower);
        let slow = send(&producer, "a");
        let fast = producer.send("fast", Record::new("b").partition(partition)).unwrap();
        for duration in [SECOND / 50, SECOND] {
            cluster.run_for(duration);
            assert!(matches!((slow.try_wait(), fast.try_wait()), (None, Some(Ok(_)))));
        }
        cluster.resume(follower);
        slow.wait().unwrap();
        assert_eq!(replica_values(&cluster, [leader]), ["a"]);
    }
}

#[test]
fn requests_for_a_stalled_partition_do_not_use_up_the_calls_to_its_leader() {
    let (cluster, [leader, follower, _]) = start();
    cluster.create_topic("fast", TopicConfig::new().partitions(6).replication_factor(1));
    let partition = (0..6).find(|index| cluster.leader("fast", *index) == leader).unwrap();
    let producers: Vec<_> = (0..260).map(|_| unbatched(&cluster, 0).open().unwrap()).collect();
    cluster.pause(follower);
    let slow: Vec<_> = producers[1..].iter().map(|producer| send(producer, "a")).collect();
    cluster.run_for(SECOND / 2);
    let fast = producers[0].send("fast", Record::new("b").partition(partition)).unwrap();
    cluster.run_for(SECOND / 50);
    assert!(matches!(fast.try_wait(), Some(Ok(_))));
    cluster.resume(follower);
    assert!(slow.into_iter().all(|delivery| delivery.wait().is_ok()));
    assert_eq!(cluster.values(leader, TOPIC, 0).len(), 259);
}

#[test]
fn topic_deletion_fails_pending_batches() {
    let (cluster, nodes @ [leader, follower, _]) = start();
    let producers = [leader, 0].map(|node| unbatched(&cluster, node).open().unwrap());
    cluster.block(leader, follower);
    let deliveries = producers.each_ref().map(|producer| send_each(producer, "xyz"));
    cluster.run_for(MOMENT);
    cluster.log(0).delete_topic(TOPIC).unwrap();
    cluster.create_topic(TOPIC, TopicConfig::new());
    cluster.heal();
    for (mut producer, deliveries) in producers.into_iter().zip(deliveries) {
        assert!(matches!(producer.flush(), Err(Error::UnknownTopic { .. })));
        assert!(deliveries.into_iter().all(|delivery| matches!(delivery.wait(), Err(Error::UnknownTopic { .. }))));
        produce(&producer, "a");
    }
    wait_for_replica_values(&cluster, &nodes, "aa");
}

#[test]
fn send_follows_topic_changes_made_on_another_node() {
    let cluster = TestCluster::new(2);
    let admin = cluster.log(0);
    let producer = cluster.log(1).producer().open().unwrap();
    assert!(matches!(producer.send(TOPIC, Record::new("a")), Err(Error::UnknownTopic { .. })));
    cluster.pause(1);
    admin.create_topic(TOPIC, TopicConfig::new()).unwrap();
    produce(&producer, "a");
    admin.set_topic_config(TOPIC, TopicConfig::new().max_message_bytes(200)).unwrap();
    admin.increase_partitions_to(TOPIC, 2).unwrap();
    producer.send(TOPIC, Record::new("b").partition(1)).unwrap().wait().unwrap();
    let result = producer.send(TOPIC, Record::new(&"v".repeat(200)).partition(0));
    assert!(matches!(result, Err(Error::BatchTooLarge { limit: 200, .. })));
}

#[cfg(feature = "lz4")]
#[test]
fn compressed_batches_survive_a_failover() {
    let (cluster, [leader, successor, _]) = start();
    let builder = cluster.log(successor).producer().compression(taffrail::types::Compression::Lz4);
    let producer = builder.batch_size(500).open().unwrap();
    let values = "abc".repeat(200);
    produce(&producer, &values);
    cluster.kill(leader);
    produce(&producer, &values);
    assert_eq!(replica_values(&cluster, [successor]), [values.repeat(2)]);
}

#[test]
fn dropped_producer_keeps_sending() {
    let (cluster, [leader, successor, _]) = start();
    let producer = cluster.log(0).producer().linger(3600 * SECOND).open().unwrap();
    cluster.kill(leader);
    let before = cluster.now();
    send_each(&producer, "abc");
    drop(producer);
    assert_eq!(cluster.now(), before);
    wait_for_replica_values(&cluster, &[successor], "abc");
}

#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn closing_the_log_resolves_all_deliveries() {
    for (is_reachable, is_dropped) in [(true, true), (true, false), (false, true), (false, false)] {
        let (cluster, [leader, follower, _]) = start();
        let producer = cluster.log(follower).producer().batch_size(80).linger(3600 * SECOND).open().unwrap();
        if !is_reachable {
            cluster.block(follower, leader);
        }
        let deliveries = send_each(&producer, "abcdefghijklmno");
        let _producer = (!is_dropped).then_some(producer);
        assert_eq!(cluster.log(follower).close().is_ok(), is_reachable);
        for delivery in deliveries {
            let result = delivery.try_wait().unwrap();
            assert!(
                matches!((is_reachable, &result), (true, Ok(_)) | (false, Err(Error::Closed { .. }))),
                "{result:?}"
            );
        }
    }
}

#[test]
fn abort_fails_queued_batches_and_commit_waits_for_them() {
    for is_local in [true, false] {
        let (cluster, [leader, follower, _]) = start();
        let log = cluster.log(if is_local { leader } else { 0 });
        let mut producer = log.transactional_producer("id").batch_size(1).open().unwrap();
        let transaction = producer.begin().unwrap();
        transaction.send(TOPIC, Record::new("x")).unwrap().wait().unwrap();
        cluster.block(leader, follower);
        let aborted = ["x"; 8].map(|value| transaction.send(TOPIC, Record::new(value)).unwrap());
        cluster.run_for(MOMENT);
        drop(transaction);
        assert!(aborted.iter().all(|delivery| matches!(delivery.try_wait(), Some(Err(Error::TransactionAborted)))));
        cluster.heal();

        let transaction = producer.begin().unwrap();
        let committed = ["a"; 8].map(|value| transaction.send(TOPIC, Record::new(value)).unwrap());
        transaction.commit().unwrap();
        assert!(committed.iter().all(|delivery| delivery.try_wait().is_some()));
        assert_eq!(
            offsets(committed.map(Delivery::from).into()),
            (7..15).collect::<Vec<_>>(),
            "six records and a marker should precede them"
        );
    }
}

/// Starts three nodes with background threads, and creates three partitions.
fn start_threaded(clock: &Arc<dyn Clock>) -> [Log; 3] {
    let network = InProcessNetwork::new();
    let config = ClusterConfig::new("test", [NodeId(0)]).offsets_topic_partitions(1).transaction_topic_partitions(1);
    let logs = [0, 1, 2].map(NodeId).map(|id| {
        let storage = MemoryStorage::new(id.0.into());
        let builder = || Log::builder("/log").storage(storage.shared()).clock(Arc::clone(clock));
        if id == NodeId(0) {
            builder().format(id, &config).unwrap();
        }
        builder().cluster(id, config.clone(), network.join(id)).open().unwrap()
    });
    logs[0].cluster().unwrap().wait_for_nodes(3, 60 * SECOND).unwrap();
    logs[0].create_topic(TOPIC, TopicConfig::new().partitions(3)).unwrap();
    logs
}

#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn threads_share_a_producer_while_a_leader_stops() {
    let [log, _second, third] = start_threaded(&(Arc::new(SystemClock) as _));
    let producer = log.producer().batch_size(200).buffer_memory(4000).open().unwrap();
    let run = |partition, midway: &dyn Fn()| {
        let send = |_| producer.send(TOPIC, Record::new("v").partition(partition)).unwrap();
        let mut deliveries: Vec<_> = (0..1000).map(send).collect();
        midway();
        deliveries.extend((0..1000).map(send));
        let offsets = offsets(deliveries);
        assert!(offsets.is_sorted());
        offsets
    };
    std::thread::scope(|scope| {
        let run = &run;
        let third = &third;
        let producer = &producer;
        let threads = [0, 1, 2].map(|partition| {
            let flushing = scope.spawn(move || run(partition, &|| producer.clone().flush().unwrap()));
            [flushing, scope.spawn(move || run(partition, &|| third.clone().close().unwrap()))]
        });
        for pair in threads {
            let mut offsets = pair.map(|thread| thread.join().unwrap()).concat();
            offsets.sort_unstable();
            assert!(offsets.into_iter().eq(0..4000));
        }
    });
}

#[test]
fn stalled_producer_does_not_keep_another_from_finishing_at_close() {
    let (cluster, [leader, client, third]) = start();
    cluster.create_topic("other", TopicConfig::new().partitions(3));
    let partition = (0..3).find(|index| cluster.leader("other", *index) == third).unwrap();
    let stalled = cluster.log(client).producer().linger(Duration::MAX).open().unwrap();
    let healthy = cluster.log(client).producer().linger(Duration::MAX).open().unwrap();
    cluster.block(client, leader);
    let lost = send(&stalled, "a");
    let delivery = healthy.send("other", Record::new("b").partition(partition)).unwrap();
    assert!(matches!(cluster.log(client).close(), Err(Error::FlushIncomplete { .. })));
    assert!(matches!(lost.wait(), Err(Error::Closed { .. })));
    delivery.wait().unwrap();
}

#[test]
fn send_stops_waiting_for_memory_when_its_node_fails() {
    let cluster = TestCluster::new(2);
    let backup = cluster.storage(0).snapshot();
    cluster.create_topic(TOPIC, TopicConfig::new());
    let leader = cluster.leader(TOPIC, 0);
    // The data nodes are 1 and 2, so `3 - leader` is the follower.
    let builder = unbatched(&cluster, 3 - leader).buffer_memory(100);
    let mut producer = builder.buffer_full_policy(BufferFullPolicy::Block(Duration::MAX)).open().unwrap();
    cluster.kill(leader);
    let _ = send(&producer, "a");
    // Restoring the controller from a backup rolls its metadata back. The producer's node detects that and fails.
    cluster.restore(0, backup);
    cluster.restart(0);
    let error = producer.send(TOPIC, Record::new("b")).unwrap_err();
    assert_eq!(error.to_string(), producer.flush().unwrap_err().to_string());
}

#[test]
fn clients_survive_a_failover_with_unlimited_timeouts_and_a_one_record_buffer() {
    let unlimited = |config: ClusterConfig| config.request_timeout(Duration::MAX).api_timeout(Duration::MAX);
    let cluster = TestCluster::builder(3).config(unlimited).start();
    cluster.create_topic(TOPIC, TopicConfig::new().max_message_bytes(6 << 20));
    // The record exceeds the usual size limits of produce requests and fetch responses.
    let log = cluster.log(0);
    let value = "v".repeat(5 << 20);
    let builder = log.transactional_producer("id").delivery_timeout(Duration::MAX).buffer_memory(6 << 20);
    let mut producer = builder.buffer_full_policy(BufferFullPolicy::Block(Duration::MAX)).open().unwrap();
    let mut consumer = log.consumer("group").subscribe([TOPIC]).open().unwrap();
    cluster.kill(cluster.leader(TOPIC, 0));
    let transaction = producer.begin().unwrap();
    for _ in 0..2 {
        transaction.send(TOPIC, Record::new(&value)).unwrap();
    }
    transaction.commit().unwrap();
    for offset in 0..2 {
        assert!(consumer.poll(Duration::MAX).unwrap().iter().map(|record| record.offset().0).eq([offset]));
    }
    consumer.commit().unwrap();
    consumer.close().unwrap();
}

#[test]
fn closing_the_log_under_load_ends_all_calls_and_frees_the_node() {
    let clock: Arc<dyn Clock> = Arc::new(SystemClock);
    let logs = start_threaded(&clock);
    let log = &logs[1];
    let builder = log.producer().batch_size(100).buffer_memory(200).delivery_timeout(Duration::MAX);
    let producer = builder.buffer_full_policy(BufferFullPolicy::Block(Duration::MAX)).open().unwrap();
    let mut transactional = log.transactional_producer("id").open().unwrap();
    let mut consumer = log.consumer("group").subscribe([TOPIC]).open().unwrap();
    let clients: [Box<dyn FnMut() -> taffrail::Result<()> + Send>; 5] = [
        Box::new(|| producer.send(TOPIC, Record::new("a")).map(drop)),
        Box::new(|| producer.send(TOPIC, Record::new("b"))?.wait().map(drop)),
        Box::new(|| producer.send(TOPIC, Record::new("c")).and_then(|_| producer.clone().flush())),
        Box::new(move || consumer.poll(Duration::MAX).and_then(|_| consumer.commit())),
        Box::new(move || {
            let transaction = transactional.begin()?;
            transaction.send(TOPIC, Record::new("d"))?;
            transaction.commit()
        }),
    ];
    std::thread::scope(|scope| {
        let started = clients.map(|mut step| {
            let (sender, receiver) = mpsc::channel();
            scope.spawn(move || {
                sender.send((0..10).try_for_each(|_| step())).unwrap();
                while step().is_ok() {}
            });
            receiver
        });
        let results = started.map(|receiver| receiver.recv().unwrap());
        log.clone().close().unwrap();
        assert!(results.iter().all(Result::is_ok), "{results:?}");
    });
    drop(producer);
    logs.into_iter().rev().for_each(drop);
    assert_eq!(Arc::strong_count(&clock), 1);
}

#[test]
fn delivery_timeout_mentions_the_followers() {
    let (cluster, [leader, follower, _]) = start();
    let producers = [0, leader].map(|node| unbatched(&cluster, node).delivery_timeout(SECOND / 2).open().unwrap());
    cluster.kill(follower);
    for producer in producers {
        let error = send(&producer, "a").wait().unwrap_err();
        assert!(error.to_string().contains("in-sync followers"), "{error}");
    }
}

#[test]
fn timed_out_waits_leave_the_record_in_flight() {
    let (cluster, replicas) = start();
    let mut producer = cluster.log(0).producer().open().unwrap();
    assert_eq!(produce(&producer, "a"), [0]);
    cluster.block(0, replicas[0]);
    let delivery = send(&producer, "b");
    let started = cluster.now();
    assert!(delivery.wait_timeout(MOMENT).is_none());
    assert!(producer.flush_timeout(MOMENT).is_none());
    assert!((2 * MOMENT..SECOND).contains(&cluster.now().since(started)));

    cluster.heal();
    producer.flush_timeout(Duration::MAX).unwrap().unwrap();
    assert_eq!(delivery.wait_timeout(Duration::ZERO).unwrap().unwrap().offset.0, 1);
    wait_for_replica_values(&cluster, &replicas, "ab");
}
