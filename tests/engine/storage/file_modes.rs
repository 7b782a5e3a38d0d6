//! A new directory is private, an existing one keeps its permissions, and no copy is more readable than its source.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;

use taffrail::config::{CleanupPolicy, JournalConfig};
use taffrail::partition::TruncateMode;
use taffrail::storage::{FileStorage, Storage as _};
use taffrail::tools::verify::{RepairMode, Verifier};
use taffrail::tools::{BackupOptions, KafkaExport, KafkaImport};
use taffrail::{Log, Offset, Record, TopicConfig};

use crate::support::kafka::format_broker;
use crate::support::on_disk::{FIRST_SEGMENT, open_partition, open_with_topic, send, values};
use crate::support::trees::snapshot_directory;
use crate::support::wal;

const SECRET: &str = "a secret value";

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o777
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

/// Asserts that `directory` has a copy of the secret, and that only the owner can read any such copy.
#[track_caller]
fn assert_private(directory: &Path) {
    let mut copies = 0;
    for (path, contents) in snapshot_directory(directory) {
        if String::from_utf8_lossy(&contents.unwrap_or_default()).contains(SECRET) {
            assert_eq!(mode(&path), 0o600, "{}", path.display());
            copies += 1;
        }
    }
    assert!(copies > 0, "{} has no copy", directory.display());
}

/// Creates a log with a secret in each of two segments.
fn create_log(path: &Path) -> Log {
    let log = open_with_topic(path);
    send(&log, SECRET).unwrap();
    log.partition(("t", 0)).unwrap().roll().unwrap();
    send(&log, SECRET).unwrap();
    log
}

/// Returns the permission bits of those who can both reach and read some copy of the secret in `directory`.
#[track_caller]
fn readers(directory: &Path) -> u32 {
    let mut readers = 0;
    for (path, contents) in snapshot_directory(directory) {
        if String::from_utf8_lossy(&contents.unwrap_or_default()).contains(SECRET) {
            let parents = path.ancestors().skip(1).take_while(|parent| parent.starts_with(directory));
            readers |= parents.fold(mode(&path) & 0o444, |bits, parent| bits & ((mode(parent) & 0o111) << 2));
        }
    }
    assert_ne!(readers, 0, "{} has no copy", directory.display());
    readers
}

