//! Flips bits in the header fields that a batch's checksum does not cover, and checks every way to read or copy the
//! log. Each must return the original records or fail; none may skip a record, stop early or renumber one.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use taffrail::clock::ManualClock;
use taffrail::config::{CleanupPolicy, Durability, Retention};
use taffrail::partition::FetchData;
use taffrail::record::BatchHeader;
use taffrail::storage::{MemoryStorage, Storage};
use taffrail::testkit::LogTestExt as _;
use taffrail::tools::KafkaExport;
use taffrail::tools::verify::{RepairMode, Verifier};
use taffrail::{
    BatchBuilder, Error, ErrorKind, Log, LogBuilder, Offset, Partition, ReadOptions, Record, Result, Timestamp,
    TopicConfig,
};

use crate::support::damage::files_in;
use crate::support::fault_stride;
use crate::support::kafka::FORMATTED_BROKER;

const NOW: Timestamp = Timestamp(1_000_000);
/// All batches with records have this size, so that a flipped length can lead exactly to a later batch.
const BATCH_BYTES: u64 = 128;

/// The byte and bit of each flip within a batch header.
const BASE_OFFSET_FLIPS: [(u64, u8); 8] = [(7, 0), (7, 1), (7, 2), (7, 3), (7, 4), (5, 0), (4, 7), (0, 7)];
const LENGTH_FLIPS: [(u64, u8); 3] = [(11, 2), (11, 7), (8, 7)];
const EPOCH_AND_MAGIC_FLIPS: [(u64, u8); 3] = [(15, 0), (12, 7), (16, 1)];
/// The checksum covers the last offset delta, but a search for an offset reads only the headers.
const LAST_OFFSET_FLIP: (u64, u8) = (26, 0);

/// The offset and value of each record.
type Records = Vec<(u64, String)>;

fn builder(storage: &MemoryStorage, directory: &str) -> LogBuilder {
    let builder = Log::builder(directory).storage(storage.shared()).clock(Arc::new(ManualClock::at(NOW)));
    builder.background_threads(false).disk_reserve_bytes(0).seed(1)
}

/// Appends one batch of two records for each key.
fn append(partition: &Partition, keys: Range<u64>) {
    for key in keys {
        let mut batch = BatchBuilder::new();
        for (suffix, width) in [("a", 23), ("b", 24)] {
            let key = format!("{key:02}{suffix}");
            let value = format!("{:0width$}", partition.log_end_offset().0);
            batch.push(&Record::new(&value).key(&key).timestamp(NOW)).unwrap();
        }
        partition.append(&mut batch).unwrap().wait().unwrap();
    }
}

/// Returns a log whose topic `t` has two sealed segments and an active one. If the topic is compacted, the first
/// segment has empty batches in place of the removed ones.
fn filled_log(config: TopicConfig, policy: CleanupPolicy) -> (MemoryStorage, Log) {
    let storage = MemoryStorage::new(1);
    let log = builder(&storage, "data").open().unwrap();
    let config = config.retention(Retention::forever()).cleanup_policy(policy);
    log.create_topic("t", config.set("index.interval.bytes", "200").unwrap()).unwrap();
    let partition = log.raw_partition("t", 0).unwrap();
    if policy == CleanupPolicy::Compact {
        for keys in [0..3, 1..2, 3..4, 3..4] {
            append(&partition, keys);
        }
        partition.roll().unwrap();
        log.compact(("t", 0)).unwrap();
    } else {
        append(&partition, 0..3);
        partition.roll().unwrap();
    }
    append(&partition, 10..13);
    partition.roll().unwrap();
    append(&partition, 20..24);
    (storage, log)
}

fn closed_log(policy: CleanupPolicy) -> MemoryStorage {
    let (storage, log) = filled_log(TopicConfig::new(), policy);
    log.close().unwrap();
    storage
}

/// A batch of the intact log.
#[derive(Debug)]
struct StoredBatch {
    path: PathBuf,
    position: u64,
    offsets: Range<u64>,
}

fn stored_batches(storage: &MemoryStorage, directory: &str) -> Vec<StoredBatch> {
    let mut batches = Vec::new();
    for path in files_in(storage, &format!("{directory}/t-0")) {
        if path.extension().is_none_or(|extension| extension != "log") {
            continue;
        }
        let bytes = storage.contents(&path).unwrap();
        let mut position = 0;
        while let Ok(header) = BatchHeader::parse(&bytes[usize::try_from(position).unwrap()..]) {
            assert!(header.size() == BATCH_BYTES || header.record_count() == 0);
            let offsets = header.base_offset().0..header.next_offset().0;
            batches.push(StoredBatch { path: path.clone(), position, offsets });
            position += header.size();
        }
    }
    batches
}

