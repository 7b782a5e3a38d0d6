//! An object store in memory, with fault injection.

use std::collections::BTreeMap;
use std::ops::{Bound, Range};
use std::sync::Arc;
use std::{fmt, io};

use bytes::Bytes;

use super::{Object, ObjectStore, ObjectVersion, PutCondition, PutOutcome};
use crate::util::sync::Mutex;

/// Real stores list up to 1,000 keys at once. A small number makes tests cover the continuation.
const KEYS_PER_LIST: usize = 16;

type Interceptor = Arc<dyn Fn(&StoreRequest<'_>) -> Option<StoreFault> + Send + Sync>;

/// An [`ObjectStore`] for tests. It is deterministic, and can fail in the ways that real stores do.
///
/// ```
/// use std::io::ErrorKind;
/// use taffrail::tiering::{MemoryObjectStore, ObjectStore, StoreFault};
/// let store = MemoryObjectStore::new();
/// store.intercept(|_| Some(StoreFault::Fail(ErrorKind::PermissionDenied)));
/// assert!(store.get("metadata", None).is_err());
/// assert!(store.connect().get("metadata", None).is_ok());
/// ```
#[derive(Default)]
pub struct MemoryObjectStore {
    contents: Arc<Mutex<Contents>>,
    interceptor: Mutex<Option<Interceptor>>,
}

/// A request to a [`MemoryObjectStore`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoreRequest<'a> {
    /// The method that was called.
    pub method: StoreMethod,
    /// The key, the prefix of a listing, or the first key of a deletion.
    pub key: &'a str,
    /// The size of a write or of a requested range, and otherwise 0.
    pub bytes: u64,
}

/// A method of [`ObjectStore`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum StoreMethod {
    /// [`ObjectStore::get`].
    Get,
    /// [`ObjectStore::put`].
    Put,
    /// [`ObjectStore::list`].
    List,
    /// [`ObjectStore::delete`].
    Delete,
}

/// The way in which a request to a [`MemoryObjectStore`] goes wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum StoreFault {
    /// The request fails with this error, and has no effect.
    Fail(io::ErrorKind),
    /// The request takes effect, but times out.
    LoseReply,
    /// The request times out. A write or a deletion takes effect in [`MemoryObjectStore::complete_delayed`].
    Delay,
    /// A read returns only the first half of its bytes. Other requests succeed.
    ShortRead,
    /// A write ignores its condition. Other requests succeed.
    IgnoreCondition,
}

impl MemoryObjectStore {
    /// Creates an empty store without faults.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns another client of the same objects, with no faults of its own yet.
    #[must_use]
    pub fn connect(&self) -> Self {
        Self { contents: Arc::clone(&self.contents), interceptor: Mutex::default() }
    }

    /// Calls `interceptor` before each request of this client, in place of any earlier one, and injects the fault that
    /// it returns. It runs without locks, so it can also count requests, or block to simulate a slow store.
    pub fn intercept(&self, interceptor: impl Fn(&StoreRequest<'_>) -> Option<StoreFault> + Send + Sync + 'static) {
        *self.interceptor.lock() = Some(Arc::new(interceptor));
    }

    /// Returns the number of requests of all clients that [`StoreFault::Delay`] holds back.
    #[must_use]
    pub fn delayed_count(&self) -> usize {
        self.contents.lock().delayed.len()
    }

    /// Executes a delayed request. The oldest one has index 0.
    ///
    /// # Panics
    ///
    /// Panics unless `index` is less than [`Self::delayed_count`].
    pub fn complete_delayed(&self, index: usize) {
        let mut contents = self.contents.lock();
        match contents.delayed.remove(index) {
            Delayed::Put { key, bytes, condition } => {
                contents.put(&key, bytes, &condition);
            }
            Delayed::Delete { keys } => contents.delete(&keys),
        }
    }

    /// Returns the keys of all objects, in ascending order.
    #[must_use]
    pub fn keys(&self) -> Vec<String> {
        self.contents.lock().objects.keys().cloned().collect()
    }

    /// Returns the number of writes and deletions that have taken effect.
    #[must_use]
    pub fn change_count(&self) -> u64 {
        self.contents.lock().changes
    }

    /// Returns the fault of a request, or its error if it must have no effect.
    fn begin(&self, method: StoreMethod, key: &str, bytes: u64) -> io::Result<Option<StoreFault>> {
        let interceptor = self.interceptor.lock().clone();
        let Some(interceptor) = interceptor else { return Ok(None) };
        match interceptor(&StoreRequest { method, key, bytes }) {
            Some(StoreFault::Fail(kind)) => Err(kind.into()),
            fault => Ok(fault),
        }
    }
}

impl ObjectStore for MemoryObjectStore {
    fn get(&self, key: &str, range: Option<Range<u64>>) -> io::Result<Option<Object>> {
        let size = range.as_ref().map_or(0, |range| range.end - range.start);
        let fault = self.begin(StoreMethod::Get, key, size)?;
        let mut found = self.contents.lock().objects.get(key).cloned();
        if let Some(Object { bytes, .. }) = &mut found {
            if let Some(range) = range {
                let clamp = |position| usize::try_from(position).unwrap_or(usize::MAX).min(bytes.len());
                *bytes = bytes.slice(clamp(range.start)..clamp(range.end));
            }
            if fault == Some(StoreFault::ShortRead) {
                bytes.truncate(bytes.len() / 2);
            }
            // Copy the bytes, so that a download uses as much memory as one from a real store.
            *bytes = Bytes::copy_from_slice(bytes);
        }
        reply(fault, found)
    }

