//! A disk stall for tests in virtual time.

use std::cell::RefCell;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread::JoinHandle;

use taffrail::storage::Storage;
use taffrail::types::IsolationLevel::ReadUncommitted;
use taffrail::{Offset, Partition, ReadOptions};

use super::hooked_storage::{HookPoint, HookedStorage};

thread_local! {
    /// On the thread of a [`BlockedRead`], the channels to report that it is blocked and to wait for its release.
    static GATE: RefCell<Option<(Sender<()>, Receiver<()>)>> = const { RefCell::new(None) };
}

/// A thread that is blocked in a file operation, without holding a lock. The test stays deterministic, because it
/// waits whenever that thread runs.
pub struct BlockedRead {
    thread: JoinHandle<()>,
    release: Sender<()>,
}

impl BlockedRead {
    pub fn wrap_storage(inner: Arc<dyn Storage>) -> Arc<dyn Storage> {
        let storage = HookedStorage::new(inner);
        storage.set_hook(HookPoint::BeforeRead, |_| {
            if let Some((blocked, released)) = GATE.take() {
                blocked.send(()).unwrap();
                released.recv().unwrap_err();
            }
            Ok(())
        });
        storage.shared()
    }

    /// Returns `None` if the replica has no record to read at `start`.
    pub fn start(replica: Partition, start: Offset) -> Option<Self> {
        let read = move || replica.try_read(start, ReadOptions::new().max_bytes(1).isolation_level(ReadUncommitted));
        // Load the segment's index on this thread, because that takes a lock.
        read().ok()?.records().next()?;
        let (blocked, has_blocked) = mpsc::channel();
        let (release, released) = mpsc::channel();
        let thread = std::thread::spawn(move || {
            GATE.set(Some((blocked, released)));
            // The read exists only to block in the storage, so its result does not matter.
            let _ = read();
            GATE.take();
        });
        has_blocked.recv().expect("the read should reach the storage");
        Some(Self { thread, release })
    }

    pub fn finish(self) {
        drop(self.release);
        self.thread.join().unwrap();
    }
}
