//! The application's store panics in each of its calls in turn, on the thread that has called the log.

use std::ops::Range;
use std::panic::resume_unwind;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use taffrail::tiering::{MemoryObjectStore, Object, ObjectStore, PutCondition, PutOutcome, RestoreMode};
use taffrail::{Error, ErrorKind, Log, Offset, ReadOptions, Result};

use crate::fixture::{Fixture, TOPIC, append, read_all, tiered_topic};

const TIMEOUT: Duration = Duration::from_secs(10);

/// Panics at the end of the call with the zero-based number `target`.
#[derive(Debug)]
struct PanickingStore {
    inner: Arc<MemoryObjectStore>,
    target: u64,
    calls: AtomicU64,
}

impl PanickingStore {
    fn new(fixture: &Fixture, target: u64) -> Arc<Self> {
        Arc::new(Self { inner: Arc::clone(&fixture.store), target, calls: AtomicU64::new(0) })
    }

    fn has_panicked(&self) -> bool {
        self.calls.load(Ordering::SeqCst) > self.target
    }

    fn finish_call<T>(&self, output: T) -> T {
        if self.calls.fetch_add(1, Ordering::SeqCst) == self.target {
            resume_unwind(Box::new("deliberate failure"));
        }
        output
    }
}

impl ObjectStore for PanickingStore {
    fn get(&self, key: &str, range: Option<Range<u64>>) -> io::Result<Option<Object>> {
        self.finish_call(self.inner.get(key, range))
    }

    fn put(&self, key: &str, parts: &[Bytes], condition: &PutCondition) -> io::Result<PutOutcome> {
        self.finish_call(self.inner.put(key, parts, condition))
    }

    fn list(&self, prefix: &str, after: Option<&str>) -> io::Result<Vec<String>> {
        self.finish_call(self.inner.list(prefix, after))
    }

    fn delete(&self, keys: &[String]) -> io::Result<()> {
        self.finish_call(self.inner.delete(keys))
    }
}

impl fmt::Display for PanickingStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.inner, f)
    }
}

/// Checks that the call with this `result` has reported the panic, and that the log has failed.
fn assert_has_failed(log: &Log, result: Result<()>) {
    let error = result.unwrap_err();
    assert!(error.to_string().contains("panicked") && error.kind() == ErrorKind::NonRetriable, "{error}");
    assert!(matches!(log.check_open(), Err(Error::Internal { .. })));
}

#[test]
fn panic_in_an_upload_fails_the_log_and_loses_nothing() {
    for target in 0.. {
        let fixture = Fixture::new();
        let log = fixture.open(tiered_topic());
        append(&log, 0..20);
        log.close().unwrap();

        let store = PanickingStore::new(&fixture, target);
        let log = fixture.builder("/log").object_store(Arc::clone(&store) as _).open().unwrap();
        let result = log.upload(TIMEOUT);
        if !store.has_panicked() {
            assert!(result.is_ok() && target > 0);
            return;
        }
        assert_has_failed(&log, result);
        log.close().unwrap_err();

        let log = fixture.open(tiered_topic());
        log.upload(TIMEOUT).unwrap();
        assert_eq!(read_all(&log), (0..20).collect::<Vec<_>>());
    }
}

#[test]
fn panic_fails_a_restore_or_the_log_that_reads_the_store() {
    let fixture = Fixture::new();
    let log = fixture.open(tiered_topic());
    append(&log, 0..20);
    log.upload(TIMEOUT).unwrap();
    log.close().unwrap();
    for target in 0.. {
        let store = PanickingStore::new(&fixture, target);
        let builder = fixture.builder(&format!("/restored-{target}")).object_store(Arc::clone(&store) as _);
        let Ok((log, _)) = builder.restore_from_store(RestoreMode::Rehearsal) else {
            assert!(store.has_panicked());
            continue;
        };
        let result = log.partition((TOPIC, 0)).and_then(|partition| partition.read(Offset(0), ReadOptions::new()));
        if !store.has_panicked() {
            assert!(result.is_ok() && target > 0);
            return;
        }
        assert_has_failed(&log, result.map(drop));
    }
}
