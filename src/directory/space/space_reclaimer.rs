//! Frees disk space when the log is short of it, mainly by compacting partitions early.
//!
//! There are two cheaper ways, which come first. [`Evictor`] removes segments whose records are in an object store, and
//! an append that does not fit waits for the files of deleted topics to be removed.
//!
//! The log cleaner compacts only sealed segments, so obsolete records in the active segments could fill the disk or the
//! quota for good. When space is short, this module rolls those segments and compacts them, regardless of the dirty
//! ratio and the cleaner's I/O limit. One such *pass* runs during maintenance, before any records are deleted for the
//! quota. In a standalone log, an append that does not fit also runs one, and is then retried.
//!
//! A pass does not wait for `delete.retention.ms` to remove the markers of transactions that have no records left, or
//! the tombstones of internal topics. This module counts them as dirty bytes, along with anything else in the clean
//! segments that has expired.
//!
//! Compaction rewrites a whole partition, so a pass must be worth its cost:
//!
//! | Situation | Dirty bytes that start a pass |
//! |---|---|
//! | three quarters of the quota are used, or an append does not fit | a sixteenth of the quota |
//! | the quota is exceeded | the excess |
//! | the disk reserve (a file that sets space aside) is in use, or an append does not fit | [`MIN_DIRTY_BYTES`] |
//!
//! If several rows apply, the lowest threshold counts.
//!
//! A pass includes a partition only if its dirty bytes are at least a sixteenth of its clean bytes. The first
//! maintenance after a failed append includes every partition with dirty bytes, because even a small record can make a
//! large one obsolete. If the log has a quota, a single dirty byte is enough to start that pass.
//!
//! `src/guide/design/full_disk.md` explains the design.

use std::cmp::Reverse;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::disk_reserve::DiskReserve;
use super::eviction::Evictor;
use super::removal_queue::RemovalQueue;
use crate::clock::ClockReading;
use crate::directory::local_topics::LocalTopics;
use crate::directory::metrics::report_compaction_metrics;
use crate::error::{Error, Result};
use crate::metadata::state_machine::is_internal;
use crate::partition::{CompactionBacklog, CompactionStatus, DiskFullHandler, EarlyRemoval, Partition, QuotaUsage};
use crate::runtime::background_errors::report_error;
use crate::runtime::environment::Environment;
use crate::types::TopicPartition;
use crate::util::collections::SortedMap;
use crate::util::sync::Mutex;

/// The fewest dirty bytes for which a pass runs on a full disk.
const MIN_DIRTY_BYTES: u64 = 256 << 10;
/// The I/O budget of one pass, which limits how long it delays an append or the other maintenance. The next pass or the
/// log cleaner continues unfinished work.
const PASS_BYTES: u64 = 256 << 20;
/// The bytes charged to the budget for the step that finishes compacting a partition, to account for its syncs.
const ROUND_BYTES: u64 = 1 << 20;

/// Frees space by compaction.
pub(crate) struct SpaceReclaimer {
    evictor: Arc<Evictor>,
    env: Arc<Environment>,
    topics: Arc<LocalTopics>,
    quota: Option<Arc<QuotaUsage>>,
    reserve: Arc<DiskReserve>,
    removals: Arc<RemovalQueue>,
    /// Whether an append has failed for lack of space since the last maintenance.
    has_failed_append: AtomicBool,
    /// The number of bytes that all passes have freed.
    freed_bytes: AtomicU64,
    /// Held during a pass.
    pass_lock: Mutex<()>,
}

/// A partition with records that can be compacted now.
struct Candidate {
    partition: Partition,
    dirty_bytes: u64,
    needs_roll: bool,
}

/// The partitions that a pass has rolled, each with its dirty bytes before the pass.
type RolledPartitions = SortedMap<TopicPartition, u64>;

/// The occasion for a pass.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Trigger {
    /// Maintenance, if no append has lacked space since the previous one.
    RoutineMaintenance,
    /// The first maintenance after an append has lacked space.
    MaintenanceAfterFailedAppend,
    /// An append has just lacked space, and runs the pass itself.
    FailedAppend,
}

