//! Bytes that the disk cannot read are handled like corrupt ones, except that recovery never cuts them.

use std::ops::Range;

use taffrail::config::{Durability, Retention};
use taffrail::storage::{Fault, MemoryStorage};
use taffrail::testkit::LogTestExt as _;
use taffrail::tools::verify::{RepairMode, Verifier};
use taffrail::{Error, Log, LogBuilder, Offset, Partition, ReadOptions, Record, TopicConfig};

use crate::support::bad_blocks::BadBlocks;
use crate::support::damage::{files_in, reboot};

const SEGMENT: &str = "data/t-0/00000000000000000000.log";
const BLOCK: Range<u64> = 8192..12_288;
/// The batches have 1,000 bytes each, so the block damages offsets 8 to 12. The next index entry is at offset 15.
const LOST: Range<Offset> = Offset(8)..Offset(15);
const COUNT: u64 = 30;

fn builder(disk: &BadBlocks) -> LogBuilder {
    Log::builder("data").storage(disk.shared()).background_threads(false).disk_reserve_bytes(0).seed(1)
}

fn filled_log(durability: Durability) -> (MemoryStorage, BadBlocks, Log) {
    let storage = MemoryStorage::new(1);
    let disk = BadBlocks::new(storage.shared());
    let log = builder(&disk).open().unwrap();
    log.create_topic("t", TopicConfig::new().durability(durability).retention(Retention::forever())).unwrap();
    let producer = log.producer().open().unwrap();
    for _ in 0..COUNT {
        producer.send("t", Record::new(&[1; 930])).unwrap().wait().unwrap();
    }
    (storage, disk, log)
}

fn partition(log: &Log) -> Partition {
    log.raw_partition("t", 0).unwrap()
}

/// Returns the number of readable records, and the offsets that reads report as corrupt.
fn read(log: &Log) -> (u64, Vec<Range<Offset>>) {
    let partition = partition(log);
    let mut count = 0;
    let mut corrupt = Vec::new();
    let mut next = Offset(0);
    while next < partition.log_end_offset() {
        match partition.try_read(next, ReadOptions::new()) {
            Ok(fetched) => {
                count += fetched.records().count() as u64;
                next = fetched.next_offset();
            }
            Err(Error::Corrupt { offsets, .. }) => {
                next = offsets.end;
                corrupt.push(offsets);
            }
            Err(error) => panic!("{error}"),
        }
    }
    (count, corrupt)
}

#[test]
fn reads_report_only_the_affected_offsets() {
    let (_, disk, log) = filled_log(Durability::Sync);
    disk.add(SEGMENT, BLOCK);
    assert_eq!(read(&log), (23, vec![LOST]));
    disk.clear();
    assert_eq!(read(&log), (COUNT, vec![]));

    disk.add(SEGMENT, BLOCK);
    assert_eq!(partition(&log).verify().unwrap()[0].offsets, LOST);
    partition(&log).acknowledge_corruption().unwrap();
    assert_eq!(read(&log), (23, vec![]));
}

#[test]
fn tools_report_and_repair_only_the_affected_offsets() {
    let (_, disk, log) = filled_log(Durability::Sync);
    log.close().unwrap();
    disk.add(SEGMENT, BLOCK);
    let backup = builder(&disk).open_read_only().unwrap().backup("copy");
    assert!(matches!(&backup, Err(Error::Corrupt { offsets, .. }) if *offsets == LOST), "{backup:?}");
    let verifier = || Verifier::new("data").storage(disk.shared());
    assert_eq!(verifier().verify().unwrap().problems[0].offsets, Some(LOST));
    assert!(verifier().repair(RepairMode::Write).unwrap().remaining.is_empty());
    assert_eq!(read(&builder(&disk).open().unwrap()), (23, vec![]));
}

#[test]
fn recovery_keeps_what_it_cannot_read() {
    for durability in [Durability::Sync, Durability::Os] {
        for stop in [MemoryStorage::kill, reboot] {
            for block in [0..4096, BLOCK, 29_500..30_000] {
                let context = format!("{durability:?}, {block:?}");
                let (storage, _, _log) = filled_log(durability);
                let disk = BadBlocks::new(stop(&storage).shared());
                disk.add(SEGMENT, block);
                let problems = Verifier::new("data").storage(disk.shared()).verify().unwrap().problems;
                assert!(!problems.is_empty(), "{context}");
                let log = builder(&disk).open().unwrap();
                assert!(partition(&log).is_offline(), "{context}");
                log.close().unwrap();

                disk.clear();
                let log = builder(&disk).open().unwrap();
                partition(&log).acknowledge_corruption().unwrap();
                assert_eq!(read(&log), (COUNT, vec![]), "{context}");
            }
        }
    }
}

#[test]
fn unreadable_file_that_can_be_rebuilt_loses_nothing() {
    let (storage, _, log) = filled_log(Durability::Sync);
    partition(&log).roll().unwrap();
    log.close().unwrap();
    for path in files_in(&storage, "data") {
        let is_derived = path.starts_with("data/t-0") || path.to_string_lossy().ends_with("checkpoint");
        if is_derived && path.extension().is_none_or(|extension| extension != "log") {
            let disk = BadBlocks::new(storage.snapshot().shared());
            disk.add(&path, 0..4096);
            Verifier::new("data").storage(disk.shared()).verify().unwrap();
            assert_eq!(read(&builder(&disk).open().unwrap()), (COUNT, vec![]), "{}", path.display());
        }
    }
}

#[test]
fn storage_that_fails_altogether_is_not_corrupt() {
    let (storage, _, log) = filled_log(Durability::Sync);
    storage.fail_from(storage.operation_count(), Fault::Io);
    assert!(matches!(partition(&log).try_read(Offset(0), ReadOptions::new()), Err(Error::Io { .. })));
}
