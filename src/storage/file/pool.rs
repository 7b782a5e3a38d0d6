//! Limits the number of open descriptors with an approximate LRU (second-chance) queue.
//!
//! The pool has a logical clock, the *tick*, which advances whenever a file is opened. Using a file costs one atomic
//! store of the current tick. The queue is reordered only on eviction: files used since they were enqueued move to the
//! back, and the first unused file is closed.
//!
//! For example, file A is opened at tick 1, file B is opened at tick 2, and then A is read. A's last use (2) is later
//! than the tick at which it was enqueued (1), so an eviction moves A to the back and closes B.
//!
//! A dirty file (one with unsynced writes) is never closed, because a later writeback error could go unreported. If no
//! clean file can be closed, the least recently used dirty file is synced first.
//!
//! Every open file is either in the queue, or held by a thread that is trying to close it. If a file is closed by the
//! code that uses it rather than by the pool, its entry becomes stale. Stale entries are removed in bulk, so the length
//! of the queue is proportional to the number of open files.
//!
//! The pool's lock is never held while a file is opened, synced or closed. Concurrent opens can exceed the limit by one
//! file per thread.

use std::collections::VecDeque;
use std::fmt;
use std::sync::{Arc, Weak};

use crate::util::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use crate::util::sync::{Mutex, StaticMutex};

/// The result of an attempt to close a pooled file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CloseResult {
    Closed,
    AlreadyClosed,
    /// The file is in use.
    Busy,
    /// The file has unsynced writes.
    Dirty,
}

/// A file that the pool can close.
pub(super) trait PooledFile: Send + Sync {
    /// Returns the tick of the file's last use.
    fn last_used(&self) -> u64;
    /// Closes the file unless it is busy or dirty.
    fn try_close(&self) -> CloseResult;
    /// Syncs the file and returns whether that succeeded. The file saves any error, and returns it from its next
    /// ordinary `sync` call.
    fn sync_for_eviction(&self) -> bool;
}

/// Keeps a file in the queue. The file drops its registration when it closes, and gets a new one when it reopens.
pub(super) struct Registration {
    file: Weak<dyn PooledFile>,
}

struct QueueEntry {
    registration: Weak<Registration>,
    /// The tick at which the file was enqueued. It is raised when the entry moves to the back of the queue.
    enqueued_at: u64,
}

impl QueueEntry {
    fn is_stale(&self) -> bool {
        self.registration.strong_count() == 0
    }

    fn file(&self) -> Option<Arc<dyn PooledFile>> {
        self.registration.upgrade()?.file.upgrade()
    }
}

/// Tracks open files and evicts them to stay within a limit.
pub(super) struct DescriptorPool {
    max_open: AtomicUsize,
    open_count: AtomicUsize,
    /// The number of live [`LockSlot`]s, which count towards `max_open`.
    lock_count: AtomicUsize,
    tick: AtomicU64,
    queue: Mutex<VecDeque<QueueEntry>>,
}

/// The pool that all storages in a process share by default.
struct SharedPool {
    /// The process that created the pool.
    process_id: u32,
    pool: Weak<DescriptorPool>,
}

/// The right to keep one descriptor open for a file lock. The pool cannot close such a descriptor, because that would
/// release the lock.
#[derive(Debug)]
pub(super) struct LockSlot(Arc<DescriptorPool>);

impl Drop for LockSlot {
    fn drop(&mut self) {
        self.0.lock_count.fetch_sub(1, Ordering::Relaxed);
    }
}

impl fmt::Debug for DescriptorPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DescriptorPool")
            .field("max_open", &self.max_open)
            .field("open_count", &self.open_count)
            .finish_non_exhaustive()
    }
}

impl DescriptorPool {
    pub(super) fn new(max_open: usize) -> Self {
        Self {
            max_open: AtomicUsize::new(max_open.max(1)),
            open_count: AtomicUsize::new(0),
            lock_count: AtomicUsize::new(0),
            tick: AtomicU64::new(0),
            queue: Mutex::new(VecDeque::new()),
        }
    }

    /// Returns the pool that the whole process shares, and sets its limit.
    ///
    /// A forked child gets a new pool, because threads that do not exist in the child may hold locks of the old one.
    pub(super) fn shared(max_open: usize) -> Arc<Self> {
        static SHARED: StaticMutex<SharedPool> = StaticMutex::new(SharedPool { process_id: 0, pool: Weak::new() });
        let process_id = std::process::id();
        let mut shared = SHARED.lock();
        let pool = match shared.pool.upgrade() {
            Some(existing) if shared.process_id == process_id => existing,
            _ => Arc::new(Self::new(max_open)),
        };
        pool.max_open.store(max_open, Ordering::Relaxed);
        *shared = SharedPool { process_id, pool: Arc::downgrade(&pool) };
        pool
    }

