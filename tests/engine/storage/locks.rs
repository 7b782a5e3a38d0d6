//! A directory has one writer, whichever path leads to it and whatever happens to its lock file.

use std::fs;
use std::sync::Arc;

use taffrail::storage::FileStorage;
use taffrail::tools::verify::{RepairMode, Verifier};
use taffrail::{Log, Offset, TopicConfig};

use crate::support::on_disk::{assert_locked, names, open_partition, open_with_topic, send, values};
use crate::support::platform::symlink;
use crate::support::trees::copy_tree;

#[test]
fn log_stays_locked_without_its_lock_file() {
    for is_replaced in [false, true] {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("data");
        let log = open_with_topic(&path);
        fs::remove_file(path.join(".lock")).unwrap();
        if is_replaced {
            fs::write(path.join(".lock"), "").unwrap();
        }
        assert_locked(Log::open(&path));
        assert_locked(open_partition(&path.join("t-0")));
        assert_locked(open_partition(&path.join("new-0")));
        assert_locked(Verifier::new(&path).repair(RepairMode::Write));
        assert_eq!(send(&log, "a").unwrap(), Offset(0));
        log.close().unwrap();
        assert_eq!(values(&Log::open(&path).unwrap()), ["a"]);
    }
}

#[test]
fn partition_stays_locked_without_its_lock_file() {
    let root = tempfile::tempdir().unwrap();
    let path = root.path().join("wal");
    let partition = open_partition(&path).unwrap();
    fs::remove_file(path.join(".lock")).unwrap();
    assert_locked(open_partition(&path));
    assert_locked(Verifier::new(&path).repair(RepairMode::Write));
    partition.close().unwrap();
    open_partition(&path).unwrap();
}

/// With a limit of one open file, the log has no descriptor to spare for the partition's directory.
#[test]
#[cfg_attr(windows, ignore = "needs symbolic links")]
fn partition_of_an_open_log_cannot_be_opened_through_a_symlink() {
    for max_open_files in [1, 100] {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("data");
        let storage = FileStorage::new().max_open_files(max_open_files);
        let log = Log::builder(&path).storage(Arc::new(storage)).open().unwrap();
        log.create_topic("t", TopicConfig::new()).unwrap();
        for name in ["alias", "t-0"] {
            let link = root.path().join(name);
            symlink(path.join("t-0"), &link).unwrap();
            assert_locked(open_partition(&link));
            assert_locked(Verifier::new(&link).repair(RepairMode::Write));
        }
        assert!(!names(&path.join("t-0")).contains(&".lock".to_owned()));
        log.close().unwrap();
        open_partition(&root.path().join("alias")).unwrap();
    }
}

#[test]
#[cfg_attr(windows, ignore = "needs symbolic links")]
fn log_cannot_be_opened_while_its_partition_is_open_through_a_symlink() {
    let root = tempfile::tempdir().unwrap();
    let path = root.path().join("data");
    open_with_topic(&path).close().unwrap();
    symlink(path.join("t-0"), root.path().join("alias")).unwrap();
    let partition = open_partition(&root.path().join("alias")).unwrap();
    fs::remove_file(path.join("t-0/.lock")).unwrap();
    assert_locked(Log::open(&path));
    partition.close().unwrap();
    Log::open(&path).unwrap();
}

#[test]
#[cfg_attr(windows, ignore = "needs symbolic links")]
fn two_logs_cannot_share_a_partition_directory() {
    for (max_open_files, is_on_other_disk) in [(1, false), (1, true), (100, false), (100, true)] {
        let root = tempfile::tempdir().unwrap();
        let first = root.path().join("first");
        let second = root.path().join("second");
        open_with_topic(&first).close().unwrap();
        copy_tree(&first, &second);
        let mut shared = first.join("t-0");
        if is_on_other_disk {
            shared = root.path().join("elsewhere");
            fs::rename(first.join("t-0"), &shared).unwrap();
            symlink(&shared, first.join("t-0")).unwrap();
        }
        fs::remove_dir_all(second.join("t-0")).unwrap();
        symlink(&shared, second.join("t-0")).unwrap();

        for (winner, loser) in [(&first, &second), (&second, &first)] {
            let storage = FileStorage::new().max_open_files(max_open_files);
            let log = Log::builder(winner).storage(Arc::new(storage)).open().unwrap();
            assert_locked(Log::open(loser));
            assert_locked(open_partition(&shared));
            log.close().unwrap();
        }
    }
}
