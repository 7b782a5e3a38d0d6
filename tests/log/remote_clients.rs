//! Tests the calls with which a service serves its own clients: `Log::fetch`, `Log::commit_offset` and
//! `Log::committed_offset`.

use std::time::Duration;

use taffrail::clock::Clock;
use taffrail::consumer::{CommittedOffset, Position};
use taffrail::partition::ReadLimit;
use taffrail::storage::MemoryStorage;
use taffrail::types::LeaderEpoch;
use taffrail::{Durability, Error, ErrorKind, IsolationLevel, Log, Offset, ReadOptions, Record, Result, TopicConfig};

use crate::support::clients::{ClientFixture, Mode, local_and_remote};

const PARTITION: (&str, u32) = ("t", 0);
const DEFAULTS: ReadOptions = ReadOptions::new();

local_and_remote!(
    fetch_returns_records_up_to_max_bytes,
    fetch_skips_aborted_transactions_and_stops_at_open_ones,
    fetch_at_the_end_waits_for_max_wait,
    fetch_rejects_positions_outside_the_log,
    position_from_an_earlier_topic_is_rejected,
    unknown_partition_and_closed_log_are_reported,
    committed_offset_survives_a_restart_and_is_used_by_consumers,
    commit_is_rejected_while_the_group_has_members,
    invalid_commit_changes_nothing,
);

/// Returns the offsets of the fetched records, and the next offset.
fn fetch(log: &Log, position: impl Into<Position>, options: ReadOptions) -> Result<(Vec<u64>, u64)> {
    let (fetched, next) = log.fetch(PARTITION, position, options)?;
    let offsets: Vec<_> = fetched.iter().map(|record| record.offset().0).collect();
    assert_eq!(fetched.is_empty(), offsets.is_empty());
    assert_eq!(fetched.next_offset(), next.offset);
    Ok((offsets, next.offset.0))
}

fn committed(log: &Log) -> Option<Offset> {
    log.committed_offset("g", PARTITION).unwrap().map(|committed| committed.offset)
}

fn fixture_with_records(mode: Mode, count: usize) -> ClientFixture {
    let fixture = ClientFixture::with_topic(mode, "t", 1);
    fixture.send("t", 0, count);
    fixture
}

fn fetch_returns_records_up_to_max_bytes(mode: Mode) {
    let fixture = fixture_with_records(mode, 3);
    let log = &fixture.log;
    assert_eq!(fetch(log, Offset(0), DEFAULTS).unwrap(), (vec![0, 1, 2], 3));
    assert_eq!(fetch(log, Offset(1), DEFAULTS.max_bytes(0)).unwrap(), (vec![1], 2));
    assert_eq!(fetch(log, Offset(1), DEFAULTS.max_bytes(usize::MAX)).unwrap(), (vec![1, 2], 3));

    let (_, end) = log.fetch(PARTITION, Offset(0), DEFAULTS).unwrap();
    assert!(end.leader_epoch.is_some() && end.topic_id.is_some());
    let (fetched, next) = log.fetch(PARTITION, end, DEFAULTS).unwrap();
    assert!(fetched.is_empty());
    assert_eq!(next, end);
}

fn fetch_skips_aborted_transactions_and_stops_at_open_ones(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "t", 1);
    let log = &fixture.log;
    let mut producer = log.transactional_producer("a").open().unwrap();
    let transaction = producer.begin().unwrap();
    transaction.send("t", Record::new("aborted")).unwrap().wait().unwrap();
    assert_eq!(fetch(log, Offset(0), DEFAULTS).unwrap(), (vec![], 0));
    let uncommitted = DEFAULTS.isolation_level(IsolationLevel::ReadUncommitted);
    assert_eq!(fetch(log, Offset(0), uncommitted).unwrap(), (vec![0], 1));

    transaction.abort().unwrap();
    // The marker becomes visible once it is synced or replicated.
    assert_eq!(fetch(log, Offset(0), DEFAULTS.max_wait(Duration::from_secs(5))).unwrap(), (vec![], 2));
    fixture.send("t", 0, 1);
    assert_eq!(fetch(log, Offset(0), DEFAULTS.max_bytes(1)).unwrap(), (vec![2], 3));
}

fn fetch_at_the_end_waits_for_max_wait(mode: Mode) {
    let fixture = fixture_with_records(mode, 1);
    let max_wait = Duration::from_micros(2_000_500);
    let start = fixture.clock.monotonic();
    assert_eq!(fetch(&fixture.log, Offset(1), DEFAULTS.max_wait(max_wait)).unwrap(), (vec![], 1));
    let elapsed = fixture.clock.monotonic().since(start);
    assert!((max_wait..2 * max_wait).contains(&elapsed), "{elapsed:?}");

    // Nothing flushes this record before the fetch starts to wait.
    let producer = fixture.log.producer().linger(max_wait).open().unwrap();
    let _ = producer.send("t", Record::new("late")).unwrap();
    let start = fixture.clock.monotonic();
    assert_eq!(fetch(&fixture.log, Offset(1), DEFAULTS.max_wait(100 * max_wait)).unwrap(), (vec![1], 2));
    assert!(fixture.clock.monotonic().since(start) < 4 * max_wait);
}

