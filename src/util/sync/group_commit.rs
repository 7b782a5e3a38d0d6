//! Group commit: concurrent waiters share one fsync.
//!
//! Each waiter has a *target*: the offset below which it needs the log to be synced. A waiter that finds no sync in
//! progress becomes the *leader* of the next sync (unrelated to partition leadership). It syncs everything written so
//! far without holding the lock, publishes the synced offset, and wakes the others. Those whose targets are now synced
//! return. One of the rest leads the next sync.
//!
//! ```text
//!  waiter A   lock  idle -> lead         sync(): end = 7       lock  synced = 7, notify
//!  waiter B   lock  A is syncing -> wait ..................... 5 <= 7: done
//!  waiter C   lock  A is syncing -> wait ..................... 9 >  7: lead
//! ```
//!
//! Invariants:
//!
//! - A sync is published under the lock, and waiters read their results under it. No wait therefore succeeds before its
//!   records are published.
//! - After a failure, every wait for a target above the synced offset returns that error until [`GroupCommit::reset`].
//!   A waiter whose target is already synced still succeeds, even if it led the failed sync.
//! - If the process lacks the descriptors or memory to start a sync, nothing is lost, so no failure is recorded. Only
//!   the leader gets that error, and the next waiter tries again.
//! - The synced offset does not advance after a failure, because a successful sync of one file proves nothing about the
//!   file that failed.
//! - A truncation or reopen can happen during a sync. Each is a *reset*, and advances the reset count. Targets and sync
//!   results with earlier reset counts stay valid only for the offsets that have not been truncated since, which are
//!   called *retained*. Suppose that the log is truncated to 6 during a sync up to 9. That sync then covers only the
//!   offsets below 6. A waiter with the target 5 succeeds, and one with the target 8 fails.
//! - If a reset happens during a sync, the leader still publishes the offsets that remain valid, so repeated
//!   truncations cannot stall syncing. The owner of the `GroupCommit` holds a lock of its own during every reset. The
//!   leader takes that lock to publish these offsets.

use std::collections::VecDeque;
use std::io;
use std::path::PathBuf;

use super::atomic::{AtomicU64, Ordering};
use super::{Condvar, Mutex};
use crate::error::{Error, Result};
use crate::types::Offset;
use crate::util::invariant::debug_invariant;

/// The number of resets that are tracked. Targets with older reset counts are treated as truncated.
const MAX_RESET_HISTORY: usize = 64;

/// Tracks the synced offset of a log, and lets one waiter at a time advance it.
#[derive(Debug)]
pub(crate) struct GroupCommit {
    state: Mutex<State>,
    changed: Condvar,
    synced_offset: AtomicU64,
    /// Incremented on every reset.
    reset_count: AtomicU64,
}

#[derive(Debug, Default)]
struct State {
    /// Whether a leader is syncing. A reset clears this, so that another waiter can lead a new sync at once.
    syncing: bool,
    /// The first failure since the last call to [`GroupCommit::reset`].
    error: Option<Error>,
    /// For each recent reset, the offset below which the log was unchanged.
    retained_ends: VecDeque<u64>,
}

impl GroupCommit {
    /// Creates the state for a log that is already synced below `synced_offset`.
    pub(crate) fn new(synced_offset: u64) -> Self {
        Self {
            state: Mutex::new(State::default()),
            changed: Condvar::new(),
            synced_offset: AtomicU64::new(synced_offset),
            reset_count: AtomicU64::new(0),
        }
    }

    /// Returns the offset below which everything is synced.
    pub(crate) fn synced_offset(&self) -> u64 {
        self.synced_offset.load(Ordering::Acquire)
    }

    /// Returns the current reset count. Read it together with the target offset, under the lock that serializes resets.
    pub(crate) fn reset_count(&self) -> u64 {
        self.reset_count.load(Ordering::Acquire)
    }

