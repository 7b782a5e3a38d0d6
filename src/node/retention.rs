//! Applies retention to the open partitions, and deletes the oldest records of a log that exceeds its disk quota.
//!
//! One run over all partitions is called a *pass*.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use super::retention_holds::{HeldGroupOffsets, HoldingGroups};
use crate::clock::{ClockReading, MonotonicTime};
use crate::config::QuotaPolicy;
use crate::directory::local_topics::{LocalTopics, Route, Target, Topic, Topics};
use crate::directory::metrics::report_retention_metrics;
use crate::directory::retention_loss::RetentionLossQueue;
use crate::directory::space::space_reclaimer::SpaceReclaimer;
use crate::error::Error;
use crate::ids::PartitionId;
use crate::partition::{AgeLimit, DeletedSegment, Partition, SegmentSummary};
use crate::runtime::background_errors::report_error;
use crate::runtime::environment::Environment;
use crate::runtime::thread_group::{DiskJob, ThreadGroup};
use crate::types::TopicPartition;
use crate::util::collections::{SortedMap, SortedSet};
use crate::util::sync::Mutex;
use crate::util::trace;

/// Kafka's `log.initial.task.delay.ms`. It ensures that a node that restarts often still deletes records.
pub(super) const MAX_INITIAL_DELAY: Duration = Duration::from_secs(30);

/// Runs retention, and notifies subscribers when it deletes records despite a hold.
pub(crate) struct RetentionManager {
    env: Arc<Environment>,
    topics: Arc<LocalTopics>,
    groups: Box<dyn HoldingGroups>,
    age_checks: Mutex<AgeChecks>,
    threads: ThreadGroup,
    /// Keeps two passes from deleting records for the same excess over the quota.
    quota_lock: Mutex<()>,
}

impl RetentionManager {
    pub(crate) fn new(env: Arc<Environment>, topics: Arc<LocalTopics>, groups: Box<dyn HoldingGroups>) -> Self {
        Self {
            env,
            topics,
            groups,
            age_checks: Mutex::default(),
            threads: ThreadGroup::new(1),
            quota_lock: Mutex::new(()),
        }
    }

    /// Returns the maintenance threads. If a thread is blocked on the disk in one partition, another thread runs the
    /// next pass, and skips that partition.
    pub(crate) const fn threads(&self) -> &ThreadGroup {
        &self.threads
    }

    /// Implements [`LogBuilder::retention_check_interval`](crate::LogBuilder::retention_check_interval).
    pub(crate) fn set_check_interval(&self, interval: Duration) {
        let next = self.env.clock().monotonic().after(interval.min(MAX_INITIAL_DELAY));
        *self.age_checks.lock() = AgeChecks { interval, next };
    }

    /// Returns a queue that receives a loss whenever a standalone log deletes records despite a hold.
    /// Dropping the queue ends the subscription.
    pub(crate) fn subscribe_to_losses(&self) -> Arc<RetentionLossQueue> {
        let queue = Arc::new(RetentionLossQueue::default());
        self.groups.subscribe(Arc::downgrade(&queue));
        queue
    }

    /// Runs retention and the other periodic work of every open partition. Then frees space by compaction if necessary,
    /// and enforces the disk quota.
    pub(crate) fn maintain_partitions(&self, now: ClockReading, reclaimer: &SpaceReclaimer) {
        let scheduled = self.age_checks.lock().start_pass(now.monotonic);
        // If space may be short, expired records do not wait for the schedule.
        let may_need_space = reclaimer.is_disk_full() || reclaimer.quota().is_some();
        let age_limit = if may_need_space { AgeLimit::Apply } else { scheduled };
        let topics = self.topics.snapshot();
        let held_groups = held_groups(&topics);
        let group_offsets = self.groups.take_offsets(&held_groups, now.monotonic);
        let pass = Pass { manager: self, topics: &topics, group_offsets: &group_offsets, now };
        pass.run(reclaimer, age_limit);
        self.groups.finish_pass(&held_groups);
    }

    /// Returns the offsets for [`Self::catch_up`].
    pub(crate) fn group_offsets(&self) -> HeldGroupOffsets {
        let topics = self.topics.snapshot();
        self.groups.take_offsets(&held_groups(&topics), self.env.clock().monotonic())
    }

