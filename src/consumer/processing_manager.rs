//! Gives a consumer's partitions their [`ProcessingTracker`]s, and stalls the partitions that a tracker holds up.

use std::sync::Arc;
use std::time::Duration;

use super::consumer_records::{ConsumerRecords, PartitionRecords};
use super::fetcher::Fetcher;
use super::processing::{Obstacle, ObstacleAlert, PendingRecord, ProcessingTracker};
use super::subscription_state::{Stall, StallPhase, TopicPartitionState};
use crate::clock::MonotonicTime;
use crate::error::Result;
use crate::log::runtime::next_deadline::earlier;
use crate::util::trace;

/// A shorter stall is ordinary backpressure, and causes no warning.
const STALL_WARNING_DELAY: Duration = Duration::from_secs(1);

/// Tracks which of the returned records the application has processed.
pub(super) struct ProcessingManager {
    /// The trackers of the partitions that may have unconfirmed records.
    recent: Vec<ProcessingTracker>,
    alert: Arc<ObstacleAlert>,
    /// How long one record may stall its partition before polls report that.
    max_stall: Duration,
    /// When the next stall enters a new phase.
    next_check: Option<MonotonicTime>,
}

impl ProcessingManager {
    pub(super) fn new(fetcher: &Fetcher, max_stall: Duration) -> Self {
        let alert = Arc::new(ObstacleAlert::new(fetcher.waker().clone()));
        Self { recent: Vec::new(), alert, max_stall, next_check: None }
    }

    /// Records that the application has processed the records that ordinary polls have returned.
    pub(super) fn confirm_all(&mut self) {
        for tracker in self.recent.drain(..) {
            tracker.confirm();
        }
    }

    /// Returns the tracker of a partition for which the current poll has fetched `records`.
    pub(super) fn tracker(&mut self, fetcher: &mut Fetcher, records: &PartitionRecords) -> Result<ProcessingTracker> {
        let index = fetcher.index_of(records.topic(), records.partition())?;
        let state = fetcher.assignment_mut().state_mut(index);
        let tracker = state.processing.get_or_insert_with(|| ProcessingTracker::new(Arc::clone(&self.alert)));
        // A tracker with unconfirmed records is listed already.
        if tracker.first_unconfirmed().is_none() {
            self.recent.push(tracker.clone());
        }
        Ok(tracker.clone())
    }

    /// Records that an ordinary poll returns `records`.
    pub(super) fn add_unconfirmed(&mut self, fetcher: &mut Fetcher, records: &ConsumerRecords) -> Result<()> {
        for partition in records.partitions() {
            let tracker = self.tracker(fetcher, partition)?;
            tracker.add_unconfirmed(partition.start(), partition.next_offset());
        }
        Ok(())
    }

    /// Turns the result of a poll into records that the application must mark as done.
    pub(super) fn add_pending(
        &mut self,
        fetcher: &mut Fetcher,
        records: ConsumerRecords,
    ) -> Result<Vec<PendingRecord>> {
        let mut pending = Vec::new();
        for partition in records.into_partitions() {
            let tracker = self.tracker(fetcher, &partition)?;
            for record in partition.into_positioned() {
                pending.push(tracker.add_pending(record));
            }
        }
        Ok(pending)
    }

    /// Returns when a poll must call [`Self::update_stalls`] even if nothing wakes it.
    pub(super) const fn next_check(&self) -> Option<MonotonicTime> {
        self.next_check
    }

    /// Stops or resumes fetching the partitions whose obstacles have changed.
    pub(super) fn update_stalls(&mut self, fetcher: &mut Fetcher) {
        let was_alerted = self.alert.take();
        let is_due = self.next_check.is_some_and(|time| time <= fetcher.now());
        if !was_alerted && !is_due {
            return;
        }
        let now = fetcher.now();
        self.next_check = None;
        for index in 0..fetcher.assignment().len() {
            let state = &fetcher.assignment().states()[index];
            let stall = self.current_stall(state, now);
            if let Some(stall) = stall {
                self.schedule_check(stall);
                if stall.phase == StallPhase::Long && state.stall != Some(stall) {
                    warn_about_stall(fetcher, state, stall);
                }
            }
            fetcher.assignment_mut().set_stall(index, stall);
        }
    }

    fn current_stall(&self, state: &TopicPartitionState, now: MonotonicTime) -> Option<Stall> {
        let offset = match state.processing.as_ref()?.obstacle()? {
            Obstacle::InProgress(offset) => offset,
            Obstacle::Dropped(offset) => return Some(Stall { offset, since: now, phase: StallPhase::Dropped }),
        };
        let since = match state.stall {
            Some(stall) if stall.offset == offset => stall.since,
            _ => now,
        };
        let phase = match now.since(since) {
            age if age >= self.max_stall => StallPhase::Expired,
            age if age >= STALL_WARNING_DELAY => StallPhase::Long,
            _ => StallPhase::Short,
        };
        Some(Stall { offset, since, phase })
    }

    fn schedule_check(&mut self, stall: Stall) {
        let phase_end = match stall.phase {
            StallPhase::Short => stall.since.after(STALL_WARNING_DELAY.min(self.max_stall)),
            StallPhase::Long => stall.since.after(self.max_stall),
            StallPhase::Expired | StallPhase::Dropped => return,
        };
        self.next_check = earlier(self.next_check, Some(phase_end));
    }
}

fn warn_about_stall(fetcher: &Fetcher, state: &TopicPartitionState, stall: Stall) {
    let partition = state.topic_partition();
    trace::warn!(
        fetcher.node().env(),
        topic = &partition.topic,
        "stopped fetching {partition} until its record at offset {} is marked as done",
        stall.offset
    );
}
