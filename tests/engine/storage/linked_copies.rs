//! Copies of a stopped log whose files are hard or symbolic links to those of the original.

use std::fs;
use std::io::IoSlice;
use std::path::Path;
use std::process::Command;

use taffrail::storage::{FileStorage, MemoryStorage, Storage, StorageFile};
use taffrail::{Log, Record, TopicConfig};

use crate::support::on_disk::{send, values};
use crate::support::trees::{copy_tree, snapshot_directory};

/// Calls `check` with a log and its copy, once for a crashed log and once for a closed one.
fn with_copies(cp_options: &str, check: impl Fn(&Path, &Path)) {
    let root = tempfile::tempdir().unwrap();
    let closed = root.path().join("closed");
    let crashed = root.path().join("crashed");
    let log = Log::builder(&closed).background_threads(false).open().unwrap();
    log.create_topic("t", TopicConfig::new().partitions(4)).unwrap();
    let producer = log.producer().open().unwrap();
    for partition in 0..4 {
        let _delivery = producer.send("t", Record::new("old").key("k").partition(partition)).unwrap();
    }
    producer.close().unwrap();
    copy_tree(&closed, &crashed);
    log.close().unwrap();
    for original in [crashed, closed] {
        fs::write(original.join(".lock"), "1").unwrap();
        let copy = original.with_extension("copy");
        assert!(Command::new("cp").arg(cp_options).arg(&original).arg(&copy).status().unwrap().success());
        check(&original, &copy);
    }
}

fn assert_independent(original: &Path, copy: &Path) {
    let mut changed = snapshot_directory(original);
    let log = Log::builder(copy).disk_reserve_bytes(5 << 20).open().unwrap();
    send(&log, &"x".repeat(5000)).unwrap();
    send(&log, "copy").unwrap();
    log.partition(("t", 0)).unwrap().roll().unwrap();
    log.delete_records(("t", 1), log.high_watermark(("t", 1)).unwrap()).unwrap();
    log.create_topic("new", TopicConfig::new()).unwrap();
    log.close().unwrap();
    changed.retain(|path, contents| fs::read(path).ok() != *contents);
    assert!(changed.is_empty(), "changed {:?}", changed.keys());

    let copy = Log::open(copy).unwrap();
    let original = Log::open(original).unwrap();
    assert!(original.recovery_problems().is_empty() && copy.recovery_problems().is_empty());
    send(&original, "original").unwrap();
    assert_eq!(values(&original), ["old", "original"]);
    assert_eq!(values(&copy), ["old", &"x".repeat(5000), "copy"]);
}

#[test]
fn copy_of_hard_links_is_independent() {
    with_copies("-al", assert_independent);
}

#[test]
fn copy_of_symbolic_links_is_refused() {
    with_copies("-as", |_, copy| {
        let error = Log::open(copy).map(drop).unwrap_err();
        assert!(error.to_string().contains("symbolic link"), "{error}");
    });
}

#[test]
fn targets_of_symbolic_links_are_never_modified() {
    with_copies("-as", |original, copy| {
        fs::remove_file(copy.join(".lock")).unwrap();
        assert_independent(original, copy);
    });
}

#[test]
fn no_modification_of_an_opened_file_reaches_its_other_links() {
    let modifications: [fn(&dyn StorageFile); 5] = [
        |file| file.write(0, &[IoSlice::new(b"new")]).unwrap(),
        |file| file.write_hint(0, b"new").unwrap(),
        |file| file.extend(10).unwrap(),
        |file| file.truncate(1).unwrap(),
        |file| _ = file.prepare_append(3..10),
    ];
    let directory = tempfile::tempdir().unwrap();
    let storages: [(&dyn Storage, &Path); 2] =
        [(&FileStorage::new().mapped_writes(true), directory.path()), (&MemoryStorage::new(1), Path::new("/"))];
    for (storage, directory) in storages {
        let original = directory.join("original");
        storage.create(&original, 0).unwrap().write(0, &[IoSlice::new(b"old")]).unwrap();
        for (index, modify) in modifications.iter().enumerate() {
            let link = directory.join(index.to_string());
            storage.link(&original, &link).unwrap();
            modify(&*storage.open(&link, 1 << 20).unwrap());
            assert_eq!(storage.open(&original, 0).unwrap().read(0..10).unwrap(), "old", "modification {index}");
        }
    }
}
