//! A store that answers wrongly for a while, as a proxy or an unmounted disk does. No intact object may count as lost.

use std::ops::Range;
use std::sync::Arc;
use std::{fmt, io};

use bytes::Bytes;
use parking_lot::Mutex;
use taffrail::tiering::{AttachMode, MemoryObjectStore, Object, ObjectStore, PutCondition, PutOutcome, RestoreMode};

use crate::evidence::{contents, keeping_half, uploaded};
use crate::fixture::{Fixture, read_all};

#[derive(Clone, Copy, Debug)]
enum WrongAnswer {
    /// The bucket does not exist, for the keys that contain this text.
    NoBucket(&'static str),
    /// Each listing ends after this many keys of the store.
    ShortListing(usize),
}

const ANSWERS: [WrongAnswer; 6] = [
    WrongAnswer::NoBucket(".data"),
    WrongAnswer::NoBucket("0012-"),
    WrongAnswer::NoBucket(".page"),
    WrongAnswer::NoBucket("manifest"),
    WrongAnswer::ShortListing(0),
    WrongAnswer::ShortListing(2),
];

#[derive(Debug)]
struct Proxy {
    inner: MemoryObjectStore,
    answer: Mutex<Option<WrongAnswer>>,
}

impl fmt::Display for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt(f)
    }
}

impl ObjectStore for Proxy {
    fn get(&self, key: &str, range: Option<Range<u64>>) -> io::Result<Option<Object>> {
        let answer = *self.answer.lock();
        match answer {
            Some(WrongAnswer::NoBucket(pattern)) if key.contains(pattern) => Err(io::ErrorKind::NotFound.into()),
            _ => self.inner.get(key, range),
        }
    }

    fn put(&self, key: &str, parts: &[Bytes], condition: &PutCondition) -> io::Result<PutOutcome> {
        self.inner.put(key, parts, condition)
    }

    fn list(&self, prefix: &str, after: Option<&str>) -> io::Result<Vec<String>> {
        let mut keys = self.inner.list(prefix, after)?;
        let answer = *self.answer.lock();
        if let Some(WrongAnswer::ShortListing(count)) = answer {
            let visible: Vec<_> = self.inner.keys().into_iter().take(count).collect();
            keys.retain(|key| visible.contains(key));
        }
        Ok(keys)
    }

    fn delete(&self, keys: &[String]) -> io::Result<()> {
        self.inner.delete(keys)
    }
}

#[test]
fn attach_gives_up_no_intact_object() {
    for answer in ANSWERS {
        let (fixture, log) = uploaded(keeping_half());
        log.close().unwrap();
        let proxy = Arc::new(Proxy { inner: fixture.store.connect(), answer: Mutex::new(None) });
        let log = fixture.builder("/log").object_store(Arc::clone(&proxy) as _).open().unwrap();
        fixture.run(&log, 2);
        let objects = contents(&fixture.store, ".data");
        *proxy.answer.lock() = Some(answer);
        if let Ok(report) = log.attach_store(AttachMode::Write) {
            assert!(report.lost_offsets.values().all(Vec::is_empty), "{answer:?}: {report:?}");
        }
        *proxy.answer.lock() = None;
        fixture.run(&log, 25);
        assert_eq!(read_all(&log), (0..60).collect::<Vec<_>>(), "{answer:?}");
        assert!(contents(&fixture.store, ".data") == objects, "{answer:?}");
    }
}

#[test]
fn restore_calls_no_intact_object_missing() {
    for answer in ANSWERS {
        let (fixture, _log) = uploaded(keeping_half());
        let proxy = Proxy { inner: fixture.store.connect(), answer: Mutex::new(Some(answer)) };
        let builder = Fixture::new().builder("/restored").object_store(Arc::new(proxy));
        if let Ok((_, report)) = builder.restore_from_store(RestoreMode::Rehearsal) {
            assert!(report.unreadable_objects.is_empty(), "{answer:?}: {report:?}");
        }
    }
}
