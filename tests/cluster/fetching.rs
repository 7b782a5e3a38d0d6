//! Fetches and offset lookups from any node. Node 0 holds no replicas.
//!
//! `cluster.block(from, to)` drops the messages that one node sends to another, until `cluster.heal()`.

use std::ops::Range;
use std::time::Duration;

use taffrail::admin::OffsetResetTarget;
use taffrail::config::Durability;
use taffrail::consumer::{OffsetResetPolicy, Position, ReaderBuilder, StartOffset};
use taffrail::record::BatchBuilder;
use taffrail::testkit::{LogTestExt as _, OtherError};
use taffrail::types::{IsolationLevel, LeaderEpoch};
use taffrail::{Error, ErrorKind, Offset, Reader, Record, Timestamp, TopicConfig};

use crate::support::cluster::{Faults, TestCluster, timeout_cause};
use crate::support::consumers::OnePartition as _;

/// Enough for several round trips, but much less than a retry backoff or the time for which a leader lets an empty
/// fetch wait (a long poll).
const SHORT: Duration = Duration::from_millis(30);
/// Longer than a failover.
const LONG: Duration = Duration::from_secs(20);

fn cluster_with_topic(nodes: u32, partitions: u32) -> TestCluster {
    let cluster = TestCluster::new(nodes);
    cluster.create_topic("t", TopicConfig::new().partitions(partitions).replication_factor(nodes));
    cluster
}

/// Appends `count` batches of one record to the leader of a partition of `t`, and runs until they are committed.
pub(super) fn append_values(cluster: &TestCluster, partition: u32, count: u64, value: &str) {
    let state = cluster.state("t", partition);
    let log = cluster.log(cluster.leader("t", partition));
    cluster.run_until("the leader knows its role", || {
        log.partition_states("t").unwrap()[partition as usize].leader_epoch >= state.leader_epoch
    });
    let leader = log.raw_partition("t", partition).unwrap();
    for _ in 0..count {
        let mut batch = BatchBuilder::new();
        batch.push(&Record::new(value).timestamp(timestamp_of(leader.log_end_offset().0))).unwrap();
        let _ = leader.append(&mut batch).unwrap();
    }
    cluster.run_until("the records are committed", || leader.high_watermark() == leader.log_end_offset());
}

pub(super) fn append(cluster: &TestCluster, partition: u32, count: u64) {
    append_values(cluster, partition, count, "value");
}

/// Returns the timestamp that `append_values` gives the record at `offset`.
fn timestamp_of(offset: u64) -> Timestamp {
    Timestamp(1_700_000_000_000 + offset.cast_signed())
}

fn reader(cluster: &TestCluster, node: u32) -> ReaderBuilder {
    cluster.log(node).reader().topics(["t"])
}

/// Polls once and returns the record offsets.
fn poll(reader: &mut Reader, timeout: Duration) -> Vec<u64> {
    reader.poll(timeout).unwrap().iter().map(|record| record.offset().0).collect()
}

/// Asserts that the reader returns exactly `offsets` from each partition in `0..partition_count`.
#[track_caller]
fn assert_reads(reader: &mut Reader, partition_count: usize, offsets: Range<u64>) {
    let mut next = vec![offsets.start; partition_count];
    while next.iter().any(|next| *next != offsets.end) {
        let records = reader.poll(LONG).unwrap();
        assert!(!records.is_empty(), "stuck at {next:?}");
        for record in &records {
            assert_eq!(record.offset().0, next[record.partition() as usize]);
            next[record.partition() as usize] += 1;
        }
    }
}