fn fetch_rejects_positions_outside_the_log(mode: Mode) {
    let fixture = fixture_with_records(mode, 3);
    let log = &fixture.log;
    log.delete_records(PARTITION, Offset(1)).unwrap();
    for offset in [Offset(0), Offset(4), Offset::MAX, Offset(u64::MAX)] {
        let error = fetch(log, offset, DEFAULTS).unwrap_err();
        let Error::OffsetOutOfRange { requested, log_start_offset, log_end_offset, .. } = error else {
            panic!("{error}");
        };
        assert_eq!([requested, log_start_offset, log_end_offset], [offset, Offset(1), Offset(3)]);
    }
    let diverged = Position::from(Offset(2)).leader_epoch(Some(LeaderEpoch(i32::MAX)));
    let error = fetch(log, diverged, DEFAULTS).unwrap_err();
    assert!(matches!(error, Error::LogTruncation { .. }), "{error}");
    let error = fetch(log, Offset(1), DEFAULTS.up_to(ReadLimit::LogEnd)).unwrap_err();
    assert!(matches!(error, Error::InvalidConfig { .. }), "{error}");
}

fn position_from_an_earlier_topic_is_rejected(mode: Mode) {
    let fixture = fixture_with_records(mode, 1);
    let log = &fixture.log;
    let (_, position) = log.fetch(PARTITION, Offset(0), DEFAULTS).unwrap();
    log.commit_offset("g", PARTITION, position).unwrap();
    log.delete_topic("t").unwrap();
    fixture.create_topic("t", 1);
    fixture.send("t", 0, 2);

    assert!(matches!(fetch(log, position, DEFAULTS), Err(Error::TopicIdMismatch { .. })));
    assert!(matches!(log.commit_offset("g", PARTITION, position), Err(Error::TopicIdMismatch { .. })));
    assert_eq!(committed(log), None);
}

fn unknown_partition_and_closed_log_are_reported(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "t", 1);
    let log = &fixture.log;
    let errors = |partition: (&str, u32)| {
        [
            log.fetch(partition, Offset(0), DEFAULTS).unwrap_err(),
            log.commit_offset("g", partition, Offset(0)).unwrap_err(),
            log.committed_offset("g", partition).unwrap_err(),
        ]
    };
    for error in errors(("other", 0)) {
        assert!(matches!(error, Error::UnknownTopic { .. }), "{error}");
    }
    for error in errors(("t", 1)) {
        assert!(matches!(error, Error::UnknownPartition { .. }), "{error}");
    }
    log.clone().close().unwrap();
    for error in errors(PARTITION) {
        assert!(matches!(error, Error::Closed { .. }), "{error}");
    }
}

fn committed_offset_survives_a_restart_and_is_used_by_consumers(mode: Mode) {
    let fixture = fixture_with_records(mode, 2);
    assert_eq!(committed(&fixture.log), None);
    let (_, position) = fixture.log.fetch(PARTITION, Offset(0), DEFAULTS.max_bytes(1)).unwrap();
    fixture.log.commit_offset("g", PARTITION, CommittedOffset::from(position).metadata("note")).unwrap();

    let fixture = fixture.crash_and_reopen(1);
    let stored = fixture.log.committed_offset("g", PARTITION).unwrap().unwrap();
    assert_eq!(stored.position(), position);
    assert_eq!(stored.metadata, "note");
    assert_eq!(fixture.log.committed_offset("other", PARTITION).unwrap(), None);
    let mut consumer = fixture.member("t").open().unwrap();
    assert_eq!(fixture.join_and_drain(&mut consumer), [("t-0".to_owned(), 1)]);
}

fn commit_is_rejected_while_the_group_has_members(mode: Mode) {
    let fixture = fixture_with_records(mode, 2);
    let log = &fixture.log;
    let mut consumer = fixture.member("t").open().unwrap();
    fixture.join_and_drain(&mut consumer);
    consumer.commit().unwrap();
    let error = log.commit_offset("g", PARTITION, Offset(1)).unwrap_err();
    assert!(matches!(error, Error::GroupNotEmpty { .. }), "{error}");
    assert_eq!(committed(log), Some(Offset(2)));

    consumer.close().unwrap();
    log.commit_offset("g", PARTITION, Offset(1)).unwrap();
    assert_eq!(committed(log), Some(Offset(1)));
}

fn invalid_commit_changes_nothing(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "t", 1);
    let log = &fixture.log;
    for offset in [CommittedOffset::from(Offset(u64::MAX)), CommittedOffset::from(Offset(0)).metadata("x".repeat(4097))]
    {
        assert_eq!(log.commit_offset("g", PARTITION, offset).unwrap_err().kind(), ErrorKind::NonRetriable);
    }
    assert!(matches!(log.commit_offset("", PARTITION, Offset(0)), Err(Error::InvalidName { .. })));
    assert_eq!(committed(log), None);
}

