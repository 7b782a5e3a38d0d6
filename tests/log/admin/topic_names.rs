//! Topic names that some file systems cannot store or tell apart.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use taffrail::storage::{BootId, DirEntry, FileStorage, LockMode, MemoryStorage, Storage, StorageFile, StorageLock};
use taffrail::{Error, Log, Partition, Record, Timestamp, TopicConfig};

fn open(storage: &Arc<dyn Storage>, path: impl AsRef<Path>) -> Log {
    Log::builder(path.as_ref()).storage(Arc::clone(storage)).background_threads(false).open().unwrap()
}

/// Sends a record whose value is the topic's name.
fn send_name(log: &Log, topic: &str) {
    log.producer().open().unwrap().send(topic, Record::new(topic)).unwrap().wait().unwrap();
}

fn create_with_record(log: &Log, topic: &str) {
    log.create_topic(topic, TopicConfig::new()).unwrap();
    send_name(log, topic);
}

fn assert_has_own_record(log: &Log, topic: &str) {
    let mut consumer = log.consumer("check").assign([(topic, 0)]).open().unwrap();
    let records = consumer.try_poll().unwrap();
    let values: Vec<_> = records.iter().map(|record| record.value().unwrap().to_vec()).collect();
    assert_eq!(values, [topic.as_bytes()]);
}

fn assert_names_conflict(error: &Error) {
    assert!(error.to_string().contains("cannot tell this name from \"Orders-0\""), "{error}");
}

#[test]
fn names_that_differ_in_case_collide_on_every_file_system() {
    for storage in [MemoryStorage::new(1).shared(), IgnoringCase::below("data")] {
        let log = open(&storage, "data");
        create_with_record(&log, "Orders");
        let error = log.create_topic("orders", TopicConfig::new()).unwrap_err();
        assert!(matches!(error, Error::TopicNameCollision { .. }), "{error}");
        assert_has_own_record(&log, "Orders");

        log.delete_topic("Orders").unwrap();
        create_with_record(&log, "orders");
        log.close().unwrap();
        assert_has_own_record(&open(&storage, "data"), "orders");
    }
}

#[test]
fn rejects_names_of_devices_and_of_internal_directories() {
    let log = open(&MemoryStorage::new(1).shared(), "data");
    let devices = ["con.", "con.events", "NUL.x.y", "Aux.1", "prn.a", "com1.a", "LPT9.a"];
    let internal = ["__Taffrail_metadata", "__CLUSTER_METADATA", "__Consumer_Offsets", "__transaction.state"];
    for name in devices.into_iter().chain(internal) {
        let result = log.create_topic(name, TopicConfig::new());
        assert!(matches!(result, Err(Error::InvalidName { .. })), "{name}: {result:?}");
    }
}

/// A directory's name ends in the partition number, which makes these names harmless.
#[test]
fn stores_bare_device_names_and_trailing_dots() {
    let directory = tempfile::tempdir().unwrap();
    let storage: Arc<dyn Storage> = Arc::new(FileStorage::new());
    let longest = "n".repeat(249);
    let names = ["con", "nul", "com1", "com10.a", "console.a", "orders", "orders.", "orders..", "...", &longest];
    let log = open(&storage, &directory);
    for name in names {
        create_with_record(&log, name);
    }
    log.close().unwrap();
    let log = open(&storage, &directory);
    for name in names {
        assert_has_own_record(&log, name);
    }
}

#[test]
fn new_topic_does_not_use_leftover_directory_in_another_case() {
    let storage = IgnoringCase::below("data");
    let log = open(&storage, "data");
    create_with_record(&log, "Orders");
    storage.create(Path::new("data/Orders-0/.DS_Store"), 0).unwrap();
    log.delete_topic("Orders").unwrap();

    assert_names_conflict(&log.create_topic("orders", TopicConfig::new()).unwrap_err());
    log.close().unwrap();
    assert!(matches!(open(&storage, "data").describe_topic("orders"), Err(Error::UnknownTopic { .. })));
}