impl Trigger {
    const fn scope(self) -> Scope {
        match self {
            Self::RoutineMaintenance | Self::FailedAppend => Scope::Worthwhile,
            Self::MaintenanceAfterFailedAppend => Scope::All,
        }
    }
}

/// Selects the partitions of a pass.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    /// Those whose dirty bytes are at least a sixteenth of their clean bytes.
    Worthwhile,
    /// All that have dirty bytes.
    All,
}

impl Scope {
    fn includes(self, dirty_bytes: u64, clean_bytes: u64) -> bool {
        match self {
            Self::Worthwhile => dirty_bytes > 0 && dirty_bytes >= clean_bytes / 16,
            Self::All => dirty_bytes > 0,
        }
    }
}

impl SpaceReclaimer {
    pub(crate) fn new(
        env: Arc<Environment>,
        topics: Arc<LocalTopics>,
        quota: Option<Arc<QuotaUsage>>,
        reserve: Arc<DiskReserve>,
        removals: Arc<RemovalQueue>,
    ) -> Self {
        Self {
            evictor: Arc::new(Evictor::new(Arc::clone(&env), Arc::clone(&topics), quota.clone())),
            env,
            topics,
            quota,
            reserve,
            removals,
            has_failed_append: AtomicBool::new(false),
            freed_bytes: AtomicU64::new(0),
            pass_lock: Mutex::new(()),
        }
    }

    pub(crate) fn quota(&self) -> Option<&QuotaUsage> {
        self.quota.as_deref()
    }

    pub(crate) const fn evictor(&self) -> &Arc<Evictor> {
        &self.evictor
    }

    /// Removes uploaded segments from the disk if space is short.
    pub(crate) fn evict(&self, now: ClockReading) {
        if self.is_disk_full() {
            self.evictor.maintain_full_disk(now);
        } else {
            self.evictor.maintain(now);
        }
    }

    /// Runs a pass if space is short. Returns the number of bytes by which the log still exceeds its quota, not
    /// counting the records that are about to be compacted.
    pub(crate) fn maintain(&self, now: ClockReading) -> u64 {
        let _guard = self.pass_lock.lock();
        let has_failed_append = self.has_failed_append.swap(false, Ordering::Relaxed);
        let trigger =
            if has_failed_append { Trigger::MaintenanceAfterFailedAppend } else { Trigger::RoutineMaintenance };
        // There is no threshold if the log has enough space.
        let Some(min_dirty_bytes) = self.min_dirty_bytes(trigger) else { return 0 };
        let rolled = self.run_pass(now, trigger.scope(), min_dirty_bytes);
        self.excess_after_compaction(now, &rolled)
    }

    /// Returns `true` if the disk reserve is in use, or an append has lacked space since [`Self::maintain`] last ran.
    pub(crate) fn is_disk_full(&self) -> bool {
        self.has_failed_append.load(Ordering::Relaxed) || !self.reserve.is_complete()
    }

    /// Returns the number of bytes by which the log will exceed its quota even after the next pass. Retention may
    /// delete that many bytes of records. For example, if the log is 100 MiB over its quota, and the next pass is
    /// expected to compact 70 MiB, retention may delete 30 MiB.
    fn excess_after_compaction(&self, now: ClockReading, rolled: &RolledPartitions) -> u64 {
        let Some(usage) = self.quota() else { return 0 };
        let excess_before = usage.excess_bytes();
        if excess_before == 0 {
            return 0;
        }
        let pending_bytes = self.pending_bytes(now, rolled);
        // Appends and the log cleaner may have changed the sizes during that count. Take the lower excess, so that such
        // a race cannot cause a deletion.
        let excess = excess_before.min(usage.excess_bytes());
        // Cap the bytes that compaction is expected to free, so that records are deleted if compaction cannot keep up
        // with the appends.
        let max_pending_bytes = PASS_BYTES.max(usage.quota().max_bytes / 8);
        excess.saturating_sub(pending_bytes.min(max_pending_bytes))
    }

