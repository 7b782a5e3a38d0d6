//! [`StandaloneSyncer`], through which a caller in a standalone log syncs a shard's writes on its own thread.
//!
//! This is called *driving* the shard. `sync_turns.rs` decides which caller runs which sync.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use super::context::CoordinatorKind;
use super::shard_append::PendingWrite;
use super::shard_driver::Input;
use super::sync_turns::SyncRole;
use crate::error::Error;
use crate::runtime::completion::Completion;
use crate::runtime::environment::Environment;
use crate::util::sync::{Mutex, MutexGuard};

/// Syncs the writes of one context. It never holds the context's lock while it waits for a sync.
pub(super) struct StandaloneSyncer<'a, K> {
    pub(super) env: &'a Environment,
    pub(super) context: &'a Mutex<K>,
}

impl<K: CoordinatorKind> StandaloneSyncer<'_, K> {
    /// Syncs the shard's pending writes until `completion`, which belongs to one of its requests, has a value. Does not
    /// take the value.
    pub(super) fn drive_until_complete<T>(&self, completion: &Completion<T>) {
        while !completion.is_complete() {
            let mut guard = self.context.lock();
            // Another thread's sync may have covered the request already.
            guard.inner_mut().poll_writes(self.env.now());
            if completion.is_complete() {
                return;
            }
            let Some(mut turns) = guard.inner_mut().driver.sync_turns() else { return };
            let Some(role) = turns.assign_role() else { return };
            match role {
                SyncRole::Sync(write) => self.unlock_and_sync(guard, write),
                SyncRole::SyncNext(running) => self.run_next_sync(guard, running),
                SyncRole::Wait => {
                    drop(guard);
                    completion.wait_until_complete();
                }
            }
        }
    }

    /// Waits for the sync of `running`, and then syncs the requests that have arrived in the meantime.
    fn run_next_sync(&self, guard: MutexGuard<'_, K>, running: PendingWrite) {
        let sync = || {
            self.unlock_and_sync(guard, running);
            let mut guard = self.context.lock();
            if let Some(write) = self.begin_next_sync(&mut guard) {
                self.unlock_and_sync(guard, write);
            }
        };
        if let Err(panic) = catch_unwind(AssertUnwindSafe(sync)) {
            // The callers of those requests would otherwise sleep forever.
            self.context.lock().inner_mut().driver.fail(&Error::Internal { reason: "a thread panicked while syncing" });
            resume_unwind(panic);
        }
    }

    /// Ends the role [`SyncRole::SyncNext`], appends all commands, and returns the write to sync.
    fn begin_next_sync(&self, context: &mut K) -> Option<PendingWrite> {
        let now = self.env.now();
        let driver = &mut context.inner_mut().driver;
        driver.sync_turns()?.end_wait();
        driver.append_and_reply(now);
        driver.sync_turns()?.begin_sync()
    }

    /// Waits outside the lock until the writes that are pending now are durable, and then replies to their requests.
    /// Returns `false` if there were none.
    pub(super) fn sync_pending_writes(&self) -> bool {
        let mut guard = self.context.lock();
        let Some(mut turns) = guard.inner_mut().driver.sync_turns() else { return false };
        let Some(write) = turns.begin_sync() else { return false };
        self.unlock_and_sync(guard, write);
        true
    }

    /// Releases `guard`, waits until `write` is durable, and replies to the requests that the sync has covered.
    fn unlock_and_sync(&self, mut guard: MutexGuard<'_, K>, write: PendingWrite) {
        let Some(partition) = guard.inner_mut().driver.partition().cloned() else { return };
        drop(guard);
        let input = match partition.flusher().wait_durable(write.ticket) {
            Ok(()) => Input::Poll,
            Err(error) => Input::SyncFailed(write, error),
        };
        self.context.lock().inner_mut().step(self.env.now(), input);
    }
}