    pub(super) fn open_count(&self) -> usize {
        self.open_count.load(Ordering::Relaxed)
    }

    /// Reserves one descriptor for a file lock. Returns `None` if file locks already take a quarter of the limit.
    pub(super) fn reserve_for_lock(self: &Arc<Self>) -> Option<LockSlot> {
        let other_locks = self.lock_count.fetch_add(1, Ordering::Relaxed);
        let slot = LockSlot(Arc::clone(self));
        let max_locks = self.max_open.load(Ordering::Relaxed) / 4;
        if other_locks >= max_locks {
            return None; // dropping the slot undoes the increment
        }
        Some(slot)
    }

    /// Returns the logical time that files record as their last use.
    pub(super) fn current_tick(&self) -> u64 {
        self.tick.load(Ordering::Relaxed)
    }

    /// Adds a newly opened file to the queue, for as long as the result is kept.
    #[must_use]
    pub(super) fn register(&self, file: Weak<dyn PooledFile>) -> Arc<Registration> {
        let registration = Arc::new(Registration { file });
        let open = self.open_count.fetch_add(1, Ordering::Relaxed) + 1;
        let enqueued_at = self.tick.fetch_add(1, Ordering::Relaxed) + 1;
        let mut queue = self.queue.lock();
        // Most stale entries are from a file that was opened for one brief read or write, and so are last in the queue.
        queue.pop_back_if(|entry| entry.is_stale());
        // Remove the other stale entries once they clearly outnumber the open files.
        if queue.len() > 2 * open + 64 {
            queue.retain(|entry| !entry.is_stale());
        }
        queue.push_back(QueueEntry { registration: Arc::downgrade(&registration), enqueued_at });
        registration
    }

    /// Accounts for a closed descriptor. Its queue entry is removed lazily.
    pub(super) fn record_close(&self) {
        self.open_count.fetch_sub(1, Ordering::Relaxed);
    }

    /// Closes files until one more may be opened, or until none can be closed.
    pub(super) fn evict_if_full(&self) {
        while self.is_full() {
            let evicted = self.evict_one();
            if !evicted {
                break;
            }
        }
    }

    #[cfg(all(test, not(loom)))]
    pub(super) fn queue_len(&self) -> usize {
        self.queue.lock().len()
    }

    fn is_full(&self) -> bool {
        let descriptors = self.open_count() + self.lock_count.load(Ordering::Relaxed);
        descriptors >= self.max_open.load(Ordering::Relaxed)
    }

    /// Closes the least recently used file that can be closed. Returns `false` if there is none.
    pub(super) fn evict_one(&self) -> bool {
        if self.evict_clean() {
            return true;
        }
        self.sync_and_evict()
    }

    /// Closes the first clean file that was not used since it was enqueued. Returns `false` if there is none.
    fn evict_clean(&self) -> bool {
        // Allow two passes over the queue. If every file was used recently, the first pass only moves them to the back.
        let max_attempts = 2 * self.queue.lock().len();
        for _ in 0..max_attempts {
            let Some(mut entry) = self.queue.lock().pop_front() else { return false };
            let Some(file) = entry.file() else { continue };
            let last_used = file.last_used();
            let was_used_since_enqueued = last_used > entry.enqueued_at;
            // A recently used file gets its second chance: like a busy one, it moves to the back of the queue.
            let result = if was_used_since_enqueued { CloseResult::Busy } else { file.try_close() };
            match result {
                CloseResult::Closed => {
                    self.record_close();
                    return true;
                }
                CloseResult::AlreadyClosed => {}
                CloseResult::Busy | CloseResult::Dirty => {
                    entry.enqueued_at = entry.enqueued_at.max(last_used);
                    self.queue.lock().push_back(entry);
                }
            }
        }
        false
    }

