//! Decides how long the partitions that are being revoked wait for their unfinished records.
//!
//! The group moves these partitions only when the member has released all of them. If one of them is stuck, the others
//! would have no reader for minutes. They therefore resume, and finish their work a second time at the end.
//!
//! ```text
//!  Draining ──a record is stuck──► Waiting ──it is done, or time is short──► DrainingAgain
//! ```
//!
//! Each time limit here is a number of *tenths* of the maximum poll interval. The last tenth is for the final commit.

use std::time::Duration;

use crate::clock::MonotonicTime;
use crate::consumer::fetcher::{Fetcher, Handling};
use crate::consumer::subscription_state::TopicPartitionState;
use crate::error::Error;
use crate::ids::PartitionId;
use crate::log::group::state_machine::PartitionSet;
use crate::types::{Offset, TopicPartition};

/// A record is stuck once this many of its attempts have begun, or once it has been awaited for a tenth.
const ATTEMPTS_WHEN_STUCK: u32 = 4;

/// A record that a leaving partition must finish before the next owner starts.
pub(in crate::consumer) struct AwaitedRecord {
    id: PartitionId,
    partition: TopicPartition,
    offset: Offset,
    is_failing: bool,
}

impl AwaitedRecord {
    /// Returns the first such record of the selected partitions.
    pub(in crate::consumer) fn find(
        fetcher: &Fetcher,
        is_selected: impl Fn(&TopicPartitionState) -> bool,
    ) -> Option<Self> {
        let mut selected = fetcher.assignment().states().iter().filter(|state| is_selected(state));
        selected.find_map(|state| Self::of(state, fetcher.handling()))
    }

    fn of(state: &TopicPartitionState, handling: Handling) -> Option<Self> {
        let queue = state.queue.as_ref()?;
        // An ordinary poll cannot return the records in the gaps, and a deleted partition has no next owner.
        let fills_gaps = handling == Handling::Concurrent && !state.is_deleted();
        let offset = if fills_gaps { queue.offset_before_handover()? } else { queue.offset_in_handler()? };
        let is_failing = queue.first_has_attempts(ATTEMPTS_WHEN_STUCK);
        Some(Self { id: state.partition_id(), partition: state.topic_partition(), offset, is_failing })
    }

    pub(in crate::consumer) fn into_error(self, reason: &'static str) -> Error {
        Error::UnfinishedRecord { partition: self.partition, offset: self.offset, reason }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Draining,
    /// The partitions that have finished their work are read again, while the others keep waiting.
    Waiting,
    /// The partitions that were read again finish their new work.
    DrainingAgain,
}

/// The result of [`Handover::poll`].
pub(super) enum Progress {
    Finished,
    /// The handover must be polled again by this time.
    WaitsUntil(MonotonicTime),
    /// Other partitions are leaving now. The handover must be polled again once they are marked.
    PartitionsChanged,
    /// The leaving partitions have given up their unfinished records. The handover must be polled again.
    GaveUp(Error),
}

/// One revocation, from the poll that notices it until its partitions are released.
pub(super) struct Handover {
    max_poll_interval: Duration,
    started_at: MonotonicTime,
    phase: Phase,
    /// The partitions that are or were read again.
    resumed: PartitionSet,
    /// The partitions that have given up their records, and whose handlers are no longer waited for.
    abandoned: PartitionSet,
    /// The record that was awaited last, and since when.
    last_awaited: Option<((PartitionId, Offset), MonotonicTime)>,
}

impl Handover {
    pub(super) fn new(now: MonotonicTime, max_poll_interval: Duration) -> Self {
        Self {
            max_poll_interval,
            started_at: now,
            phase: Phase::Draining,
            resumed: PartitionSet::default(),
            abandoned: PartitionSet::default(),
            last_awaited: None,
        }
    }

    fn tenth(&self) -> Duration {
        self.max_poll_interval / 10
    }

    /// Returns `true` if the handover has taken so long that it should get ahead of the other partitions.
    pub(super) fn is_slow(&self, now: MonotonicTime) -> bool {
        now.since(self.started_at) >= self.tenth()
    }

    /// Returns those of the `revoked` partitions that must not be read now.
    pub(super) fn leaving(&self, revoked: &PartitionSet) -> PartitionSet {
        if self.phase == Phase::Waiting { revoked.difference(&self.resumed) } else { revoked.clone() }
    }

    /// Checks the partitions that are marked as leaving. `time_to_removal` is the time until the group removes this
    /// member for not releasing them.
    pub(super) fn poll(&mut self, fetcher: &mut Fetcher, time_to_removal: Duration) -> Progress {
        let now = fetcher.now();
        let is_awaited = |state: &TopicPartitionState| state.is_leaving && !state.is_in(&self.abandoned);
        let Some(awaited) = AwaitedRecord::find(fetcher, is_awaited) else { return self.end_phase() };

        let time_left = self.max_poll_interval.saturating_sub(now.since(self.started_at)).min(time_to_removal);
        let is_stuck = self.observe(&awaited, now);
        if self.phase == Phase::Draining && is_stuck {
            self.phase = Phase::Waiting;
        }
        // A partition that resumes needs a tenth of its own to finish its work again.
        if self.phase == Phase::Waiting && time_left > 3 * self.tenth() {
            let resumed_before = self.resumed.count();
            self.resume_finished_partitions(fetcher);
            if self.resumed.count() > resumed_before {
                return Progress::PartitionsChanged;
            }
        }
        let reserve = if self.has_resumed_partitions() { 2 * self.tenth() } else { self.tenth() };
        if time_left > reserve {
            return Progress::WaitsUntil(now.after(time_left.saturating_sub(reserve).min(self.tenth())));
        }

        for state in fetcher.assignment().states().iter().filter(|state| state.is_leaving) {
            self.abandoned.insert(state.topic_id(), state.partition_index);
        }
        fetcher.assignment_mut().discard_unfinished_of(&|state| state.is_leaving);
        let reason = "its partition could not wait for it any longer, so the next owner starts at or before it";
        Progress::GaveUp(awaited.into_error(reason))
    }

    fn has_resumed_partitions(&self) -> bool {
        self.phase == Phase::Waiting && !self.resumed.is_empty()
    }

    /// Continues once no leaving partition has anything left to wait for.
    fn end_phase(&mut self) -> Progress {
        if !self.has_resumed_partitions() {
            return Progress::Finished;
        }
        self.phase = Phase::DrainingAgain;
        Progress::PartitionsChanged
    }

    /// Records that the handover waits for `awaited`, and returns whether that record is stuck.
    fn observe(&mut self, awaited: &AwaitedRecord, now: MonotonicTime) -> bool {
        let record = (awaited.id, awaited.offset);
        let since = match self.last_awaited {
            Some((last, since)) if last == record => since,
            _ => now,
        };
        self.last_awaited = Some((record, since));
        awaited.is_failing || now.since(since) >= self.tenth()
    }

    fn resume_finished_partitions(&mut self, fetcher: &Fetcher) {
        for state in fetcher.assignment().states() {
            if state.is_leaving && AwaitedRecord::of(state, fetcher.handling()).is_none() {
                self.resumed.insert(state.topic_id(), state.partition_index);
            }
        }
    }
}