#[test]
fn readers_on_every_node_follow_a_failover() {
    for (seed, faults) in [(0, Faults::NONE), (1, Faults::LOSSY), (2, Faults::LOSSY)] {
        let cluster = TestCluster::builder(3).seed(seed).faults(faults).start();
        cluster.create_topic("t", TopicConfig::new().partitions(3).replication_factor(3));
        let old_leader = cluster.leader("t", 0);
        let nodes = (0..=3).filter(|node| *node != old_leader);
        let mut readers: Vec<_> = nodes.map(|node| reader(&cluster, node).max_bytes(200).open().unwrap()).collect();
        for round in 0..2 {
            (0..3).for_each(|partition| append(&cluster, partition, 10));
            if round == 1 {
                cluster.kill(old_leader);
            }
            for reader in &mut readers {
                assert_reads(reader, 3, round * 10..round * 10 + 10);
            }
        }
    }
}

#[test]
fn local_leader_is_read_without_the_network() {
    let cluster = cluster_with_topic(3, 1);
    append(&cluster, 0, 2);
    let leader = cluster.leader("t", 0);
    cluster.isolate(leader);
    assert_eq!(poll(&mut reader(&cluster, leader).open().unwrap(), Duration::ZERO), [0, 1]);
}

#[test]
fn polls_respect_their_timeouts_while_the_leader_is_down() {
    let cluster = cluster_with_topic(1, 1);
    append(&cluster, 0, 1);
    cluster.kill(1);
    let start = cluster.now();
    let mut reader = reader(&cluster, 0).open().unwrap();
    assert!(reader.try_poll().unwrap().is_empty());
    assert_eq!(cluster.now(), start);
    assert!(poll(&mut reader, LONG).is_empty());
    assert_eq!(cluster.now().since(start), LONG);
    let error = reader.seek_to_end("t").unwrap_err();
    assert!(matches!(timeout_cause(&error), Error::LeaderNotAvailable { .. }), "{error}");
    cluster.restart(1);
    assert_eq!(poll(&mut reader, LONG), [0]);
}

#[test]
fn long_poll_does_not_delay_a_partition_that_becomes_fetchable() {
    let cluster = cluster_with_topic(1, 2);
    append(&cluster, 1, 3);
    let mut reader = reader(&cluster, 0).max_bytes(1).open().unwrap();
    reader.pause(("t", 1)).unwrap();
    assert!(poll(&mut reader, SHORT).is_empty());
    reader.resume(("t", 1)).unwrap();
    (0..3).for_each(|offset| assert_eq!(poll(&mut reader, SHORT), [offset]));
    assert!(poll(&mut reader, SHORT).is_empty());
    reader.seek(("t", 1), Offset(2)).unwrap();
    assert_eq!(poll(&mut reader, SHORT), [2]);
    assert!(poll(&mut reader, SHORT).is_empty());
    append(&cluster, 1, 1);
    assert_eq!(poll(&mut reader, SHORT), [3]);
    cluster.log(1).increase_partitions_to("t", 3).unwrap();
    cluster.run_for(SHORT);
    append(&cluster, 2, 1);
    assert_eq!(poll(&mut reader, SHORT), [0]);
}

#[test]
fn prefetched_records_are_discarded_by_a_seek_or_pause() {
    let cluster = cluster_with_topic(1, 1);
    append(&cluster, 0, 10);
    let mut reader = reader(&cluster, 0).max_bytes(1).open().unwrap();
    assert_eq!(poll(&mut reader, SHORT), [0]);
    cluster.run_for(SHORT);
    assert_eq!(poll(&mut reader, Duration::ZERO), [1]);
    cluster.run_for(SHORT);
    reader.seek(("t", 0), Offset(7)).unwrap();
    assert_eq!(poll(&mut reader, SHORT), [7]);
    cluster.run_for(SHORT);
    reader.pause("t").unwrap();
    assert!(poll(&mut reader, SHORT).is_empty());
    reader.resume("t").unwrap();
    assert_eq!(poll(&mut reader, SHORT), [8]);
}

#[test]
fn prefetching_is_bounded_and_fair() {
    let cluster = cluster_with_topic(1, 16);
    (0..16).for_each(|partition| append_values(&cluster, partition, 2, &"x".repeat(900_000)));
    let mut reader = reader(&cluster, 0).open().unwrap();
    for _ in 0..10 {
        assert_eq!(poll(&mut reader, LONG), [0], "a partition was served twice before the others");
        cluster.run_for(SHORT);
    }
    cluster.isolate(0);
    let buffered = (0..32).take_while(|_| !reader.try_poll().unwrap().is_empty()).count();
    assert!((1..=10).contains(&buffered), "{buffered}");
}

