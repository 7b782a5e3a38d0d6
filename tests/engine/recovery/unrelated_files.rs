//! Tests that opening a partition removes only its own leftover files, even if unrelated files have a numeric prefix or
//! end in `.tmp`, `.deleted` or `.cleaned`.

use std::fs;
use std::path::Path;

use taffrail::partition::TruncateMode;
use taffrail::{BatchBuilder, Error, ErrorKind, Offset, Partition, PartitionConfig, Record};

use crate::support::platform::symlink;

fn open(path: &Path) -> taffrail::Result<Partition> {
    Partition::open(path, PartitionConfig::new().segment_bytes(1_500).index_interval_bytes(200))
}

fn append(partition: &Partition, count: usize) {
    for _ in 0..count {
        let mut batch = BatchBuilder::new();
        batch.push(&Record::new(&"v".repeat(200))).unwrap();
        partition.append(&mut batch).unwrap().wait().unwrap();
    }
}

const UNRELATED_FILES: [&str; 17] = [
    "draft.tmp",
    ".hidden.tmp",
    "old.deleted",
    "room.cleaned",
    "thesis.swap",
    "notes.txt",
    ".log",
    "x.log",
    "x.log.deleted",
    "1.log.deleted",
    "00000000000000000000.log.bak",
    "00000000000000000000.idea",
    "00000000000000000000.idea.swap",
    "00000000000000000000.log.tmp.deleted",
    "00000000000000000000.log.x.deleted",
    "00000000000000000000.deleted",
    "99999999999999999999.log",
];

#[test]
fn unrelated_files_are_preserved() {
    let temp_dir = tempfile::tempdir().unwrap();
    let path = temp_dir.path().join("project-1");
    fs::create_dir(&path).unwrap();
    for name in UNRELATED_FILES {
        fs::write(path.join(name), name).unwrap();
    }
    let partition = open(&path).unwrap();
    append(&partition, 20);
    partition.truncate_to(Offset(12), TruncateMode::Force).unwrap();
    partition.delete_records(Offset(8)).unwrap();
    partition.close().unwrap();
    // Simulate a compaction that was interrupted while it swapped in a `.swap` file. Completing the swap must replace
    // only the segment files in its offset range.
    let is_log = |name: &String| name.ends_with(".log") && name.len() == 24 && !name.starts_with('9');
    let names = fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().file_name());
    let names = names.map(|name| name.to_string_lossy().into_owned());
    let log = names.filter(is_log).max().unwrap();
    fs::rename(path.join(&log), path.join(format!("{log}.swap"))).unwrap();
    let partition = open(&path).unwrap();
    assert_eq!(partition.log_end_offset(), Offset(12));
    partition.close().unwrap();
    assert!(!path.join(format!("{log}.swap")).exists(), "the swap should have been completed");
    for name in UNRELATED_FILES {
        assert_eq!(fs::read(path.join(name)).ok().as_deref(), Some(name.as_bytes()), "{name} was removed or modified");
    }
}

#[test]
fn own_leftover_files_are_removed() {
    let temp_dir = tempfile::tempdir().unwrap();
    let path = temp_dir.path().join("wal-0");
    fs::create_dir(&path).unwrap();
    let leftovers = [
        "00000000000000000000.log.deleted",
        "00000000000000000000.log.7.deleted",
        "00000000000000000000.log.copy.deleted",
        "00000000000000000003.index.deleted",
        "00000000000000000003.timeindex.12.deleted",
        "00000000000000000003.txnindex.copy.deleted",
        "00000000000000000003.snapshot.deleted",
        "00000000000000000003.log.cleaned",
        "00000000000000000003.log.cleaned.deleted",
        "00000000000000000003.index.cleaned",
        "recovery-point-offset-checkpoint.tmp",
        "log-start-offset-checkpoint.tmp",
        "replication-offset-checkpoint.tmp",
        "leader-epoch-checkpoint.tmp",
        "partition.metadata.tmp",
        "flags.taffrail.tmp",
        ".kafka_cleanshutdown.tmp",
    ];
    for name in leftovers {
        fs::write(path.join(name), name).unwrap();
    }
    open(&path).unwrap().close().unwrap();
    for name in leftovers {
        assert!(!path.join(name).exists(), "{name} was not removed");
    }
}

/// An unrelated broken link must not fail the directory listing. A broken link to a segment must fail the open.
/// Otherwise the segment would be treated as absent, and the log could restart empty.
#[test]
#[cfg_attr(windows, ignore = "needs symbolic links")]
fn broken_symlink_fails_open_only_for_segments() {
    let temp_dir = tempfile::tempdir().unwrap();
    let path = temp_dir.path().join("wal-0");
    fs::create_dir(&path).unwrap();
    for directory in [temp_dir.path(), &path] {
        symlink(directory.join("loop"), directory.join("loop")).unwrap();
        symlink("/nonexistent/x", directory.join("dangling")).unwrap();
    }
    let partition = open(&path).unwrap();
    append(&partition, 20);
    partition.close().unwrap();
    open(&temp_dir.path().join("new-0")).unwrap().close().unwrap();

    let log = path.join("00000000000000000000.log");
    let target = temp_dir.path().join("far.log");
    let unmounted = temp_dir.path().join("away.log");
    fs::rename(&log, &target).unwrap();
    symlink(&target, &log).unwrap();
    assert_eq!(open(&path).unwrap().log_end_offset(), Offset(20));
    fs::rename(&target, &unmounted).unwrap();
    let error = open(&path).unwrap_err();
    assert!(matches!(&error, Error::Io { path, .. } if *path == log), "{error}");
    assert_eq!(error.kind(), ErrorKind::NonRetriable);
    fs::rename(&unmounted, &target).unwrap();
    let partition = open(&path).unwrap();
    assert_eq!((partition.log_start_offset(), partition.log_end_offset()), (Offset(0), Offset(20)));
}
