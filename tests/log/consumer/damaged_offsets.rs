//! A coordinator that cannot read its partition returns errors, instead of forgetting what is stored there.

use std::sync::Arc;
use std::time::Duration;

use taffrail::admin::OffsetResetTarget;
use taffrail::clock::ManualClock;
use taffrail::config::{CorruptionPolicy, Retention};
use taffrail::storage::MemoryStorage;
use taffrail::{Consumer, ErrorKind, Log, LogBuilder, Offset, Record, Result, Timestamp, TopicConfig};

use crate::support::bad_blocks::BadBlocks;
use crate::support::cluster::TestCluster;
use crate::support::damage::reboot;

const OFFSETS: &str = "data/__consumer_offsets-0/00000000000000000000.log";
const TRANSACTIONS: &str = "data/__transaction_state-0/00000000000000000000.log";

fn builder(disk: &BadBlocks) -> LogBuilder {
    Log::builder("data").storage(disk.shared()).background_threads(false).disk_reserve_bytes(0).seed(1)
}

/// Writes three records, and returns a member that has committed offset 2.
fn fill(log: &Log) -> Consumer {
    log.create_topic("t", TopicConfig::new()).unwrap();
    let producer = log.producer().open().unwrap();
    for _ in 0..3 {
        producer.send("t", Record::new("v")).unwrap().wait().unwrap();
    }
    let mut consumer = log.consumer("g").subscribe(["t"]).open().unwrap();
    consumer.poll(Duration::from_secs(30)).unwrap();
    consumer.commit_offsets([(("t", 0), Offset(2))]).unwrap();
    consumer
}

