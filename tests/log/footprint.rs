//! Tests that groups and transactions cost a standalone log few files, syncs and bytes.

use std::time::Duration;

use taffrail::consumer::CommittedOffset;
use taffrail::storage::{MemoryStorage, OperationKind};
use taffrail::{Consumer, Log, Offset, Record, TopicConfig};

use crate::support::clients::{ClientFixture, Mode};
use crate::support::consumers::committed_offset;
use crate::support::wait_until;

const MAX_STATE_BYTES: u64 = 300 << 10;

fn sync_count(storage: &MemoryStorage) -> usize {
    let kinds = storage.history().into_iter().map(|operation| operation.kind);
    kinds.filter(|kind| matches!(kind, OperationKind::Sync | OperationKind::SyncDirectory)).count()
}

fn size_of_topic(log: &Log, topic: &str) -> u64 {
    log.describe_topic(topic).unwrap().partitions.iter().map(|partition| partition.bytes).sum()
}

fn commit_4_kib(consumer: &mut Consumer, offset: u64) {
    let committed = CommittedOffset::from(Offset(offset)).metadata("m".repeat(4000));
    consumer.commit_offsets([(("t", 0), committed)]).unwrap();
}

#[test]
fn first_poll_first_transaction_and_recovery_are_cheap() {
    let fixture = ClientFixture::with_topic(Mode::Local, "t", 1);
    let path_count = fixture.storage.paths().len();
    fixture.storage.record_history();
    let mut consumer = fixture.member("t").open().unwrap();
    consumer.poll(Duration::ZERO).unwrap();
    let mut producer = fixture.log.transactional_producer("a").open().unwrap();
    let transaction = producer.begin().unwrap();
    transaction.send("t", Record::new("v")).unwrap();
    transaction.commit().unwrap();
    let files = fixture.storage.paths().len() - path_count;
    let syncs = sync_count(&fixture.storage);

    let storage = fixture.storage.kill();
    storage.record_history();
    let reopened = ClientFixture::standalone(storage);
    let counts = [files, syncs, sync_count(&reopened.storage)];
    assert!(counts.iter().all(|count| *count <= 30), "files, syncs, and syncs to reopen: {counts:?}");
}

#[test]
fn offsets_are_compacted_as_they_are_committed() {
    let fixture = ClientFixture::with_topic(Mode::Local, "t", 1);
    let mut consumer = fixture.log.consumer("g").assign([("t", 0)]).open().unwrap();
    for offset in 0..=300 {
        commit_4_kib(&mut consumer, offset);
        fixture.tick();
    }
    let size = size_of_topic(&fixture.log, "__consumer_offsets");
    assert!(size < MAX_STATE_BYTES, "{size}");
    let fixture = fixture.crash_and_reopen(1);
    assert_eq!(committed_offset(&fixture.member("t").open().unwrap(), "t", 0), Some(300));
}

#[test]
fn commits_wake_the_cleaner_thread() {
    let cleaner = taffrail::config::CleanerConfig::new().backoff(Duration::from_secs(3600));
    let log = Log::builder("data").storage(MemoryStorage::new(1).shared()).cleaner(cleaner).open().unwrap();
    log.create_topic("t", TopicConfig::new()).unwrap();
    let mut consumer = log.consumer("g").assign([("t", 0)]).open().unwrap();
    for offset in 0..300 {
        commit_4_kib(&mut consumer, offset);
    }
    wait_until("the offsets are compacted", || size_of_topic(&log, "__consumer_offsets") < 2 * MAX_STATE_BYTES);
}

#[test]
fn transactions_leave_neither_state_nor_markers_behind() {
    let fixture = ClientFixture::with_topic(Mode::Local, "t", 1);
    // Long names fill the internal topics quickly.
    let name = "n".repeat(4000);
    let mut consumer = fixture.log.consumer(&name).assign([("t", 0)]).open().unwrap();
    let mut producer = fixture.log.transactional_producer(&name).open().unwrap();
    for offset in 1..=300 {
        consumer.seek(("t", 0), Offset(offset)).unwrap();
        consumer.begin_transaction(&mut producer).unwrap().commit().unwrap();
        fixture.tick();
    }
    let sizes = ["__consumer_offsets", "__transaction_state"].map(|topic| size_of_topic(&fixture.log, topic));
    assert!(sizes.iter().all(|size| *size < MAX_STATE_BYTES), "{sizes:?}");
    let compacted = fixture.storage.contents("data/__consumer_offsets-0/00000000000000000000.log").unwrap();
    assert!(compacted.len() < 12_000, "{} bytes are left", compacted.len());
    let fixture = fixture.kill_and_reopen();
    let consumer = fixture.log.consumer(&name).assign([("t", 0)]).open().unwrap();
    assert_eq!(committed_offset(&consumer, "t", 0), Some(300));
}