    /// Runs a pass outside the schedule, for a process that may end before the next one.
    pub(crate) fn catch_up(&self, group_offsets: &HeldGroupOffsets, reclaimer: &SpaceReclaimer) {
        let now = self.env.now();
        let topics = self.topics.snapshot();
        let pass = Pass { manager: self, topics: &topics, group_offsets, now };
        // A pin protects records from deletion until the application drops it. An application that exits drops all its
        // pins, even if its next run needs the records, so put the dropped pins back for this pass.
        let mut renewed_pins = Vec::new();
        for topic in topics.values() {
            for partition in topic.local_partitions() {
                renewed_pins.extend(partition.retention().pins.renew_released());
            }
        }
        pass.run(reclaimer, AgeLimit::Apply);
        drop(renewed_pins);
    }
}

/// The schedule for applying the age limits. By default, every pass applies them.
#[derive(Default)]
struct AgeChecks {
    interval: Duration,
    next: MonotonicTime,
}

impl AgeChecks {
    /// Returns whether a pass at `now` applies the age limits, and if so schedules the next such pass.
    fn start_pass(&mut self, now: MonotonicTime) -> AgeLimit {
        if now < self.next {
            return AgeLimit::Ignore;
        }
        self.next = now.after(self.interval);
        AgeLimit::Apply
    }
}

/// One run of retention over all partitions.
struct Pass<'a> {
    manager: &'a RetentionManager,
    topics: &'a Topics,
    group_offsets: &'a HeldGroupOffsets,
    now: ClockReading,
}

