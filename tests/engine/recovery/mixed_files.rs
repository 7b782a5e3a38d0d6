//! An older copy of a partition, or of one of its files, is copied over its directory. Records that are then missing
//! must not pass for an offset gap that compaction has left, and newer files must not affect the older records.
//! Nor must the segments that remain when the directory is copied over an older copy.

use std::ops::Range;

use taffrail::config::{CleanupPolicy, CorruptionPolicy, Durability, Ratio};
use taffrail::storage::{Fault, MemoryStorage};
use taffrail::testkit::LogTestExt as _;
use taffrail::testkit::PartitionTestExt as _;
use taffrail::tools::verify::Verifier;
use taffrail::types::IsolationLevel;
use taffrail::{Error, Log, LogBuilder, Offset, ReadOptions, Record, TopicConfig};

use crate::support::counts::{CRASH_OUTCOMES, fault_stride};
use crate::support::damage::Damage;
use crate::support::trees::copy_over;
use crate::support::wal;

fn builder(storage: &MemoryStorage) -> LogBuilder {
    Log::builder("data").storage(storage.shared()).background_threads(false).seed(1)
}

/// Opens a log with a topic that is compacted only on request.
fn create(storage: &MemoryStorage) -> Log {
    let log = builder(storage).open().unwrap();
    let config = TopicConfig::new().cleanup_policy(CleanupPolicy::Compact).min_cleanable_dirty_ratio(Ratio::new(1.0));
    log.create_topic("t", config).unwrap();
    log
}

/// Sends a record for each key.
fn send(log: &Log, keys: Range<u32>) {
    let producer = log.producer().idempotent(false).open().unwrap();
    for key in keys {
        let key = key.to_string();
        producer.send("t", Record::new("value").key(&key)).unwrap().wait().unwrap();
    }
}

fn roll(log: &Log) {
    log.partition(("t", 0)).unwrap().roll().unwrap();
}

fn compact(log: &Log) {
    log.raw_partition("t", 0).unwrap().compact_all_at(wal::far_future()).unwrap();
}

/// Checks that every way to read the log reports the loss of `lost`, before and after the log is opened.
#[track_caller]
fn assert_loss_is_reported(storage: &MemoryStorage, lost: Range<u64>) {
    let lost = Offset(lost.start)..Offset(lost.end);
    for _ in 0..2 {
        let report = Verifier::new("data").storage(storage.shared()).verify().unwrap();
        let offsets = format!("offsets {}..{}", lost.start, lost.end);
        assert!(report.problems.iter().any(|problem| problem.to_string().contains(&offsets)), "{report:?}");
        let read_only = builder(&storage.snapshot()).open_read_only().unwrap();
        read_only.backup("backup").unwrap_err();

        let log = builder(storage).corruption_policy(CorruptionPolicy::Tolerate).open().unwrap();
        let error = wal::offsets(&log.raw_partition("t", 0).unwrap()).unwrap_err();
        assert!(matches!(&error, Error::Corrupt { offsets, .. } if *offsets == lost), "{error:?}");
        assert_eq!(log.recovery_problems().len(), 1);
        log.close().unwrap();
    }
}

#[test]
fn segment_from_an_older_copy_is_reported_as_too_short() {
    for directory in ["/data", "/data/t-0"] {
        for compacts_before_copy in [false, true] {
            for compacts_after_copy in [false, true] {
                let storage = MemoryStorage::new(1);
                let log = create(&storage);
                send(&log, 0..2);
                send(&log, 0..2);
                roll(&log);
                if compacts_before_copy {
                    compact(&log);
                }
                send(&log, 4..6);
                log.close().unwrap();
                let copy = storage.snapshot();

                let log = builder(&storage).open().unwrap();
                send(&log, 6..9);
                roll(&log);
                if compacts_after_copy {
                    compact(&log);
                }
                send(&log, 9..11);
                log.close().unwrap();
                copy_over(&copy, &storage, directory);
                assert_loss_is_reported(&storage, 6..9);
            }
        }
    }
}

