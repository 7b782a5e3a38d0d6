//! Tests for deleting and recreating topics, including crashes during either operation.
//!
//! `storage.kill()` simulates a process crash, and `storage.crash(seed)` a power loss. Both return the storage as the
//! next process finds it.

use std::sync::Arc;
use std::time::Duration;

use taffrail::clock::{Clock, ManualClock};
use taffrail::config::Durability;
use taffrail::storage::{Fault, MemoryStorage, OperationKind};
use taffrail::types::TopicId;
use taffrail::{Acks, Error, Log, Offset, Record, Timestamp, TopicConfig};

use crate::support::clients::{ClientFixture, Mode, local_and_remote};
use crate::support::{fault_stride, sample};

// Each of these tests runs twice: on a standalone log (local), and as a client of a simulated cluster (remote).
local_and_remote!(
    no_op_admin_calls_complete,
    recreated_topic_has_no_committed_offsets,
    commit_for_unknown_topic_is_rejected
);

fn open(storage: &MemoryStorage, clock: &Arc<ManualClock>) -> Log {
    let clock: Arc<dyn Clock> = Arc::clone(clock) as _;
    let builder = Log::builder("data").storage(storage.shared()).clock(clock);
    builder.background_threads(false).seed(1).open().unwrap()
}

/// Sends `count` records to `orders`, and asserts that their offsets start at 0.
fn send(log: &Log, count: u64) {
    let producer = log.producer().acks(Acks::All).open().unwrap();
    for offset in 0..count {
        let delivery = producer.send("orders", Record::new(&offset.to_string())).unwrap();
        assert_eq!(delivery.wait().unwrap().offset, Offset(offset));
    }
}

/// A command that writes nothing to the metadata log must still get a response.
fn no_op_admin_calls_complete(mode: Mode) {
    let fixture = ClientFixture::new(mode);
    let log = &fixture.log;
    let config = || TopicConfig::new().partitions(2);
    let id = log.create_topic("orders", config()).unwrap();
    assert!(matches!(log.create_topic("orders", config()), Err(Error::TopicExists { .. })));
    assert!(!log.ensure_topic("orders", config()).unwrap().created);
    assert!(matches!(log.ensure_topic("orders", config().partitions(3)), Err(Error::InvalidPartitions { .. })));
    assert!(matches!(log.delete_topic("bills"), Err(Error::UnknownTopic { .. })));
    log.set_topic_config("orders", config()).unwrap();
    assert_eq!(log.describe_topic("orders").unwrap().id, id);
}

/// After a crash, a recreated topic must not inherit the deleted topic's log start offset from a stale checkpoint.
#[test]
fn recreated_topic_keeps_records_after_crash() {
    for durability in [Durability::Sync, Durability::Os] {
        let clock = Arc::new(ManualClock::at(Timestamp(0)));
        let storage = MemoryStorage::new(1);
        let log = open(&storage, &clock);
        let config = TopicConfig::new().durability(durability);
        log.create_topic("orders", config.clone()).unwrap();
        send(&log, 20);
        let start = log.delete_records(("orders", 0), Offset(16));
        assert_eq!(start.unwrap(), Offset(16));
        clock.advance(Duration::from_secs(10));
        log.tick();

        log.delete_topic("orders").unwrap();
        log.create_topic("orders", config).unwrap();
        send(&log, 8);
        let survivor = storage.kill();
        drop(log);
        let log = open(&survivor, &clock);
        let partition = log.partition(("orders", 0)).unwrap();
        assert_eq!(
            (partition.log_start_offset(), partition.log_end_offset()),
            (Offset(0), Offset(8)),
            "{durability:?}"
        );
    }
}