    /// Blocks until all offsets below `target`, which was read at `reset_count`, are synced.
    ///
    /// - `sync` must sync everything written before it was called, and return the end offset. It must not call back
    ///   into this method.
    /// - `publish` receives the new synced offset after a successful sync. If the log was truncated during the sync,
    ///   the offset is capped at the truncation point. No reset happens while `publish` runs.
    /// - `lock_resets` acquires the lock that serializes resets. It is called only if a reset happened during the sync.
    ///
    /// # Errors
    ///
    /// Returns the error of a failed sync, [`Error::LogChanged`] if a truncation or reopen invalidated `target`, or
    /// [`Error::LogEndOffsetMismatch`] if `target` is beyond the end of the log.
    pub(crate) fn sync_to<G>(
        &self,
        target: u64,
        reset_count: u64,
        mut sync: impl FnMut() -> Result<u64>,
        mut publish: impl FnMut(u64),
        mut lock_resets: impl FnMut() -> G,
    ) -> Result<()> {
        let mut state = self.state.lock();
        loop {
            if let Some(result) = self.result_for(&state, target, reset_count) {
                return result;
            }
            if state.syncing {
                self.changed.wait(&mut state);
                continue;
            }

            // This waiter leads the next sync.
            state.syncing = true;
            let sync_reset_count = self.reset_count();
            drop(state);
            let guard = FailOnPanic { group_commit: self, reset_count: sync_reset_count };
            let result = sync();
            // The sync did not panic, so the guard must not fail it.
            std::mem::forget(guard);
            state = self.state.lock();
            if self.reset_count() != sync_reset_count {
                // A reset happened during the sync, and has cleared `syncing`. Publish only the retained offsets.
                // A reset takes the caller's lock before `state`, so take them in the same order.
                drop(state);
                let reset_guard = lock_resets();
                state = self.state.lock();
                if let Ok(end) = result
                    && state.error.is_none()
                {
                    self.publish_retained(&state, end, sync_reset_count, &mut publish);
                }
                drop(reset_guard);
                continue;
            }
            let end = match self.finish_sync(&mut state, result) {
                Ok(end) => end,
                // Another thread synced the target in the meantime, so the failure affects only later offsets.
                Err(_) if self.synced_offset() >= target => return Ok(()),
                Err(error) => return Err(error),
            };
            publish(end);
            // The sync has covered everything that was written, so the log does not reach the target.
            if end < target {
                return Err(Error::LogEndOffsetMismatch { expected: Offset(target), actual: Offset(end) });
            }
        }
    }

    /// Publishes the part of a sync up to `end` that the resets since `sync_reset_count` left unchanged. The caller
    /// must hold the lock that serializes resets.
    fn publish_retained(&self, state: &State, end: u64, sync_reset_count: u64, publish: impl FnOnce(u64)) {
        let resets = self.reset_count().saturating_sub(sync_reset_count);
        let retained_end = end.min(state.min_retained_end(resets));
        if retained_end > self.synced_offset() {
            self.advance_synced_offset(state, retained_end);
            self.changed.notify_all();
            publish(retained_end);
        }
    }

    /// Returns the offset below which the log is unchanged since `reset_count`, or `None` if that reset count is too
    /// old. The caller must hold the lock that serializes resets.
    pub(crate) fn retained_since(&self, reset_count: u64) -> Option<u64> {
        let resets = self.reset_count().saturating_sub(reset_count);
        if resets > MAX_RESET_HISTORY as u64 {
            return None;
        }
        Some(self.state.lock().min_retained_end(resets))
    }

    /// Returns the current reset count if the log is known to be unchanged below `end` since `reset_count`.
    pub(crate) fn check_retained(&self, end: u64, reset_count: u64) -> Option<u64> {
        if self.reset_count() == reset_count {
            return Some(reset_count);
        }
        let state = self.state.lock();
        let current = self.reset_count();
        let resets = current.saturating_sub(reset_count);
        if state.min_retained_end(resets) < end {
            return None;
        }
        Some(current)
    }

    /// Returns the result of [`Self::sync_to`] if it is known without syncing or waiting.
    pub(crate) fn try_result(&self, target: u64, reset_count: u64) -> Option<Result<()>> {
        self.result_for(&self.state.lock(), target, reset_count)
    }

