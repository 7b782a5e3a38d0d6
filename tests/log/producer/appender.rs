//! Conditional appends, end offsets and deletions, which behave the same standalone and in a cluster.

use taffrail::config::CleanupPolicy;
use taffrail::consumer::Position;
use taffrail::producer::Appender;
use taffrail::storage::{Fault, OperationKind};
use taffrail::types::LeaderEpoch;
use taffrail::{Durability, Error, Offset, Record, Result, TopicConfig};

use crate::support::clients::{ClientFixture, Mode, local_and_remote};

const WAL: (&str, u32) = ("wal", 0);

local_and_remote!(
    pipelined_batches_land_in_order,
    takeover_ends_the_previous_appender,
    batch_never_follows_a_rivals_batch_of_equal_length,
    transaction_marker_is_a_conflict,
    wrong_position_writes_nothing,
    invalid_batch_writes_nothing_and_leaves_the_appender_usable,
    unknown_and_internal_partitions_are_rejected,
    appender_does_not_continue_in_a_recreated_topic,
    appender_continues_after_all_records_are_deleted,
);

/// Returns a record for each character.
fn records(values: &str) -> Vec<Record<'_>> {
    values.as_bytes().chunks(1).map(Record::new).collect()
}

/// Appends one batch, and returns its last offset.
fn append(appender: &mut Appender, values: &str) -> Result<u64> {
    Ok(appender.append(&records(values))?.wait()?.offset.0)
}

/// Returns the concatenated values of the partition, and the position after them.
fn read(fixture: &ClientFixture) -> (String, Position) {
    let mut reader = fixture.log.reader().partitions([WAL]).open().unwrap();
    let values = fixture.drain_values(&mut reader).concat();
    (values, reader.position(WAL).unwrap())
}

#[track_caller]
fn assert_conflict(result: Result<u64>) {
    let error = result.unwrap_err();
    assert!(matches!(error, Error::AppendConflict { .. }), "{error:?}");
}

fn pipelined_batches_land_in_order(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "wal", 1);
    let mut appender = fixture.log.appender(WAL).open().unwrap();
    assert_eq!(appender.next_offset(), Offset(1));
    let deliveries = ["ab", "c", "d", "efg", "h", "i", "j", "k"].map(|batch| appender.append(&records(batch)).unwrap());
    assert_eq!(appender.next_offset(), Offset(12));
    drop(appender);
    assert_eq!(deliveries.map(|delivery| delivery.wait().unwrap().offset.0), [2, 3, 4, 7, 8, 9, 10, 11]);
    assert_eq!(fixture.log.high_watermark(WAL).unwrap(), Offset(12));
    assert_eq!(read(&fixture).0, "abcdefghijk");
}

fn takeover_ends_the_previous_appender(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "wal", 1);
    let mut old = fixture.log.appender(WAL).open().unwrap();
    append(&mut old, "a").unwrap();
    let mut new = fixture.log.appender(WAL).open().unwrap();
    assert_conflict(append(&mut old, "x"));
    assert!(matches!(old.append(&records("y")), Err(Error::AppendConflict { .. })));
    assert_eq!(append(&mut new, "b").unwrap(), 3);

    // Recovery keeps a batch without records at the end of the log.
    fixture.log.appender(WAL).open().unwrap();
    let fixture = fixture.kill_and_reopen();
    assert_eq!(fixture.log.high_watermark(WAL).unwrap(), Offset(5));
    assert_eq!(read(&fixture).0, "ab");
}

fn batch_never_follows_a_rivals_batch_of_equal_length(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "wal", 1);
    let mut appender = fixture.log.appender(WAL).open().unwrap();
    fixture.log.producer().open().unwrap().send("wal", Record::new("a")).unwrap().wait().unwrap();
    let first = appender.append(&records("x")).unwrap();
    assert_conflict(append(&mut appender, "y"));
    assert_conflict(first.wait().map(|metadata| metadata.offset.0));
    assert_eq!(read(&fixture).0, "a");
}

fn transaction_marker_is_a_conflict(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "wal", 1);
    let mut producer = fixture.log.transactional_producer("id").open().unwrap();
    let transaction = producer.begin().unwrap();
    transaction.send("wal", Record::new("a")).unwrap().wait().unwrap();
    let mut appender = fixture.log.appender(WAL).open().unwrap();
    transaction.commit().unwrap();
    fixture.settle();
    assert_conflict(append(&mut appender, "x"));
}

fn wrong_position_writes_nothing(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "wal", 1);
    let append_at = |position: Position| append(&mut fixture.log.appender(WAL).at(position).open()?, "ab");
    append_at(Offset(0).into()).unwrap();
    let (_, end) = read(&fixture);
    for (position, message) in [
        (Offset(0).into(), "wal-0 ends at offset 2 instead of 0"),
        (Offset(1).into(), "wal-0 ends at offset 2 instead of 1"),
        (Offset(3).into(), "wal-0 ends at offset 2 instead of 3"),
        (end.leader_epoch(Some(LeaderEpoch(99))), "the expected record before offset 2"),
    ] {
        let error = append_at(position).unwrap_err();
        assert!(matches!(error, Error::AppendConflict { .. }) && error.to_string().contains(message), "{error}");
    }
    assert!(matches!(append_at(Offset(u64::MAX).into()), Err(Error::InvalidConfig { .. })));
    assert_eq!(append_at(end).unwrap(), 3);
}

