//! Tests for the log cleaner of a `Log`: scheduling, throttling and error reporting.
//!
//! A partition is *uncleanable* if the cleaner skips it because of an error.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use taffrail::clock::ManualClock;
use taffrail::config::{CleanerConfig, CleanupPolicy};
use taffrail::partition::{CompactionStatus, CompactionStopReason};
use taffrail::storage::MemoryStorage;
use taffrail::testkit::LogTestExt as _;
use taffrail::testkit::PartitionTestExt as _;
use taffrail::types::IsolationLevel;
use taffrail::{
    BatchBuilder, Error, Log, LogBuilder, Offset, Partition, PartitionConfig, ReadOptions, Record, Timestamp,
    TopicConfig,
};

use crate::support::compacted::{at_millis, batch_layout, headers, put, read, record_lines};
use crate::support::kafka::{check_content, copy_fixture};
use crate::support::wait_until;

const SECOND: Duration = Duration::from_secs(1);

struct Fixture {
    storage: MemoryStorage,
    clock: Arc<ManualClock>,
}

impl Fixture {
    fn new() -> Self {
        Self { storage: MemoryStorage::new(3), clock: Arc::new(ManualClock::at(Timestamp(1_000_000))) }
    }

    fn builder(&self) -> LogBuilder {
        let clock = Arc::clone(&self.clock) as Arc<_>;
        Log::builder("data").storage(self.storage.shared()).clock(clock).background_threads(false).seed(1)
    }
}

fn compacted_topic(partitions: u32) -> TopicConfig {
    TopicConfig::new().partitions(partitions).cleanup_policy(CleanupPolicy::Compact).segment_bytes(2000)
}

/// Appends `count` records that cycle through `key_count` keys, then rolls the segment so that they can be compacted.
fn fill(partition: &Partition, key_count: u64, count: u64) {
    append(partition, key_count, count);
    partition.roll().unwrap();
}

fn append(partition: &Partition, key_count: u64, count: u64) {
    for n in 0..count {
        let mut batch = BatchBuilder::new();
        let key = format!("key-{}", n % key_count);
        batch.push(&Record::new(&[b'v'; 100]).key(&key).timestamp(Timestamp(1_000_000))).unwrap();
        partition.append(&mut batch).unwrap().wait().unwrap();
    }
}

fn record_count(partition: &Partition) -> u32 {
    headers(partition).iter().map(taffrail::record::BatchHeader::record_count).sum()
}

#[test]
fn dirtiest_partition_is_compacted_first() {
    let fixture = Fixture::new();
    let log = fixture.builder().open().unwrap();
    log.create_topic("a", compacted_topic(2)).unwrap();
    log.create_topic("b", TopicConfig::new()).unwrap();
    let first = log.raw_partition("a", 0).unwrap();
    let second = log.raw_partition("a", 1).unwrap();
    fill(&first, 5, 50);
    log.compact(("a", 0)).unwrap();
    fill(&first, 5, 10);
    fill(&second, 5, 50);
    fill(&log.raw_partition("b", 0).unwrap(), 5, 50);
    assert!(matches!(log.compact(("b", 0)), Err(Error::CleanupPolicyMismatch { .. })));
    let mut order = Vec::new();
    for _ in 0..40 {
        for (index, partition) in [(0, &first), (1, &second)] {
            if record_count(partition) == 5 && !order.contains(&index) {
                order.push(index);
            }
        }
        fixture.clock.advance(SECOND);
        log.tick();
    }
    assert_eq!(order, [1, 0], "partition 1 is fully dirty, partition 0 only two thirds");
    assert_eq!(record_count(&log.raw_partition("b", 0).unwrap()), 50);
    let checkpoint = fixture.storage.contents("data/cleaner-offset-checkpoint").unwrap();
    // A checkpoint file has a version, an entry count, and one "topic partition offset" line per entry.
    assert_eq!(checkpoint.trim_ascii_end(), b"0\n2\na 0 60\na 1 50");
    log.close().unwrap();
    let log = fixture.builder().open().unwrap();
    assert_eq!(record_count(&log.raw_partition("a", 1).unwrap()), 5);
}