    /// Returns the result for `target`, or `None` if it still needs a sync.
    fn result_for(&self, state: &State, target: u64, reset_count: u64) -> Option<Result<()>> {
        let resets = self.reset_count().saturating_sub(reset_count);
        if resets > 0 && state.min_retained_end(resets) < target {
            return Some(Err(Error::LogChanged { offset: Offset(target) }));
        }
        if self.synced_offset() >= target {
            return Some(Ok(()));
        }
        if let Some(error) = &state.error {
            return Some(Err(error.clone()));
        }
        None
    }

    /// Records the result of a sync and wakes the waiters.
    fn finish_sync(&self, state: &mut State, result: Result<u64>) -> Result<u64> {
        state.syncing = false;
        self.changed.notify_all();
        let end = match result {
            Ok(end) => end,
            Err(error) => {
                // A lack of descriptors or memory says nothing about the disk, so a later sync can still succeed.
                if !error.is_shortage() {
                    state.record_failure(&error);
                }
                return Err(error);
            }
        };
        if let Some(error) = &state.error {
            return Err(error.clone());
        }
        self.advance_synced_offset(state, end);
        Ok(end)
    }

    fn advance_synced_offset(&self, state: &State, end: u64) {
        debug_invariant!(state.error.is_none(), "the synced offset does not advance after a failure");
        self.synced_offset.fetch_max(end, Ordering::AcqRel);
    }

    /// Records that another operation, such as a segment roll, synced all offsets below `end`, and then calls
    /// `publish`. Does nothing if a failure is recorded. There must have been no reset since `end` was read.
    pub(crate) fn mark_synced(&self, end: u64, publish: impl FnOnce()) {
        self.publish_synced(end, self.reset_count(), publish);
    }

    /// Records that a sync outside [`Self::sync_to`] has covered the offsets below `end`, which was read at
    /// `reset_count`. Then calls `publish`, during which no reset can happen. Does nothing and returns `false` if there
    /// has been a reset since `reset_count`, or if a failure is recorded.
    pub(crate) fn publish_synced(&self, end: u64, reset_count: u64, publish: impl FnOnce()) -> bool {
        let state = self.state.lock();
        let is_valid = state.error.is_none() && self.reset_count() == reset_count;
        if is_valid {
            self.advance_synced_offset(&state, end);
            self.changed.notify_all();
            publish();
        }
        is_valid
    }

    /// Fails all current and future waiters for unsynced offsets, until [`Self::reset`].
    pub(crate) fn fail(&self, error: &Error) {
        let mut state = self.state.lock();
        state.record_failure(error);
        self.changed.notify_all();
    }

    /// Advances the reset count without changing the synced offset or clearing a failure. Earlier targets, and the
    /// result of a sync in flight, stay valid only up to `retained_end`.
    pub(crate) fn invalidate_in_flight(&self, retained_end: u64) {
        let mut state = self.state.lock();
        state.record_reset(retained_end);
        state.syncing = false;
        self.reset_count.fetch_add(1, Ordering::AcqRel);
        self.changed.notify_all();
    }

    /// Advances the reset count, sets the synced offset and clears any failure. Earlier targets, and the result of a
    /// sync in flight, stay valid only up to `retained_end`.
    pub(crate) fn reset(&self, synced_offset: u64, retained_end: u64) {
        let mut state = self.state.lock();
        state.record_reset(retained_end);
        state.syncing = false;
        state.error = None;
        self.reset_count.fetch_add(1, Ordering::AcqRel);
        self.synced_offset.store(synced_offset, Ordering::Release);
        self.changed.notify_all();
    }
}

impl State {
    fn record_failure(&mut self, error: &Error) {
        if self.error.is_none() {
            self.error = Some(error.clone());
        }
    }

    fn record_reset(&mut self, retained_end: u64) {
        if self.retained_ends.len() == MAX_RESET_HISTORY {
            self.retained_ends.pop_front();
        }
        self.retained_ends.push_back(retained_end);
    }