#[test]
fn start_offsets_and_reset_policies_work_on_every_node() {
    let cluster = cluster_with_topic(2, 1);
    append(&cluster, 0, 6);
    cluster.log(cluster.leader("t", 0)).raw_partition("t", 0).unwrap().delete_records(Offset(2)).unwrap();
    cluster.set_faults(Faults::LOSSY);
    for node in 0..=2 {
        let times = [(Timestamp(-1), 2), (timestamp_of(4), 4), (timestamp_of(99), 6)];
        let starts = times.map(|(time, offset)| (StartOffset::Time(time), offset));
        for (start, offset) in starts.into_iter().chain([(StartOffset::Earliest, 2), (StartOffset::Latest, 6)]) {
            let mut reader = reader(&cluster, node).start_offset(start).open().unwrap();
            assert_eq!(reader.position(("t", 0)).unwrap().offset, Offset(offset));
            assert_reads(&mut reader, 1, offset..6);
        }
        for offset in [1, 7] {
            let open = |policy| {
                let mut reader = reader(&cluster, node).offset_reset_policy(policy).open().unwrap();
                reader.seek(("t", 0), Offset(offset)).unwrap();
                reader
            };
            let mut strict = open(OffsetResetPolicy::Error);
            for _ in 0..2 {
                let error = strict.poll(LONG).unwrap_err();
                assert!(matches!(error, Error::OffsetOutOfRange { log_start_offset: Offset(2), .. }), "{error}");
            }
            assert_reads(&mut open(OffsetResetPolicy::Earliest), 1, 2..6);
            let mut latest = open(OffsetResetPolicy::Latest);
            assert!(poll(&mut latest, LONG / 4).is_empty());
            assert_eq!(latest.position(("t", 0)).unwrap().offset, Offset(6));
        }
    }
}

#[test]
fn truncation_is_detected_on_every_node_even_without_the_controller() {
    let cluster = cluster_with_topic(3, 1);
    append(&cluster, 0, 2);
    let old_leader = cluster.leader("t", 0);
    let survivors = cluster.followers("t", 0);
    cluster.kill(old_leader);
    cluster.wait_for_new_leader("t", 0, old_leader);
    append(&cluster, 0, 5);
    cluster.kill(0);
    for node in survivors {
        let mut reader = reader(&cluster, node).offset_reset_policy(OffsetResetPolicy::Earliest).open().unwrap();
        reader.seek(("t", 0), Position::from(Offset(4)).leader_epoch(Some(LeaderEpoch(0)))).unwrap();
        let error = reader.poll(LONG).unwrap_err();
        assert!(matches!(error, Error::LogTruncation { divergent_offset: Offset(2), .. }), "{error}");
    }
}

#[test]
fn replaced_leader_neither_rejects_newer_offsets_nor_returns_its_stale_end_offset() {
    let cluster = TestCluster::builder(4).config(|config| config.api_timeout(LONG / 4)).start();
    cluster.create_topic("t", TopicConfig::new().replication_factor(3));
    append(&cluster, 0, 2);
    let old_leader = cluster.leader("t", 0);
    let client = (1..=4).find(|node| *node != old_leader && !cluster.followers("t", 0).contains(node)).unwrap();
    cluster.isolate(old_leader);
    cluster.isolate(client);
    cluster.unblock(old_leader, client);
    cluster.unblock(client, old_leader);
    cluster.wait_for_new_leader("t", 0, old_leader);
    append(&cluster, 0, 3);

    let mut readers = Vec::new();
    for node in [old_leader, client] {
        for leader_epoch in [None, Some(cluster.state("t", 0).leader_epoch)] {
            let mut reader = reader(&cluster, node).open().unwrap();
            reader.seek(("t", 0), Position::from(Offset(4)).leader_epoch(leader_epoch)).unwrap();
            assert!(poll(&mut reader, LONG / 4).is_empty());
            assert_eq!(reader.seek_to_end("t").unwrap_err().kind(), ErrorKind::Retriable);
            readers.push(reader);
        }
    }
    cluster.heal();
    for reader in &mut readers {
        assert_eq!(poll(reader, LONG), [4]);
    }
}

