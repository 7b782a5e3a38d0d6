//! An object store that catches the panics of the application's store.
//!
//! A call that panics returns an error instead. After a panic, every write and deletion fails without reaching the
//! store. Reads and listings still reach it.

use std::ops::Range;
use std::sync::Arc;
use std::{fmt, io};

use bytes::Bytes;

use super::{Object, ObjectStore, PutCondition, PutOutcome};
use crate::panic_guard::{PANICKED, PanicGuard};

pub(crate) struct GuardedObjectStore {
    inner: Arc<dyn ObjectStore>,
    guard: Arc<PanicGuard>,
}

impl GuardedObjectStore {
    pub(crate) const fn new(inner: Arc<dyn ObjectStore>, guard: Arc<PanicGuard>) -> Self {
        Self { inner, guard }
    }

    /// Makes a request, and turns its panic into an error.
    fn call<T>(&self, request: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        self.guard.catch(request).unwrap_or_else(|_| Err(panic_error()))
    }

    /// Like [`Self::call`], but fails without making the request if there has been a panic.
    fn change<T>(&self, request: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        if self.guard.has_panicked() { Err(panic_error()) } else { self.call(request) }
    }
}

/// An error of this kind is not retried, and does not pass for a missing object.
#[cold]
fn panic_error() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, PANICKED)
}

#[warn(clippy::missing_trait_methods, reason = "a default method would hide that of the inner store")]
impl ObjectStore for GuardedObjectStore {
    fn get(&self, key: &str, range: Option<Range<u64>>) -> io::Result<Option<Object>> {
        self.call(|| self.inner.get(key, range))
    }

    fn put(&self, key: &str, parts: &[Bytes], condition: &PutCondition) -> io::Result<PutOutcome> {
        self.change(|| self.inner.put(key, parts, condition))
    }

    fn list(&self, prefix: &str, after: Option<&str>) -> io::Result<Vec<String>> {
        self.call(|| self.inner.list(prefix, after))
    }

    fn delete(&self, keys: &[String]) -> io::Result<()> {
        self.change(|| self.inner.delete(keys))
    }
}

impl fmt::Debug for GuardedObjectStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.inner, f)
    }
}

impl fmt::Display for GuardedObjectStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.inner, f)
    }
}
