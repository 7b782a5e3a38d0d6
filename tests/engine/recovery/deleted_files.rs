//! Deletes each file of a backup or an export in turn. It must behave exactly as before, or report the loss.
//! `tests/damage` does the same for a log.

use std::path::Path;
use std::sync::Arc;

use taffrail::clock::ManualClock;
use taffrail::config::{CleanupPolicy, Retention};
use taffrail::partition::FetchData;
use taffrail::record::TransactionResult;
use taffrail::storage::{MemoryStorage, Storage};
use taffrail::testkit::LogTestExt as _;
use taffrail::tools::verify::{RepairMode, Verifier};
use taffrail::types::{IsolationLevel, ProducerEpoch, ProducerId, Sequence};
use taffrail::{BatchBuilder, Log, LogBuilder, Offset, Partition, ReadOptions, Record, Result, Timestamp, TopicConfig};

use crate::support::compacted::append_marker;
use crate::support::damage::files_in;
use crate::support::sample;

const NOW: Timestamp = Timestamp(1_000_000);
const TOPICS: [&str; 2] = ["orders", "state"];

fn builder(storage: &MemoryStorage, directory: &str) -> LogBuilder {
    let builder = Log::builder(directory).storage(storage.shared()).clock(Arc::new(ManualClock::at(NOW)));
    builder.background_threads(false).disk_reserve_bytes(4096).seed(1)
}

fn append(partition: &Partition, mut batch: BatchBuilder, key: &str) {
    batch.push(&Record::new("value").key(key).timestamp(NOW)).unwrap();
    partition.append(&mut batch).unwrap().wait().unwrap();
}

fn append_keys(partition: &Partition, keys: &[&str]) {
    for key in keys {
        append(partition, BatchBuilder::new(), key);
    }
}

fn append_aborted(partition: &Partition, producer: i64) {
    let mut batch = BatchBuilder::new();
    batch.set_producer(ProducerId(producer), ProducerEpoch(0), Sequence(0));
    batch.set_transactional(true);
    append(partition, batch, "aborted");
    append_marker(partition, producer, TransactionResult::Aborted, 1);
}

/// Returns a log in which `orders` has deleted and aborted records, and `state` is compacted.
fn filled_log() -> (MemoryStorage, Log) {
    let storage = MemoryStorage::new(1);
    let log = builder(&storage, "data").open().unwrap();
    log.create_topic("orders", TopicConfig::new().retention(Retention::forever())).unwrap();
    log.create_topic("state", TopicConfig::new().cleanup_policy(CleanupPolicy::Compact)).unwrap();
    let orders = log.raw_partition("orders", 0).unwrap();
    for producer in 1..=3 {
        orders.roll().unwrap();
        append_keys(&orders, &["a", "b"]);
        append_aborted(&orders, producer);
    }
    orders.delete_records(Offset(1)).unwrap();
    let state = log.raw_partition("state", 0).unwrap();
    append_keys(&state, &["a", "b", "a"]);
    state.roll().unwrap();
    log.compact(("state", 0)).unwrap();
    append_keys(&state, &["c", "d"]);
    state.roll().unwrap();
    append_keys(&state, &["e"]);
    (storage, log)
}

/// Returns the offsets of the committed records from `start` on, followed by the offset at which reading ends.
fn read(start: Offset, mut fetch: impl FnMut(Offset, ReadOptions) -> Result<FetchData>) -> Result<Vec<Offset>> {
    let mut offsets = Vec::new();
    let mut position = start;
    loop {
        let fetched = fetch(position, ReadOptions::new().isolation_level(IsolationLevel::ReadCommitted).max_bytes(1))?;
        offsets.extend(fetched.records().map(|record| record.offset()));
        if fetched.next_offset() == position {
            offsets.push(position);
            return Ok(offsets);
        }
        position = fetched.next_offset();
    }
}

