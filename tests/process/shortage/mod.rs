//! Denies a resource from its n-th use for a while, under each call and background job.
//!
//! During the shortage, a call may only fail with an error that invites another attempt. Afterwards, the same call must
//! succeed without any repair, nothing may be poisoned, and every acknowledged record must survive a power loss.

mod cluster;
#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod limits;
mod partition;
mod standalone;
mod workload;

use std::io;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex};

use taffrail::storage::Storage;
use taffrail::{Error, ErrorKind, Result};

use crate::support::hooked_storage::{HookPoint, HookedStorage};
use crate::support::sample;

/// The lengths of the shortages, in uses. The longest lasts until the call has returned.
const LENGTHS: [u64; 3] = [u64::MAX / 2, 1, 3];

/// A call does other work when it is repeated. However, it also makes more uses as the log grows.
const SHORTAGES_PER_SUBJECT: usize = 3;

/// Counts the uses of a resource, and denies some of them.
#[derive(Debug)]
struct Shortage(Mutex<Uses>);

#[derive(Debug)]
struct Uses {
    count: u64,
    denied: Range<u64>,
}

impl Shortage {
    const fn new() -> Self {
        Self(Mutex::new(Uses { count: 0, denied: 0..0 }))
    }

    /// Denies `length` uses, after allowing the next `first`.
    fn begin(&self, first: u64, length: u64) {
        *self.0.lock().unwrap() = Uses { count: 0, denied: first..first + length };
    }

    /// Returns whether any use was denied.
    fn end(&self) -> bool {
        let mut uses = self.0.lock().unwrap();
        let denied = std::mem::take(&mut uses.denied);
        uses.count > denied.start
    }

    /// Counts a use, and returns whether it is allowed.
    fn try_use(&self) -> bool {
        let mut uses = self.0.lock().unwrap();
        let is_denied = uses.denied.contains(&uses.count);
        uses.count += 1;
        !is_denied
    }

    /// Wraps `storage`, so that it lacks descriptors during the shortage.
    fn limit_descriptors(self: &Arc<Self>, storage: Arc<dyn Storage>) -> Arc<dyn Storage> {
        const TOO_MANY_OPEN_FILES: i32 = if cfg!(windows) { 4 } else { 24 };
        let storage = HookedStorage::new(storage);
        let shortage = Arc::clone(self);
        storage.set_hook(HookPoint::BeforeDescriptorUse, move |_| {
            if shortage.try_use() { Ok(()) } else { Err(io::Error::from_raw_os_error(TOO_MANY_OPEN_FILES)) }
        });
        storage.shared()
    }
}

/// The name and the body of a call that can be repeated any number of times.
type Call<S> = (&'static str, fn(&mut S) -> Result<()>);

/// What a shortage is tried on.
trait Subject {
    fn begin_shortage(&self, first: u64, length: u64);

    /// Returns whether any use was denied.
    fn end_shortage(&self) -> bool;

    /// Lets the background jobs run. Returns `false` if the subject has had enough time to recover.
    fn wait(&mut self, attempt: u32) -> bool;

    /// Checks what a power loss at this moment would leave.
    fn check_durability(&self, _seed: u64) {}

    /// Checks that everything works, and that nothing was lost.
    fn check_recovered(&mut self);
}

/// Starts a shortage at each use that each call makes, or only at every `stride`-th. Reports all calls that fail.
fn try_shortages<S: Subject>(calls: &[Call<S>], stride: usize, new_subject: impl Fn() -> S) {
    let mut failures = Vec::new();
    for (name, call) in calls {
        for length in sample(LENGTHS) {
            let mut first = 0;
            let result = catch_unwind(AssertUnwindSafe(|| {
                let mut starts = sample((0..).step_by(stride));
                let mut was_any_denied = true;
                while was_any_denied {
                    let mut subject = new_subject();
                    was_any_denied = false;
                    for next in starts.by_ref().take(SHORTAGES_PER_SUBJECT) {
                        first = next;
                        was_any_denied |= try_shortage(&mut subject, *call, first, length);
                        // Until a use is denied, there is nothing to recover from.
                        if was_any_denied {
                            check_recovery(&mut subject, *call, first);
                        }
                    }
                }
            }));
            if let Err(panic) = result {
                let message = panic.downcast_ref::<String>().cloned().unwrap_or_default();
                failures.push(format!("{name}, without {length} uses from use {first}: {message}"));
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// Returns whether any use was denied.
fn try_shortage<S: Subject>(subject: &mut S, call: fn(&mut S) -> Result<()>, first: u64, length: u64) -> bool {
    subject.begin_shortage(first, length);
    let result = call(subject);
    let was_denied = subject.end_shortage();
    if let Err(error) = result {
        assert!(was_denied, "the call failed without a shortage: {error}");
        assert_transient(&error);
    }
    was_denied
}

fn check_recovery<S: Subject>(subject: &mut S, call: fn(&mut S) -> Result<()>, seed: u64) {
    subject.check_durability(seed);
    retry(subject, call);
    subject.check_durability(seed);
    subject.check_recovered();
}

/// Repeats `call` until it succeeds.
fn retry<S: Subject>(subject: &mut S, call: fn(&mut S) -> Result<()>) {
    for attempt in 0.. {
        let Err(error) = call(subject) else { return };
        assert_transient(&error);
        let may_retry = subject.wait(attempt);
        assert!(may_retry, "the call still fails after the shortage: {error}");
    }
}

#[track_caller]
fn assert_transient(error: &Error) {
    if let Error::TransactionAbortable { cause, .. } = error {
        return assert_transient(cause);
    }
    let kind = error.kind();
    assert!(matches!(kind, ErrorKind::Retriable | ErrorKind::OutcomeUnknown), "the error is {kind:?}: {error}");
}
