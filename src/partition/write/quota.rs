//! Counts the size of all partitions of a log, and rejects appends that would exceed its disk quota.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::config::{DiskQuota, QuotaPolicy};
use crate::error::Error;
use crate::util::invariant::debug_invariant;

/// Lets a log free space when an append to one of its partitions does not fit on the disk or in the quota.
pub(crate) trait DiskFullHandler: Send + Sync {
    /// Handles an append of `bytes` that failed with `error`. Returns `true` if a retry may succeed. The caller holds
    /// none of the partition's locks.
    fn free_space(&self, bytes: u64, error: &Error) -> bool;
}

/// A disk quota and the number of bytes counted against it, shared by the partitions of a log.
#[derive(Debug)]
pub(crate) struct QuotaUsage {
    quota: DiskQuota,
    bytes: AtomicU64,
    /// Whether appends that would exceed the quota fail.
    rejects_excess: AtomicBool,
}

impl QuotaUsage {
    pub(crate) fn new(quota: DiskQuota) -> Self {
        let rejects_excess = AtomicBool::new(quota.policy == QuotaPolicy::RejectWrites);
        Self { quota, bytes: AtomicU64::new(0), rejects_excess }
    }

    pub(crate) const fn quota(&self) -> DiskQuota {
        self.quota
    }

    /// Returns the number of bytes by which the log exceeds the quota.
    pub(crate) fn excess_bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed).saturating_sub(self.quota.max_bytes)
    }

    /// Returns the number of bytes to free so that the log can grow by `bytes` without exceeding the quota.
    pub(crate) fn shortfall(&self, bytes: u64) -> u64 {
        self.bytes.load(Ordering::Relaxed).saturating_add(bytes).saturating_sub(self.quota.max_bytes)
    }

    /// Returns whether the log can grow by `bytes` without exceeding the quota.
    pub(crate) fn has_room_for(&self, bytes: u64) -> bool {
        self.bytes.load(Ordering::Relaxed).saturating_add(bytes) <= self.quota.max_bytes
    }

    /// Sets whether appends beyond the quota fail.
    pub(crate) fn set_rejects_excess(&self, rejects: bool) {
        self.rejects_excess.store(rejects, Ordering::Relaxed);
    }
}

/// One partition's part of a [`QuotaUsage`], which is released on drop.
#[derive(Debug)]
pub(crate) struct QuotaShare {
    usage: Arc<QuotaUsage>,
    bytes: u64,
    /// Whether the partition's appends are only counted, and never rejected.
    is_exempt: bool,
}

impl QuotaShare {
    pub(crate) fn new(usage: &Arc<QuotaUsage>, is_exempt: bool) -> Self {
        Self { usage: Arc::clone(usage), bytes: 0, is_exempt }
    }

    /// Counts an append of `bytes`, even if it exceeds the quota.
    pub(crate) fn add(&mut self, bytes: u64) {
        self.set(self.bytes + bytes);
    }

    /// Counts an append of `bytes`, or rejects it.
    pub(crate) fn try_add(&mut self, bytes: u64) -> io::Result<()> {
        let max_bytes = self.usage.quota.max_bytes;
        let may_exceed = self.is_exempt || !self.usage.rejects_excess.load(Ordering::Relaxed);
        let limit = if may_exceed { u64::MAX } else { max_bytes };
        let add = |used: u64| if used + bytes <= limit { Some(used + bytes) } else { None };
        let update = self.usage.bytes.try_update(Ordering::Relaxed, Ordering::Relaxed, add);
        if let Err(used) = update {
            let message = format!(
                "the log holds {used} bytes, and {bytes} more would exceed its disk quota of {max_bytes} bytes; \
                 delete records or raise the quota"
            );
            return Err(io::Error::new(io::ErrorKind::QuotaExceeded, message));
        }
        self.bytes += bytes;
        Ok(())
    }

    /// Sets the size of the partition.
    pub(crate) fn set(&mut self, bytes: u64) {
        // The addition wraps around, so it also applies a decrease.
        self.usage.bytes.fetch_add(bytes.wrapping_sub(self.bytes), Ordering::Relaxed);
        self.bytes = bytes;
    }

    /// Checks the share against `log_bytes`, the total size of the partition's segments.
    pub(crate) fn check_invariants(&self, log_bytes: u64) {
        debug_invariant!(self.bytes == log_bytes, "the quota counts the segments' {log_bytes} bytes: {self:?}");
        debug_invariant!(self.bytes <= self.usage.bytes.load(Ordering::Relaxed), "a share is part of the total");
    }
}

impl Drop for QuotaShare {
    fn drop(&mut self) {
        self.set(0);
    }
}
