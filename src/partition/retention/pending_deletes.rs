//! Accounts for deleted segments that stay on disk because readers still reference them.

use std::sync::{Arc, Weak};

use crate::clock::MonotonicTime;
use crate::segment::SegmentReader;
use crate::util::sync::Mutex;

/// The deleted segments of a partition that may not have been unlinked yet.
#[derive(Default)]
pub(crate) struct PendingDeletes {
    segments: Mutex<Vec<PendingDelete>>,
}

struct PendingDelete {
    reader: Weak<SegmentReader>,
    bytes: u64,
    deleted_at: MonotonicTime,
}

impl PendingDelete {
    fn is_referenced(&self) -> bool {
        self.reader.strong_count() > 0
    }
}

impl PendingDeletes {
    pub(crate) fn add(&self, segment: &Arc<SegmentReader>, now: MonotonicTime) {
        let pending = PendingDelete { reader: Arc::downgrade(segment), bytes: segment.size(), deleted_at: now };
        let mut segments = self.segments.lock();
        // Prune only when the vector would otherwise have to grow. Pruning on every call would make the deletion of
        // many segments take quadratic time.
        if segments.len() == segments.capacity() {
            segments.retain(PendingDelete::is_referenced);
        }
        segments.push(pending);
    }

    /// Forgets the segments whose last reader has been dropped.
    pub(crate) fn prune(&self) {
        self.segments.lock().retain(PendingDelete::is_referenced);
    }

    /// Closes the files of the segments that are still referenced.
    pub(crate) fn release_files(&self) {
        let readers: Vec<_> = self.segments.lock().iter().filter_map(|segment| segment.reader.upgrade()).collect();
        for reader in readers {
            reader.release_files();
        }
    }

    /// Returns the total size of the segments that are still referenced, and when the oldest was deleted.
    pub(crate) fn size_and_oldest(&self) -> (u64, Option<MonotonicTime>) {
        let segments = self.segments.lock();
        let mut bytes = 0;
        let mut oldest = None;
        for segment in segments.iter() {
            if segment.is_referenced() {
                bytes += segment.bytes;
                oldest = Some(segment.deleted_at.min(oldest.unwrap_or(segment.deleted_at)));
            }
        }
        (bytes, oldest)
    }
}