    /// Returns the dirty bytes that start a pass, or `None` if there is enough space.
    fn min_dirty_bytes(&self, trigger: Trigger) -> Option<u64> {
        if trigger == Trigger::MaintenanceAfterFailedAppend && self.quota().is_some() {
            // Under a quota, any amount of space is worth this pass.
            return Some(1);
        }
        let lacked_space = matches!(trigger, Trigger::FailedAppend | Trigger::MaintenanceAfterFailedAppend);
        let mut limits = Vec::new();
        let is_reserve_in_use = !self.reserve.is_complete();
        if lacked_space || is_reserve_in_use {
            limits.push(MIN_DIRTY_BYTES);
        }
        if let Some(usage) = self.quota() {
            let max_bytes = usage.quota().max_bytes;
            let is_three_quarters_full = !usage.has_room_for(max_bytes / 4);
            if lacked_space || is_three_quarters_full {
                limits.push(max_bytes / 16);
            }
            let excess = usage.excess_bytes();
            if excess > 0 {
                limits.push(excess);
            }
        }
        limits.into_iter().min()
    }

    /// Returns the bytes that compaction is expected to process soon. They are of two kinds:
    ///
    /// - *Cleanable* bytes can be compacted now. They count only if the total is enough to start the next pass.
    /// - *Waiting* bytes are in `rolled`, the partitions that the last pass has rolled, but cannot be compacted yet,
    ///   for example because of an open transaction. They always count, because they are the unfinished work of a pass
    ///   that has already run, and can probably be compacted by the next maintenance.
    fn pending_bytes(&self, now: ClockReading, rolled: &RolledPartitions) -> u64 {
        let mut cleanable_bytes = 0;
        let mut waiting_bytes = 0;
        // Take both sums from the same backlog. With two readings, a segment that became cleanable in between could be
        // missing from both.
        for (partition, backlog) in self.backlogs(now) {
            if Scope::Worthwhile.includes(dirty_bytes(&backlog), backlog.clean_bytes) {
                cleanable_bytes += dirty_bytes(&backlog);
            }
            if let Some(dirty_bytes_before_pass) = rolled.get(partition.name()) {
                // These bytes wait for a transaction, a retention pin or `min.compaction.lag.ms`.
                waiting_bytes += backlog.blocked_bytes;
                // Tombstones and markers stay until every replica has synced them. Count no more of them than the last
                // pass had to compact, so that a replica that stays behind cannot postpone deletions for ever.
                waiting_bytes += backlog.unreplicated_bytes.min(*dirty_bytes_before_pass);
            }
        }
        let total_bytes = cleanable_bytes + waiting_bytes;
        let will_pass_run = self.min_dirty_bytes(Trigger::RoutineMaintenance).is_some_and(|min| total_bytes >= min);
        if will_pass_run { total_bytes } else { waiting_bytes }
    }

    /// Returns the backlog of each partition that can be compacted.
    fn backlogs(&self, now: ClockReading) -> Vec<(Partition, CompactionBacklog)> {
        let mut backlogs = Vec::new();
        for topic in self.topics.snapshot().values() {
            for partition in topic.local_partitions() {
                if let Some(backlog) = partition.cleaner().backlog(now, early_removal(partition)) {
                    backlogs.push((partition.clone(), backlog));
                }
            }
        }
        backlogs
    }

    /// Returns the partitions in `scope`, those with the most dirty bytes first.
    fn candidates(&self, now: ClockReading, scope: Scope) -> Vec<Candidate> {
        let mut candidates = Vec::new();
        for (partition, backlog) in self.backlogs(now) {
            let dirty_bytes = dirty_bytes(&backlog);
            if scope.includes(dirty_bytes, backlog.clean_bytes) {
                candidates.push(Candidate { partition, dirty_bytes, needs_roll: backlog.active_bytes > 0 });
            }
        }
        candidates.sort_by_key(|candidate| Reverse(candidate.dirty_bytes));
        candidates
    }

