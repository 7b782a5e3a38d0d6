//! Backups and brokers' directories that an attacker has prepared.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use taffrail::storage::{FileStorage, Storage as _};
use taffrail::tools::verify::{RepairMode, Verifier};
use taffrail::tools::{KafkaExport, KafkaImport};
use taffrail::{Log, Result};

use crate::support::kafka::format_broker;
use crate::support::on_disk::{FIRST_SEGMENT, open_with_topic, send};
use crate::support::platform::symlink;
use crate::support::trees::snapshot_directory;

fn create_log(root: &Path) -> Log {
    let log = open_with_topic(&root.join("data"));
    send(&log, "value").unwrap();
    log
}

fn create_broker(root: &Path) -> PathBuf {
    create_log(root).close().unwrap();
    let broker = root.join("broker");
    format_broker(&broker);
    KafkaExport::new(root.join("data"), &broker).run().unwrap();
    fs::write(broker.join("__cluster_metadata-0").join(FIRST_SEGMENT), "").unwrap();
    broker
}

fn create_pipe(path: &Path) {
    assert!(Command::new("mkfifo").arg(path).status().unwrap().success());
}

/// Replaces each entry below `directory` with a link to it, and then with a pipe, and calls `check` each time.
fn replace_each_entry(directory: &Path, check: impl Fn(&Path)) {
    let before = snapshot_directory(directory);
    let outside = directory.with_file_name("outside");
    for path in before.keys().rev() {
        fs::rename(path, &outside).unwrap();
        symlink(&outside, path).unwrap();
        check(path);
        fs::remove_file(path).unwrap();
        create_pipe(path);
        check(path);
        fs::remove_file(path).unwrap();
        fs::rename(&outside, path).unwrap();
    }
    assert_eq!(snapshot_directory(directory), before);
}

#[track_caller]
fn assert_refused<T>(result: Result<T>, path: &Path) {
    let Err(error) = result else { panic!("accepted {}", path.display()) };
    let message = error.to_string();
    assert!(message.contains(path.to_str().unwrap()) && message.contains("special file"), "{message}");
}

/// Returns a file in the format of `.taffrail` files.
fn framed(version: u8, content: &[u8]) -> Vec<u8> {
    let checked = [&[0, version], content].concat();
    [&b"TAFF"[..], &crc32fast::hash(&checked).to_be_bytes(), &checked].concat()
}

#[test]
fn backup_with_a_link_or_a_special_file_is_refused() {
    let root = tempfile::tempdir().unwrap();
    let log = create_log(root.path());
    let backup = root.path().join("backup");
    log.backup(&backup).unwrap();
    replace_each_entry(&backup, |path| {
        assert_refused(Log::builder(&backup).restore_backup_in_place(), path);
        assert_refused(Log::open_read_only(&backup), path);
        assert_refused(Verifier::new(&backup).repair(RepairMode::DryRun), path);
        assert_refused(log.backup(&backup), path);
    });
}

#[test]
fn restored_backup_does_not_write_through_hard_links() {
    let root = tempfile::tempdir().unwrap();
    let backup = root.path().join("backup");
    create_log(root.path()).backup(&backup).unwrap();
    let outside = root.path().join("outside");
    fs::create_dir(&outside).unwrap();
    for name in ["backup-unfinished.taffrail", "meta.properties.tmp", "journal-0.taffrail"] {
        fs::write(backup.join(name), "").unwrap();
    }
    for (number, path) in snapshot_directory(&backup).keys().filter(|path| path.is_file()).enumerate() {
        fs::hard_link(path, outside.join(number.to_string())).unwrap();
    }
    let before = snapshot_directory(&outside);
    let log = Log::builder(&backup).restore_backup_in_place().unwrap();
    send(&log, "more").unwrap();
    log.close().unwrap();
    assert_eq!(snapshot_directory(&outside), before);
}

#[test]
fn stored_names_cannot_lead_out_of_the_directory() {
    let root = tempfile::tempdir().unwrap();
    let backup = root.path().join("backup");
    create_log(root.path()).backup(&backup).unwrap();
    let mut list = fs::read(backup.join("backup.taffrail")).unwrap();
    let start = list.windows(3).position(|name| name == b"t-0").unwrap();
    list[start..start + 3].copy_from_slice(b"../");
    fs::write(backup.join("backup.taffrail"), framed(1, &list[10..])).unwrap();
    let error = Log::builder(&backup).restore_backup_in_place().unwrap_err().to_string();
    assert!(error.contains("invalid path ../"), "{error}");

    let data = root.path().join("data");
    fs::write(data.join("repair.taffrail"), framed(0, b"../backup")).unwrap();
    let error = Verifier::new(&data).repair(RepairMode::Write).unwrap_err().to_string();
    assert!(error.contains("invalid path ../"), "{error}");
}

#[test]
fn import_of_a_link_or_a_special_file_is_refused() {
    let root = tempfile::tempdir().unwrap();
    let broker = create_broker(root.path());
    let target = root.path().join("imported");
    replace_each_entry(&broker, |path| assert_refused(KafkaImport::new(&broker, &target).run(), path));
    assert!(!target.exists());
}

#[test]
fn repeated_import_or_export_deletes_nothing_through_a_link() {
    let root = tempfile::tempdir().unwrap();
    let broker = create_broker(root.path());
    let [outside, imported, exported] = ["outside", "imported", "exported"].map(|name| root.path().join(name));
    for (directory, name) in [(&outside, "precious"), (&imported, "import.taffrail")] {
        fs::create_dir(directory).unwrap();
        fs::write(directory.join(name), "").unwrap();
    }
    symlink(&outside, imported.join("t-0")).unwrap();
    let result = KafkaImport::new(&broker, &imported).run();
    assert!(outside.join("precious").exists());
    assert_refused(result, &imported.join("t-0"));

    format_broker(&exported);
    fs::rename(exported.join("meta.properties"), exported.join("meta.properties.taffrail")).unwrap();
    symlink(&outside, exported.join("t-0")).unwrap();
    assert_refused(KafkaExport::new(root.path().join("data"), &exported).run(), &exported.join("t-0"));
    assert!(outside.join("precious").exists());
}

#[test]
fn special_file_cannot_be_opened() {
    let root = tempfile::tempdir().unwrap();
    let pipe = root.path().join("pipe");
    create_pipe(&pipe);
    let storage = FileStorage::new();
    for path in [Path::new("/dev/zero"), &pipe] {
        assert!(storage.open(path, 0).is_err());
        assert!(storage.open_read_only(path).is_err());
    }
}
