//! The directory store, the conformance suite, and a bucket in the first version of the formats.

use std::cell::Cell;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::panic::catch_unwind;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use std::{fmt, thread};

use bytes::Bytes;
use taffrail::error::TierProblem;
use taffrail::testkit::bucket::list_bucket;
use taffrail::testkit::object_store_suite;
use taffrail::tiering::{
    DirectoryStore, MemoryObjectStore, Object, ObjectStore, PutCondition, PutOutcome, RestoreMode,
};
use taffrail::{Error, IsolationLevel, Offset, ReadOptions};

use crate::fixture::{Fixture, TOPIC};
use crate::support::platform::unpack;
use crate::support::trees::snapshot_directory;
use crate::support::{child, repository};

fn put(store: &DirectoryStore, key: &str) -> io::Result<PutOutcome> {
    store.put(key, &["0".into()], &PutCondition::Always)
}

/// Returns the relative paths of all files and directories.
fn paths(root: &Path) -> Vec<String> {
    snapshot_directory(root)
        .keys()
        .map(|path| path.strip_prefix(root).unwrap().to_str().unwrap().replace(std::path::MAIN_SEPARATOR, "/"))
        .collect()
}

/// Returns the errors of all kinds of requests for `key`.
fn errors(store: &DirectoryStore, key: &str) -> [ErrorKind; 5] {
    [
        store.get(key, None).unwrap_err().kind(),
        store.get(key, Some(0..1)).unwrap_err().kind(),
        put(store, key).unwrap_err().kind(),
        store.list(&format!("{key}/"), None).unwrap_err().kind(),
        store.delete(&[key.to_owned()]).unwrap_err().kind(),
    ]
}

#[test]
fn memory_store_conforms() {
    object_store_suite(&|| Arc::new(MemoryObjectStore::new()));
}

#[test]
fn directory_store_conforms() {
    let root = tempfile::tempdir().unwrap();
    let count = Cell::new(0);
    object_store_suite(&|| {
        count.set(count.get() + 1);
        let directory = root.path().join(count.get().to_string());
        fs::create_dir(&directory).unwrap();
        Arc::new(DirectoryStore::open(directory).unwrap())
    });
}

#[test]
fn missing_root_is_an_error_and_is_not_created() {
    let parent = tempfile::tempdir().unwrap();
    let root = parent.path().join("bucket");
    assert!(matches!(DirectoryStore::open(&root), Err(Error::Tier { problem: TierProblem::Missing, .. })));
    fs::create_dir(&root).unwrap();
    let store = DirectoryStore::open(&root).unwrap();
    put(&store, "a/0/manifest").unwrap();
    fs::remove_dir_all(&root).unwrap();
    assert_eq!(errors(&store, "a/0/manifest"), [ErrorKind::NotFound; 5]);
    assert!(!root.exists());
}

#[test]
fn keys_cannot_leave_the_root() {
    let parent = tempfile::tempdir().unwrap();
    let outside = parent.path().join("outside");
    fs::write(&outside, "x").unwrap();
    fs::create_dir(parent.path().join("bucket")).unwrap();
    let store = DirectoryStore::open(parent.path().join("bucket")).unwrap();
    for key in ["../outside", "a/../../outside", outside.to_str().unwrap(), ".staging/lock", "", ".", "a//b", "a\0"] {
        assert_eq!(errors(&store, key), [ErrorKind::InvalidInput; 5], "{key:?}");
    }
    assert_eq!(paths(parent.path()), ["bucket", "outside"]);
}

#[test]
fn rejected_writes_and_deletions_leave_nothing_behind() {
    let root = tempfile::tempdir().unwrap();
    let store = DirectoryStore::open(&root).unwrap();
    put(&store, "a/0/manifest").unwrap();
    let condition = PutCondition::IfVersion(store.get("a/0/manifest", None).unwrap().unwrap().version);
    store.delete(&["a/0/manifest".to_owned()]).unwrap();
    assert_eq!(store.put("a/0/manifest", &["1".into()], &condition).unwrap(), PutOutcome::ConditionFailed);
    assert_eq!(paths(root.path()), [".staging", ".staging/lock"]);
}

