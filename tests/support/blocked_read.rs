//! A disk stall for tests in virtual time.

use std::cell::RefCell;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread::JoinHandle;

use taffrail::storage::Storage;
use taffrail::testkit::LogTestExt as _;
use taffrail::types::IsolationLevel::ReadUncommitted;
use taffrail::{Log, Offset, Partition, ReadOptions};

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
        // The read exists only to block in the storage, so its result does not matter.
        Some(Self::spawn(move || drop(read())))
    }

    /// Blocks a read outside all partitions, which counts as a stall of the whole disk.
    pub fn start_on_disk(log: &Log) -> Self {
        let file = log.raw_storage().open_read_only(Path::new("/log/meta.properties")).unwrap();
        Self::spawn(move || drop(file.read(0..1)))
    }

    fn spawn(read: impl FnOnce() + Send + 'static) -> Self {
        let (blocked, has_blocked) = mpsc::channel();
        let (release, released) = mpsc::channel();
        let thread = std::thread::spawn(move || {
            GATE.set(Some((blocked, released)));
            read();
            GATE.take();
        });
        has_blocked.recv().expect("the read should reach the storage");
        Self { thread, release }
    }

    pub fn finish(self) {
        drop(self.release);
        self.thread.join().unwrap();
    }
}