    /// Returns the offset below which the last `resets` resets left the log unchanged.
    ///
    /// After a truncation to 6 and a later one to 9, that is 9 for one reset, and 6 for two. It is `u64::MAX` for no
    /// resets, and 0 for more resets than the history has.
    fn min_retained_end(&self, resets: u64) -> u64 {
        let resets = usize::try_from(resets).unwrap_or(usize::MAX);
        if resets > self.retained_ends.len() {
            return 0;
        }
        self.retained_ends.iter().rev().take(resets).copied().min().unwrap_or(u64::MAX)
    }
}

/// Fails the sync if its leader panics, so that the other waiters do not block forever.
struct FailOnPanic<'a> {
    group_commit: &'a GroupCommit,
    reset_count: u64,
}

impl Drop for FailOnPanic<'_> {
    fn drop(&mut self) {
        let mut state = self.group_commit.state.lock();
        if self.group_commit.reset_count() == self.reset_count {
            let panicked = Error::io(Error::SYNC, PathBuf::new(), io::Error::other("the sync panicked"));
            // The waiters receive the error. The leader is unwinding and does not need it.
            let _ = self.group_commit.finish_sync(&mut state, Err(panicked));
        }
    }
}

#[cfg(all(test, loom))]
mod loom_tests {
    use super::super::Arc;
    use super::super::atomic::{AtomicU64, Ordering};
    use super::GroupCommit;
    use crate::error::Error;

    /// Each of two writers returns only after a sync that started after its write.
    #[test]
    fn loom_sync_covers_earlier_writes() {
        loom::model(|| {
            // The atomics are the written end offset and the end offset on disk.
            let shared = Arc::new((GroupCommit::new(0), AtomicU64::new(0), AtomicU64::new(0)));
            let write_and_sync = |shared: Arc<(GroupCommit, AtomicU64, AtomicU64)>| {
                let target = shared.1.fetch_add(1, Ordering::AcqRel) + 1;
                let sync = || {
                    let end = shared.1.load(Ordering::Acquire);
                    shared.2.fetch_max(end, Ordering::AcqRel);
                    Ok(end)
                };
                shared.0.sync_to(target, 0, sync, |_| (), || ()).unwrap();
                assert!(shared.2.load(Ordering::Acquire) >= target);
            };
            let other = Arc::clone(&shared);
            let thread = loom::thread::spawn(move || write_and_sync(other));
            write_and_sync(Arc::clone(&shared));
            thread.join().unwrap();
        });
    }

    #[test]
    fn loom_wait_succeeds_only_after_the_sync_is_published() {
        loom::model(|| {
            // The atomic is the high watermark.
            let shared = Arc::new((GroupCommit::new(0), AtomicU64::new(0)));
            let wait = |shared: &(GroupCommit, AtomicU64)| {
                if shared.0.try_result(1, 0).is_none() {
                    shared.0.sync_to(1, 0, || Ok(1), |end| shared.1.store(end, Ordering::Release), || ()).unwrap();
                }
                assert_eq!(shared.1.load(Ordering::Acquire), 1);
            };
            let other = Arc::clone(&shared);
            let thread = loom::thread::spawn(move || wait(&other));
            wait(&shared);
            thread.join().unwrap();
        });
    }

    #[test]
    fn loom_failed_sync_fails_all_waiters() {
        loom::model(|| {
            let group_commit = Arc::new(GroupCommit::new(0));
            let other = Arc::clone(&group_commit);
            let thread =
                loom::thread::spawn(move || other.sync_to(1, 0, || Err(Error::timed_out()), |_| (), || ()).is_err());
            assert!(group_commit.sync_to(1, 0, || Err(Error::timed_out()), |_| (), || ()).is_err());
            assert!(thread.join().unwrap());
        });
    }