#[test]
fn only_a_writer_cleans_up_after_a_crash() {
    let root = tempfile::tempdir().unwrap();
    let root = root.path();
    fs::create_dir_all(root.join("a/0")).unwrap();
    fs::create_dir(root.join(".staging")).unwrap();
    File::create(root.join(".staging/recent.tmp")).unwrap();
    File::create(root.join(".staging/old.tmp")).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
    let before = paths(root);
    let store = DirectoryStore::open(root).unwrap();
    assert!(store.list("", None).unwrap().is_empty());
    assert_eq!(store.get("metadata", None).unwrap(), None);
    assert_eq!(paths(root), before);

    put(&store, "metadata").unwrap();
    assert_eq!(paths(root), [".staging", ".staging/lock", ".staging/recent.tmp", "metadata"]);
}

#[test]
fn full_page_ends_before_the_next_directory() {
    let root = tempfile::tempdir().unwrap();
    let store = DirectoryStore::open(&root).unwrap();
    put(&store, "a/0/manifest").unwrap();
    put(&store, "a/1/manifest").unwrap();
    for number in 0..1000 {
        File::create(root.path().join(format!("a/0/{number}.data"))).unwrap();
    }
    assert_eq!(store.list("", None).unwrap().len(), 1001);
    assert_eq!(store.list("", Some("a/0/manifest")).unwrap(), ["a/1/manifest"]);
}

/// The padding lengthens the time between checking the version and replacing the file.
fn increment(store: &DirectoryStore) -> u32 {
    loop {
        let Object { bytes, version, .. } = store.get("a/counter", None).unwrap().unwrap();
        let digits = &bytes[..bytes.len().min(8)];
        let next = str::from_utf8(digits).unwrap().parse::<u32>().unwrap() + 1;
        let parts = [format!("{next:08}").into(), vec![0; 100_000].into()];
        if let PutOutcome::Written(_) = store.put("a/counter", &parts, &PutCondition::IfVersion(version)).unwrap() {
            return next;
        }
    }
}

#[test]
fn processes_and_threads_lose_no_conditional_write() {
    if let Some(root) = child::enter() {
        let store = DirectoryStore::open(root).unwrap();
        thread::scope(|scope| {
            for thread in 0..2 {
                let store = &store;
                let key = format!("b/0/{}-{thread}", std::process::id());
                scope.spawn(move || {
                    for _ in 0..25 {
                        increment(store);
                        // These race to create and to remove the same directories.
                        put(store, &key).unwrap();
                        store.delete(std::slice::from_ref(&key)).unwrap();
                    }
                });
            }
        });
        return;
    }
    let root = tempfile::tempdir().unwrap();
    let store = DirectoryStore::open(&root).unwrap();
    put(&store, "a/counter").unwrap();
    let children = [(); 3].map(|()| child::spawn(&mut child::command(&child::current_test(), root.path())));
    for child in children {
        assert!(child.wait_with_output().unwrap().status.success());
    }
    assert_eq!(increment(&store), 3 * 2 * 25 + 1);
    assert_eq!(paths(root.path()), [".staging", ".staging/lock", "a", "a/counter"]);
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Defect {
    IgnoresIfAbsent,
    IgnoresIfVersion,
    ChecksBeforeWriting,
    InclusiveRanges,
    UnsortedListing,
    PrefixWithoutSlash,
    DeletesOneKey,
}

#[derive(Debug)]
struct BrokenStore {
    inner: MemoryObjectStore,
    defect: Defect,
}

impl fmt::Display for BrokenStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("broken")
    }
}

impl ObjectStore for BrokenStore {
    fn get(&self, key: &str, range: Option<Range<u64>>) -> io::Result<Option<Object>> {
        let extra = u64::from(self.defect == Defect::InclusiveRanges);
        self.inner.get(key, range.map(|range| range.start..range.end + extra))
    }

