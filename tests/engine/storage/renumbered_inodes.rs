//! A file system that gives closed files and directories new inode numbers, as FAT and many FUSE file systems do.

use std::fs;
use std::io::{ErrorKind, IoSlice};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use taffrail::storage::{FileStorage, Storage};
use taffrail::{Log, Record, TopicConfig};
use tempfile::TempDir;

use crate::support::on_disk::{FIRST_SEGMENT, values};
use crate::support::wait_until;

fn mounted_directory() -> TempDir {
    tempfile::tempdir_in(std::env::var("TAFFRAIL_MOUNTS").unwrap()).unwrap()
}

/// Makes the kernel forget the closed files of the mount, until `path` has another number.
fn renumber(path: &Path) {
    let inode = || fs::metadata(path).unwrap().ino();
    let before = inode();
    wait_until("the file has another number", || {
        let mut remount = Command::new("mount");
        remount.args(["--internal-only", "--options-mode=ignore", "-o", "remount"]);
        assert!(remount.arg(std::env::var("TAFFRAIL_MOUNTS").unwrap()).status().unwrap().success());
        inode() != before
    });
}

#[test]
#[ignore = "needs the FUSE mount of `.ci/run fuse`"]
fn idle_partitions_stay_usable() {
    let directory = mounted_directory();
    // With so few descriptors, the partitions' directories are closed too.
    let storage = Arc::new(FileStorage::new().max_open_files(1));
    let log = Log::builder(&directory).storage(storage).background_threads(false).open().unwrap();
    log.create_topic("t", TopicConfig::new()).unwrap();
    log.create_topic("other", TopicConfig::new()).unwrap();
    let producer = log.producer().open().unwrap();
    for value in ["first", "second"] {
        for topic in ["t", "other"] {
            producer.send(topic, Record::new(value)).unwrap().wait().unwrap();
        }
        renumber(&directory.path().join("t-0"));
    }
    assert_eq!(values(&log), ["first", "second"]);
    log.close().unwrap();
}

#[test]
#[ignore = "needs the FUSE mount of `.ci/run fuse`"]
fn closed_file_can_be_renamed_but_not_replaced() {
    let directory = mounted_directory();
    let path = directory.path().join(FIRST_SEGMENT);
    let renamed = path.with_extension("renamed");
    let file = FileStorage::new().create(&path, 0).unwrap();
    file.write(0, &[IoSlice::new(b"value")]).unwrap();
    file.release();
    renumber(&path);
    file.rename(&renamed).unwrap();
    assert_eq!(file.read(0..5).unwrap(), "value");

    file.release();
    fs::write(&path, "another value").unwrap();
    fs::rename(&path, &renamed).unwrap();
    assert_eq!(file.read(0..5).unwrap_err().kind(), ErrorKind::NotFound);
}
