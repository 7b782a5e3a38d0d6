//! A partition that continues after losing its last records looks intact. No copy or listing may hide that loss.

use std::fmt::Debug;
use std::path::Path;

use taffrail::admin::OffsetResetTarget;
use taffrail::config::{CorruptionPolicy, Retention};
use taffrail::storage::MemoryStorage;
use taffrail::testkit::LogTestExt as _;
use taffrail::tools::KafkaExport;
use taffrail::tools::verify::{RepairMode, Verifier};
use taffrail::{ErrorKind, Log, LogBuilder, Offset, Record, Result, TopicConfig};

use crate::support::damage::{Damage, assert_verifies, files_in};
use crate::support::kafka::FORMATTED_BROKER;
use crate::support::{sample, wal};

const TOPICS: [&str; 3] = ["t", "__consumer_offsets", "__transaction_state"];

fn builder(storage: &MemoryStorage) -> LogBuilder {
    let builder = Log::builder("data").storage(storage.shared()).corruption_policy(CorruptionPolicy::Tolerate);
    builder.background_threads(false).disk_reserve_bytes(0)
}

/// Returns a closed log that was copied to `backup`, then lost the last segment of a partition of `topic`, and was
/// opened once. Also returns the index of that partition.
fn log_with_loss(topic: &str) -> (MemoryStorage, u32) {
    let storage = MemoryStorage::new(1);
    let log = builder(&storage).open().unwrap();
    log.create_topic("t", TopicConfig::new().retention(Retention::forever())).unwrap();
    let mut producer = log.transactional_producer("id").open().unwrap();
    let transaction = producer.begin().unwrap();
    transaction.send("t", Record::new("v")).unwrap();
    transaction.commit().unwrap();
    drop(producer);
    log.partition(("t", 0)).unwrap().roll().unwrap();
    wal::append(&log.raw_partition("t", 0).unwrap(), 1, "v");
    log.reset_group_offsets("g", "t", OffsetResetTarget::Latest).unwrap();
    log.backup("backup").unwrap();
    let index =
        (0..u32::MAX).find(|index| log.partition((topic, *index)).unwrap().log_end_offset() > Offset(0)).unwrap();
    log.close().unwrap();

    let mut segments = files_in(&storage, &format!("data/{topic}-{index}"));
    segments.retain(|path| path.extension().is_some_and(|extension| extension == "log"));
    Damage::Delete.apply(&storage, segments.iter().max().unwrap());
    builder(&storage).open().unwrap().close().unwrap();
    (storage, index)
}

#[track_caller]
fn assert_reports_loss<T: Debug>(result: Result<T>, topic: &str) {
    let error = result.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Corruption);
    let message = error.to_string();
    assert!(message.starts_with(topic) && message.contains("acknowledge_corruption"), "{message}");
}

#[test]
fn backup_fails_until_the_loss_is_acknowledged() {
    for topic in sample(TOPICS) {
        let (storage, index) = log_with_loss(topic);
        let previous = storage.contents("backup/backup.taffrail");
        let log = builder(&storage).open().unwrap();
        for target in ["backup", "new"] {
            assert_reports_loss(log.backup(target), topic);
            assert_reports_loss(builder(&storage).open_read_only().unwrap().backup(target), topic);
        }
        assert_eq!(storage.contents("backup/backup.taffrail"), previous);
        assert_verifies(&storage, "backup", "after the failed backups");

        log.partition((topic, index)).unwrap().acknowledge_corruption().unwrap();
        log.backup("new").unwrap();
        // The acknowledged loss is a gap in the offsets.
        log.backup("backup").unwrap();
    }
}

#[test]
fn export_to_kafka_fails_until_the_loss_is_repaired() {
    for topic in sample(TOPICS) {
        let (storage, _) = log_with_loss(topic);
        for (name, bytes) in FORMATTED_BROKER {
            storage.set_contents(Path::new("/broker").join(name), bytes).unwrap();
        }
        let export = || KafkaExport::new("data", "/broker").storage(storage.shared()).run();
        assert_reports_loss(export(), topic);
        Verifier::new("data").storage(storage.shared()).repair(RepairMode::Write).unwrap();
        export().unwrap();
    }
}

#[test]
fn read_only_groups_fail_until_the_loss_is_repaired() {
    let (storage, _) = log_with_loss("__consumer_offsets");
    let log = builder(&storage).open_read_only().unwrap();
    assert_reports_loss(log.list_groups(), "__consumer_offsets");
    assert_reports_loss(log.describe_group("g"), "__consumer_offsets");
    Verifier::new("data").storage(storage.shared()).repair(RepairMode::Write).unwrap();
    assert!(log.list_groups().unwrap().is_empty());
}