fn invalid_batch_writes_nothing_and_leaves_the_appender_usable(mode: Mode) {
    let fixture = ClientFixture::new(mode.without_tier());
    let config = TopicConfig::new().max_message_bytes(200).cleanup_policy(CleanupPolicy::Compact);
    fixture.log.create_topic("wal", config).unwrap();
    let mut appender = fixture.log.appender(WAL).open().unwrap();
    // The header has 61 bytes, and each record 9.
    let batch = |count| vec![Record::new("v").key("k"); count];
    assert!(appender.append(&[]).unwrap_err().to_string().contains("the batch is empty"));
    assert!(matches!(appender.append(&batch(16)), Err(Error::BatchTooLarge { size: 205, limit: 200, .. })));
    let without_key = appender.append(&[Record::new("v").key("k"), Record::new("v")]);
    assert!(matches!(without_key, Err(Error::NullKey { index: 1, .. })));
    assert_eq!(appender.append(&batch(15)).unwrap().wait().unwrap().offset, Offset(15));
}

fn unknown_and_internal_partitions_are_rejected(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "wal", 1);
    let log = &fixture.log;
    let errors = |partition: (&str, u32)| {
        [
            log.appender(partition).open().unwrap_err(),
            log.appender(partition).at(Offset(0)).open().unwrap_err(),
            log.high_watermark(partition).unwrap_err(),
            log.delete_records(partition, Offset(0)).unwrap_err(),
        ]
    };
    assert!(errors(("wal", 1)).iter().all(|error| matches!(error, Error::UnknownPartition { .. })));
    assert!(errors(("other", 0)).iter().all(|error| matches!(error, Error::UnknownTopic { .. })));
    assert_eq!(log.high_watermark(WAL).unwrap(), Offset(0));

    log.transactional_producer("id").open().unwrap();
    let internal = ("__transaction_state", 0);
    assert!(matches!(log.appender(internal).open(), Err(Error::InvalidName { .. })));
    let deleted = log.delete_records(internal, Offset(0));
    assert!(matches!(deleted, Err(Error::ManagedPartition { .. })));
}

fn appender_does_not_continue_in_a_recreated_topic(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "wal", 1);
    let mut appender = fixture.log.appender(WAL).at(Offset(0)).open().unwrap();
    fixture.log.delete_topic("wal").unwrap();
    fixture.create_topic("wal", 1);
    assert!(matches!(append(&mut appender, "x"), Err(Error::UnknownTopic { .. })));
}

fn appender_continues_after_all_records_are_deleted(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "wal", 1);
    let log = &fixture.log;
    let mut appender = log.appender(WAL).open().unwrap();
    append(&mut appender, "ab").unwrap();
    assert!(matches!(log.delete_records(WAL, Offset(4)), Err(Error::OffsetOutOfRange { .. })));
    assert_eq!(log.delete_records(WAL, Offset(3)).unwrap(), Offset(3));
    assert_eq!(log.delete_records(WAL, Offset(1)).unwrap(), Offset(3));
    append(&mut appender, "c").unwrap();

    let (values, end) = read(&fixture);
    assert_eq!(values, "c");
    log.delete_records(WAL, end.offset).unwrap();
    assert_eq!(append(&mut log.appender(WAL).at(end).open().unwrap(), "d").unwrap(), 4);
}

#[test]
fn failed_write_or_sync_ends_the_appender() {
    for (kind, fault) in [(OperationKind::Write, Fault::Io), (OperationKind::Sync, Fault::SyncFailure)] {
        let fixture = ClientFixture::new(Mode::Local);
        fixture.log.create_topic("wal", TopicConfig::new().durability(Durability::Sync)).unwrap();
        let mut appender = fixture.log.appender(WAL).open().unwrap();
        fixture.storage.fail_when(move |operation| (operation.kind == kind).then_some(fault));
        append(&mut appender, "a").unwrap_err();
        fixture.storage.clear_faults();
        fixture.log.reopen_partition(WAL).unwrap();
        append(&mut appender, "x").unwrap_err();
        assert!(matches!(append(&mut appender, "x"), Err(Error::AppenderFailed { .. })));
        assert!(!read(&fixture).0.contains('x'));
    }
}

#[test]
fn lookups_verification_and_compaction_skip_takeovers() {
    let fixture = ClientFixture::new(Mode::Local);
    let log = &fixture.log;
    log.create_topic("wal", TopicConfig::new().cleanup_policy(CleanupPolicy::Compact)).unwrap();
    let mut old = log.appender(WAL).open().unwrap();
    old.append(&[Record::new("a").key("")]).unwrap().wait().unwrap();
    let mut new = log.appender(WAL).open().unwrap();

    let partition = log.partition(WAL).unwrap();
    assert_eq!(partition.offset_for_timestamp(fixture.now()).unwrap().unwrap().offset, Offset(1));
    assert_eq!(partition.last().unwrap().unwrap().offset(), Offset(1));
    partition.roll().unwrap();
    assert!(partition.verify().unwrap().is_empty());
    log.compact(WAL).unwrap();
    new.append(&[Record::new("b").key("k")]).unwrap().wait().unwrap();
    assert_eq!(read(&fixture).0, "ab");
}
