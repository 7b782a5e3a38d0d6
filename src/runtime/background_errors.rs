//! Collects the errors of background work, which has no caller to return them to.
//!
//! Such work is retried, and reports its error on every attempt. An error that is no longer reported expires, so no
//! task has to withdraw it after a success, or after its partition is deleted.

use std::sync::Arc;
use std::time::Duration;

use crate::clock::{Clock, MonotonicTime};
use crate::error::Error;
use crate::util::collections::SortedMap;
use crate::util::sync::Mutex;

/// The time for which an error stays listed after it was last reported. This must exceed the interval between retries.
pub(crate) const ERROR_LIFETIME: Duration = Duration::from_secs(15);

/// Adds an error to the background errors of an `Environment`, and logs a warning unless it was listed already.
///
/// The remaining arguments are the warning's fields and message. This is a macro so that the warning's target is the
/// caller's module.
macro_rules! report_error {
    ($env:expr, $error:expr, $($event:tt)+) => {{
        let env = &$env;
        let error: &$crate::error::Error = $error;
        let is_new = env.background_errors().insert(error);
        if is_new {
            $crate::util::trace::warn!(env, error = error, $($event)+);
        }
    }};
}
pub(crate) use report_error;

/// The errors that were reported recently.
#[derive(Debug)]
pub(crate) struct BackgroundErrors {
    clock: Arc<dyn Clock>,
    by_message: Mutex<SortedMap<String, Entry>>,
}

#[derive(Debug)]
struct Entry {
    error: Error,
    expires_at: MonotonicTime,
}

impl BackgroundErrors {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Self {
        Self { clock, by_message: Mutex::default() }
    }

    /// Lists `error`, and returns whether it is new. [`report_error`] also logs it.
    pub(crate) fn insert(&self, error: &Error) -> bool {
        let entry = Entry { error: error.clone(), expires_at: self.clock.monotonic().after(ERROR_LIFETIME) };
        let previous = self.by_message.lock().insert(error.to_string(), entry);
        previous.is_none()
    }

    /// Removes the errors that had expired at `now`.
    pub(crate) fn remove_expired(&self, now: MonotonicTime) {
        self.by_message.lock().retain(|_, entry| now < entry.expires_at);
    }

    pub(crate) fn list(&self) -> Vec<Error> {
        self.by_message.lock().values().map(|entry| entry.error.clone()).collect()
    }
}