#[test]
fn new_leader_with_a_lagging_high_watermark_does_not_move_readers_back() {
    let cluster = TestCluster::builder(3).config(|config| config.api_timeout(LONG / 4)).start();
    cluster.create_topic("t", TopicConfig::new().durability(Durability::Auto).replication_factor(3));
    let old_leader = cluster.leader("t", 0);
    let followers = cluster.followers("t", 0);
    let partition = |node| cluster.log(node).raw_partition("t", 0).unwrap();
    let mut batch = BatchBuilder::new();
    batch.push(&Record::new("value")).unwrap();
    let _ = partition(old_leader).append(&mut batch).unwrap();
    cluster.run_until("the successor has the record", || partition(followers[0]).log_end_offset() == Offset(1));
    cluster.block(old_leader, followers[0]);
    cluster.block(followers[1], followers[0]);
    let mut reader = reader(&cluster, 0).open().unwrap();
    assert_eq!(poll(&mut reader, LONG), [0]);

    cluster.kill(old_leader);
    assert_eq!(cluster.wait_for_new_leader("t", 0, old_leader), followers[0]);
    assert!(poll(&mut reader, LONG / 4).is_empty());
    assert_eq!(partition(followers[0]).high_watermark(), Offset(0));
    let error = reader.seek_to_end("t").unwrap_err();
    assert!(matches!(timeout_cause(&error), Error::Other(OtherError::OffsetNotAvailable { .. })), "{error}");
    cluster.heal();
    reader.seek_to_end("t").unwrap();
    assert_eq!(reader.position(("t", 0)).unwrap().offset, Offset(1));
}

#[test]
fn only_the_readers_own_metadata_decides_that_a_topic_is_deleted() {
    let cluster = TestCluster::new(2);
    cluster.block(0, 1);
    cluster.create_topic("t", TopicConfig::new().partitions(2).replication_factor(1));
    let mut reader = reader(&cluster, 2).open().unwrap();
    assert!(poll(&mut reader, LONG / 10).is_empty());
    cluster.heal();
    cluster.run_for(LONG / 10);
    (0..2).for_each(|partition| append(&cluster, partition, 1));
    assert_reads(&mut reader, 2, 0..1);
    cluster.log(0).delete_topic("t").unwrap();
    assert!(matches!(reader.poll(LONG), Err(Error::UnknownTopic { .. })));
}

#[test]
fn isolation_level_applies_to_fetches_and_lookups_on_every_node() {
    let cluster = cluster_with_topic(3, 1);
    let mut producer = cluster.log(0).transactional_producer("id").open().unwrap();
    let large = "x".repeat(300_000);
    for _ in 0..3 {
        let transaction = producer.begin().unwrap();
        transaction.send("t", Record::new(&large).timestamp(timestamp_of(0))).unwrap().wait().unwrap();
        transaction.abort().unwrap();
    }
    cluster.run_for(LONG / 20);
    append(&cluster, 0, 1);
    let transaction = producer.begin().unwrap();
    let later = timestamp_of(100_000);
    for timestamp in [timestamp_of(7), later] {
        transaction.send("t", Record::new("open").timestamp(timestamp)).unwrap().wait().unwrap();
    }
    let leader = cluster.leader("t", 0);
    for (node, timeout) in [(leader, Duration::ZERO), (0, SHORT), (cluster.followers("t", 0)[0], SHORT)] {
        for (isolation, visible, at_time, end) in [
            (IsolationLevel::ReadCommitted, vec![6], 7, 7),
            (IsolationLevel::ReadUncommitted, vec![0, 2, 4, 6, 7, 8], 8, 9),
        ] {
            let mut reader = reader(&cluster, node).isolation_level(isolation).open().unwrap();
            let polls = std::iter::repeat_with(|| poll(&mut reader, timeout)).take_while(|offsets| !offsets.is_empty());
            assert_eq!(polls.flatten().collect::<Vec<_>>(), visible);
            reader.seek_to_time("t", later).unwrap();
            assert_eq!(reader.position(("t", 0)).unwrap().offset, Offset(at_time));
            reader.seek_to_end("t").unwrap();
            assert_eq!(reader.position(("t", 0)).unwrap().offset, Offset(end));
        }
    }
}

