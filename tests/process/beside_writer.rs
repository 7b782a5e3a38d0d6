//! Reads and backs up a log that another process is writing.

use std::io::{self, Read};
use std::process::Stdio;
use std::thread;
use std::time::Duration;

use taffrail::{Log, Offset};

use crate::support::pipeline::{Pipeline, check_restored, numbers, read_values};
use crate::support::trees::{copy_tree, snapshot_directory};
use crate::support::{child, counts, wait_until};

/// Writes to the log with a [`Pipeline`] until the parent kills this process or exits.
fn write(directory: &str) {
    let parent = thread::spawn(|| io::stdin().read_to_end(&mut Vec::new()));
    let mut pipeline = Pipeline::new(&Log::open(directory).unwrap());
    while !parent.is_finished() {
        pipeline.step();
        // At full speed, the log would grow faster than the parent can check its backups. Opening files is slower
        // on Windows.
        thread::sleep(Duration::from_millis(if cfg!(windows) { 500 } else { 10 }));
        if pipeline.count.is_multiple_of(50) {
            pipeline.compact();
        }
    }
}

#[test]
fn tailing_and_backups_work_beside_a_writer_process() {
    if let Some(directory) = child::enter() {
        return write(&directory);
    }
    let source = tempfile::tempdir().unwrap();
    // Prefer `/dev/shm`, so that the backup is on a different file system than the log.
    let other_directory = || tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
    let backup = other_directory();
    let mut writer = child::spawn(child::command(&child::current_test(), source.path()).stdin(Stdio::piped()));
    wait_until("the topics exist", || Log::open_read_only(&source).and_then(|log| log.topic("last")).is_ok());
    let log = Log::open_read_only(&source).unwrap();
    // The pipeline writes consecutive numbers to `input`, and to a single key of the compacted topic `last`.
    let [mut input, mut last] = ["input", "last"].map(|topic| log.partition((topic, 0)).unwrap());
    let mut seen = Vec::new();
    for _ in 0..counts::BACKUPS.get() {
        let previous_count = seen.len();
        wait_until("there are new records", || {
            seen.extend(read_values(&mut input, 4096).unwrap());
            seen.len() > previous_count + 1
        });
        assert_eq!(seen, numbers(0..seen.len()));
        last.seek(Offset::ZERO);
        // Retry, because one read may end without a current value: a concurrent compaction can remove the unread values
        // in favor of one that was written after the read began.
        wait_until("a current value has been read", || {
            let values = read_values(&mut last, 64 << 10).unwrap();
            values.last().is_some_and(|latest| latest.parse::<usize>().unwrap() + 2 >= seen.len())
        });

        log.backup(&backup).unwrap();
        let restored = other_directory();
        copy_tree(backup.path(), restored.path());
        assert!(check_restored(&Log::builder(&restored).restore_backup_in_place().unwrap()) >= seen.len());
    }
    writer.kill().unwrap();
    writer.wait().unwrap();

    let files = snapshot_directory(source.path());
    seen.extend(read_values(&mut input, 4096).unwrap());
    assert_eq!(log.lag("audit").unwrap().total.invalid_offsets, 0);
    log.backup(&backup).unwrap();
    assert!(snapshot_directory(source.path()) == files);
    let recovered = check_restored(&Log::open(&source).unwrap());
    seen.extend(read_values(&mut input, 4096).unwrap());
    assert_eq!(seen, numbers(0..recovered));
    assert_eq!(check_restored(&Log::builder(&backup).restore_backup_in_place().unwrap()), recovered);
}