    fn put(&self, key: &str, parts: &[Bytes], condition: &PutCondition) -> io::Result<PutOutcome> {
        let size: usize = parts.iter().map(Bytes::len).sum();
        let fault = self.begin(StoreMethod::Put, key, size as u64)?;
        let bytes = Bytes::from(parts.concat());
        let mut contents = self.contents.lock();
        match fault {
            Some(StoreFault::Delay) => {
                contents.delayed.push(Delayed::Put { key: key.to_owned(), bytes, condition: condition.clone() });
                Err(io::ErrorKind::TimedOut.into())
            }
            Some(StoreFault::IgnoreCondition) => Ok(contents.put(key, bytes, &PutCondition::Always)),
            _ => reply(fault, contents.put(key, bytes, condition)),
        }
    }

    fn list(&self, prefix: &str, after: Option<&str>) -> io::Result<Vec<String>> {
        let fault = self.begin(StoreMethod::List, prefix, 0)?;
        let start = match after {
            Some(after) if after >= prefix => Bound::Excluded(after),
            _ => Bound::Included(prefix),
        };
        let mut keys = Vec::new();
        for (key, _) in self.contents.lock().objects.range::<str, _>((start, Bound::Unbounded)) {
            if keys.len() == KEYS_PER_LIST || !key.starts_with(prefix) {
                break;
            }
            keys.push(key.clone());
        }
        reply(fault, keys)
    }

    fn delete(&self, keys: &[String]) -> io::Result<()> {
        let Some(first) = keys.first() else { return Ok(()) };
        let fault = self.begin(StoreMethod::Delete, first, 0)?;
        let mut contents = self.contents.lock();
        if fault == Some(StoreFault::Delay) {
            contents.delayed.push(Delayed::Delete { keys: keys.to_vec() });
        } else {
            contents.delete(keys);
        }
        reply(fault, ())
    }
}

impl fmt::Display for MemoryObjectStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("memory://bucket")
    }
}

impl fmt::Debug for MemoryObjectStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryObjectStore").finish_non_exhaustive()
    }
}

/// Returns `value`, unless `fault` makes the request time out.
fn reply<T>(fault: Option<StoreFault>, value: T) -> io::Result<T> {
    match fault {
        Some(StoreFault::LoseReply | StoreFault::Delay) => Err(io::ErrorKind::TimedOut.into()),
        _ => Ok(value),
    }
}

#[derive(Default)]
struct Contents {
    objects: BTreeMap<String, Object>,
    changes: u64,
    delayed: Vec<Delayed>,
}

enum Delayed {
    Put { key: String, bytes: Bytes, condition: PutCondition },
    Delete { keys: Vec<String> },
}

impl Contents {
    fn put(&mut self, key: &str, bytes: Bytes, condition: &PutCondition) -> PutOutcome {
        let current = self.objects.get(key).map(|object| &object.version);
        let holds = match condition {
            PutCondition::Always => true,
            PutCondition::IfAbsent => current.is_none(),
            PutCondition::IfVersion(version) => current == Some(version),
        };
        if !holds {
            return PutOutcome::ConditionFailed;
        }
        self.changes += 1;
        let version = ObjectVersion(self.changes.to_string());
        self.objects.insert(key.to_owned(), Object::new(bytes, version.clone()));
        PutOutcome::Written(version)
    }

    fn delete(&mut self, keys: &[String]) {
        self.changes += 1;
        for key in keys {
            self.objects.remove(key);
        }
    }
}
