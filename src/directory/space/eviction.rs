//! Evicts segments early when the log is short of space.
//!
//! To *evict* a segment is to remove it from the disk because the bucket has its records. That normally happens when
//! the segment exceeds its topic's local retention. If the disk is full, or more than three quarters of the log's disk
//! quota are used, this module evicts the oldest uploaded segments without waiting for their retention. One attempt to
//! free space in this way is called a *pass*.
//!
//! `src/guide/design/tiering.md` explains what is verified before an eviction.

use std::cmp::Reverse;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::clock::ClockReading;
use crate::directory::local_topics::{LocalTopics, Topics};
use crate::error::Error;
use crate::partition::{DiskFullHandler, Partition, QuotaUsage};
use crate::runtime::background_errors::report_error;
use crate::runtime::environment::Environment;
use crate::types::{Offset, TopicPartition};
use crate::util::collections::SortedMap;
use crate::util::sync::Mutex;

/// The number of bytes that one pass tries to free on a full disk.
const FULL_DISK_BYTES: u64 = 256 << 20;
/// On a full disk, an active segment is sealed for eviction only if it has at least this many bytes.
const MIN_ROLL_BYTES: u64 = 256 << 10;

/// Runs the passes. The log's periodic maintenance starts them. In a standalone log, so does a write that does not fit.
pub(crate) struct Evictor {
    env: Arc<Environment>,
    topics: Arc<LocalTopics>,
    quota: Option<Arc<QuotaUsage>>,
    /// The number of passes that have evicted a segment.
    evictions: AtomicU64,
    /// Held during a pass, so that only one runs at a time.
    pass_lock: Mutex<()>,
    /// The partition and first offset of the segment that a pass could not evict because the store was unavailable.
    /// While that segment is still the first to evict, later passes assume that the outage continues, and leave the
    /// eviction to a background task. Otherwise each write that does not fit would wait for a store that hangs.
    stalled_segment: Mutex<Option<(TopicPartition, Offset)>>,
}

/// The evictions and uploads that would free the requested number of bytes.
struct Plan<'t> {
    /// The partitions with the oldest uploaded segments, each with the offset below which to evict.
    evictions: Vec<(&'t Partition, Offset)>,
    /// The partitions that should upload their records now, so that a later pass can evict them. Empty if `evictions`
    /// frees enough space.
    uploads: Vec<&'t Partition>,
}

impl Plan<'_> {
    /// Returns the partition and the local log start offset of the first eviction.
    fn first_segment(&self) -> Option<(TopicPartition, Offset)> {
        let (partition, _) = self.evictions.first()?;
        Some((partition.name().clone(), partition.local_log_start_offset()))
    }

    /// Leaves the plan to background tasks, which verify the uploaded records before they evict their segments.
    fn request_all(&self) {
        for &(partition, end) in &self.evictions {
            partition.tier().request_eviction(end);
        }
        self.request_uploads();
    }

    fn request_uploads(&self) {
        for partition in &self.uploads {
            partition.tiered_log().request_upload();
        }
    }
}

impl Evictor {
    pub(super) fn new(env: Arc<Environment>, topics: Arc<LocalTopics>, quota: Option<Arc<QuotaUsage>>) -> Self {
        Self {
            env,
            topics,
            quota,
            evictions: AtomicU64::new(0),
            pass_lock: Mutex::new(()),
            stalled_segment: Mutex::new(None),
        }
    }

    /// Tries to keep a quarter of the quota free, so that appends have room while earlier records are being uploaded.
    ///
    /// If the quota is already exceeded, this call evicts the segments itself. Otherwise there is no hurry, and it
    /// leaves them to a background task.
    pub(super) fn maintain(&self, now: ClockReading) {
        self.run_pass(|| {
            let is_over_quota = self.quota.as_ref().is_some_and(|usage| usage.shortfall(0) > 0);
            let bytes_to_free = self.quota_shortfall(0);
            if bytes_to_free == 0 {
                self.request_stalled_eviction(now);
                return false;
            }
            if is_over_quota {
                return self.evict_now(bytes_to_free, now);
            }
            self.evict_later(bytes_to_free, now);
            false
        });
    }

    /// Evicts segments at once. The maintenance calls this instead of [`Self::maintain`] while the disk is full.
    pub(super) fn maintain_full_disk(&self, now: ClockReading) {
        self.run_pass(|| self.make_room(0, now));
    }

    /// Runs `evict` as a pass, and returns whether a segment was evicted.
    ///
    /// Several threads can run out of space together. If another thread evicts a segment while this one waits for the
    /// lock, there may be enough space already. This call then returns `true` without calling `evict`.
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