    /// A successful sync must not hide a concurrent failure.
    #[test]
    fn loom_nothing_is_published_after_a_failure() {
        loom::model(|| {
            // The atomic is 1 once the failure has been recorded.
            let shared = Arc::new((GroupCommit::new(0), AtomicU64::new(0)));
            let other = Arc::clone(&shared);
            let thread = loom::thread::spawn(move || {
                other.0.fail(&Error::timed_out());
                other.1.store(1, Ordering::Release);
            });
            let failed_before = shared.1.load(Ordering::Acquire) == 1;
            let result = shared.0.sync_to(2, 0, || Ok(2), |_| (), || ());
            assert!(!failed_before || result.is_err());
            assert_eq!(result.is_ok(), shared.0.synced_offset() >= 2);
            thread.join().unwrap();
            let end = shared.0.synced_offset();
            shared.0.mark_synced(9, || ());
            assert_eq!(shared.0.synced_offset(), end);
            assert!(
                shared.0.sync_to(end, 0, || Ok(9), |_| (), || ()).is_ok(),
                "offsets synced before the failure must stay synced"
            );
            assert!(shared.0.sync_to(end + 1, 0, || Ok(9), |_| (), || ()).is_err());
        });
    }

    /// A truncation races with a sync that has already read the old end offset.
    #[test]
    fn loom_truncated_offsets_are_never_published() {
        loom::model(|| {
            // The atomics are the log end offset and the last published offset.
            let shared = Arc::new((GroupCommit::new(0), AtomicU64::new(2), AtomicU64::new(0)));
            let other = Arc::clone(&shared);
            let thread = loom::thread::spawn(move || {
                let sync = || Ok(other.1.load(Ordering::Acquire));
                other.0.sync_to(2, 0, sync, |end| other.2.store(end, Ordering::Release), || ()).is_ok()
            });
            shared.1.store(1, Ordering::Release);
            shared.0.reset(0, 1);
            let published_before = shared.2.swap(0, Ordering::AcqRel);
            let reached = thread.join().unwrap();
            assert!(shared.2.load(Ordering::Acquire) <= 1, "published a truncated offset");
            assert!(!reached || published_before == 2, "acknowledged a truncated record");
            assert!(shared.0.synced_offset() <= 1);
        });
    }

    /// A write whose durability is unknown after a failure must not be acknowledged after the reset.
    #[test]
    fn loom_reset_invalidates_sync_in_flight() {
        loom::model(|| {
            let group_commit = Arc::new(GroupCommit::new(0));
            let other = Arc::clone(&group_commit);
            let thread = loom::thread::spawn(move || {
                let mut published = 0;
                let reached = other.sync_to(7, 0, || Ok(7), |end| published = end, || ()).is_ok();
                (reached, published)
            });
            group_commit.fail(&Error::timed_out());
            let before = group_commit.synced_offset();
            group_commit.reset(3, before);
            let (reached, published) = thread.join().unwrap();
            assert_eq!(reached, before == 7);
            assert!(published == 0 || before == 7);
            group_commit.sync_to(8, 1, || Ok(8), |_| (), || ()).unwrap();
        });
    }

    /// Closing the log syncs the target, so the leader succeeds even if its own sync fails because the log is closed.
    #[test]
    fn loom_reached_target_overrides_failure() {
        loom::model(|| {
            // The atomic is 1 once the log is closed.
            let shared = Arc::new((GroupCommit::new(0), AtomicU64::new(0)));
            let other = Arc::clone(&shared);
            let thread = loom::thread::spawn(move || {
                other.0.mark_synced(1, || ());
                other.1.store(1, Ordering::Release);
                other.0.fail(&Error::Forked);
            });
            let is_closed = || shared.1.load(Ordering::Acquire) == 1;
            let sync = || if is_closed() { Err(Error::Forked) } else { Ok(1) };
            assert!(shared.0.sync_to(1, 0, sync, |_| (), || ()).is_ok());
            thread.join().unwrap();
        });
    }