/// A name, and a function that puts the secret into its second path. It may use the directory at its first.
type Writer = (&'static str, fn(&Path, &Path));

const WRITERS: [Writer; 5] = [
    ("log", |_, target| create_log(target).close().unwrap()),
    ("partition", |_, target| assert_eq!(wal::append(&open_partition(target).unwrap(), 1, SECRET), Offset(0))),
    ("backup", |scratch, target| drop(create_log(&scratch.join("data")).backup(target).unwrap())),
    ("linked backup", |scratch, target| {
        create_log(&scratch.join("data")).backup_with(target, &BackupOptions::new().hard_links(true)).unwrap();
    }),
    ("restore", |scratch, target| {
        create_log(&scratch.join("data")).backup(scratch.join("backup")).unwrap();
        Log::open_read_only(scratch.join("backup")).unwrap().restore_backup(target).unwrap();
    }),
];

#[test]
fn new_directories_are_private() {
    for (name, write) in WRITERS {
        let root = tempfile::tempdir().unwrap();
        set_mode(root.path(), 0o755);
        write(root.path(), &root.path().join("parent/target"));
        let modes = ["", "parent", "parent/target"].map(|path| format!("{:o}", mode(&root.path().join(path))));
        assert_eq!(modes, ["755", "700", "700"], "{name}");
    }
}

#[test]
fn supplied_directory_keeps_its_permissions_and_its_group() {
    for (name, write) in WRITERS {
        for supplied in [0o700, 0o750, 0o755, 0o2775] {
            let root = tempfile::tempdir().unwrap();
            let [scratch, target, ordinary] = ["scratch", "target", "ordinary"].map(|name| root.path().join(name));
            for (path, bits) in [(&scratch, 0o700), (&target, supplied)] {
                fs::create_dir(path).unwrap();
                set_mode(path, bits);
            }
            fs::write(&ordinary, "").unwrap();
            write(&scratch, &target);
            assert_eq!(mode(&target), supplied & 0o777, "{name} in {supplied:o}");
            let allowed = match supplied {
                _ if matches!(name, "log" | "partition") => supplied,
                // The source of a copy is private, so only a directory that is meant for its group shares it.
                0o750 | 0o2775 => 0o440,
                _ => 0o400,
            };
            assert_eq!(readers(&target), allowed & mode(&ordinary) & 0o444, "{name} in {supplied:o}");
        }
    }
}

#[test]
fn update_hides_the_earlier_backup_of_a_log_that_has_become_private() {
    let root = tempfile::tempdir().unwrap();
    let [data, backup] = ["data", "backup"].map(|name| root.path().join(name));
    for path in [&data, &backup] {
        fs::create_dir(path).unwrap();
        set_mode(path, 0o755);
    }
    let log = create_log(&data);
    log.backup(&backup).unwrap();
    assert_eq!(readers(&backup), readers(&data));
    set_mode(&data, 0o700);
    log.backup(&backup).unwrap();
    assert_eq!((mode(&backup), readers(&backup)), (0o755, 0o400));
}

#[test]
fn journal_is_as_private_as_each_of_its_partitions() {
    let root = tempfile::tempdir().unwrap();
    let path = root.path().join("data");
    let log = Log::builder(&path).journal(JournalConfig::new().min_partitions(2)).background_threads(false);
    let log = log.open().unwrap();
    log.create_topic("t", TopicConfig::new().partitions(4)).unwrap();
    set_mode(&path.join("t-3"), 0o700);
    let mut producer = log.producer().open().unwrap();
    let mut write_to_first = |count| {
        for _ in 0..5 {
            for partition in 0..count {
                let _ = producer.send("t", Record::new(SECRET).partition(partition)).unwrap();
            }
            producer.flush().unwrap();
        }
    };
    write_to_first(3);
    assert_eq!(mode(&path.join("journal-0.taffrail")), mode(&path.join("t-0").join(FIRST_SEGMENT)));
    write_to_first(4);
    assert_eq!(mode(&path.join("journal-0.taffrail")), 0o600);
    assert_eq!(mode(&path.join("journal-1.taffrail")), 0o600);
}

#[test]
fn backup_and_restored_log_are_as_private_as_the_source() {
    let segment = format!("home/data/t-0/{FIRST_SEGMENT}");
    for (private, bits) in [("home", 0o700), ("home/data", 0o700), ("home/data/t-0", 0o700), (&segment, 0o600)] {
        let root = tempfile::tempdir().unwrap();
        let log = create_log(&root.path().join("home/data"));
        set_mode(&root.path().join(private), bits);
        let backup = root.path().join("backup");
        log.backup(&backup).unwrap();
        assert_private(&backup);
        assert_eq!(mode(&backup.join("t-0")), 0o700);

        let restored = Log::builder(&backup).restore_backup_in_place().unwrap();
        restored.partition(("t", 0)).unwrap().roll().unwrap();
        send(&restored, SECRET).unwrap();
        assert_eq!(values(&restored).len(), 3);
        assert_private(&backup);
    }
}

#[test]
fn backup_of_a_readable_log_stays_readable() {
    let root = tempfile::tempdir().unwrap();
    let path = root.path().join("data");
    let backup = root.path().join("backup");
    create_log(&path).backup(&backup).unwrap();
    for name in [".", "t-0", &format!("t-0/{FIRST_SEGMENT}")] {
        assert_eq!(mode(&backup.join(name)), mode(&path.join(name)), "{name}");
    }
}

#[test]
fn configured_mode_applies_to_new_files_but_does_not_widen_copies() {
    let root = tempfile::tempdir().unwrap();
    let path = root.path().join("data");
    let log = Log::builder(&path).storage(Arc::new(FileStorage::new().file_mode(0o660))).open().unwrap();
    log.create_topic("t", TopicConfig::new()).unwrap();
    send(&log, SECRET).unwrap();
    set_mode(&path.join("t-0"), 0o700);
    log.backup(root.path().join("backup")).unwrap();
    assert_eq!(mode(&root.path().join("backup")), 0o700);
    set_mode(&path.join("t-0"), 0o770);
    log.close().unwrap();
    assert_eq!(mode(&path), 0o770);
    for (path, contents) in snapshot_directory(&path) {
        assert_eq!(mode(&path), if contents.is_some() { 0o660 } else { 0o770 }, "{}", path.display());
    }
}

#[test]
fn export_to_kafka_and_import_are_as_private_as_the_source() {
    let root = tempfile::tempdir().unwrap();
    let path = root.path().join("data");
    create_log(&path).close().unwrap();
    set_mode(&path.join("t-0"), 0o700);
    let broker = root.path().join("broker");
    format_broker(&broker);
    KafkaExport::new(&path, &broker).run().unwrap();
    assert_private(&broker);

    fs::write(broker.join("__cluster_metadata-0").join(FIRST_SEGMENT), "").unwrap();
    let imported = root.path().join("imported");
    KafkaImport::new(&broker, &imported).run().unwrap();
    assert_private(&imported);
}

#[test]
fn repair_keeps_the_originals_and_the_repaired_segment_private() {
    let root = tempfile::tempdir().unwrap();
    let path = root.path().join("data");
    let log = open_with_topic(&path);
    for _ in 0..3 {
        send(&log, SECRET).unwrap();
    }
    log.close().unwrap();
    let segment = path.join("t-0").join(FIRST_SEGMENT);
    let mut bytes = fs::read(&segment).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&segment, bytes).unwrap();
    set_mode(&segment, 0o600);
    let report = Verifier::new(&path).repair(RepairMode::Write).unwrap();
    assert_private(&report.originals.unwrap());
    assert_private(&path.join("t-0"));
}