#[test]
fn async_calls_wait_for_records_and_end_with_their_topic_or_log() {
    let log = Log::builder("data").storage(MemoryStorage::new(1).shared()).open().unwrap();
    for topic in ["t", "deleted"] {
        log.create_topic(topic, TopicConfig::new().durability(Durability::Sync)).unwrap();
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    // Starts a fetch, calls `action` once the fetch waits, and returns the result of the fetch.
    let fetch_during = |topic, offset, action: &dyn Fn()| {
        runtime.block_on(async {
            let mut fetch = Box::pin(log.fetch_async((topic, 0), offset, DEFAULTS.max_wait(Duration::MAX)));
            tokio::time::timeout(Duration::from_millis(20), &mut fetch).await.unwrap_err();
            action();
            tokio::time::timeout(Duration::from_secs(60), fetch).await.unwrap()
        })
    };

    let producer = log.producer().open().unwrap();
    let (_, next) = fetch_during("t", Offset(0), &|| drop(producer.send("t", Record::new("v")).unwrap())).unwrap();
    runtime.block_on(log.commit_offset_async("g", PARTITION, next)).unwrap();
    let stored = runtime.block_on(log.committed_offset_async("g", PARTITION)).unwrap().unwrap();
    assert_eq!(stored.offset, Offset(1));

    let error = fetch_during("deleted", Offset(0), &|| log.delete_topic("deleted").unwrap()).unwrap_err();
    assert!(matches!(error, Error::UnknownTopic { .. }), "{error}");
    let error = fetch_during("t", Offset(1), &|| log.clone().close().unwrap()).unwrap_err();
    assert!(matches!(error, Error::Closed { .. }), "{error}");
}

#[cfg(feature = "slow-tests")]
mod cluster {
    use super::*;
    use crate::support::cluster::TestCluster;

    /// Starts the data nodes 1 to 4, three of which have a replica with two records.
    fn start() -> TestCluster {
        let cluster = TestCluster::builder(4).config(|config| config.api_timeout(Duration::from_secs(15))).start();
        cluster.create_topic("t", TopicConfig::new().replication_factor(3));
        send(&cluster, 2);
        cluster
    }

    fn send(cluster: &TestCluster, count: usize) {
        let producer = cluster.log(0).producer().open().unwrap();
        for _ in 0..count {
            producer.send("t", Record::new("v")).unwrap().wait().unwrap();
        }
    }

    fn node_without_replica(cluster: &TestCluster) -> u32 {
        let replicas = cluster.state("t", 0).replicas;
        (1..=4).find(|node| replicas.iter().all(|replica| replica.0 != *node)).unwrap()
    }

    #[test]
    fn calls_work_on_every_node() {
        let cluster = start();
        for node in 0..=4 {
            let log = cluster.log(node);
            assert_eq!(fetch(&log, Offset(0), DEFAULTS).unwrap(), (vec![0, 1], 2));
            assert_eq!(fetch(&log, Offset(2), DEFAULTS.max_wait(Duration::from_micros(700))).unwrap(), (vec![], 2));
            log.commit_offset("g", PARTITION, Offset(node.into())).unwrap();
            assert_eq!(committed(&cluster.log(4 - node)), Some(Offset(node.into())));
        }
    }

    #[test]
    fn fetch_follows_a_leader_change() {
        let cluster = start();
        let client = cluster.log(node_without_replica(&cluster));
        cluster.kill(cluster.leader("t", 0));
        // The new leader's high watermark does not cover this record at first.
        assert_eq!(fetch(&client, Offset(1), DEFAULTS).unwrap(), (vec![1], 2));
    }

    #[test]
    fn replaced_leader_reports_neither_its_end_nor_an_offset_beyond_it() {
        let cluster = start();
        let old_leader = cluster.leader("t", 0);
        let client = node_without_replica(&cluster);
        cluster.isolate(old_leader);
        cluster.isolate(client);
        cluster.unblock(old_leader, client);
        cluster.unblock(client, old_leader);
        cluster.wait_for_new_leader("t", 0, old_leader);
        send(&cluster, 2);
        let (_, new_end) = cluster.log(0).fetch(PARTITION, Offset(2), DEFAULTS).unwrap();

        for node in [old_leader, client] {
            for position in [Offset(2).into(), Offset(3).into(), new_end] {
                let error = fetch(&cluster.log(node), position, DEFAULTS).unwrap_err();
                assert_eq!(error.kind(), ErrorKind::Retriable, "{error}");
            }
        }
        cluster.heal();
        assert_eq!(fetch(&cluster.log(client), Offset(3), DEFAULTS).unwrap(), (vec![3], 4));
    }

    #[test]
    fn node_with_old_metadata_accepts_a_position_in_a_recreated_topic() {
        let cluster = start();
        let client = node_without_replica(&cluster);
        cluster.isolate(client);
        cluster.log(0).delete_topic("t").unwrap();
        cluster.run_for(Duration::from_secs(10));
        cluster.create_topic("t", TopicConfig::new().replication_factor(3));
        send(&cluster, 2);
        let (_, position) = cluster.log(0).fetch(PARTITION, Offset(0), DEFAULTS.max_bytes(1)).unwrap();
        cluster.heal();
        assert_eq!(fetch(&cluster.log(client), position, DEFAULTS).unwrap(), (vec![1], 2));
    }
}
