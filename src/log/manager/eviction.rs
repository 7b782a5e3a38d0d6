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

impl Evictor {
    pub(super) fn new(env: Arc<Environment>, topics: Arc<LocalTopics>, quota: Option<Arc<QuotaUsage>>) -> Self {
        Self { env, topics, quota, evictions: AtomicU64::new(0), pass_lock: Mutex::new(()) }
    }

    /// Makes room for `write_bytes`, and keeps a quarter of the quota free, so that appends can continue during
    /// uploads. Returns whether this or a concurrent call has evicted a segment.
    pub(super) fn evict(&self, write_bytes: u64, is_full: bool, now: Timestamp) -> bool {
        let evictions_before = self.evictions.load(Ordering::Relaxed);
        let _guard = self.pass_lock.lock();
        if self.evictions.load(Ordering::Relaxed) > evictions_before {
            return true;
        }
        let shortfall = match &self.quota {
            Some(usage) => usage.shortfall(write_bytes.max(usage.quota().max_bytes / 4)),
            None => 0,
        };
        let bytes = if shortfall == 0 && is_full { FULL_DISK_BYTES } else { shortfall };
        let is_over_quota = self.quota.as_ref().is_some_and(|usage| usage.shortfall(write_bytes) > 0);
        let timing = if is_full || is_over_quota { Timing::AtOnce } else { Timing::AfterInspection };
        let has_evicted = evict_oldest(&self.env, &self.topics.snapshot(), bytes, timing, now);
        if has_evicted {
            self.evictions.fetch_add(1, Ordering::Relaxed);
        } else if shortfall == 0 && is_full {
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
        self.evict(bytes, /* is_full */ true, self.env.now().wall)
    }
}

/// Whether there is time to look at the bucket once more. Either way, the evidence must permit the eviction.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Timing {
    AtOnce,
    AfterInspection,
}

/// Evicts the oldest uploaded segments of the whole log to free `bytes`. If there are too few, asks for uploads.
/// Returns whether it has evicted any.
fn evict_oldest(env: &Environment, topics: &Topics, mut bytes: u64, timing: Timing, now: Timestamp) -> bool {
    if bytes == 0 {
        return false;
    }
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