/// Reads from `start` until the end of the log or the first error.
fn read(start: u64, mut fetch: impl FnMut(Offset) -> Result<FetchData>) -> (Records, Option<Error>) {
    let mut records = Records::new();
    let mut offset = Offset(start);
    loop {
        let fetched = match fetch(offset) {
            Ok(fetched) => fetched,
            Err(error) => return (records, Some(error)),
        };
        records.extend(fetched.records().map(|record| (record.offset().0, record.value_str().unwrap().to_owned())));
        if fetched.next_offset() == offset {
            return (records, None);
        }
        offset = fetched.next_offset();
    }
}

fn read_live(partition: &Partition, start: u64) -> (Records, Option<Error>) {
    read(start, |offset| partition.try_read(offset, ReadOptions::new()))
}

fn read_only(storage: &MemoryStorage, directory: &str, start: u64) -> (Records, Option<Error>) {
    let mut partition = builder(storage, directory).open_read_only().unwrap().partition(("t", 0)).unwrap();
    partition.seek(Offset(start));
    read(start, |_| partition.read(ReadOptions::new()))
}

/// A log in which one bit of one batch is flipped.
struct Case<'a> {
    storage: MemoryStorage,
    directory: &'a str,
    original: &'a Records,
    flipped: Range<u64>,
    failures: Vec<String>,
}

impl Case<'_> {
    /// Checks that a read from `start` returned all original records, or some of them in order and then an error.
    fn check_read(&mut self, name: &str, start: u64, (records, error): (Records, Option<Error>)) {
        let expected: Records = self.original.iter().filter(|(offset, _)| *offset >= start).cloned().collect();
        let is_correct = match &error {
            None => records == expected && start >= self.flipped.end,
            Some(error) => expected.starts_with(&records) && error.kind() == ErrorKind::Corruption,
        };
        if !is_correct {
            let offsets: Vec<_> = records.iter().map(|(offset, _)| offset).collect();
            self.failures.push(format!("{name} from {start} returned {offsets:?} and then {error:?}"));
        }
    }

    fn check_fails<T>(&mut self, name: &str, result: Result<T>) {
        match result {
            Err(Error::Corrupt { .. }) => {}
            other => self.failures.push(format!("{name} returned {:?}", other.err())),
        }
    }

    /// The offsets at which reads start: the start of the log, the flipped batch, and the offsets that follow it.
    fn starts(&self) -> [u64; 4] {
        [0, self.flipped.start, self.flipped.start + 1, self.flipped.end]
    }

    fn check_closed_log(&mut self) {
        let storage = self.storage.snapshot();
        for start in self.starts() {
            self.check_read("a read-only log", start, read_only(&storage, self.directory, start));
        }
        self.check_fails("a backup", builder(&storage, self.directory).open_read_only().unwrap().backup("copy"));
        for (name, bytes) in FORMATTED_BROKER {
            storage.set_contents(Path::new("/broker").join(name), bytes).unwrap();
        }
        let export = KafkaExport::new(self.directory, "/broker").storage(storage.shared());
        let exported = export.clock(Arc::new(ManualClock::at(NOW))).run();
        self.check_fails("an export to Kafka", exported);
        if Verifier::new(self.directory).storage(storage.shared()).verify().unwrap().problems.is_empty() {
            self.failures.push("the verifier found no problem".to_owned());
        }
    }

    fn check_open_log(&mut self) {
        let storage = self.storage.snapshot();
        let builder = builder(&storage, self.directory);
        let log = if self.directory == "backup" { builder.restore_backup_in_place() } else { builder.open() }.unwrap();
        let partition = log.raw_partition("t", 0).unwrap();
        for start in self.starts() {
            self.check_read("an open log", start, read_live(&partition, start));
        }
        // The keys that are not compacted yet are unique, so a compaction has nothing to remove.
        // The flipped bit may make either call fail.
        let _ = partition.roll();
        let _ = log.compact(("t", 0));
        self.check_read("a compacted log", 0, read_live(&partition, 0));
    }

    /// Checks that a repair keeps the other records at their offsets.
    fn check_repair(&mut self) {
        let storage = self.storage.snapshot();
        if self.directory == "backup" {
            // A backup is repaired only as a log.
            storage.remove("backup/backup.taffrail".as_ref()).unwrap();
        }
        let report = Verifier::new(self.directory).storage(storage.shared()).repair(RepairMode::Write).unwrap();
        let log = builder(&storage, self.directory).open().unwrap();
        let (records, error) = read_live(&log.raw_partition("t", 0).unwrap(), 0);
        let is_correct =
            records.iter().all(|record| self.original.contains(record)) && records.len() + 2 >= self.original.len();
        if !is_correct || error.is_some() || !report.remaining.is_empty() {
            let offsets: Vec<_> = records.iter().map(|(offset, _)| offset).collect();
            self.failures.push(format!("a repair left {offsets:?}, {error:?} and {:?}", report.remaining));
        }
    }
}