    /// A segment roll reaches a waiter's target while a sync is in flight.
    #[test]
    fn loom_mark_synced_wakes_waiters() {
        loom::model(|| {
            let group_commit = Arc::new(GroupCommit::new(0));
            let for_leader = Arc::clone(&group_commit);
            let for_roll = Arc::clone(&group_commit);
            let thread = loom::thread::spawn(move || for_leader.sync_to(1, 0, || Ok(1), |_| (), || ()).is_ok());
            let roll = loom::thread::spawn(move || for_roll.mark_synced(2, || ()));
            group_commit.sync_to(2, 0, || Ok(2), |_| (), || ()).unwrap();
            assert!(thread.join().unwrap());
            roll.join().unwrap();
            assert_eq!(group_commit.synced_offset(), 2);
        });
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use std::panic::{AssertUnwindSafe, catch_unwind};

    use super::{GroupCommit, MAX_RESET_HISTORY};
    use crate::error::Error;
    use crate::types::Offset;

    #[test]
    fn concurrent_failure_overrides_successful_sync() {
        let group_commit = GroupCommit::new(0);
        let result = group_commit.sync_to(
            1,
            0,
            || {
                group_commit.fail(&Error::timed_out());
                Ok(1)
            },
            |_| (),
            || (),
        );
        assert!(matches!(result, Err(Error::TimedOut { .. })));
        assert_eq!(group_commit.synced_offset(), 0);
        group_commit.mark_synced(1, || ());
        assert_eq!(group_commit.synced_offset(), 0);
    }

    /// Simulates a close that syncs the log just before the leader's sync finds it closed.
    #[test]
    fn reached_target_overrides_failed_sync() {
        let group_commit = GroupCommit::new(0);
        let sync = || {
            group_commit.mark_synced(1, || ());
            Err(Error::Forked)
        };
        assert!(group_commit.sync_to(1, 0, sync, |_| (), || ()).is_ok());
        assert!(matches!(group_commit.sync_to(2, 0, || Ok(2), |_| (), || ()), Err(Error::Forked)));
    }

    #[test]
    fn synced_offsets_stay_synced_after_failure() {
        let group_commit = GroupCommit::new(5);
        group_commit.fail(&Error::timed_out());
        assert!(group_commit.sync_to(5, 0, || Ok(5), |_| (), || ()).is_ok());
        assert!(matches!(group_commit.sync_to(6, 0, || Ok(6), |_| (), || ()), Err(Error::TimedOut { .. })));
    }

    #[test]
    fn old_targets_are_valid_only_if_retained() {
        let group_commit = GroupCommit::new(9);
        group_commit.reset(5, 5);
        group_commit.reset(5, 7);
        let sync_to = |target, reset_count| group_commit.sync_to(target, reset_count, || Ok(20), |_| (), || ());
        assert!(sync_to(5, 0).is_ok());
        assert!(matches!(sync_to(6, 0), Err(Error::LogChanged { offset: Offset(6) })));
        assert!(sync_to(7, 1).is_ok(), "the second reset retained this offset");
        assert!(matches!(sync_to(8, 1), Err(Error::LogChanged { .. })));
        assert!(sync_to(20, 2).is_ok());
        for _ in 0..MAX_RESET_HISTORY {
            group_commit.reset(20, 20);
        }
        assert!(
            matches!(sync_to(1, 1), Err(Error::LogChanged { .. })),
            "the reset count is older than the reset history"
        );
    }

    #[test]
    fn target_beyond_log_end_fails() {
        let group_commit = GroupCommit::new(0);
        let result = group_commit.sync_to(9, 0, || Ok(5), |_| (), || ());
        assert!(matches!(result, Err(Error::LogEndOffsetMismatch { expected: Offset(9), actual: Offset(5) })));
        assert_eq!(group_commit.synced_offset(), 5);
    }

    #[test]
    fn panicking_sync_fails_waiters() {
        let group_commit = GroupCommit::new(0);
        let panicked = catch_unwind(AssertUnwindSafe(|| {
            group_commit.sync_to(1, 0, || panic!("injected storage panic"), |_| (), || ())
        }));
        assert!(panicked.is_err());
        assert!(matches!(
            group_commit.sync_to(1, 0, || Ok(1), |_| (), || ()),
            Err(Error::Io { operation: "sync", .. })
        ));
        group_commit.reset(0, 0);
        assert!(group_commit.sync_to(1, 1, || Ok(1), |_| (), || ()).is_ok());
    }
}