#[test]
fn backup_does_not_mix_topic_with_its_predecessor() {
    let storage = IgnoringCase::below("backup");
    let log = open(&storage, "data");
    create_with_record(&log, "Orders");
    log.backup("backup").unwrap();
    log.delete_topic("Orders").unwrap();
    create_with_record(&log, "orders");

    assert_names_conflict(&log.backup("backup").unwrap_err());
    assert!(storage.open_read_only(Path::new("backup/Orders-0/00000000000000000000.log")).is_ok());

    // Follow the advice in the error.
    let old = Path::new("backup/Orders-0");
    for entry in storage.list(old).unwrap() {
        storage.remove(&old.join(entry.name)).unwrap();
    }
    storage.remove_directory(old).unwrap();
    log.backup("backup").unwrap();
    assert!(storage.open_read_only(Path::new("backup/orders-0/00000000000000000000.log")).is_ok());
}

#[test]
fn existing_topics_that_differ_in_case_work_but_are_never_merged() {
    let storage = IgnoringCase::below("backup");
    for path in ["data/Orders-0", "data/orders-0"] {
        Partition::builder(path).storage(Arc::clone(&storage)).open().unwrap().close().unwrap();
    }
    let log = open(&storage, "data");
    for topic in ["Orders", "orders"] {
        send_name(&log, topic);
        assert_has_own_record(&log, topic);
    }
    assert_names_conflict(&log.backup("backup").unwrap_err());
}

/// A storage that preserves the case of the names in one directory, but ignores it when it looks them up.
#[derive(Debug)]
struct IgnoringCase {
    inner: MemoryStorage,
    root: PathBuf,
}

impl IgnoringCase {
    fn below(root: &str) -> Arc<dyn Storage> {
        Arc::new(Self { inner: MemoryStorage::new(1), root: root.into() })
    }

    fn resolve(&self, path: &Path) -> PathBuf {
        let mut resolved = PathBuf::new();
        for name in path {
            let mut entries = Vec::new();
            if resolved.ends_with(&self.root) {
                entries = self.inner.list(&resolved).unwrap_or_default();
            }
            match entries.iter().find(|entry| name.eq_ignore_ascii_case(&entry.name)) {
                Some(entry) => resolved.push(&entry.name),
                None => resolved.push(name),
            }
        }
        resolved
    }
}

impl Storage for IgnoringCase {
    fn open(&self, path: &Path, capacity: u64) -> io::Result<Arc<dyn StorageFile>> {
        self.inner.open(&self.resolve(path), capacity)
    }

    fn create(&self, path: &Path, capacity: u64) -> io::Result<Arc<dyn StorageFile>> {
        self.inner.create(&self.resolve(path), capacity)
    }

    fn create_directory(&self, path: &Path) -> io::Result<()> {
        self.inner.create_directory(&self.resolve(path))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.inner.remove(&self.resolve(path))
    }

    fn remove_directory(&self, path: &Path) -> io::Result<()> {
        self.inner.remove_directory(&self.resolve(path))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.inner.rename(&self.resolve(from), &self.resolve(to))
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.inner.link(&self.resolve(from), &self.resolve(to))
    }

    fn list(&self, path: &Path) -> io::Result<Vec<DirEntry>> {
        self.inner.list(&self.resolve(path))
    }

    fn modified(&self, path: &Path) -> io::Result<Timestamp> {
        self.inner.modified(&self.resolve(path))
    }

    fn set_modified(&self, path: &Path, time: Timestamp) -> io::Result<()> {
        self.inner.set_modified(self.resolve(path), time)
    }

    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        self.inner.sync_directory(&self.resolve(path))
    }

    fn lock(&self, path: &Path, mode: LockMode) -> io::Result<Box<dyn StorageLock>> {
        self.inner.lock(&self.resolve(path), mode)
    }

    fn boot_id(&self) -> Option<BootId> {
        self.inner.boot_id()
    }
}
