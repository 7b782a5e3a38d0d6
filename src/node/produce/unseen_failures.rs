//! Keeps the failures of producers until the application has seen them, so that closing the log can report the rest.

use std::sync::Arc;

use crate::error::{Error, Result};
use crate::util::collections::SortedMap;
use crate::util::sync::Mutex;

/// Bounds the memory if the application keeps dropping producers that have failed.
const MAX_FAILURES: usize = 1024;

/// The failures that no delivery, callback or flush has returned. They outlive their producers.
#[derive(Default)]
pub(crate) struct UnseenFailures {
    by_key: Mutex<SortedMap<u64, Error>>,
}

/// Identifies a failure in [`UnseenFailures`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct FailureKey(u64);

impl UnseenFailures {
    /// Adds a failure, unless there are too many.
    pub(crate) fn add(&self, error: Error) -> Option<FailureKey> {
        let mut by_key = self.by_key.lock();
        if by_key.len() >= MAX_FAILURES {
            return None;
        }
        let key = by_key.keys().max().map_or(0, |newest| newest + 1);
        by_key.insert(key, error);
        Some(FailureKey(key))
    }

    pub(crate) fn remove(&self, key: FailureKey) {
        self.by_key.lock().remove(&key.0);
    }

    /// Fails with the oldest failure, if there is one.
    pub(crate) fn check_empty(&self) -> Result<()> {
        match self.by_key.lock().values().next() {
            Some(error) => Err(Error::FlushIncomplete { cause: Arc::new(error.clone()) }),
            None => Ok(()),
        }
    }
}