#[test]
fn segment_that_remains_of_an_older_copy_is_reported_and_set_aside() {
    // Without a new key in the merged segment, nothing overlaps the remaining one.
    for new_keys in [4..5, 4..4] {
        let storage = MemoryStorage::new(1);
        let log = create(&storage);
        let config = log.describe_topic("t").unwrap().config;
        log.set_topic_config("t", config.set("delete.retention.ms", "0").unwrap()).unwrap();
        send(&log, 0..3);
        roll(&log);
        send(&log, 3..4);
        log.close().unwrap();
        let copy = storage.snapshot();

        let log = builder(&storage).open().unwrap();
        let producer = log.producer().idempotent(false).open().unwrap();
        producer.send("t", Record::tombstone("3")).unwrap().wait().unwrap();
        send(&log, new_keys);
        roll(&log);
        compact(&log);
        compact(&log);
        let expected = offsets_in(&log);
        log.close().unwrap();
        copy_over(&storage, &copy, "/data");

        let mut read_only = builder(&copy.snapshot()).open_read_only().unwrap().partition(("t", 0)).unwrap();
        for problem_count in [1, 0] {
            let problems = Verifier::new("data").storage(copy.shared()).verify().unwrap().problems;
            let log = builder(&copy).open().unwrap();
            assert_eq!(offsets_in(&log), expected);
            assert_eq!((problems.len(), log.recovery_problems().len()), (problem_count, problem_count), "{problems:?}");
            log.close().unwrap();
        }
        assert!(copy.contents("data/t-0/00000000000000000003.log.kept").is_some());
        assert!(read_only.read(ReadOptions::new()).unwrap().records().map(|record| record.offset().0).eq(expected));
    }
}

fn offsets_in(log: &Log) -> Vec<u64> {
    let partition = log.raw_partition("t", 0).unwrap();
    let mut offsets = Vec::new();
    let mut next = Offset(0);
    while next < partition.log_end_offset() {
        let fetched = partition.try_read(next, ReadOptions::new()).unwrap();
        offsets.extend(fetched.records().map(|record| record.offset().0));
        next = fetched.next_offset();
    }
    offsets
}

#[test]
fn truncated_segment_that_remains_of_an_older_copy_is_reported() {
    let storage = MemoryStorage::new(1);
    let partition = wal::open(&storage, wal::config());
    for _ in 0..2 {
        partition.roll().unwrap();
        wal::append(&partition, 1, "old");
        wal::append(&partition, 1, "old");
    }
    partition.close().unwrap();
    let copy = storage.snapshot();
    let partition = wal::open(&storage, wal::config());
    partition.truncate_to(Offset(1), taffrail::partition::TruncateMode::Force).unwrap();
    for _ in 0..3 {
        wal::append(&partition, 1, "new");
    }
    partition.close().unwrap();
    copy_over(&storage, &copy, "/data");
    for is_set_aside in [false, true] {
        let problems = Verifier::new(wal::DIRECTORY).storage(copy.shared()).verify().unwrap().problems;
        let partition = wal::open(&copy, wal::config());
        assert_eq!((problems.is_empty(), partition.recovery().is_intact()), (is_set_aside, is_set_aside));
        assert_eq!(partition.log_end_offset(), Offset(4));
        partition.close().unwrap();
    }
    assert!(copy.paths().iter().any(|path| path.ends_with("00000000000000000002.log.kept")));
}

/// Returns a log whose topic `write_old` has filled, overwritten by a later copy in which the topic was created again.
fn recreated_over_older_copy(write_old: impl Fn(&Log), write_new: impl Fn(&Log)) -> MemoryStorage {
    let storage = MemoryStorage::new(1);
    let log = create(&storage);
    write_old(&log);
    log.close().unwrap();
    let copy = storage.snapshot();
    let log = builder(&storage).seed(2).open().unwrap();
    log.delete_topic("t").unwrap();
    log.create_topic("t", TopicConfig::new()).unwrap();
    write_new(&log);
    log.close().unwrap();
    copy_over(&storage, &copy, "/data");
    copy
}