/// Returns the storage of a filled log after each way in which it can stop.
fn stopped_logs() -> [(&'static str, MemoryStorage); 4] {
    let storage = MemoryStorage::new(1);
    let log = builder(&BadBlocks::new(storage.shared())).open().unwrap();
    let _member = fill(&log);
    log.transactional_producer("p").open().unwrap();
    let killed = storage.snapshot().kill();
    let rebooted = reboot(&storage.snapshot());
    log.close().unwrap();
    let closed = storage.snapshot();
    // Until the next write, no preallocated zeros follow the batches.
    let _idle = builder(&BadBlocks::new(storage.shared())).open().unwrap();
    [("closed", closed), ("killed", killed), ("rebooted", rebooted), ("killed while idle", storage.snapshot())]
}

fn first_offset(log: &Log) -> Result<Option<u64>> {
    let records = log.consumer("g").subscribe(["t"]).open()?.poll(Duration::ZERO)?;
    Ok(records.iter().next().map(|record| record.offset().0))
}

/// Makes the committed offsets unreadable while the log opens. Once the disk has recovered, `resume` returns the log in
/// which the group must continue.
fn check_passing_read_error(resume: impl Fn(Log, &MemoryStorage) -> Log) {
    for (stop, storage) in stopped_logs() {
        let disk = BadBlocks::new(storage.shared());
        disk.add(OFFSETS, 0..4096);
        let log = builder(&disk).open().unwrap();
        assert_eq!(first_offset(&log).map_err(|error| error.kind()), Err(ErrorKind::Retriable), "{stop}");
        assert_eq!(log.describe_group("g").unwrap_err().kind(), ErrorKind::Retriable, "{stop}");
        assert_eq!(log.lag("g").unwrap_err().kind(), ErrorKind::Retriable, "{stop}");
        disk.clear();
        let log = resume(log, &storage);
        assert_eq!(first_offset(&log).expect(stop), Some(2), "{stop}");
        assert!(log.recovery_problems().is_empty(), "{stop}: {:?}", log.recovery_problems());
        log.backup("backup").expect(stop);
    }
}

#[test]
fn group_continues_at_its_offset_after_a_passing_read_error() {
    check_passing_read_error(|log, _| log);
}

#[test]
fn group_continues_at_its_offset_after_a_passing_read_error_and_a_restart() {
    check_passing_read_error(|log, storage| {
        log.close().unwrap();
        builder(&BadBlocks::new(storage.shared())).open().unwrap()
    });
}

#[test]
fn group_continues_at_its_offset_after_a_passing_read_error_and_a_kill() {
    check_passing_read_error(|_log, storage| builder(&BadBlocks::new(storage.kill().shared())).open().unwrap());
}

#[test]
fn transactional_id_continues_after_a_passing_read_error() {
    for (stop, storage) in stopped_logs() {
        let disk = BadBlocks::new(storage.shared());
        disk.add(TRANSACTIONS, 0..4096);
        let log = builder(&disk).open().unwrap();
        assert_eq!(log.transactional_producer("p").open().unwrap_err().kind(), ErrorKind::Retriable, "{stop}");
        disk.clear();
        assert_eq!(log.transactional_producer("p").open().expect(stop).epoch().0, 1, "{stop}");
    }
}

#[test]
fn lasting_read_error_ends_when_the_loss_is_acknowledged() {
    for (stop, storage) in stopped_logs() {
        let disk = BadBlocks::new(storage.shared());
        disk.add(OFFSETS, 0..4096);
        let log = builder(&disk).open().unwrap();
        let error = first_offset(&log).unwrap_err();
        assert!(error.to_string().contains("acknowledge_corruption"), "{stop}: {error}");
        log.partition(("__consumer_offsets", 0)).unwrap().acknowledge_corruption().unwrap();
        assert_eq!(first_offset(&log).expect(stop), Some(0));
    }
}

#[test]
fn corrupt_commit_is_skipped_only_on_request() {
    for (stop, storage) in stopped_logs() {
        let contents = storage.contents(OFFSETS).unwrap();
        // The first commit stores where the group starts.
        let commit_key = contents.windows(6).rposition(|bytes| bytes == b"\0\x01g\0\x01t").unwrap();
        storage.flip_bit(OFFSETS, commit_key as u64, 0).unwrap();
        let tolerant = builder(&BadBlocks::new(storage.snapshot().shared()));
        let tolerant = tolerant.corruption_policy(CorruptionPolicy::Tolerate).open().unwrap();
        assert_eq!(first_offset(&tolerant).expect(stop), Some(0), "{stop}");

        let log = builder(&BadBlocks::new(storage.shared())).open().unwrap();
        assert_eq!(first_offset(&log).map_err(|error| error.kind()), Err(ErrorKind::Corruption), "{stop}");
        log.partition(("__consumer_offsets", 0)).unwrap().acknowledge_corruption().unwrap();
        assert_eq!(first_offset(&log).expect(stop), Some(0), "{stop}");
    }
}

#[test]
fn cluster_keeps_offsets_that_no_replica_can_read_for_a_while() {
    for nodes in [1, 3] {
        let cluster = TestCluster::builder(nodes).config(|config| config.offsets_topic_partitions(1)).start();
        fill(&cluster.log(0)).close().unwrap();
        for id in 1..=nodes {
            cluster.stop(id);
            cluster.bad_blocks(id).add("/log/__consumer_offsets-0/00000000000000000000.log", 0..4096);
        }
        (1..=nodes).for_each(|id| cluster.restart(id));
        let mut consumer = cluster.log(0).consumer("g").assign([("t", 0)]).open().unwrap();
        assert_eq!(consumer.position(("t", 0)).map_err(|error| error.kind()), Err(ErrorKind::Retriable), "{nodes}");
        (1..=nodes).for_each(|id| cluster.bad_blocks(id).clear());
        assert_eq!(consumer.position(("t", 0)).unwrap().offset, Offset(2), "{nodes}");
    }
}

#[test]
fn retention_hold_does_not_believe_the_commit_before_a_skipped_one() {
    for (is_damaged, log_start) in [(false, 1), (true, 0)] {
        let storage = MemoryStorage::new(1);
        let clock = Arc::new(ManualClock::at(Timestamp(1_000_000)));
        let disk = BadBlocks::new(storage.shared());
        let open = || builder(&disk).clock(clock.clone()).corruption_policy(CorruptionPolicy::Tolerate).open().unwrap();
        let log = open();
        let config = TopicConfig::new().partitions(1).retention(Retention::forever().hold_for_groups(["g"], 1 << 30));
        log.create_topic("t", config.set("retention.ms", "1000").unwrap()).unwrap();
        for _ in 0..6 {
            log.producer().open().unwrap().send("t", Record::new("v")).unwrap().wait().unwrap();
            log.partition(("t", 0)).unwrap().roll().unwrap();
        }
        for offset in [5, 1] {
            log.reset_group_offsets("g", "t", OffsetResetTarget::Offset(Offset(offset))).unwrap();
        }
        log.close().unwrap();
        if is_damaged {
            storage.flip_bit(OFFSETS, storage.contents(OFFSETS).unwrap().len() as u64 - 3, 0).unwrap();
        }
        let log = open();
        for _ in 0..4 {
            clock.advance(Duration::from_secs(400));
            log.tick();
        }
        assert_eq!(log.partition(("t", 0)).unwrap().log_start_offset(), Offset(log_start));
    }
}

#[test]
fn offset_beyond_the_end_holds_all_records_whatever_other_groups_have_read() {
    for (second_offset, log_start) in [(6, 3), (1_000, 0)] {
        let clock = Arc::new(ManualClock::at(Timestamp(1_000_000)));
        let log = builder(&BadBlocks::new(MemoryStorage::new(1).shared())).clock(clock.clone()).open().unwrap();
        let retention = Retention::forever().hold_for_groups(["first", "second"], 1 << 30);
        let config = TopicConfig::new().partitions(1).retention(retention);
        log.create_topic("t", config.set("retention.ms", "1000").unwrap()).unwrap();
        for _ in 0..6 {
            log.producer().open().unwrap().send("t", Record::new("v")).unwrap().wait().unwrap();
            log.partition(("t", 0)).unwrap().roll().unwrap();
        }
        for (group, offset) in [("first", 3), ("second", second_offset)] {
            let mut consumer = log.consumer(group).assign([("t", 0)]).open().unwrap();
            consumer.commit_offsets([(("t", 0), Offset(offset))]).unwrap();
        }
        for _ in 0..4 {
            clock.advance(Duration::from_secs(400));
            log.tick();
        }
        assert_eq!(log.partition(("t", 0)).unwrap().log_start_offset(), Offset(log_start));
    }
}
