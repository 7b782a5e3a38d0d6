//! A cell for publishing immutable snapshots to concurrent readers.
//!
//! The lock is held only briefly, never during I/O or while dropping the old value.

use super::{Arc, RwLock};

/// An `Arc` that can be replaced atomically.
#[derive(Debug)]
pub(crate) struct ArcCell<T>(RwLock<Arc<T>>);

impl<T> ArcCell<T> {
    pub(crate) fn new(value: Arc<T>) -> Self {
        Self(RwLock::new(value))
    }

    /// Returns the current value.
    pub(crate) fn load(&self) -> Arc<T> {
        Arc::clone(&self.0.read())
    }

    /// Returns the current value and the result of `read`, which runs while the value cannot be replaced. `read` must
    /// not block.
    pub(crate) fn load_with<R>(&self, read: impl FnOnce() -> R) -> (Arc<T>, R) {
        let value = self.0.read();
        (Arc::clone(&value), read())
    }

    /// Replaces the value and returns the previous one.
    pub(crate) fn store(&self, value: Arc<T>) -> Arc<T> {
        self.store_with(value, || ())
    }

    /// Like [`Self::store`], but also runs `write` while the value cannot be loaded. `write` must not block.
    pub(crate) fn store_with(&self, value: Arc<T>, write: impl FnOnce()) -> Arc<T> {
        let mut current = self.0.write();
        write();
        std::mem::replace(&mut *current, value)
    }
}

#[cfg(all(test, loom))]
mod loom_tests {
    use super::super::Arc;
    use super::super::atomic::{AtomicU64, Ordering};
    use super::ArcCell;

    /// Models a log append, which publishes a snapshot of the log's segments before the end offset, so a reader that
    /// sees the offset also sees the snapshot.
    #[test]
    fn loom_snapshot_covers_published_offset() {
        loom::model(|| {
            // The snapshot (represented by the offset at which it ends), and the published end offset.
            let shared = Arc::new((ArcCell::new(Arc::new(5_u64)), AtomicU64::new(5)));
            let writer = Arc::clone(&shared);
            let thread = loom::thread::spawn(move || {
                assert_eq!(*writer.0.store(Arc::new(10)), 5);
                writer.1.store(10, Ordering::Release);
            });
            let end_offset = shared.1.load(Ordering::Acquire);
            assert!(*shared.0.load() >= end_offset);
            thread.join().unwrap();
            assert_eq!(*shared.0.load(), 10);
        });
    }

    /// Models a log truncation, which lowers the end offset before it publishes the shorter snapshot.
    #[test]
    fn loom_reader_never_reads_past_truncation() {
        loom::model(|| {
            // The snapshot (represented by the offset at which it ends), and the published end offset.
            let shared = Arc::new((ArcCell::new(Arc::new(10_u64)), AtomicU64::new(10)));
            let writer = Arc::clone(&shared);
            let thread = loom::thread::spawn(move || {
                writer.1.store(5, Ordering::Release);
                writer.0.store(Arc::new(5));
            });
            let (snapshot, end_offset) = shared.0.load_with(|| shared.1.load(Ordering::Acquire));
            assert!(end_offset <= *snapshot);
            thread.join().unwrap();
        });
    }
}