#[test]
fn segments_of_a_deleted_topic_do_not_replace_the_active_segment() {
    let write_old = |log: &Log| {
        for keys in [0..2, 2..7, 7..9] {
            roll(log);
            send(log, keys);
        }
    };
    let storage = recreated_over_older_copy(write_old, |log| {
        write_in_transaction(log, "new", 6);
        log.delete_records(("t", 0), Offset(4)).unwrap();
    });
    for is_set_aside in [false, true] {
        let problems = Verifier::new("data").storage(storage.shared()).verify().unwrap().problems;
        let log = builder(&storage).open().unwrap();
        assert_eq!(committed_values(&log), ["new", "new"]);
        assert_eq!((problems.is_empty(), log.recovery_problems().is_empty()), (is_set_aside, is_set_aside));
        log.close().unwrap();
    }
}

#[test]
fn short_segment_is_reported_without_the_segment_list_if_the_log_was_never_compacted() {
    let storage = MemoryStorage::new(1);
    let log = create(&storage);
    send(&log, 0..4);
    roll(&log);
    send(&log, 4..6);
    log.close().unwrap();
    Damage::Halve.apply(&storage, "data/t-0/00000000000000000000.log");
    Damage::Delete.apply(&storage, "data/t-0/inventory.taffrail");
    assert_loss_is_reported(&storage, 2..4);
}

#[test]
fn segment_that_continues_a_closed_log_is_kept_and_reported() {
    let write_old = |log: &Log| {
        send(log, 0..2);
        roll(log);
        send(log, 2..3);
    };
    let storage = recreated_over_older_copy(write_old, |log| send(log, 0..2));
    for problem_count in [1, 0] {
        let problems = Verifier::new("data").storage(storage.shared()).verify().unwrap().problems;
        let log = builder(&storage).open().unwrap();
        assert_eq!(offsets_in(&log), [0, 1, 2]);
        assert_eq!((problems.len(), log.recovery_problems().len()), (problem_count, problem_count), "{problems:?}");
        log.close().unwrap();
    }
}

#[test]
fn power_loss_does_not_hide_the_loss_of_a_compacted_segment() {
    for later_rolls in 0..3 {
        let storage = MemoryStorage::new(1);
        let log = create(&storage);
        send(&log, 0..2);
        send(&log, 0..2);
        roll(&log);
        compact(&log);
        for key in 0..later_rolls {
            send(&log, key..key + 1);
            roll(&log);
        }
        for seed in 0..20 {
            let crashed = storage.snapshot().crash(seed);
            Damage::Empty.apply(&crashed, "data/t-0/00000000000000000000.log");
            let log = builder(&crashed).corruption_policy(CorruptionPolicy::Tolerate).open().unwrap();
            let result = wal::offsets(&log.raw_partition("t", 0).unwrap());
            assert!(matches!(result, Err(Error::Corrupt { .. })), "seed {seed}, {later_rolls} rolls: {result:?}");
        }
    }
}

#[test]
fn missing_first_segment_does_not_make_the_others_an_unsynced_tail() {
    const INVENTORY: &str = "data/t-0/inventory.taffrail";
    let storage = MemoryStorage::new(1);
    let log = builder(&storage).open().unwrap();
    log.create_topic("t", TopicConfig::new().durability(Durability::Os)).unwrap();
    let outdated = storage.contents(INVENTORY).unwrap();
    send(&log, 0..1);
    roll(&log);
    send(&log, 1..3);
    log.partition(("t", 0)).unwrap().sync().unwrap();

    let storage = storage.crash(1);
    storage.set_contents(INVENTORY, &outdated).unwrap();
    Damage::Delete.apply(&storage, "data/t-0/00000000000000000000.log");
    assert_loss_is_reported(&storage, 0..1);
}