fn read_partition(partition: &Partition) -> Result<Vec<Offset>> {
    read(partition.log_start_offset(), |offset, options| partition.try_read(offset, options))
}

/// Returns what an application sees in the log, or `None` if the log reports a problem.
fn open_contents(storage: &MemoryStorage, directory: &str) -> Option<Vec<(TopicConfig, Vec<Offset>)>> {
    let is_backup = storage.contents(format!("{directory}/backup.taffrail")).is_some();
    let builder = builder(storage, directory);
    let log = if is_backup { builder.restore_backup_in_place().ok()? } else { builder.open().ok()? };
    let mut contents = Vec::new();
    for topic in TOPICS {
        let offsets = read_partition(&log.raw_partition(topic, 0).unwrap()).ok()?;
        contents.push((log.describe_topic(topic).unwrap().config, offsets));
    }
    log.recovery_problems().is_empty().then_some(contents)
}

fn read_only_contents(storage: &MemoryStorage, directory: &str) -> Result<Vec<Vec<Offset>>> {
    let log = builder(storage, directory).open_read_only()?;
    let mut contents = Vec::new();
    for topic in TOPICS {
        let mut partition = log.partition((topic, 0))?;
        contents.push(read(partition.status()?.log_start_offset, |_, options| partition.read(options))?);
    }
    Ok(contents)
}

fn check_each_file(intact: &MemoryStorage, directory: &str) {
    let expected = open_contents(&intact.snapshot(), directory).unwrap();
    let expected_read_only = read_only_contents(intact, directory).unwrap();
    let mut failures = Vec::new();
    for path in sample(files_in(intact, directory)) {
        let storage = intact.snapshot();
        storage.remove(&path).unwrap();
        let name = path.display();
        if let Ok(found) = read_only_contents(&storage, directory)
            && found != expected_read_only
        {
            failures.push(format!("without {name}, a read-only log has {found:?}"));
        }
        let problems = Verifier::new(directory).storage(storage.shared()).verify().unwrap().problems;
        match open_contents(&storage, directory) {
            Some(found) if found != expected => failures.push(format!("without {name}, the log has {found:?}")),
            None if problems.is_empty() => failures.push(format!("without {name}, only the verifier finds no problem")),
            _ => {}
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn no_file_of_a_backup_is_lost_in_silence() {
    let (storage, log) = filled_log();
    log.backup("backup").unwrap();
    check_each_file(&storage, "backup");
}

/// A missing transaction index looks like a segment without aborted transactions, unless its checksum is known.
#[test]
fn checksums_of_the_transaction_indexes_are_rebuilt() {
    let (storage, log) = filled_log();
    log.close().unwrap();
    let expected = open_contents(&storage, "data");
    for name in ["aborted.taffrail", "00000000000000000004.txnindex"] {
        storage.remove(&Path::new("data/orders-0").join(name)).unwrap();
        assert_eq!(open_contents(&storage, "data"), expected, "{name}");
    }
}

/// The log is killed before any checkpoint has recorded that the partition has records.
#[test]
fn deleted_directory_of_a_new_partition_is_reported() {
    let (storage, _log) = filled_log();
    let storage = storage.kill();
    for path in files_in(&storage, "data/state-0") {
        storage.remove(&path).unwrap();
    }
    storage.remove_directory("data/state-0".as_ref()).unwrap();
    assert!(read_only_contents(&storage, "data").is_err());
    let repaired = storage.snapshot();
    assert_ne!(Verifier::new("data").storage(repaired.shared()).repair(RepairMode::Write).unwrap().repaired, []);
    assert!(open_contents(&repaired, "data").is_some());

    for _ in 0..2 {
        assert!(builder(&storage, "data").open().unwrap().partition(("state", 0)).unwrap().is_offline());
    }
    builder(&storage, "data").open().unwrap().partition(("state", 0)).unwrap().acknowledge_corruption().unwrap();
    assert!(open_contents(&storage, "data").is_some());
}