    /// Returns how many bytes must be freed to leave room in the quota for `write_bytes`, or for a quarter of the quota
    /// if that is more. Returns 0 if the log has no quota.
    ///
    /// With 90 MiB of a 100 MiB quota in use, the result is 15 MiB for a small write, and 30 MiB for one of 40 MiB.
    fn quota_shortfall(&self, write_bytes: u64) -> u64 {
        let Some(usage) = &self.quota else { return 0 };
        usage.shortfall(write_bytes.max(usage.quota().max_bytes / 4))
    }

    /// Evicts because the quota or the disk is full. Returns whether it has evicted a segment.
    fn make_room(&self, write_bytes: u64, now: ClockReading) -> bool {
        let shortfall = self.quota_shortfall(write_bytes);
        if shortfall > 0 {
            return self.evict_now(shortfall, now);
        }
        // The quota is not the limit, so the disk must be full. Nothing tells how much space is missing there, so try
        // to free a fixed amount.
        let has_evicted = self.evict_now(FULL_DISK_BYTES, now);
        if !has_evicted {
            self.roll_active_segments();
        }
        has_evicted
    }

    /// Tries to free `bytes` on the calling thread. Returns whether it has evicted a segment.
    ///
    /// This downloads and verifies the uploaded records before it evicts their segments. While the store is
    /// unavailable, a segment may be the last copy of its records, so it stays, and the appends that do not fit fail.
    fn evict_now(&self, bytes: u64, now: ClockReading) -> bool {
        let topics = self.topics.snapshot();
        let plan = self.plan(&topics, bytes, now);
        let first_segment = plan.first_segment();
        // An earlier pass found an outage, and the background task has not evicted this segment since.
        let is_still_stalled =
            first_segment.as_ref().is_some_and(|first| self.stalled_segment.lock().as_ref() == Some(first));
        if is_still_stalled {
            plan.request_all();
            return false;
        }
        // All partitions use the same store, so it is enough for one of them to test it.
        let outage = plan.evictions.first().and_then(|(first, _)| first.downloader().find_outage());
        if let Some(error) = &outage {
            report_error!(self.env, error, "failed to verify uploaded segments before their urgent eviction");
            *self.stalled_segment.lock() = first_segment;
            plan.request_all();
            return false;
        }
        let mut has_evicted = false;
        for &(partition, end) in &plan.evictions {
            let previous_start = partition.local_log_start_offset();
            if let Err(error) = partition.downloader().verify_uploaded(end) {
                self.report(partition.name(), &error);
                // The next pass would start over, whereas the background task keeps its progress.
                partition.tier().request_eviction(end);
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

    /// Asks a background task to free `bytes`, and does not wait for it.
    fn evict_later(&self, bytes: u64, now: ClockReading) {
        self.plan(&self.topics.snapshot(), bytes, now).request_all();
    }

    /// Repeats the request for an eviction that an outage has prevented. Otherwise, the first write after the outage
    /// would still find the disk full.
    fn request_stalled_eviction(&self, now: ClockReading) {
        let Some(stalled) = self.stalled_segment.lock().clone() else { return };
        let topics = self.topics.snapshot();
        let plan = self.plan(&topics, FULL_DISK_BYTES, now);
        if plan.first_segment() == Some(stalled) {
            plan.request_all();
        } else {
            *self.stalled_segment.lock() = None;
        }
    }

    /// Selects uploaded segments from all partitions, oldest first, until their sizes add up to at least `bytes`. If
    /// there are too few, the plan also asks every tiered partition to upload.
    fn plan<'t>(&self, topics: &'t Topics, mut bytes: u64, now: ClockReading) -> Plan<'t> {
        let mut partitions: Vec<_> = topics.values().flat_map(|topic| topic.local_partitions()).collect();
        partitions.retain(|partition| partition.tier().config().is_some());
        let mut candidates = Vec::new();
        for (index, partition) in partitions.iter().enumerate() {
            match partition.retention().eviction_candidates(now) {
                Ok(segments) => candidates.extend(segments.into_iter().map(|(age, segment)| (age, index, segment))),
                Err(error) => self.report(partition.name(), &error),
            }
        }
        // The sort is stable, so the segments of each partition stay in order.
        candidates.sort_by_key(|(age, ..)| Reverse(*age));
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

    /// Seals the active segments of the tiered partitions, so that a later pass can evict them.
    ///
    /// A segment can be evicted only once all its records are uploaded. Small appends may still fit on a nearly full
    /// disk, and would keep adding records to the active segment, so that its upload would never be complete.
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
        // In a cluster, the caller is a worker that is writing to one partition, and it must not wait for the I/O of
        // other partitions. The write fails instead, and is retried after the maintenance has freed space.
        if self.env.cluster().is_some() {
            return false;
        }
        let now = self.env.now();
        self.run_pass(|| self.make_room(bytes, now))
    }
}