    /// Compacts partitions until fewer than `min_dirty_bytes` are left. Returns those that it rolled. The caller must
    /// hold the pass lock.
    fn run_pass(&self, now: ClockReading, scope: Scope, min_dirty_bytes: u64) -> RolledPartitions {
        let candidates = self.candidates(now, scope);
        let mut remaining_bytes: u64 = candidates.iter().map(|candidate| candidate.dirty_bytes).sum();
        let mut budget = PASS_BYTES;
        let mut rolled = RolledPartitions::new();
        for Candidate { partition, dirty_bytes, needs_roll } in candidates {
            if remaining_bytes < min_dirty_bytes || budget == 0 {
                break;
            }
            remaining_bytes -= dirty_bytes;
            if needs_roll {
                match partition.roll() {
                    Ok(()) => {
                        rolled.insert(partition.name().clone(), dirty_bytes);
                    }
                    Err(error) => self.report(partition.name(), &error),
                }
            }
            if let Err(error) = self.compact(&partition, now, scope, &mut budget) {
                self.report(partition.name(), &error);
            }
        }
        rolled
    }

    /// Compacts the cleanable segments of `partition`, and subtracts the I/O from `budget`. Markers and tombstones
    /// take one more round than the records that they apply to.
    fn compact(&self, partition: &Partition, now: ClockReading, scope: Scope, budget: &mut u64) -> Result<()> {
        let early_removal = early_removal(partition);
        while *budget > 0 {
            let Some(backlog) = partition.cleaner().backlog(now, early_removal) else { break };
            let has_dirty_segments = backlog.sealed_bytes > 0;
            let has_enough_expired = scope.includes(backlog.expired_bytes, backlog.clean_bytes);
            if !has_dirty_segments && !has_enough_expired {
                break;
            }
            let bytes = match partition.cleaner().force_step(now, early_removal)? {
                CompactionStatus::Idle => break,
                CompactionStatus::InProgress { bytes } => bytes,
                CompactionStatus::Finished(report) => {
                    report_compaction_metrics(&partition.name().topic, &report);
                    let freed_bytes = report.bytes_before.saturating_sub(report.bytes_after);
                    self.freed_bytes.fetch_add(freed_bytes, Ordering::Relaxed);
                    ROUND_BYTES
                }
            };
            *budget = budget.saturating_sub(bytes);
        }
        Ok(())
    }

    fn report(&self, name: &TopicPartition, error: &Error) {
        if !matches!(error, Error::Closed { .. }) {
            report_error!(self.env, error, partition = name, "failed to free space by compaction");
        }
    }
}

/// Returns the bytes that a pass can compact now.
fn dirty_bytes(backlog: &CompactionBacklog) -> u64 {
    backlog.expired_bytes + backlog.sealed_bytes + backlog.active_bytes
}

/// Returns what a pass removes from `partition` before `delete.retention.ms` has passed. Tombstones are included only
/// for internal topics, whose coordinators always replay from the start. A consumer of any other topic could miss a
/// deletion.
fn early_removal(partition: &Partition) -> EarlyRemoval {
    if is_internal(&partition.name().topic) { EarlyRemoval::MarkersAndTombstones } else { EarlyRemoval::Markers }
}

impl DiskFullHandler for SpaceReclaimer {
    /// Runs a pass after an append of `bytes` has failed with `error`. Returns whether the append is worth retrying.
    fn free_space(&self, bytes: u64, error: &Error) -> bool {
        let has_evicted = self.evictor.free_space(bytes, error);
        if has_evicted {
            return true;
        }
        self.has_failed_append.store(true, Ordering::Relaxed);
        // In a cluster, a worker must not wait for other partitions. The append is retried after the maintenance.
        if self.env.cluster().is_some() {
            return false;
        }
        let has_removed_files = self.removals.wait_for_all();
        if has_removed_files {
            return true;
        }
        let is_over_quota = matches!(error, Error::Io { source, .. } if source.kind() == io::ErrorKind::QuotaExceeded);
        let fits_quota = || is_over_quota && self.quota().is_some_and(|usage| usage.has_room_for(bytes));
        let freed_before = self.freed_bytes.load(Ordering::Relaxed);
        let _guard = self.pass_lock.lock();
        // Another thread may have freed space since the append failed.
        if fits_quota() {
            return true;
        }
        let trigger = Trigger::FailedAppend;
        if let Some(min_dirty_bytes) = self.min_dirty_bytes(trigger) {
            self.run_pass(self.env.now(), trigger.scope(), min_dirty_bytes);
        }
        fits_quota() || self.freed_bytes.load(Ordering::Relaxed) > freed_before
    }
}
