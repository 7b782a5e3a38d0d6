//! Removes uploaded segments from the disk ahead of their local retention when the log is short of space.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::local_topics::{LocalTopics, Topics};
use crate::error::Error;
use crate::log::runtime::environment::Environment;
use crate::partition::{DiskFullHandler, QuotaUsage};
use crate::types::Timestamp;
use crate::util::collections::SortedMap;
use crate::util::sort::sort_by_key;
use crate::util::sync::Mutex;

/// The most bytes to evict at once from a full disk.
const FULL_DISK_BYTES: u64 = 256 << 20;
/// The size from which an active segment is worth sealing on a full disk.
const MIN_ROLL_BYTES: u64 = 256 << 10;

/// Evicts during maintenance, and in a standalone log also as soon as a write does not fit.
pub(crate) struct Evictor {
    env: Arc<Environment>,
    topics: Arc<LocalTopics>,
    quota: Option<Arc<QuotaUsage>>,
    /// The number of passes that have evicted a segment.
    evictions: AtomicU64,
    /// Held during a pass.
    pass_lock: Mutex<()>,
}

#[derive(Clone, Copy)]
enum Trigger {
    Maintenance,
    /// The disk or the quota is full. `write_bytes` is the size of the write that waits for space, if any.
    NoSpace {
        write_bytes: u64,
    },
}

/// The space that a pass must free.
enum Shortage {
    Quota {
        bytes: u64,
        timing: Timing,
    },
    /// The disk is full, by an unknown amount.
    Disk,
}

impl Evictor {
    pub(super) fn new(env: Arc<Environment>, topics: Arc<LocalTopics>, quota: Option<Arc<QuotaUsage>>) -> Self {
        Self { env, topics, quota, evictions: AtomicU64::new(0), pass_lock: Mutex::new(()) }
    }

    /// Keeps a quarter of the quota free, so that appends can continue during uploads.
    pub(super) fn maintain(&self, now: Timestamp) {
        self.run_pass(Trigger::Maintenance, now);
    }

    pub(super) fn maintain_full_disk(&self, now: Timestamp) {
        self.run_pass(Trigger::NoSpace { write_bytes: 0 }, now);
    }

    fn shortage(&self, trigger: Trigger) -> Option<Shortage> {
        if let Some(usage) = &self.quota {
            let headroom = usage.quota().max_bytes / 4;
            let (wanted_bytes, timing) = match trigger {
                Trigger::NoSpace { write_bytes } => (write_bytes.max(headroom), Timing::AtOnce),
                Trigger::Maintenance if usage.shortfall(0) > 0 => (headroom, Timing::AtOnce),
                Trigger::Maintenance => (headroom, Timing::AfterInspection),
            };
            let bytes = usage.shortfall(wanted_bytes);
            if bytes > 0 {
                return Some(Shortage::Quota { bytes, timing });
            }
        }
        match trigger {
            Trigger::Maintenance => None,
            Trigger::NoSpace { .. } => Some(Shortage::Disk),
        }
    }

    /// Returns whether this or a concurrent pass has evicted a segment.
    fn run_pass(&self, trigger: Trigger, now: Timestamp) -> bool {
        let evictions_before = self.evictions.load(Ordering::Relaxed);
        let _guard = self.pass_lock.lock();
        if self.evictions.load(Ordering::Relaxed) > evictions_before {
            return true;
        }
        let Some(shortage) = self.shortage(trigger) else { return false };
        let (bytes, timing) = match shortage {
            Shortage::Quota { bytes, timing } => (bytes, timing),
            Shortage::Disk => (FULL_DISK_BYTES, Timing::AtOnce),
        };
        let has_evicted = evict_oldest(&self.env, &self.topics.snapshot(), bytes, timing, now);
        if has_evicted {
            self.evictions.fetch_add(1, Ordering::Relaxed);
        } else if matches!(shortage, Shortage::Disk) {
            self.roll_active_segments();
        }
        has_evicted
    }

    /// Only whole segments are evicted. While small appends still fit, an active one is never completely uploaded.
    fn roll_active_segments(&self) {
        for partition in self.topics.snapshot().values().flat_map(|topic| topic.local_partitions()) {
            match partition.roll_for_eviction(MIN_ROLL_BYTES) {
                Ok(()) | Err(Error::Closed { .. }) => {}
                Err(error) => self.env.background_errors().report("seal a segment to free its space", &error),
            }
        }
    }
}

impl DiskFullHandler for Evictor {
    fn free_space(&self, bytes: u64, _error: &Error) -> bool {
        // In a cluster, a worker must not wait for other partitions. The write is retried after the maintenance.
        if self.env.cluster().is_some() {
            return false;
        }
        self.run_pass(Trigger::NoSpace { write_bytes: bytes }, self.env.now().wall)
    }
}

/// Whether to check first that the uploaded objects still exist. A known fault prevents the eviction either way.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Timing {
    AtOnce,
    AfterInspection,
}

/// Evicts the oldest uploaded segments of the whole log to free `bytes`. If there are too few, asks for uploads.
/// Returns whether it has evicted any.
fn evict_oldest(env: &Environment, topics: &Topics, mut bytes: u64, timing: Timing, now: Timestamp) -> bool {
    let report = |error: Error| {
        if !matches!(error, Error::Closed { .. }) {
            env.background_errors().report("remove uploaded segments from the disk", &error);
        }
    };
    let mut partitions: Vec<_> = topics.values().flat_map(|topic| topic.local_partitions()).collect();
    partitions.retain(|partition| partition.tiering().is_some());
    let mut candidates = Vec::new();
    for (index, partition) in partitions.iter().enumerate() {
        match partition.eviction_candidates(now) {
            Ok(segments) => candidates.extend(segments.into_iter().map(|(time, segment)| (time, index, segment))),
            Err(error) => report(error),
        }
    }
    // The sort is stable, so the segments of each partition stay in order.
    sort_by_key(&mut candidates, |(time, ..)| *time);
    let mut end_by_partition = SortedMap::new();
    for (_, index, segment) in candidates {
        if bytes == 0 {
            break;
        }
        bytes = bytes.saturating_sub(segment.bytes);
        end_by_partition.insert(index, segment.end_offset);
    }
    let mut has_evicted = false;
    for (index, end) in end_by_partition {
        let partition = partitions[index];
        if timing == Timing::AfterInspection {
            partition.request_eviction(end);
            continue;
        }
        let previous_start = partition.local_log_start_offset();
        if let Err(error) = partition.evict(end) {
            report(error);
        }
        has_evicted |= partition.local_log_start_offset() > previous_start;
    }
    if bytes > 0 {
        for partition in partitions {
            partition.request_upload();
        }
    }
    has_evicted
}
