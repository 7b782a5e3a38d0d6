//! Removes uploaded segments from the disk ahead of their local retention when the log is short of space.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::local_topics::{LocalTopics, Topics};
use crate::error::Error;
use crate::log::runtime::background_errors::report_error;
use crate::log::runtime::environment::Environment;
use crate::partition::{DiskFullHandler, Partition, QuotaUsage};
use crate::types::{Offset, Timestamp, TopicPartition};
use crate::util::collections::SortedMap;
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

/// How to free a number of bytes.
struct Plan<'t> {
    /// The partitions with the oldest uploaded segments, each with the offset below which to evict.
    evictions: Vec<(&'t Partition, Offset)>,
    /// The partitions to ask for an upload. Empty if the evictions free enough.
    uploads: Vec<&'t Partition>,
}

impl Plan<'_> {
    fn request_uploads(&self) {
        for partition in &self.uploads {
            partition.tiered_log().request_upload();
        }
    }
}

impl Evictor {
    pub(super) fn new(env: Arc<Environment>, topics: Arc<LocalTopics>, quota: Option<Arc<QuotaUsage>>) -> Self {
        Self { env, topics, quota, evictions: AtomicU64::new(0), pass_lock: Mutex::new(()) }
    }

    /// Keeps a quarter of the quota free, so that appends can continue during uploads.
    pub(super) fn maintain(&self, now: Timestamp) {
        self.run_pass(|| {
            let is_over_quota = self.quota.as_ref().is_some_and(|usage| usage.shortfall(0) > 0);
            match self.quota_shortfall(0) {
                0 => false,
                bytes if is_over_quota => self.evict_now(bytes, now),
                bytes => {
                    self.evict_later(bytes, now);
                    false
                }
            }
        });
    }

    pub(super) fn maintain_full_disk(&self, now: Timestamp) {
        self.run_pass(|| self.make_room(0, now));
    }

    /// Calls `evict`, unless a concurrent pass evicts a segment first. Returns whether either has evicted one.
    fn run_pass(&self, evict: impl FnOnce() -> bool) -> bool {
        let evictions_before = self.evictions.load(Ordering::Relaxed);
        let _guard = self.pass_lock.lock();
        if self.evictions.load(Ordering::Relaxed) > evictions_before {
            return true;
        }
        let has_evicted = evict();
        if has_evicted {
            self.evictions.fetch_add(1, Ordering::Relaxed);
        }
        has_evicted
    }

    /// Returns the bytes to free so that a write fits in the quota, and at least a quarter of the quota is unused.
    fn quota_shortfall(&self, write_bytes: u64) -> u64 {
        let Some(usage) = &self.quota else { return 0 };
        usage.shortfall(write_bytes.max(usage.quota().max_bytes / 4))
    }

    /// Evicts because the quota or the disk is full. Returns whether it has evicted a segment.
    fn make_room(&self, write_bytes: u64, now: Timestamp) -> bool {
        let shortfall = self.quota_shortfall(write_bytes);
        if shortfall > 0 {
            return self.evict_now(shortfall, now);
        }
        // It is the disk that is full, by an unknown amount.
        let has_evicted = self.evict_now(FULL_DISK_BYTES, now);
        if !has_evicted {
            self.roll_active_segments();
        }
        has_evicted
    }

    /// Verifies the uploaded objects and evicts on the calling thread. Returns whether it has evicted a segment.
    ///
    /// An outage must not stop the appends. If the store does not answer, the committed manifest has to suffice.
    fn evict_now(&self, bytes: u64, now: Timestamp) -> bool {
        let topics = self.topics.snapshot();
        let plan = self.plan(&topics, bytes, now);
        let mut has_evicted = false;
        let outage = plan.evictions.first().and_then(|(first, _)| first.downloader().find_outage());
        if let Some(error) = &outage {
            report_error!(self.env, error, "failed to verify uploaded segments before their urgent eviction");
        }
        for &(partition, end) in &plan.evictions {
            let previous_start = partition.local_log_start_offset();
            if outage.is_none()
                && let Err(error) = partition.downloader().verify_uploaded(end)
            {
                self.report(partition.name(), &error);
                continue;
            }
            if let Err(error) = partition.retention().evict(end) {
                self.report(partition.name(), &error);
            }
            has_evicted |= partition.local_log_start_offset() > previous_start;
        }
        plan.request_uploads();
        has_evicted
    }

    /// Asks for segments to be evicted once their uploaded objects have been verified.
    fn evict_later(&self, bytes: u64, now: Timestamp) {
        let topics = self.topics.snapshot();
        let plan = self.plan(&topics, bytes, now);
        for &(partition, end) in &plan.evictions {
            partition.tier().request_eviction(end);
        }
        plan.request_uploads();
    }

    /// Selects the oldest uploaded segments of the whole log that add up to `bytes`.
    fn plan<'t>(&self, topics: &'t Topics, mut bytes: u64, now: Timestamp) -> Plan<'t> {
        let mut partitions: Vec<_> = topics.values().flat_map(|topic| topic.local_partitions()).collect();
        partitions.retain(|partition| partition.tier().config().is_some());
        let mut candidates = Vec::new();
        for (index, partition) in partitions.iter().enumerate() {
            match partition.retention().eviction_candidates(now) {
                Ok(segments) => candidates.extend(segments.into_iter().map(|(time, segment)| (time, index, segment))),
                Err(error) => self.report(partition.name(), &error),
            }
        }
        // The sort is stable, so the segments of each partition stay in order.
        candidates.sort_by_key(|(time, ..)| *time);
        let mut end_by_partition = SortedMap::new();
        for (_, index, segment) in candidates {
            if bytes == 0 {
                break;
            }
            bytes = bytes.saturating_sub(segment.bytes);
            end_by_partition.insert(index, segment.end_offset);
        }
        Plan {
            evictions: end_by_partition.into_iter().map(|(index, end)| (partitions[index], end)).collect(),
            uploads: if bytes > 0 { partitions } else { Vec::new() },
        }
    }

    fn report(&self, name: &TopicPartition, error: &Error) {
        if !matches!(error, Error::Closed { .. }) {
            report_error!(self.env, error, partition = name, "failed to remove uploaded segments from the disk");
        }
    }

    /// Only whole segments are evicted. While small appends still fit, an active one is never completely uploaded.
    fn roll_active_segments(&self) {
        for partition in self.topics.snapshot().values().flat_map(|topic| topic.local_partitions()) {
            match partition.upload_source().roll_for_eviction(MIN_ROLL_BYTES) {
                Ok(()) | Err(Error::Closed { .. }) => {}
                Err(error) => report_error!(
                    self.env,
                    &error,
                    partition = partition.name(),
                    "failed to seal a segment to free its space"
                ),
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
        let now = self.env.now().wall;
        self.run_pass(|| self.make_room(bytes, now))
    }
}
