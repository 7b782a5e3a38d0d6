//! Tracks whether a partition is open, poisoned or closed.
//!
//! After a failed fsync the state of the disk is unknown, so the partition is poisoned. Reads below the high watermark
//! continue, but writers and waiters get an error until a reopen has recovered it. If the process exits first, the file
//! `sync-failed.taffrail` makes the next open perform the same recovery.
//!
//! A *shortage*, which is a lack of file descriptors or memory, says nothing about the disk. A sync that a shortage
//! prevents is simply repeated. If a shortage interrupts a change of several files, the partition is poisoned only
//! until the shortage ends, and then reopens itself.

use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::sync::{Arc, OnceLock};

use super::metadata::partition_dir::PartitionDir;
use super::metadata::sync_failed_marker;
use super::published::PublishedState;
use super::write::flush_state::FlushState;
use crate::error::{CloseReason, Error, Result};
use crate::storage::{FileStorage, ForkDetector};
use crate::util::sync::Mutex;
use crate::util::trace;

/// The status of a partition. Changing it wakes blocked readers and sync waiters.
pub(crate) struct Health {
    status: AtomicU8,
    /// Set before the status becomes `Closed`.
    close_reason: OnceLock<CloseReason>,
    /// Set if the shutdown was not clean.
    close_error: OnceLock<Error>,
    poison_cause: Mutex<Option<Arc<Error>>>,
    failed_write: Mutex<Option<FailedWrite>>,
    /// Whether the partition is poisoned by a panic, or because the `Log` that owns it has failed. It cannot be
    /// reopened, so readers stop waiting.
    has_failed: AtomicBool,
    /// The storage's fork detector, if the storage has real files. It is kept here, because asking the storage would
    /// add dynamic calls to every read and append.
    fork_detector: Option<Arc<ForkDetector>>,
    dir: Arc<PartitionDir>,
    published: Arc<PublishedState>,
    flush: Arc<FlushState>,
}

/// A write that the disk or the quota rejected. Unlike a failed sync, it leaves the partition intact.
#[derive(Debug)]
pub(crate) struct FailedWrite {
    /// The size of the records that were to be written.
    pub(crate) bytes: u64,
    pub(crate) cause: Error,
}

/// Determines which operations a partition accepts.
#[repr(u8)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Status {
    Open = 0,
    /// A write or sync failed. Reads continue, but writes fail until the partition is reopened.
    Poisoned = 1,
    Closed = 2,
}

impl Health {
    pub(super) fn new(dir: &Arc<PartitionDir>, published: &Arc<PublishedState>, flush: &Arc<FlushState>) -> Self {
        Self {
            status: AtomicU8::new(Status::Open as u8),
            close_reason: OnceLock::new(),
            close_error: OnceLock::new(),
            poison_cause: Mutex::new(None),
            failed_write: Mutex::new(None),
            has_failed: AtomicBool::new(false),
            fork_detector: dir.storage.as_file_storage().map(FileStorage::fork_detector),
            dir: Arc::clone(dir),
            published: Arc::clone(published),
            flush: Arc::clone(flush),
        }
    }

    pub(super) fn status(&self) -> Status {
        match self.status.load(Ordering::Acquire) {
            0 => Status::Open,
            1 => Status::Poisoned,
            _ => Status::Closed,
        }
    }

    fn set_status(&self, status: Status) {
        self.status.store(status as u8, Ordering::Release);
        self.published.notify();
    }

    /// Fails if the partition is closed or the process has forked.
    #[inline]
    pub(super) fn check_readable(&self) -> Result<()> {
        if self.fork_detector.as_deref().is_some_and(ForkDetector::is_forked) {
            return Err(Error::Forked);
        }
        match self.status() {
            Status::Closed => Err(self.closed_error()),
            Status::Open | Status::Poisoned => Ok(()),
        }
    }

    /// Fails if the partition is closed or poisoned, or the process has forked.
    #[inline]
    pub(crate) fn check_writable(&self) -> Result<()> {
        self.check_readable()?;
        self.check_open()
    }

    /// Fails if the partition is closed or poisoned. This omits the check for a fork, so it suits a caller that has
    /// called `check_writable` and then waited for the writer lock.
    #[inline]
    pub(super) fn check_open(&self) -> Result<()> {
        match self.status() {
            Status::Open => Ok(()),
            Status::Poisoned => Err(self.poisoned_error()),
            Status::Closed => Err(self.closed_error()),
        }
    }

    /// Poisons the partition because its state on disk is unknown. Returns the error for the caller.
    pub(super) fn poison(&self, cause: Error) -> Error {
        let error = self.reject_writes(cause);
        if !error.is_shortage() {
            sync_failed_marker::create(&self.dir);
        }
        self.published.notify();
        error
    }

    /// Poisons the partition because a step of a sync has failed, unless the cause is a shortage. After a shortage,
    /// the next sync runs the step again, so the step must be safe to repeat. Returns the error for the caller.
    pub(super) fn fail_sync(&self, cause: Error) -> Error {
        if cause.is_shortage() { cause } else { self.poison(cause) }
    }

    /// Poisons the partition because the `Log` that owns it has failed, and wakes all callers that wait on the
    /// partition. Does not access the storage, which may have caused the failure.
    pub(crate) fn mark_log_failed(&self, cause: Error) {
        self.reject_writes(cause);
        self.has_failed.store(true, Ordering::Release);
        self.published.notify();
    }

