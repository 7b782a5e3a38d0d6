//! Conformance suite for [`ObjectStore`].
//!
//! Each check covers one behaviour and runs in its own store. Durability and time limits are not covered, because the
//! trait offers no way to cause a fault.

use std::sync::{Arc, Barrier};
use std::thread;

use bytes::Bytes;

use crate::tiering::{Object, ObjectStore, ObjectVersion, PutCondition, PutOutcome};

const KEY: &str = "tier/0/manifest";
const WRITERS: usize = 4;

type Check = fn(&dyn ObjectStore);

/// Checks that an implementation satisfies the [`ObjectStore`] contract.
///
/// Each call to `setup` must return an empty store, such as a new prefix in a bucket. The suite makes about 1,500
/// requests, and leaves some objects behind.
///
/// ```
/// use std::sync::Arc;
/// # use taffrail::tiering::MemoryObjectStore as MyStore;
///
/// taffrail::testkit::object_store_suite(&|| Arc::new(MyStore::new()));
/// ```
///
/// # Panics
///
/// Panics at the first violation, with a message that describes it.
pub fn object_store_suite(setup: &dyn Fn() -> Arc<dyn ObjectStore>) {
    const CHECKS: &[Check] = &[
        empty_store,
        write_and_read_back,
        ranges,
        large_object,
        write_if_absent,
        write_if_version,
        delete,
        list_by_prefix,
        concurrent_conditional_writes,
        reads_during_writes,
        many_objects,
    ];
    for check in CHECKS {
        check(setup().as_ref());
    }
}

fn put_if(store: &dyn ObjectStore, key: &str, content: &str, condition: &PutCondition) -> PutOutcome {
    store.put(key, &[Bytes::from(content.to_owned())], condition).expect("put failed")
}

fn put(store: &dyn ObjectStore, key: &str, content: &str) {
    expect_written(put_if(store, key, content, &PutCondition::Always));
}

#[track_caller]
fn expect_written(outcome: PutOutcome) -> ObjectVersion {
    match outcome {
        PutOutcome::Written(version) => version,
        PutOutcome::ConditionFailed => panic!("a write was rejected although its condition holds"),
    }
}

fn get(store: &dyn ObjectStore, key: &str) -> Object {
    store.get(key, None).expect("get failed").expect("an object that was written does not exist")
}

/// Returns the keys of all pages.
fn list(store: &dyn ObjectStore, prefix: &str, after: Option<&str>) -> Vec<String> {
    let mut keys: Vec<String> = Vec::new();
    loop {
        let last = keys.last().map(String::as_str).or(after);
        let page = store.list(prefix, last).expect("list failed");
        let Some(first) = page.first() else { return keys };
        assert!(page.is_sorted_by(|a, b| a < b), "a listing is not in ascending order: {page:?}");
        assert!(is_after(first, last), "a listing after {last:?} starts with {first:?}");
        keys.extend(page);
    }
}

/// Returns whether `key` belongs in a listing that starts after `after`. `None` starts at the first key.
fn is_after(key: &str, after: Option<&str>) -> bool {
    after.is_none_or(|after| key > after)
}

fn empty_store(store: &dyn ObjectStore) {
    assert!(!store.to_string().is_empty(), "the store has no name");
    for prefix in ["", "tier/"] {
        assert!(list(store, prefix, None).is_empty(), "a new store is not empty");
    }
    for range in [None, Some(0..1)] {
        assert_eq!(store.get(KEY, range).expect("reading a missing object failed"), None, "a new store is not empty");
    }
}

fn write_and_read_back(store: &dyn ObjectStore) {
    let contents: [&[&str]; 4] = [&["one"], &["sev", "", "er", "al"], &["x"], &[]];
    for content in contents {
        let parts: Vec<_> = content.iter().copied().map(Bytes::from).collect();
        expect_written(store.put(KEY, &parts, &PutCondition::Always).expect("put failed"));
        assert_eq!(get(store, KEY).bytes, content.concat(), "an object differs from the parts of its last write");
    }
}

fn ranges(store: &dyn ObjectStore) {
    put(store, KEY, "012345");
    for (range, expected) in [(0..1, "0"), (2..5, "234"), (0..6, "012345"), (4..1 << 40, "45"), (6..7, ""), (9..20, "")]
    {
        let object = store.get(KEY, Some(range.clone())).expect("reading a range failed");
        assert_eq!(object.map(|object| object.bytes), Some(expected.into()), "wrong bytes for the range {range:?}");
    }
}

fn large_object(store: &dyn ObjectStore) {
    let pattern: Vec<u8> = (0..251).collect();
    let content = Bytes::from(pattern.repeat(20_000));
    let parts: Vec<_> = content.chunks(4000).map(|part| content.slice_ref(part)).collect();
    expect_written(store.put(KEY, &parts, &PutCondition::Always).expect("writing a large object failed"));
    assert!(get(store, KEY).bytes == content, "a large object has changed");
    let object = store.get(KEY, Some(7..4_500_000)).expect("reading a large range failed");
    assert!(object.is_some_and(|object| object.bytes == content[7..4_500_000]), "wrong bytes for a large range");
}