#[cfg(feature = "lz4")]
#[test]
fn decompression_limit_applies_to_fetches_and_lookups_on_every_node() {
    let cluster = cluster_with_topic(1, 1);
    let log = cluster.log(0);
    let producer = log.producer().compression(taffrail::types::Compression::Lz4).open().unwrap();
    producer.send("t", Record::new(&"x".repeat(100_000))).unwrap().wait().unwrap();
    let config = log.describe_topic("t").unwrap().config;
    for node in [0, 1] {
        let mut reader = reader(&cluster, node).open().unwrap();
        log.set_topic_config("t", config.clone().max_decompressed_bytes(50_000)).unwrap();
        cluster.run_for(SHORT);
        assert!(matches!(reader.poll(LONG), Err(Error::DecompressedSizeExceeded { .. })));
        assert!(matches!(reader.seek_to_time("t", Timestamp(0)), Err(Error::DecompressedSizeExceeded { .. })));
        log.set_topic_config("t", config.clone().reset("taffrail.decompressed.bytes.max").unwrap()).unwrap();
        cluster.run_for(SHORT);
        assert_eq!(poll(&mut reader, LONG), [0]);
    }
}

#[test]
fn position_of_a_new_member_resolves_the_latest_offset() {
    let cluster = cluster_with_topic(3, 1);
    append(&cluster, 0, 2);
    cluster.set_faults(Faults::LOSSY);
    let mut consumer = cluster.log(0).consumer("g").subscribe(["t"]).start_offset(StartOffset::Latest).open().unwrap();
    while consumer.assignment().is_empty() {
        assert!(consumer.poll(Duration::from_millis(1)).unwrap().is_empty());
    }
    consumer.position(("t", 0)).unwrap();
    append(&cluster, 0, 1);
    let records = consumer.poll(LONG).unwrap();
    assert_eq!(records.iter().map(|record| record.offset().0).collect::<Vec<_>>(), [2]);
}

#[test]
fn first_poll_returns_records_of_a_local_leader() {
    let cluster = cluster_with_topic(3, 1);
    append(&cluster, 0, 2);
    let log = cluster.log(cluster.leader("t", 0));
    for builder in [log.consumer("assigned").assign([("t", 0)]), log.consumer("subscribed").subscribe(["t"])] {
        assert_eq!(builder.open().unwrap().poll(LONG).unwrap().one_partition().next_offset(), Offset(2));
    }
}

#[test]
fn revocation_discards_prefetched_records() {
    let cluster = cluster_with_topic(3, 1);
    append(&cluster, 0, 50);
    let mut consumer = cluster.log(0).consumer("g").subscribe(["t"]).max_bytes(1).open().unwrap();
    assert_eq!(consumer.poll(LONG).unwrap().one_partition().next_offset(), Offset(1));
    consumer.subscribe(["other"]).unwrap();
    cluster.run_for(LONG / 2);
    assert!(consumer.poll(LONG / 20).unwrap().is_empty());
    consumer.subscribe(["t"]).unwrap();
    assert_eq!(consumer.poll(LONG).unwrap().one_partition().next_offset(), Offset(1));
}