/// The map holds 90 keys. It fills up inside a segment, or at the start of one.
#[test]
fn cleaner_continues_after_its_map_is_full() {
    for (segments, records_per_segment) in [(1, 360), (12, 30)] {
        for restarts in [false, true] {
            let fixture = Fixture::new();
            let open = || fixture.builder().cleaner(CleanerConfig::new().dedupe_buffer_size(2400)).open().unwrap();
            let mut log = open();
            log.create_topic("a", compacted_topic(1).segment_bytes(1 << 20)).unwrap();
            let partition = log.raw_partition("a", 0).unwrap();
            for n in 0..segments * records_per_segment {
                put(&partition, &[(Some(&format!("key-{}", n % 120)), Some("value"), 1)]);
                if (n + 1) % records_per_segment == 0 {
                    partition.roll().unwrap();
                }
            }
            if restarts && segments == 1 {
                while !matches!(partition.compact(1).unwrap(), CompactionStatus::Finished(_)) {}
                log.close().unwrap();
                log = open();
            }
            for _ in 0..40 {
                fixture.clock.advance(SECOND);
                log.tick();
            }
            assert_eq!(record_count(&log.raw_partition("a", 0).unwrap()), 120, "{segments} segments");
        }
    }
}

#[test]
fn cleaner_respects_io_rate_limit() {
    // Returns the size of the partition in bytes and the time to compact it in milliseconds.
    let measure = |rate: Option<u64>| {
        let fixture = Fixture::new();
        let cleaner = CleanerConfig::new().max_io_bytes_per_second(rate).io_buffer_size(1000);
        let log = fixture.builder().cleaner(cleaner).open().unwrap();
        log.create_topic("a", compacted_topic(1).segment_bytes(1 << 20)).unwrap();
        let partition = log.raw_partition("a", 0).unwrap();
        fill(&partition, 1000, 4000);
        let bytes = partition.stats().bytes;
        fixture.clock.advance(Duration::from_secs(20));
        let mut millis = 0;
        // Counting the records is slow, so wait for the size to change first.
        while partition.stats().bytes == bytes || record_count(&partition) > 1000 {
            log.tick();
            fixture.clock.advance(Duration::from_millis(50));
            millis += 50;
            assert!(millis < 100_000, "compaction did not finish");
        }
        (bytes, millis)
    };
    let (_, fast) = measure(None);
    let (bytes, slow) = measure(Some(100_000));
    // The cleaner reads the data twice and writes a quarter of it.
    let expected_millis = bytes * 9 / 4 * 1000 / 100_000;
    assert!(fast <= 1000, "{fast} ms");
    assert!(
        (expected_millis * 8 / 10..expected_millis * 13 / 10).contains(&slow),
        "took {slow} ms, expected about {expected_millis} ms"
    );
}

/// The cleaner skips the failed partition until it is reopened, and still compacts the others.
#[test]
fn failed_partition_is_reported_as_uncleanable() {
    let fixture = Fixture::new();
    let log = fixture.builder().open().unwrap();
    log.create_topic("a", compacted_topic(3)).unwrap();
    let partitions = [0, 1, 2].map(|index| log.raw_partition("a", index).unwrap());
    for partition in &partitions {
        fill(partition, 5, 50);
    }
    let path = "data/a-1/00000000000000000000.log";
    fixture.storage.flip_bit(path, 200, 1).unwrap();
    let run = || {
        for _ in 0..40 {
            fixture.clock.advance(SECOND);
            log.tick();
        }
    };
    run();
    let uncleanable = log.describe_topic("a").unwrap().uncleanable;
    let [(1, error)] = &uncleanable[..] else { panic!("{uncleanable:?}") };
    assert!(matches!(error, Error::Corrupt { path: corrupt_path, .. }
            if corrupt_path.ends_with("a-1/00000000000000000000.log")));
    assert_eq!(
        [record_count(&partitions[0]), record_count(&partitions[2])],
        [5, 5],
        "the other partitions must be compacted"
    );
    fixture.storage.flip_bit(path, 200, 1).unwrap();
    assert_eq!(record_count(&partitions[1]), 50);
    run();
    assert_eq!(record_count(&partitions[1]), 50, "the partition must stay uncleanable until it is reopened");
    log.reopen_partition(("a", 1)).unwrap();
    assert!(log.describe_topic("a").unwrap().uncleanable.is_empty());
    partitions[1].roll().unwrap();
    run();
    assert_eq!(record_count(&partitions[1]), 5);
}