#[test]
fn original_of_a_merged_segment_is_reported_as_too_short() {
    const PATH: &str = "data/t-0/00000000000000000000.log";
    let storage = MemoryStorage::new(1);
    let log = create(&storage);
    for _ in 0..4 {
        send(&log, 0..2);
    }
    roll(&log);
    let original = storage.contents(PATH).unwrap();
    send(&log, 0..3);
    roll(&log);
    compact(&log);
    send(&log, 3..4);
    log.close().unwrap();
    assert!(storage.contents(PATH).unwrap().len() < original.len());
    storage.set_contents(PATH, &original).unwrap();
    assert_loss_is_reported(&storage, 8..11);
}

/// Writes `count` copies of `value` in a transaction. The value `aborted` is not committed.
fn write_in_transaction(log: &Log, value: &str, count: usize) {
    let mut producer = log.transactional_producer("id").open().unwrap();
    let transaction = producer.begin().unwrap();
    for _ in 0..count {
        transaction.send("t", Record::new(value).key("k")).unwrap().wait().unwrap();
    }
    if value == "aborted" {
        transaction.abort().unwrap();
    } else {
        transaction.commit().unwrap();
    }
    log.partition(("t", 0)).unwrap().sync().unwrap();
}

fn committed_values(log: &Log) -> Vec<String> {
    let mut reader = log.reader().topics(["t"]).isolation_level(IsolationLevel::ReadCommitted).open().unwrap();
    let mut values = Vec::new();
    loop {
        let records = reader.try_poll().unwrap();
        if records.is_empty() {
            return values;
        }
        values.extend(records.iter().map(|record| record.value_str().unwrap().to_owned()));
    }
}

/// Returns a log with an aborted transaction in its first segment, and a committed one in its second.
fn log_with_abort() -> MemoryStorage {
    let storage = MemoryStorage::new(1);
    let log = builder(&storage).open().unwrap();
    log.create_topic("t", TopicConfig::new()).unwrap();
    write_in_transaction(&log, "aborted", 3);
    roll(&log);
    write_in_transaction(&log, "value", 1);
    log.close().unwrap();
    storage
}

/// Checks the log after a kill and after power losses, without the unsynced checksums of its transaction indexes.
fn assert_abort_survives(killed: &MemoryStorage) {
    let restarted = killed.kill();
    let mut outcomes: Vec<_> = (0..CRASH_OUTCOMES.get()).map(|seed| restarted.snapshot().crash(seed)).collect();
    outcomes.push(restarted);
    for storage in outcomes {
        storage.set_contents("data/t-0/aborted.taffrail", &[]).unwrap();
        let log = builder(&storage).open().unwrap();
        let partition = log.raw_partition("t", 0).unwrap();
        // A larger read would include the abort marker, and would not need the index.
        let options = ReadOptions::new().isolation_level(IsolationLevel::ReadCommitted).max_bytes(1);
        let fetched = partition.try_read(partition.log_start_offset(), options).unwrap();
        assert!(fetched.records().all(|record| record.value_str().unwrap() == "value"));
    }
}

#[test]
fn interrupted_rebuild_of_a_transaction_index_exposes_no_aborted_records() {
    const INDEX: &str = "data/t-0/00000000000000000000.txnindex";
    let original = log_with_abort();
    let torn = [&original.contents(INDEX).unwrap()[..], &[0; 20]].concat();
    original.set_contents(INDEX, &torn).unwrap();
    for operation in (0..).step_by(fault_stride()) {
        let storage = original.snapshot();
        storage.kill_at(storage.operation_count() + operation);
        let _log = builder(&storage).open();
        if !storage.is_killed() {
            break;
        }
        assert_abort_survives(&storage);
    }
}

