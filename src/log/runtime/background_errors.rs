//! Collects the errors of background work, which has no caller to return them to.
//!
//! Such work is retried, and reports its error on every attempt. An error that is no longer reported expires, so no
//! task has to withdraw it after a success, or after its partition is deleted.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use crate::clock::{Clock, MonotonicTime};
use crate::error::Error;
use crate::util::collections::SortedMap;
use crate::util::sync::Mutex;
use crate::util::trace;

/// The time for which an error stays listed after it was last reported. This must exceed the interval between retries.
const LIFETIME: Duration = Duration::from_secs(15);

/// The errors that were reported recently.
#[derive(Debug)]
pub(crate) struct BackgroundErrors {
    directory: PathBuf,
    clock: Arc<dyn Clock>,
    by_message: Mutex<SortedMap<String, Entry>>,
}

#[derive(Debug)]
struct Entry {
    error: Error,
    expires_at: MonotonicTime,
}

impl BackgroundErrors {
    pub(crate) fn new(directory: &Path, clock: Arc<dyn Clock>) -> Self {
        Self { directory: directory.to_owned(), clock, by_message: Mutex::default() }
    }

    /// Lists `error`, and logs it unless it is listed already. `action` completes the phrase "failed to".
    #[track_caller]
    pub(crate) fn report(&self, action: &str, error: &Error) {
        let entry = Entry { error: error.clone(), expires_at: self.clock.monotonic().after(LIFETIME) };
        let previous = self.by_message.lock().insert(error.to_string(), entry);
        if previous.is_none() {
            trace::warn(&self.directory, || format!("failed to {action}: {error}"));
        }
    }

    /// Removes the errors that had expired at `now`.
    pub(crate) fn remove_expired(&self, now: MonotonicTime) {
        self.by_message.lock().retain(|_, entry| now < entry.expires_at);
    }

    pub(crate) fn list(&self) -> Vec<Error> {
        self.by_message.lock().values().map(|entry| entry.error.clone()).collect()
    }
}