    fn put(&self, key: &str, parts: &[Bytes], condition: &PutCondition) -> io::Result<PutOutcome> {
        match (self.defect, condition) {
            (Defect::IgnoresIfAbsent, PutCondition::IfAbsent)
            | (Defect::IgnoresIfVersion, PutCondition::IfVersion(_)) => {}
            (Defect::ChecksBeforeWriting, PutCondition::IfAbsent) if self.inner.get(key, None)?.is_none() => {
                thread::sleep(Duration::from_millis(100));
            }
            _ => return self.inner.put(key, parts, condition),
        }
        self.inner.put(key, parts, &PutCondition::Always)
    }

    fn list(&self, prefix: &str, after: Option<&str>) -> io::Result<Vec<String>> {
        match self.defect {
            Defect::PrefixWithoutSlash => self.inner.list(prefix.trim_end_matches('/'), after),
            Defect::UnsortedListing => Ok(self.inner.list(prefix, after)?.into_iter().rev().collect()),
            _ => self.inner.list(prefix, after),
        }
    }

    fn delete(&self, keys: &[String]) -> io::Result<()> {
        let count = if self.defect == Defect::DeletesOneKey { keys.len().min(1) } else { keys.len() };
        self.inner.delete(&keys[..count])
    }
}

#[test]
fn suite_detects_broken_stores() {
    for (defect, expected) in [
        (Defect::IgnoresIfAbsent, "`IfAbsent` was ignored"),
        (Defect::IgnoresIfVersion, "`IfVersion` was ignored"),
        (Defect::ChecksBeforeWriting, "concurrent writes succeeded"),
        (Defect::InclusiveRanges, "wrong bytes for the range 0..1"),
        (Defect::UnsortedListing, "not in ascending order"),
        (Defect::PrefixWithoutSlash, "wrong listing of \"a/\""),
        (Defect::DeletesOneKey, "a deleted object still exists"),
    ] {
        let run = || object_store_suite(&|| Arc::new(BrokenStore { inner: MemoryObjectStore::new(), defect }));
        let message = catch_unwind(run).unwrap_err().downcast::<String>().unwrap();
        assert!(message.contains(expected), "{defect:?}: {message}");
    }
}

/// The bucket was written by the first release with tiered storage, and must never be changed. It has six transactions
/// of one record each, and the third was aborted. Each was uploaded by itself, so the manifest has a page.
#[test]
fn bucket_of_release_0_1_can_be_restored() {
    let root = tempfile::tempdir().unwrap();
    let archive = repository().join("tests/data/bucket-0.1.tar.gz");
    unpack(archive, &root);
    let store = Arc::new(DirectoryStore::open(&root).unwrap());
    let listing = list_bucket(store.clone()).unwrap();
    assert_eq!(listing.keys, store.list("", None).unwrap());
    assert_eq!(listing.deleted_tiers, 1);

    let (log, report) =
        Fixture::new().builder("/log").object_store(store).restore_from_store(RestoreMode::Rehearsal).unwrap();
    assert_eq!(report.partitions[0].offsets, Offset(0)..Offset(12));
    assert_eq!(log.describe_topic("untiered").unwrap().config.get_partitions(), 2);
    assert_eq!(log.describe_topic(TOPIC).unwrap().config.partition_config().get_segment_bytes(), 2048);
    assert_eq!(log.list_groups().unwrap().len(), 1);
    let partition = log.partition((TOPIC, 0)).unwrap();
    let mut values = Vec::new();
    let mut offset = Offset(0);
    while offset < Offset(12) {
        let fetched =
            partition.read(offset, ReadOptions::new().isolation_level(IsolationLevel::ReadCommitted)).unwrap();
        for record in &fetched {
            values.push(record.value_str().unwrap().to_owned());
        }
        offset = fetched.next_offset();
    }
    assert_eq!(values, ["0", "1", "3", "4", "5"]);
}