#[test]
fn compacted_segment_is_as_private_as_each_of_its_sources() {
    let root = tempfile::tempdir().unwrap();
    let path = root.path().join("data");
    let log = Log::builder(&path).background_threads(false).open().unwrap();
    log.create_topic("t", TopicConfig::new().cleanup_policy(CleanupPolicy::Compact)).unwrap();
    for value in ["public", SECRET] {
        send(&log, value).unwrap();
        log.partition(("t", 0)).unwrap().roll().unwrap();
    }
    set_mode(&path.join("t-0/00000000000000000001.log"), 0o600);
    log.compact(("t", 0)).unwrap();
    assert_eq!(values(&log), [SECRET]);
    assert_private(&path.join("t-0"));
}

#[test]
fn replaced_files_keep_their_mode() {
    let root = tempfile::tempdir().unwrap();
    let path = root.path().join("wal");
    let partition = open_partition(&path).unwrap();
    wal::append(&partition, 1, "first");
    wal::append(&partition, 3, SECRET);
    partition.set_user_metadata(b"first").unwrap();
    partition.close().unwrap();
    for name in [FIRST_SEGMENT, "user-metadata.taffrail", "recovery-point-offset-checkpoint"] {
        set_mode(&path.join(name), 0o600);
    }
    let partition = open_partition(&path).unwrap();
    partition.set_user_metadata(SECRET.as_bytes()).unwrap();
    // This rewrites the second batch.
    partition.truncate_to(Offset(2), TruncateMode::Force).unwrap();
    partition.close().unwrap();
    assert_private(&path);
    assert_eq!(mode(&path.join("recovery-point-offset-checkpoint")), 0o600);
}

#[test]
fn copy_of_a_linked_file_does_not_set_the_user_id() {
    let root = tempfile::tempdir().unwrap();
    let [original, link] = ["original", "link"].map(|name| root.path().join(name));
    fs::write(&original, "a program").unwrap();
    set_mode(&original, 0o4750);
    fs::hard_link(&original, &link).unwrap();
    FileStorage::new().open(&link, 0).unwrap().unshare().unwrap();
    assert_eq!(link.metadata().unwrap().permissions().mode() & 0o7777, 0o750);
}