impl Pass<'_> {
    fn run(&self, reclaimer: &SpaceReclaimer, age_limit: AgeLimit) {
        for topic in self.topics.values() {
            for partition in topic.local_partitions() {
                self.maintain_partition(topic, partition, age_limit);
            }
        }
        self.free_space(reclaimer);
    }

    /// If space is short, first *evicts* (removes segments from the disk that the object store has), then compacts, and
    /// only then deletes the oldest records, if the quota's policy allows that.
    fn free_space(&self, reclaimer: &SpaceReclaimer) {
        let Some(_job) = self.manager.threads.begin_unless_blocked(DiskJob::FreeSpace) else { return };
        reclaimer.evict(self.now);
        let _quota_guard = self.manager.quota_lock.lock();
        let excess_bytes = reclaimer.maintain(self.now);
        if let Some(usage) = reclaimer.quota()
            && usage.quota().policy == QuotaPolicy::DeleteOldest
        {
            let freed_bytes = self.delete_oldest(excess_bytes);
            // If deleting could not bring the log within its disk quota, make appends fail instead.
            usage.set_rejects_excess(freed_bytes < excess_bytes);
        }
    }

    fn maintain_partition(&self, topic: &Topic, partition: &Partition, age_limit: AgeLimit) {
        let job = DiskJob::Maintain(PartitionId::new(topic.id, partition.name().partition));
        let Some(_job) = self.manager.threads.begin_unless_blocked(job) else { return };
        // Report a failed producer snapshot first, because the maintenance below retries it and clears the error.
        if let Some(error) = partition.maintenance().snapshot_error() {
            report_error!(
                self.manager.env,
                &error,
                partition = partition.name(),
                "failed to store a producer snapshot"
            );
        }
        let progress = self.group_offsets.progress(topic, partition.name());
        match partition.maintenance().run_with_group_progress(self.now, progress, age_limit) {
            Ok(report) => {
                report_retention_metrics(topic, &report.deleted_segments);
                self.report_losses(topic, partition, &report.deleted_segments);
            }
            Err(Error::Closed { .. }) => {}
            Err(error) => {
                report_error!(self.manager.env, &error, partition = partition.name(), "failed to maintain a partition");
            }
        }
        for error in partition.maintenance().cleanup_errors() {
            report_error!(
                self.manager.env,
                &error,
                partition = partition.name(),
                "failed to free the space of a partition"
            );
        }
        // Called only for its side effect: it updates the partition's count of appended bytes. New bytes must be
        // counted before compaction or retention removes them.
        partition.maintenance().append_totals();
    }

    /// Deletes the oldest segments of the whole log to free `bytes`. Returns the number of bytes freed.
    fn delete_oldest(&self, bytes: u64) -> u64 {
        if bytes == 0 {
            return 0;
        }
        let mut freed_bytes = 0;
        for QuotaCandidate { topic, partition, segment, .. } in self.plan_deletions(bytes).into_values() {
            match partition.retention().delete_for_quota(segment.end_offset) {
                Ok(deleted) => {
                    let start = partition.log_start_offset();
                    trace::warn!(partition, "disk quota exceeded, deleted the records below offset {start}");
                    freed_bytes += deleted.iter().map(|segment| segment.bytes).sum::<u64>();
                    report_retention_metrics(topic, &deleted);
                    if topic.route(partition.name().partition).is_ok_and(is_leader) {
                        self.report_losses(topic, partition, &deleted);
                    }
                }
                Err(error) => report_error!(
                    self.manager.env,
                    &error,
                    partition = partition.name(),
                    "failed to enforce the disk quota"
                ),
            }
        }
        freed_bytes
    }

    /// Chooses the oldest segments of the whole log until they add up to `bytes`. Returns only the last chosen segment
    /// of each partition, because deleting it also deletes the earlier ones.
    fn plan_deletions(&self, bytes: u64) -> SortedMap<&TopicPartition, QuotaCandidate<'_>> {
        let mut last_by_partition = SortedMap::new();
        let mut planned_bytes = 0;
        for candidate in self.quota_candidates(bytes) {
            if planned_bytes >= bytes {
                break;
            }
            planned_bytes += candidate.segment.bytes;
            last_by_partition.insert(candidate.partition.name(), candidate);
        }
        last_by_partition
    }

    /// Returns the segments of all partitions that may be deleted to free `bytes`, oldest first.
    fn quota_candidates(&self, bytes: u64) -> Vec<QuotaCandidate<'_>> {
        let mut candidates = Vec::new();
        for topic in self.topics.values().filter(|topic| topic.config.partition.cleanup_policy.deletes()) {
            // A tiered topic's segments leave the disk only by eviction, after their records are uploaded. That holds
            // from the moment that tiering is enabled, even if no upload can start yet.
            if topic.config.tiering.is_enabled {
                continue;
            }
            for partition in topic.local_partitions() {
                let segments = match partition.retention().quota_candidates(bytes, self.now) {
                    Ok(segments) => segments,
                    Err(error) => {
                        report_error!(
                            self.manager.env,
                            &error,
                            partition = partition.name(),
                            "failed to enforce the disk quota"
                        );
                        continue;
                    }
                };
                for (age, segment) in segments {
                    candidates.push(QuotaCandidate { topic, partition, age, segment });
                }
            }
        }
        // The sort is stable, so the segments of each partition stay in order.
        candidates.sort_by_key(|candidate| Reverse(candidate.age));
        candidates
    }

    /// Reports any unread records in the deleted segments.
    fn report_losses(&self, topic: &Topic, partition: &Partition, deleted: &[DeletedSegment]) {
        let losses = self.group_offsets.losses(topic, partition, deleted);
        if !losses.is_empty() {
            self.manager.groups.report_losses(topic.id, partition.name(), losses);
        }
    }
}

/// A segment that may be deleted to enforce the disk quota, together with all older segments of its partition.
struct QuotaCandidate<'t> {
    topic: &'t Topic,
    partition: &'t Partition,
    age: Duration,
    segment: SegmentSummary,
}

fn is_leader(route: &Route) -> bool {
    matches!(route.target(), Target::Local(_))
}

/// Returns the groups that have a hold on a partition that this node leads or compacts.
fn held_groups(topics: &Topics) -> SortedSet<&String> {
    let mut groups = SortedSet::new();
    for topic in topics.values() {
        let compacts = topic.config.partition.cleanup_policy.compacts() && topic.local_partitions().next().is_some();
        if compacts || topic.routes.iter().any(is_leader) {
            groups.extend(&topic.config.partition.retention.held_groups);
        }
    }
    groups
}
