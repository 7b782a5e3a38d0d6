//! Tests exporting a partition whose segments are symlinks. `Partition::export` hard-links sealed segments into the
//! copy. If it linked the symlinks instead of their targets, truncating the source would change the copy.

use std::fs;
use std::path::Path;

use taffrail::partition::TruncateMode;
use taffrail::{BatchBuilder, Offset, Partition, PartitionConfig, ReadOptions, Record};

use crate::support::platform::symlink;

fn open(path: &Path) -> Partition {
    Partition::open(path, PartitionConfig::new().segment_bytes(1_500).index_interval_bytes(200)).unwrap()
}

fn append(partition: &Partition, value: &str, count: usize) {
    for _ in 0..count {
        let mut batch = BatchBuilder::new();
        batch.push(&Record::new(&value.repeat(200))).unwrap();
        partition.append(&mut batch).unwrap().wait().unwrap();
    }
}

/// Returns the first character of each record value.
fn letters(partition: &Partition) -> String {
    let mut offset = partition.log_start_offset();
    let mut letters = String::new();
    while offset < partition.log_end_offset() {
        let fetched = partition.read(offset, ReadOptions::new()).unwrap();
        letters.extend(fetched.records().map(|record| char::from(record.value().unwrap()[0])));
        offset = fetched.next_offset();
    }
    letters
}

#[test]
#[cfg_attr(windows, ignore = "needs symbolic links")]
fn export_resolves_symlinked_segments() {
    let temp_dir = tempfile::tempdir().unwrap();
    let path = temp_dir.path().join("wal-0");
    let target_directory = temp_dir.path().join("far");
    fs::create_dir(&target_directory).unwrap();
    let partition = open(&path);
    append(&partition, "a", 20);
    partition.close().unwrap();
    for entry in fs::read_dir(&path).unwrap() {
        let log = entry.unwrap().path();
        if log.extension().is_some_and(|extension| extension == "log") {
            let moved = target_directory.join(log.file_name().unwrap());
            fs::rename(&log, &moved).unwrap();
            symlink(&moved, &log).unwrap();
        }
    }
    let partition = open(&path);
    append(&partition, "b", 1);
    let copy = temp_dir.path().join("copy-0");
    partition.export(&copy).unwrap();
    for entry in fs::read_dir(&copy).unwrap() {
        let entry = entry.unwrap();
        assert!(entry.file_type().unwrap().is_file(), "{} is a link", entry.path().display());
    }
    partition.truncate_to(Offset(7), TruncateMode::Force).unwrap();
    append(&partition, "c", 4);
    assert_eq!(letters(&partition), "aaaaaaacccc");
    assert_eq!(letters(&open(&copy)), format!("{}b", "a".repeat(20)));
}