    /// Syncs and closes the least recently used file for which both steps succeed. Returns `false` if there is none.
    fn sync_and_evict(&self) -> bool {
        let max_attempts = self.queue.lock().len();
        for _ in 0..max_attempts {
            let Some(mut entry) = self.take_oldest() else { return false };
            let Some(file) = entry.file() else { continue };
            let is_synced = file.sync_for_eviction();
            let result = if is_synced { file.try_close() } else { CloseResult::Dirty };
            match result {
                CloseResult::Closed => {
                    self.record_close();
                    return true;
                }
                CloseResult::AlreadyClosed => {}
                CloseResult::Busy | CloseResult::Dirty => {
                    entry.enqueued_at = self.current_tick(); // try a different file next
                    self.queue.lock().push_back(entry);
                }
            }
        }
        false
    }

    /// Removes the entry with the lowest `enqueued_at`, wherever it is in the queue.
    fn take_oldest(&self) -> Option<QueueEntry> {
        let mut queue = self.queue.lock();
        let mut oldest = 0;
        for (index, entry) in queue.iter().enumerate() {
            if entry.enqueued_at < queue[oldest].enqueued_at {
                oldest = index;
            }
        }
        queue.remove(oldest)
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;
    use crate::util::sync::atomic::AtomicBool;

    struct FakeFile {
        last_used: AtomicU64,
        open: AtomicBool,
        dirty: AtomicBool,
        syncs_fail: bool,
        registration: Mutex<Option<Arc<Registration>>>,
    }

    impl PooledFile for FakeFile {
        fn last_used(&self) -> u64 {
            self.last_used.load(Ordering::Relaxed)
        }

        fn try_close(&self) -> CloseResult {
            if self.dirty.load(Ordering::Relaxed) {
                return CloseResult::Dirty;
            }
            if self.open.swap(false, Ordering::Relaxed) { CloseResult::Closed } else { CloseResult::AlreadyClosed }
        }

        fn sync_for_eviction(&self) -> bool {
            self.dirty.fetch_and(self.syncs_fail, Ordering::Relaxed);
            !self.syncs_fail
        }
    }

    /// Opens a fake file with the same pool calls as a real handle.
    fn open(pool: &DescriptorPool, dirty: bool, syncs_fail: bool) -> Arc<FakeFile> {
        pool.evict_if_full();
        let fake = Arc::new(FakeFile {
            last_used: AtomicU64::new(pool.current_tick()),
            open: AtomicBool::new(true),
            dirty: AtomicBool::new(dirty),
            syncs_fail,
            registration: Mutex::new(None),
        });
        let file: Arc<dyn PooledFile> = Arc::<FakeFile>::clone(&fake);
        *fake.registration.lock() = Some(pool.register(Arc::downgrade(&file)));
        fake
    }

    fn open_states(files: &[Arc<FakeFile>]) -> Vec<bool> {
        files.iter().map(|f| f.open.load(Ordering::Relaxed)).collect()
    }

    #[test]
    fn evicts_least_recently_used() {
        let pool = DescriptorPool::new(3);
        let mut files: Vec<_> = (0..3).map(|_| open(&pool, /* dirty */ false, /* syncs_fail */ false)).collect();
        files[0].last_used.store(pool.current_tick(), Ordering::Relaxed);
        files.push(open(&pool, /* dirty */ false, /* syncs_fail */ false));
        assert_eq!(open_states(&files), [true, false, true, true]);
        files.push(open(&pool, /* dirty */ false, /* syncs_fail */ false));
        assert_eq!(open_states(&files), [true, false, false, true, true]);
    }

    #[test]
    fn evicts_dirty_files_last() {
        let pool = DescriptorPool::new(3);
        let mut files = vec![
            open(&pool, /* dirty */ true, /* syncs_fail */ true),
            open(&pool, /* dirty */ true, /* syncs_fail */ false),
            open(&pool, /* dirty */ false, /* syncs_fail */ false),
        ];
        files.push(open(&pool, /* dirty */ true, /* syncs_fail */ false));
        assert_eq!(open_states(&files), [true, true, false, true]);
        files.push(open(&pool, /* dirty */ false, /* syncs_fail */ false));
        assert_eq!(
            open_states(&files),
            [true, false, false, true, true],
            "the first file cannot be synced, so it must stay open"
        );
        assert!(!files[1].dirty.load(Ordering::Relaxed));
    }

    #[test]
    fn dropped_handles_do_not_accumulate() {
        let pool = DescriptorPool::new(10);
        for _ in 0..1000 {
            let file = open(&pool, /* dirty */ false, /* syncs_fail */ false);
            drop(file);
            pool.record_close();
        }
        assert!(pool.queue_len() < 100);
        assert_eq!(pool.open_count.load(Ordering::Relaxed), 0);
    }
}