/// Directories left by an interrupted deletion must not prevent the log from opening. Nor may the log *import* them,
/// that is, adopt them as a new topic.
#[test]
fn interrupted_deletion_resumes_on_open() {
    let clock = Arc::new(ManualClock::at(Timestamp(0)));
    // Returns the storage, whether the deletion succeeded, and the operation count before the deletion.
    let run_deletion = |crash_point: Option<u64>| {
        let storage = MemoryStorage::new(1);
        let log = open(&storage, &clock);
        log.create_topic("orders", TopicConfig::new().partitions(2)).unwrap();
        send(&log, 1);
        let before = storage.operation_count();
        if let Some(crash_point) = crash_point {
            storage.crash_at(before + crash_point);
        }
        let deleted = log.delete_topic("orders");
        (storage, deleted.is_ok(), before)
    };
    let (reference, _, before) = run_deletion(None);
    let mut removed = 0;
    for crash_point in (0..reference.operation_count() - before).step_by(fault_stride()) {
        for seed in 0..4 {
            let survivor = run_deletion(Some(crash_point)).0.crash(seed);
            let log = open(&survivor, &clock);
            let description = log.describe_topic("orders");
            assert!(
                description.as_ref().is_ok_and(|topic| !topic.imported) || log.list_topics().unwrap().is_empty(),
                "{crash_point}: {description:?}"
            );
            let has_files = survivor.paths().iter().any(|path| path.starts_with("data/orders-0"));
            assert_eq!(has_files, description.is_ok(), "crash at operation {crash_point} (seed {seed})");
            removed += u64::from(description.is_err());
        }
    }
    assert!(removed > 0);
}

/// A crashed process may have removed a directory without syncing its parent. If a power loss restored the directory,
/// that directory would conflict with a recreated topic, and the log would fail to open.
#[test]
fn deletion_by_crashed_process_is_made_durable() {
    let clock = Arc::new(ManualClock::at(Timestamp(0)));
    let config = || TopicConfig::new().partitions(2);
    for crash_point in (0..120).step_by(fault_stride()) {
        for seed in sample(0..8) {
            let storage = MemoryStorage::new(1);
            let log = open(&storage, &clock);
            log.create_topic("orders", config()).unwrap();
            storage.fail_from(storage.operation_count() + crash_point, Fault::Io);
            let _ = log.delete_topic("orders");
            let restarted = storage.kill();
            drop(log);
            let log = open(&restarted, &clock);
            let _ = log.delete_topic("orders");
            restarted.crash_at(restarted.operation_count() + crash_point % 40);
            let _ = log.create_topic("orders", config());
            let recovered = open(&restarted.crash(seed), &clock);
            drop(recovered);
        }
    }
}

/// The old topic's committed offsets must be deleted durably before the name is reused. Otherwise consumers would skip
/// the new topic's first records after a crash.
fn recreated_topic_has_no_committed_offsets(mode: Mode) {
    let fixture = ClientFixture::new(mode);
    let log = &fixture.log;
    let config = TopicConfig::new().durability(Durability::Sync);
    log.create_topic("orders", config.clone()).unwrap();
    send(log, 8);
    let mut consumer = log.consumer("billing").assign([("orders", 0)]).open().unwrap();
    consumer.commit_offsets([(("orders", 0), Offset(5))]).unwrap();
    log.delete_topic("orders").unwrap();
    log.create_topic("orders", config).unwrap();
    send(log, 8);

    let fixture = fixture.kill_and_reopen();
    let mut consumer = fixture.log.consumer("billing").assign([("orders", 0)]).open().unwrap();
    assert!(consumer.committed([("orders", 0)]).unwrap().is_empty());
    assert_eq!(fixture.try_poll(&mut consumer).unwrap().iter().count(), 8);
}

/// If the commit were accepted, a topic created later with that name would inherit the offset.
fn commit_for_unknown_topic_is_rejected(mode: Mode) {
    let fixture = ClientFixture::new(mode);
    let log = &fixture.log;
    log.create_topic("bills", TopicConfig::new()).unwrap();
    let mut consumer = log.consumer("billing").assign([("bills", 0)]).open().unwrap();
    let result = consumer.commit_offsets([(("orders", 0), Offset(5))]);
    assert!(matches!(result, Err(Error::UnknownTopic { name, .. }) if name == "orders"));
    log.create_topic("orders", TopicConfig::new()).unwrap();
    assert!(consumer.committed([("orders", 0)]).unwrap().is_empty());
}