/// An error while checking whether a partition needs compaction must not be swallowed.
#[test]
fn failed_eligibility_check_is_reported_as_uncleanable() {
    let fixture = Fixture::new();
    let log = fixture.builder().open().unwrap();
    let config = compacted_topic(2).max_compaction_lag(Some(SECOND));
    log.create_topic("a", config).unwrap();
    let partitions = [0, 1].map(|index| log.raw_partition("a", index).unwrap());
    for partition in &partitions {
        fill(partition, 50, 10);
    }
    log.compact(("a", 0)).unwrap();
    log.compact(("a", 1)).unwrap();
    for partition in &partitions {
        fill(partition, 1, 1);
    }
    // Byte 16 is the magic byte of the first batch.
    fixture.storage.flip_bit("data/a-1/00000000000000000010.log", 16, 1).unwrap();
    for _ in 0..40 {
        fixture.clock.advance(SECOND);
        log.tick();
    }
    let uncleanable = log.describe_topic("a").unwrap().uncleanable;
    let [(1, error)] = &uncleanable[..] else { panic!("{uncleanable:?}") };
    assert!(matches!(error, Error::Corrupt { path, .. } if path.ends_with("a-1/00000000000000000010.log")));
}

/// The checkpoint is only an optimization. If it is unreadable, partitions are compacted from the start.
#[test]
fn unknown_cleaner_checkpoint_version_is_ignored() {
    let fixture = Fixture::new();
    let log = fixture.builder().open().unwrap();
    log.create_topic("a", compacted_topic(1)).unwrap();
    fill(&log.raw_partition("a", 0).unwrap(), 5, 50);
    log.close().unwrap();
    let path = std::path::Path::new("data/cleaner-offset-checkpoint");
    let storage = fixture.storage.shared();
    // The file may not exist.
    let _ = storage.remove(path);
    let file = storage.create(path, 0).unwrap();
    file.write(0, &[std::io::IoSlice::new(b"1\n1\na 0 30 extra field\n")]).unwrap();
    drop(file);
    let log = fixture.builder().open().unwrap();
    log.compact(("a", 0)).unwrap();
    assert_eq!(record_count(&log.raw_partition("a", 0).unwrap()), 5);
    log.close().unwrap();
    assert_eq!(fixture.storage.contents(path).unwrap().trim_ascii_end(), b"0\n1\na 0 50");
}

#[test]
fn deleting_topic_stops_compaction() {
    let fixture = Fixture::new();
    let cleaner = CleanerConfig::new().max_io_bytes_per_second(Some(1000)).io_buffer_size(500);
    let log = fixture.builder().cleaner(cleaner).open().unwrap();
    log.create_topic("a", compacted_topic(1)).unwrap();
    fill(&log.raw_partition("a", 0).unwrap(), 5, 50);
    fixture.clock.advance(Duration::from_secs(20));
    log.tick();
    log.delete_topic("a").unwrap();
    for _ in 0..100 {
        fixture.clock.advance(SECOND);
        log.tick();
    }
    assert!(fixture.storage.paths().iter().all(|path| !path.starts_with("data/a-0")));
    log.create_topic("a", compacted_topic(1)).unwrap();
    log.close().unwrap();
}