fn write_if_absent(store: &dyn ObjectStore) {
    let version = expect_written(put_if(store, KEY, "first", &PutCondition::IfAbsent));
    let outcome = put_if(store, KEY, "second", &PutCondition::IfAbsent);
    assert_eq!(outcome, PutOutcome::ConditionFailed, "`IfAbsent` was ignored");
    assert_eq!(get(store, KEY), Object::new("first".into(), version), "a read differs from the last accepted write");
}

/// Does not try `IfVersion` on a missing object. Some servers accept that, and the log tolerates it.
fn write_if_version(store: &dyn ObjectStore) {
    put(store, KEY, "0");
    let mut version = get(store, KEY).version;
    for content in ["1", "2", "3"] {
        let condition = PutCondition::IfVersion(version.clone());
        let next = expect_written(put_if(store, KEY, content, &condition));
        assert_ne!(next, version, "the version did not change with the content");
        assert_eq!(put_if(store, KEY, "stale", &condition), PutOutcome::ConditionFailed, "`IfVersion` was ignored");
        let expected = Object::new(content.into(), next.clone());
        assert_eq!(get(store, KEY), expected, "a read differs from the last accepted write");
        version = next;
    }
}

fn delete(store: &dyn ObjectStore) {
    let version = expect_written(put_if(store, KEY, "old", &PutCondition::IfAbsent));
    put(store, "tier/1/manifest", "kept");
    store.delete(&[]).expect("deleting no objects failed");
    store.delete(&["other/missing".to_owned(), KEY.to_owned()]).expect("deleting a missing object failed");
    assert_eq!(store.get(KEY, None).expect("get failed"), None, "a deleted object still exists");
    assert_eq!(list(store, "", None), ["tier/1/manifest"], "wrong listing after a deletion");
    let next = expect_written(put_if(store, KEY, "new", &PutCondition::IfAbsent));
    assert_ne!(next, version, "the version of a deleted object was reused");
}

fn list_by_prefix(store: &dyn ObjectStore) {
    // `-` and `.` sort before `/`, and digits after it.
    let keys = ["a-b", "a.b", "a/1-2.data", "a/1/x", "a/1/y", "a/10/x", "a/2/x", "a0/x", "metadata"];
    for key in keys.iter().rev() {
        put(store, key, key);
    }
    for prefix in ["", "a/", "a/1/", "b/"] {
        for after in [None, Some("a-b"), Some("a/"), Some("a/1/x"), Some("a/1/z"), Some("a0"), Some("metadata")] {
            let expected: Vec<_> =
                keys.into_iter().filter(|key| key.starts_with(prefix) && is_after(key, after)).collect();
            assert_eq!(list(store, prefix, after), expected, "wrong listing of {prefix:?} after {after:?}");
        }
    }
}

fn concurrent_conditional_writes(store: &dyn ObjectStore) {
    for round in 0..10 {
        let key = format!("tier/{round}/manifest");
        if let Some(version) = race(store, &key, "created", &PutCondition::IfAbsent) {
            race(store, &key, "replaced", &PutCondition::IfVersion(version));
        }
    }
}

/// Makes several writes with the same condition at once, and returns the version of the one that succeeded. A store may
/// reject or throttle all of them.
fn race(store: &dyn ObjectStore, key: &str, label: &str, condition: &PutCondition) -> Option<ObjectVersion> {
    let barrier = Barrier::new(WRITERS);
    let write = |writer: usize| {
        let content = Bytes::from(format!("{label} by {writer}"));
        barrier.wait();
        match store.put(key, std::slice::from_ref(&content), condition) {
            Ok(PutOutcome::Written(version)) => Some(Object::new(content, version)),
            Ok(PutOutcome::ConditionFailed) | Err(_) => None,
        }
    };
    let mut written = Vec::new();
    thread::scope(|scope| {
        let writers: Vec<_> = (0..WRITERS).map(|writer| scope.spawn(move || write(writer))).collect();
        for writer in writers {
            written.extend(writer.join().expect("a writer panicked"));
        }
    });
    assert!(written.len() <= 1, "concurrent writes succeeded with the same condition: {written:?}");
    let object = written.pop()?;
    assert_eq!(get(store, key), object, "a read differs from the last accepted write");
    Some(object.version)
}

fn reads_during_writes(store: &dyn ObjectStore) {
    let contents = ["a".repeat(200_000), "b".repeat(100_000)];
    put(store, KEY, &contents[1]);
    thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for content in contents.iter().cycle().take(10) {
                put(store, KEY, content);
            }
        });
        while !writer.is_finished() {
            let bytes = get(store, KEY).bytes;
            assert!(contents.iter().any(|content| bytes == *content), "a read returned a partly written object");
        }
    });
}

/// Most stores list 1,000 keys at once.
fn many_objects(store: &dyn ObjectStore) {
    let keys: Vec<_> = (0..1010).map(|number| format!("tier/{}/{number:04}.data", number / 500)).collect();
    for key in &keys {
        put(store, key, "x");
    }
    assert!(list(store, "tier/", None) == keys, "a long listing is incomplete");
    store.delete(&keys[..1000]).expect("deleting 1,000 objects failed");
    assert_eq!(list(store, "", None), keys[1000..], "wrong listing after a deletion");
}