/// Returns a log in which the deletion of `orders` was written to the metadata log but failed to sync. The topic has a
/// committed offset.
fn setup_failed_deletion() -> (MemoryStorage, Arc<ManualClock>, Log, TopicId) {
    let clock = Arc::new(ManualClock::at(Timestamp(0)));
    let storage = MemoryStorage::new(1);
    let log = open(&storage, &clock);
    let id = log.create_topic("orders", TopicConfig::new()).unwrap();
    let mut consumer = log.consumer("billing").assign([("orders", 0)]).open().unwrap();
    consumer.commit_offsets([(("orders", 0), Offset(5))]).unwrap();
    storage.fail_when(|operation| {
        let is_metadata_log = operation.path.to_string_lossy().contains("__taffrail_metadata");
        (is_metadata_log && operation.kind == OperationKind::Sync).then_some(Fault::SyncFailure)
    });
    assert!(log.delete_topic("orders").is_err(), "the metadata sync should fail");
    storage.clear_faults();
    (storage, clock, log, id)
}

/// Returns whether `orders` exists with a new topic id. If so, asserts that it has no committed offsets.
fn check_recreated_topic(log: &Log, old_topic_id: TopicId) -> bool {
    let is_recreated = log.describe_topic("orders").is_ok_and(|description| description.id != old_topic_id);
    if is_recreated {
        let consumer = log.consumer("billing").assign([("orders", 0)]).open().unwrap();
        assert!(consumer.committed([("orders", 0)]).unwrap().is_empty(), "the new topic inherited a committed offset");
    }
    is_recreated
}

/// Recreating the topic reloads the metadata log, which commits the deletion although its sync had failed. The new
/// topic must not inherit the old topic's committed offsets, wherever the creation crashes.
#[test]
fn recreated_topic_inherits_no_offsets_after_failed_deletion_and_crash() {
    let mut created = 0;
    for fault_point in (0..).step_by(fault_stride()) {
        let (storage, clock, log, id) = setup_failed_deletion();
        storage.crash_at(storage.operation_count() + fault_point);
        let result = log.create_topic("orders", TopicConfig::new());
        let completed = !storage.has_lost_power();
        let survivor = if completed { storage.kill() } else { storage.crash(fault_point) };
        drop(log);
        let is_created = check_recreated_topic(&open(&survivor, &clock), id);
        assert!(is_created || result.is_err());
        created += usize::from(is_created);
        if completed {
            break;
        }
    }
    assert!(created * fault_stride() > 3, "{created}");
}

/// Like the previous test, but with an I/O error and a retry instead of a crash.
#[test]
fn recreated_topic_inherits_no_offsets_after_failed_deletion_and_io_error() {
    for fault in sample([Fault::SyncFailure, Fault::NoSpace, Fault::Io]) {
        let mut failed = 0;
        for fault_point in 0.. {
            let (storage, clock, log, id) = setup_failed_deletion();
            let operation = storage.operation_count() + fault_point;
            storage.fail_at(operation, fault);
            let completed = log.create_topic("orders", TopicConfig::new()).is_ok();
            failed += usize::from(!completed);
            if completed && storage.operation_count() <= operation {
                break;
            }
            storage.clear_faults();
            let retry = log.create_topic("orders", TopicConfig::new());
            assert!(matches!(retry, Ok(_) | Err(Error::TopicExists { .. })), "{retry:?}");
            assert!(check_recreated_topic(&log, id));
            let survivor = storage.kill();
            drop(log);
            assert!(check_recreated_topic(&open(&survivor, &clock), id));
        }
        assert!(failed > 3, "{failed}");
    }
}