    /// Like [`Self::mark_log_failed`], after a panic in the storage or clock of an unmanaged partition.
    ///
    /// This does not fail the group commit, because the panicking thread may hold its lock. The threads that wait for
    /// it learn of the failure from their next sync.
    pub(super) fn mark_panicked(&self, cause: Error) {
        // Replace any earlier cause. Its error would suggest reopening the partition, which cannot help after a panic.
        *self.poison_cause.lock() = None;
        self.record_poison_cause(cause);
        self.has_failed.store(true, Ordering::Release);
        // A closed partition stays closed.
        let (open, poisoned) = (Status::Open as u8, Status::Poisoned as u8);
        let _ = self.status.compare_exchange(open, poisoned, Ordering::AcqRel, Ordering::Acquire);
        self.published.notify();
    }

    pub(super) fn has_failed(&self) -> bool {
        self.has_failed.load(Ordering::Acquire)
    }

    /// Fails if the partition is poisoned in a way that no reopen can undo.
    pub(super) fn check_not_failed(&self) -> Result<()> {
        if self.has_failed() { self.check_open() } else { Ok(()) }
    }

    /// Poisons the partition without writing `sync-failed.taffrail`. Returns the error for the caller.
    fn reject_writes(&self, cause: Error) -> Error {
        let error = self.record_poison_cause(cause);
        self.flush.group_commit().fail(&error);
        if self.status() == Status::Open {
            self.set_status(Status::Poisoned);
        }
        error
    }

    /// Keeps and logs the reason why the partition is poisoned. Returns the error for the caller.
    fn record_poison_cause(&self, cause: Error) -> Error {
        let cause = match cause {
            Error::Poisoned { cause, .. } => cause,
            other => Arc::new(other),
        };
        // Only the first cause is kept and reported. A shortage is replaced, so that it cannot hide a lasting failure.
        let mut first_cause = self.poison_cause.lock();
        let cause = match &*first_cause {
            Some(first) if !first.is_shortage() => Arc::clone(first),
            _ => cause,
        };
        *first_cause = Some(Arc::clone(&cause));
        drop(first_cause);
        // While a shortage lasts, every attempt to reopen the partition fails and ends up here. Log only the first.
        if self.status() == Status::Open || !cause.is_shortage() {
            trace::error!(self.dir, error = &cause, "partition poisoned, rejecting writes until it is reopened");
        }
        Error::Poisoned { path: self.dir.path.clone(), cause }
    }

    /// If `error` is an I/O error, keeps it for [`Self::take_failed_write`] and calls the function that was passed to
    /// `PartitionReplication::set_observer`.
    #[cold]
    pub(super) fn record_failed_write(&self, bytes: u64, error: &Error) {
        if matches!(error, Error::Io { .. }) {
            *self.failed_write.lock() = Some(FailedWrite { bytes, cause: error.clone() });
            self.published.notify_observer();
        }
    }

    /// Returns the latest write that has failed since the previous call. This covers leader appends, and the writes
    /// that precede a sync.
    pub(crate) fn take_failed_write(&self) -> Option<FailedWrite> {
        self.failed_write.lock().take()
    }

    #[cold]
    fn closed_error(&self) -> Error {
        let reason = self.close_reason.get().copied().unwrap_or(CloseReason::PartitionClosed);
        Error::closed(&self.dir.path, reason)
    }

    #[cold]
    fn poisoned_error(&self) -> Error {
        let cause =
            self.poison_cause.lock().clone().unwrap_or_else(|| {
                Arc::new(Error::Internal { reason: "the cause was cleared by a concurrent reopen" })
            });
        Error::Poisoned { path: self.dir.path.clone(), cause }
    }

    /// Poisons the partition like [`Self::poison`], but replaces any earlier cause.
    pub(super) fn poison_replacing_cause(&self, cause: Error) -> Error {
        *self.poison_cause.lock() = None;
        self.poison(cause)
    }

    /// Returns the first error since the last reopen, if the partition is poisoned.
    pub(super) fn poison_cause(&self) -> Option<Arc<Error>> {
        let cause = self.poison_cause.lock().clone();
        if cause.is_some() && self.status() == Status::Poisoned { cause } else { None }
    }

    pub(super) fn mark_recovered(&self) {
        *self.poison_cause.lock() = None;
        self.set_status(Status::Open);
    }

    pub(super) fn mark_closed(&self, reason: CloseReason) {
        self.close_reason.get_or_init(|| reason);
        self.set_status(Status::Closed);
        self.flush.group_commit().fail(&self.closed_error());
    }

    pub(super) fn record_close_error(&self, error: &Error) {
        self.close_error.get_or_init(|| error.clone());
    }

    /// Returns the result of the call that has closed the partition.
    pub(super) fn close_result(&self) -> Result<()> {
        match self.close_error.get() {
            Some(error) => Err(error.clone()),
            None => Ok(()),
        }
    }

    /// Returns whether the partition is neither closed nor poisoned (rejecting writes after a failure).
    pub(crate) fn is_writable(&self) -> bool {
        self.status() == Status::Open
    }

    /// Returns whether the partition rejects writes until it is reopened.
    pub(crate) fn is_poisoned(&self) -> bool {
        self.status() == Status::Poisoned
    }
}
