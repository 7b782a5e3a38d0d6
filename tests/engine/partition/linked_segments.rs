//! Tests that a hard link to a sealed segment, which a backup can have, keeps its content when the partition changes.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use taffrail::partition::TruncateMode;
use taffrail::storage::{FileStorage, MemoryStorage, Storage};
use taffrail::types::LeaderEpoch;
use taffrail::{BatchBuilder, Offset, Partition, PartitionConfig, ReadOptions, Record};

use crate::support::platform::symlink;
use crate::support::wal;

const FIRST_SEGMENT: &str = "00000000000000000000.log";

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
fn hard_link_resolves_symlinked_segments() {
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
    let link = temp_dir.path().join("link");
    FileStorage::new().link(&path.join(FIRST_SEGMENT), &link).unwrap();
    assert!(!link.is_symlink());
    let before = fs::read(&link).unwrap();
    partition.truncate_to(Offset(2), TruncateMode::Force).unwrap();
    append(&partition, "c", 4);
    assert_eq!(letters(&partition), "aacccc");
    assert_eq!(fs::read(&link).unwrap(), before);
}

/// A truncation into a gap makes a sealed segment active again without shortening it.
#[test]
fn appends_do_not_modify_linked_segment() {
    let check = |storage: Arc<dyn Storage>, root: &Path| {
        let path = root.join("wal-0");
        let partition = Partition::builder(&path).config(wal::config()).storage(storage.clone()).open().unwrap();
        for base in [0, 1, 1 << 33] {
            let _ = partition.append_as_follower(&wal::leader_batch(base, "old", 0), LeaderEpoch(0)).unwrap();
        }
        let link = root.join("link");
        storage.link(&path.join(FIRST_SEGMENT), &link).unwrap();
        let read_link = || {
            let file = storage.open_read_only(&link).unwrap();
            file.read(0..file.len().unwrap()).unwrap().to_vec()
        };
        let before = read_link();
        partition.truncate_to(Offset(15), TruncateMode::Force).unwrap();
        for _ in 0..3 {
            wal::append(&partition, 1, "new");
        }
        assert_eq!(read_link(), before);
    };
    check(MemoryStorage::new(1).shared(), Path::new("data"));
    check(Arc::new(FileStorage::new()), tempfile::tempdir().unwrap().path());
}