#[test]
fn interrupted_deletion_on_a_full_disk_exposes_no_aborted_records() {
    let original = log_with_abort();
    for operation in 0.. {
        let storage = original.snapshot();
        let log = builder(&storage).open().unwrap();
        storage.fail_when(|operation| {
            let is_checkpoint = operation.path.ends_with("log-start-offset-checkpoint.tmp");
            is_checkpoint.then_some(Fault::NoSpace)
        });
        storage.kill_at(storage.operation_count() + operation);
        let _outcome = log.delete_records(("t", 0), Offset(4));
        if !storage.is_killed() {
            assert_eq!(log.raw_partition("t", 0).unwrap().log_start_offset(), Offset(4));
            break;
        }
        assert_abort_survives(&storage);
    }
}

#[test]
fn transaction_index_of_a_deleted_topic_hides_no_records() {
    // A later abort replaces the checksum of the stale index, which otherwise remains too.
    for aborts_later in [false, true] {
        let write_old = |log: &Log| write_in_transaction(log, "aborted", 1);
        let storage = recreated_over_older_copy(write_old, |log| {
            write_in_transaction(log, "new", 3);
            if aborts_later {
                roll(log);
                write_in_transaction(log, "aborted", 1);
            }
        });
        for is_removed in [false, true] {
            let problems = Verifier::new("data").storage(storage.shared()).verify().unwrap().problems;
            let log = builder(&storage).open().unwrap();
            assert_eq!(committed_values(&log), ["new", "new", "new"]);
            assert_eq!((problems.is_empty(), log.recovery_problems().is_empty()), (is_removed, is_removed));
            log.close().unwrap();
        }
    }
}

#[test]
fn newer_transaction_index_hides_no_later_records() {
    for has_earlier_transaction in [false, true] {
        for aborts_again in [false, true] {
            let storage = MemoryStorage::new(1);
            let log = create(&storage);
            if has_earlier_transaction {
                write_in_transaction(&log, "value", 1);
            } else {
                send(&log, 0..1);
            }
            log.close().unwrap();
            let copy = storage.snapshot();
            let log = builder(&storage).open().unwrap();
            write_in_transaction(&log, "aborted", 3);
            log.close().unwrap();
            copy_over(&copy, &storage, "/data");

            let log = builder(&storage).open().unwrap();
            if aborts_again {
                write_in_transaction(&log, "aborted", 1);
            }
            write_in_transaction(&log, "new", 5);
            assert_eq!(committed_values(&log), ["value", "new", "new", "new", "new", "new"]);
            log.close().unwrap();

            let log = builder(&storage).open().unwrap();
            assert_eq!(committed_values(&log), ["value", "new", "new", "new", "new", "new"]);
            log.close().unwrap();
            assert_eq!(Verifier::new("data").storage(storage.shared()).verify().unwrap().problems, []);
        }
    }
}

#[test]
fn compaction_does_not_hide_missing_records_that_were_never_synced() {
    let storage = MemoryStorage::new(1);
    let log = create(&storage);
    send(&log, 0..4);
    roll(&log);
    send(&log, 4..6);
    roll(&log);
    log.close().unwrap();
    // Without the segment list, recovery cannot tell that these records were synced.
    Damage::Halve.apply(&storage, "data/t-0/00000000000000000000.log");
    Damage::Delete.apply(&storage, "data/t-0/inventory.taffrail");

    let log = builder(&storage).open().unwrap();
    let partition = log.raw_partition("t", 0).unwrap();
    let error = partition.compact_all_at(wal::far_future()).unwrap_err();
    assert!(matches!(&error, Error::Corrupt { offsets, .. } if *offsets == (Offset(2)..Offset(4))), "{error:?}");
    partition.acknowledge_corruption().unwrap();
    compact(&log);
    assert_eq!(wal::offsets(&partition).unwrap(), [0, 1, 4, 5]);
}