#[test]
fn background_compaction_runs_during_appends() {
    let directory = tempfile::tempdir().unwrap();
    let cleaner = CleanerConfig::new().backoff(Duration::from_millis(1));
    let log = Log::builder(directory.path().join("data")).cleaner(cleaner).open().unwrap();
    let config = compacted_topic(1).durability(taffrail::config::Durability::Os).segment_bytes(256 << 10);
    log.create_topic("a", config).unwrap();
    let partition = log.raw_partition("a", 0).unwrap();
    let mut appended = 0_u64;
    let first_offset = || {
        let fetched = partition.try_read(Offset(0), ReadOptions::new()).unwrap();
        fetched.records().next().map_or(0, |record| record.offset().0)
    };
    // Keep appending until the background cleaner has removed records. If the cleaner is slow, stop after 200,000
    // records, which fill many segments, and wait for it below.
    while first_offset() < 10 && appended < 200_000 {
        append(&partition, 10, 100);
        appended += 100;
    }
    wait_until("the cleaner has removed records", || first_offset() >= 10);
    let visible = read(&partition, IsolationLevel::ReadCommitted);
    let latest: BTreeMap<_, _> = visible.iter().map(|(offset, key, _)| (key.clone(), *offset)).collect();
    let expected: Vec<u64> = (appended - 10..appended).collect();
    assert_eq!(
        latest.into_values().collect::<std::collections::BTreeSet<_>>().into_iter().collect::<Vec<_>>(),
        expected
    );
    log.close().unwrap();
}

/// Recompacting a range that Kafka already compacted preserves its records and offsets.
#[test]
fn range_compacted_by_kafka_is_preserved() {
    let directory = tempfile::tempdir().unwrap();
    let path = copy_fixture(directory.path(), /* with_broker_files */ true);
    let config = PartitionConfig::new().segment_bytes(32_768).cleanup_policy(CleanupPolicy::Compact);
    let clock = Arc::new(ManualClock::default());
    let config = config.delete_retention(Duration::from_hours(24));
    let partition = Partition::builder(&path).config(config).clock(clock).open().unwrap();
    check_content(&partition);
    // Kafka compacted the fixture up to offset 167. Pinning an offset keeps the records at or after it from being
    // compacted, so this pin confines compaction to the same range.
    let pin = partition.pin(Offset(167)).unwrap();
    let before = read(&partition, IsolationLevel::ReadCommitted);
    let layout = batch_layout(&partition);
    // This time is before every delete horizon in the fixture.
    let report = partition.compact_all_at(at_millis(1_600_000_000_000)).unwrap();
    assert_eq!((report.stop_reason.clone(), report.records_dropped), (CompactionStopReason::Complete, 0), "{report}");
    assert_eq!(read(&partition, IsolationLevel::ReadCommitted), before);
    let retained: Vec<_> =
        batch_layout(&partition).into_iter().filter(|(.., record_count)| *record_count > 0).collect();
    assert_eq!(retained, layout.into_iter().filter(|(.., record_count)| *record_count > 0).collect::<Vec<_>>());
    // This time is after every delete horizon, so the tombstones are removed.
    let report = partition.compact_all_at(at_millis(1_900_000_000_000)).unwrap();
    let tombstones = before.iter().filter(|(offset, _, value)| *offset < 167 && value.is_none()).count();
    assert_eq!(report.records_dropped, tombstones as u64);
    drop(pin);
    let report = partition.compact_all_at(at_millis(1_900_000_000_000)).unwrap();
    assert!(report.records_dropped > 0 && partition.log_end_offset() == Offset(354), "{report}");
    // The active segment starts at offset 346 and is not compacted.
    let remaining: Vec<_> =
        read(&partition, IsolationLevel::ReadCommitted).into_iter().filter(|record| record.0 < 346).collect();
    let mut latest = BTreeMap::new();
    for (offset, key, value) in before.iter().filter(|(offset, key, _)| *offset < 346 && key.is_some()) {
        latest.insert(key.clone(), (*offset, *offset < 167 && value.is_none()));
    }
    // The previous round removed the tombstones below offset 167.
    latest.retain(|_, (_, is_removed)| !*is_removed);
    let latest: BTreeMap<_, _> = latest.into_iter().map(|(key, (offset, _))| (key, offset)).collect();
    let without_key = before.iter().filter(|(offset, key, _)| *offset < 346 && key.is_none()).map(|record| record.0);
    let mut expected: Vec<u64> = latest.into_values().chain(without_key).collect();
    expected.sort_unstable();
    assert_eq!(remaining.iter().map(|record| record.0).collect::<Vec<_>>(), expected);
    assert!(!record_lines(&partition).is_empty());
}