#[test]
fn group_offsets_are_reset_from_a_node_without_replicas_during_a_failover() {
    let cluster = cluster_with_topic(3, 3);
    (0..3).for_each(|partition| append(&cluster, partition, 5));
    cluster.set_faults(Faults::LOSSY);
    let reset = |target, expected| {
        let offsets = cluster.log(0).reset_group_offsets("g", "t", target).unwrap();
        assert_eq!(offsets.iter().map(|(_, offset)| offset.0).collect::<Vec<_>>(), [expected; 3]);
    };
    reset(OffsetResetTarget::Earliest, 0);
    cluster.kill(1);
    reset(OffsetResetTarget::Latest, 5);
    reset(OffsetResetTarget::Time(timestamp_of(2)), 2);
    reset(OffsetResetTarget::Shift(9), 5);
}

/// A node has at most 256 fetches in flight to each leader. The idle readers' long polls reach that limit, but the
/// other reader must still get its record.
#[test]
fn idle_readers_do_not_starve_another_reader() {
    let cluster = cluster_with_topic(1, 1);
    cluster.create_topic("idle", TopicConfig::new());
    append(&cluster, 0, 1);
    let mut idle: Vec<_> = (0..256).map(|_| cluster.log(0).reader().topics(["idle"]).open().unwrap()).collect();
    for _ in 0..3 {
        assert!(idle.iter_mut().all(|reader| poll(reader, Duration::ZERO).is_empty()));
        cluster.run_for(SHORT);
    }
    assert_eq!(poll(&mut reader(&cluster, 0).open().unwrap(), Duration::from_secs(2)), [0]);
}

#[test]
fn traffic_per_record_does_not_depend_on_the_number_of_partitions() {
    let bytes_for_records = |partitions| {
        let cluster = cluster_with_topic(1, partitions);
        let mut reader = reader(&cluster, 0).max_poll_records(1).open().unwrap();
        assert!(poll(&mut reader, LONG / 10).is_empty());
        let before = cluster.bytes_sent();
        for round in 0..10 {
            append(&cluster, 0, 2);
            assert_reads(&mut reader, 1, round * 2..round * 2 + 2);
        }
        cluster.bytes_sent() - before
    };
    let one = bytes_for_records(1);
    let many = bytes_for_records(200);
    // Listing all partitions even once would take more than 6,000 bytes.
    assert!(many < one + 2000, "{many} bytes instead of {one}");
}

#[test]
fn stalled_reader_receives_one_response_and_resumes_after_its_session_is_evicted() {
    let cluster = cluster_with_topic(1, 8);
    let mut reader = reader(&cluster, 0).open().unwrap();
    assert!(poll(&mut reader, SHORT).is_empty());
    let before = cluster.bytes_sent();
    let value = "x".repeat(200_000);
    (0..8).for_each(|partition| append_values(&cluster, partition, 5, &value));
    cluster.run_for(LONG / 10);
    assert!(cluster.bytes_sent() - before < 2 * value.len());
    cluster.run_for(Duration::from_secs(125));
    assert_reads(&mut reader, 8, 0..5);
}

#[test]
fn seeks_pauses_and_restarts_on_a_lossy_network_neither_skip_nor_repeat_records() {
    let cluster = cluster_with_topic(1, 4);
    cluster.set_faults(Faults::LOSSY);
    let mut reader = reader(&cluster, 0).max_bytes(1).open().unwrap();
    for round in 0..24 {
        let partition = round % 4;
        let start = u64::from(round) * 2;
        reader.pause(("t", partition)).unwrap();
        assert!(poll(&mut reader, SHORT * (round % 3)).is_empty());
        append(&cluster, partition, 2);
        assert!(poll(&mut reader, SHORT * (round % 2)).is_empty());
        reader.resume(("t", partition)).unwrap();
        assert_eq!(poll(&mut reader, LONG), [start]);
        reader.seek(("t", partition), Offset(start)).unwrap();
        (1..4).for_each(|other| append(&cluster, (partition + other) % 4, 2));
        if round % 7 == 3 {
            cluster.kill(1);
            cluster.restart(1);
        }
        assert_reads(&mut reader, 4, start..start + 2);
    }
}