/// Applies each flip to each batch of `intact` that `is_selected` accepts.
fn check_all_flips(intact: &MemoryStorage, directory: &str, is_selected: impl Fn(&StoredBatch) -> bool) {
    let (original, error) = read_only(intact, directory, 0);
    assert!(error.is_none(), "{error:?}");
    let batches = stored_batches(intact, directory);
    let flips = [&BASE_OFFSET_FLIPS[..], &LENGTH_FLIPS, &EPOCH_AND_MAGIC_FLIPS, &[LAST_OFFSET_FLIP]].concat();
    let mut failures = Vec::new();
    for (index, batch) in batches.iter().enumerate().filter(|(_, batch)| is_selected(batch)) {
        for &(byte, bit) in flips.iter().skip(index % fault_stride()).step_by(fault_stride()) {
            let storage = intact.snapshot();
            storage.flip_bit(&batch.path, batch.position + byte, bit).unwrap();
            let flipped = batch.offsets.clone();
            let mut case = Case { storage, directory, original: &original, flipped, failures: Vec::new() };
            case.check_closed_log();
            case.check_open_log();
            case.check_repair();
            for failure in case.failures {
                failures.push(format!("offsets {:?}, byte {byte}, bit {bit}: {failure}", batch.offsets));
            }
        }
    }
    assert!(failures.is_empty(), "{} failures:\n{}", failures.len(), failures.join("\n"));
}

#[test]
fn flips_are_detected_in_a_compacted_topic() {
    check_all_flips(&closed_log(CleanupPolicy::Compact), "data", |_| true);
}

#[test]
fn flips_are_detected_in_a_topic_without_gaps() {
    check_all_flips(&closed_log(CleanupPolicy::Delete), "data", |batch| [6, 10, 14, 18].contains(&batch.offsets.start));
}

#[test]
fn flips_are_detected_after_a_kill() {
    let (storage, _log) = filled_log(TopicConfig::new(), CleanupPolicy::Compact);
    check_all_flips(&storage.kill(), "data", |batch| [18, 22, 24].contains(&batch.offsets.start));
}

/// An invalid last batch is left out, because it cannot be told from a write that the kill has interrupted.
#[test]
fn flips_are_detected_in_unsynced_records() {
    let (storage, _log) = filled_log(TopicConfig::new().durability(Durability::Os), CleanupPolicy::Compact);
    check_all_flips(&storage.kill(), "data", |batch| [18, 22].contains(&batch.offsets.start));
}

/// A backup has no indexes. Restoring one makes another backup of it.
#[test]
fn flips_are_detected_in_a_backup() {
    let (storage, log) = filled_log(TopicConfig::new(), CleanupPolicy::Compact);
    log.backup("backup").unwrap();
    check_all_flips(&storage, "backup", |batch| [10, 20, 24].contains(&batch.offsets.start));
}

/// Recovery deletes the segments that a `.log.swap` file covers, so it must not trust that file's last base offset.
#[test]
fn flip_in_an_interrupted_compaction_deletes_no_other_segment() {
    let intact = closed_log(CleanupPolicy::Compact);
    let (original, _) = read_only(&intact, "data", 12);
    let segment = Path::new("data/t-0/00000000000000000000.log");
    let last_batch = stored_batches(&intact, "data").into_iter().rfind(|batch| batch.path == segment).unwrap();
    for (byte, bit) in [(7, 2), (7, 4), (5, 0)] {
        let storage = intact.snapshot();
        storage.flip_bit(segment, last_batch.position + byte, bit).unwrap();
        storage.rename(segment, &segment.with_extension("log.swap")).unwrap();
        storage.remove(&segment.with_extension("index")).unwrap();
        assert_eq!(read_only(&storage, "data", 12).0, original, "byte {byte}, bit {bit}");
        let log = builder(&storage, "data").open().unwrap();
        let partition = log.raw_partition("t", 0).unwrap();
        assert_eq!(read_live(&partition, 12).0, original, "byte {byte}, bit {bit}");
        assert!(matches!(read_live(&partition, 0).1, Some(Error::Corrupt { .. })), "byte {byte}, bit {bit}");
    }
}

#[test]
fn last_unsynced_batch_keeps_its_offsets_if_the_log_was_never_compacted() {
    let storage = MemoryStorage::new(1);
    let log = builder(&storage, "data").open().unwrap();
    let config = TopicConfig::new().durability(Durability::Os).cleanup_policy(CleanupPolicy::Compact);
    log.create_topic("t", config).unwrap();
    append(&log.raw_partition("t", 0).unwrap(), 0..2);
    let storage = storage.kill();
    storage.flip_bit("data/t-0/00000000000000000000.log", BATCH_BYTES + 4, 0).unwrap();

    let log = builder(&storage, "data").open().unwrap();
    assert_eq!(log.partition(("t", 0)).unwrap().recovery().lost_offsets, Some(Offset(2)..Offset(3)));
}
