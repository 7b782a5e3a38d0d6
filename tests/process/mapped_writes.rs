//! Appends with `FileStorage::mapped_writes`. The files are on tmpfs, which supports that option.

use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::sync::Arc;

use taffrail::config::Durability;
use taffrail::partition::TruncateMode;
use taffrail::storage::FileStorage;
use taffrail::{Log, Offset, Partition, PartitionConfig, ReadOptions, Record, Result, TopicConfig};

use crate::support::pipeline::read_values;
use crate::support::{child, counts, on_disk, wal};

fn storage() -> Arc<FileStorage> {
    Arc::new(FileStorage::new().mapped_writes(true))
}

pub(crate) fn open(directory: &Path, durability: Durability) -> Partition {
    Partition::builder(directory)
        .config(PartitionConfig::new().durability(durability))
        .storage(storage())
        .open()
        .unwrap()
}

/// Returns the value of the record at `offset`. The lengths vary, so that appends have every alignment.
fn value_at(offset: usize) -> String {
    format!("{offset}{}", "x".repeat(4_000 + offset % 17))
}

pub(crate) fn append(partition: &Partition, count: usize) -> Result<()> {
    for _ in 0..count {
        let offset = usize::try_from(partition.log_end_offset().0).unwrap();
        partition.append(&mut wal::batch(1, &value_at(offset)))?.wait()?;
    }
    Ok(())
}

/// Checks the values of a whole partition, and returns their number.
fn check_values(values: &[String]) -> usize {
    for (offset, value) in values.iter().enumerate() {
        assert!(*value == value_at(offset), "wrong value at offset {offset}");
    }
    values.len()
}

pub(crate) fn check_records(partition: &Partition) -> usize {
    let values: Vec<_> = wal::read_all(partition).unwrap().into_iter().map(|(_, value)| value).collect();
    check_values(&values)
}

pub(crate) fn writable_map_count(directory: &Path) -> usize {
    let maps = fs::read_to_string("/proc/self/maps").unwrap();
    maps.lines().filter(|line| line.contains(" rw-s ") && line.contains(directory.to_str().unwrap())).count()
}

#[test]
fn only_small_unsynced_appends_are_mapped() {
    for (durability, bytes, maps) in
        [(Durability::Os, 4_000, 1), (Durability::Os, 20_000, 0), (Durability::Sync, 4_000, 0)]
    {
        let directory = tempfile::tempdir_in("/dev/shm").unwrap();
        let partition = open(&directory.path().join("t-0"), durability);
        for _ in 0..80 {
            wal::append(&partition, 1, &"x".repeat(bytes));
        }
        assert_eq!(writable_map_count(directory.path()), maps, "{durability}, {bytes} bytes");
        partition.roll().unwrap();
        assert_eq!(writable_map_count(directory.path()), 0);
    }
}

#[test]
fn mapped_appends_continue_after_a_truncation_or_sync() {
    let directory = tempfile::tempdir_in("/dev/shm").unwrap();
    let partition = open(&directory.path().join("t-0"), Durability::Os);
    append(&partition, 50).unwrap();
    partition.truncate_to(Offset(45), TruncateMode::Force).unwrap();
    wal::append(&partition, 1, "borrowed");
    let fetched = partition.read(Offset(45), ReadOptions::new()).unwrap();
    partition.truncate_to(Offset(40), TruncateMode::Force).unwrap();
    append(&partition, 40).unwrap();
    partition.sync().unwrap();
    append(&partition, 40).unwrap();
    assert_eq!(fetched.records().next().unwrap().value_str(), Some("borrowed"));
    assert_eq!(check_records(&partition), 120);
}

/// Prints a line for each acknowledged record, until the process is killed. The lines are long, so that the pipe keeps
/// this process from running far ahead.
fn write_until_killed(directory: &str) {
    let log = Log::builder(directory).storage(storage()).open().unwrap();
    log.create_topic("t", TopicConfig::new().durability(Durability::Os).segment_bytes(600_000)).unwrap();
    let producer = log.producer().open().unwrap();
    for offset in 0..usize::MAX {
        producer.send("t", Record::new(&value_at(offset))).unwrap().wait().unwrap();
        if offset == 50 {
            assert_eq!(writable_map_count(Path::new(directory)), 1);
        }
        println!("{offset:500}");
    }
}

#[test]
fn mapped_appends_reach_a_read_only_reader_and_survive_sigkill() {
    if let Some(directory) = child::enter() {
        return write_until_killed(&directory);
    }
    for round in 0..usize::try_from(counts::MAPPED_WRITER_KILLS.get()).unwrap() {
        let directory = tempfile::tempdir_in("/dev/shm").unwrap();
        let mut writer = child::spawn(&mut child::command(&child::current_test(), directory.path()));
        let mut lines = BufReader::new(writer.stdout.take().unwrap()).lines();
        let mut acknowledged = lines.by_ref().take(1).count();
        let mut reader = Log::open_read_only(&directory).unwrap().partition(("t", 0)).unwrap();
        let mut seen = Vec::new();
        for _ in 0..10 {
            acknowledged += lines.by_ref().take(6 + round * 7 % 20).count();
            seen.extend(read_values(&mut reader, 1 << 20).unwrap());
            assert!(seen.len() >= acknowledged);
        }
        writer.kill().unwrap();
        assert_eq!(writer.wait().unwrap().signal(), Some(libc::SIGKILL));
        acknowledged += lines.count();
        seen.extend(read_values(&mut reader, 1 << 20).unwrap());
        assert!(check_values(&seen) >= acknowledged);

        let recovered = Log::open(&directory).unwrap();
        assert!(recovered.recovery_problems().is_empty(), "{:?}", recovered.recovery_problems());
        assert_eq!(check_values(&on_disk::values(&recovered)), seen.len());
    }
}
