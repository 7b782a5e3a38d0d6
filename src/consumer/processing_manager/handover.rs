//! Decides how long the partitions that are being revoked wait for their unfinished records.
//!
//! A record for concurrent handlers is *unfinished* until the application marks it as done. A revoked partition
//! *drains*: it waits for the records that handlers have, and for its *gaps*, which are the unfinished records before a
//! finished one. A commit cannot pass a gap, so the next owner would repeat the finished records after it.
//!
//! Each partition drains on its own. Its timeout starts again whenever it finishes its first unfinished record. A slow
//! partition therefore repeats no work. A stuck one *gives up*: it discards its records, and is released anyway.

use std::time::Duration;

use super::report_unfinished;
use crate::clock::MonotonicTime;
use crate::consumer::fetcher::{Fetcher, Handling};
use crate::consumer::processing::QueueHandle;
use crate::consumer::subscription_state::TopicPartitionState;
use crate::error::Error;
use crate::group::state_machine::{PartitionSet, PendingRevocation};
use crate::ids::PartitionId;
use crate::runtime::next_deadline::earlier;
use crate::types::{Offset, TopicPartition};
use crate::util::collections::SortedMap;

/// A record that a leaving partition must finish before the next owner starts.
pub(in crate::consumer) struct AwaitedRecord {
    partition: TopicPartition,
    offset: Offset,
}

impl AwaitedRecord {
    /// Returns the first such record of a partition.
    pub(in crate::consumer) fn of(state: &TopicPartitionState, handling: Handling) -> Option<Self> {
        let queue = state.queue.as_ref()?;
        // An ordinary poll cannot return the records in the gaps, and a deleted partition has no next owner.
        let fills_gaps = handling == Handling::Concurrent && !state.is_deleted();
        let offset = if fills_gaps { queue.offset_before_handover()? } else { queue.offset_in_handler()? };
        Some(Self { partition: state.topic_partition(), offset })
    }

    pub(in crate::consumer) fn into_error(self, reason: &'static str) -> Error {
        Error::UnfinishedRecord { partition: self.partition, offset: self.offset, reason }
    }
}

/// The revoked partitions that wait for nothing more.
pub(in crate::consumer) struct Drained {
    pub(in crate::consumer) partitions: PartitionSet,
    /// Set if a partition has just given up its records.
    pub(in crate::consumer) first_error: Option<Error>,
}

/// The partitions that are being revoked, and that have or had a record to wait for.
#[derive(Default)]
pub(super) struct Handover {
    drains: SortedMap<PartitionId, Drain>,
    next_deadline: Option<MonotonicTime>,
    /// The revoked partitions whose progress has been discarded, because their offsets were reset.
    restarted: PartitionSet,
}

#[derive(Clone, Copy)]
enum Drain {
    /// The partition's first record that is unfinished or lost has been `first_unfinished` from the time `since`.
    Waiting {
        first_unfinished: Offset,
        since: MonotonicTime,
    },
    GivenUp,
}

impl Handover {
    /// Returns when [`Self::poll`] must be called again even if no handler ends.
    pub(super) const fn next_deadline(&self) -> Option<MonotonicTime> {
        self.next_deadline
    }

    /// Discards the progress of the partitions that are revoked because their offsets were reset. Their pending records
    /// are lost, but the partitions still wait for the handlers that have them.
    pub(super) fn restart_reset_partitions(&mut self, fetcher: &mut Fetcher, revocation: &PendingRevocation) {
        fetcher.assignment_mut().restart_after_reset(&revocation.reset.difference(&self.restarted));
        self.restarted.clone_from(&revocation.reset);
    }

    /// Gives up the records of the partitions that have made no progress for `timeout`.
    pub(super) fn poll(&mut self, fetcher: &mut Fetcher, revocation: &PendingRevocation, timeout: Duration) -> Drained {
        let now = fetcher.now();
        // Rebuild the state, so that it omits the partitions that have drained or are no longer revoked.
        let previous = std::mem::take(&mut self.drains);
        self.next_deadline = None;
        let mut waiting = PartitionSet::default();
        let mut expired = PartitionSet::default();
        let mut first_error = None;
        for state in fetcher.assignment().states_in(&revocation.partitions) {
            let Some(awaited) = AwaitedRecord::of(state, fetcher.settings.handling) else { continue };
            let id = state.partition_id();
            let first_unfinished = state.queue.as_ref().and_then(QueueHandle::first_offset).unwrap_or(awaited.offset);
            let since = match previous.get(&id) {
                Some(Drain::GivenUp) => {
                    self.drains.insert(id, Drain::GivenUp);
                    continue;
                }
                Some(&Drain::Waiting { first_unfinished: before, since }) if before == first_unfinished => since,
                _ => now,
            };
            let deadline = since.after(timeout);
            if now < deadline {
                self.drains.insert(id, Drain::Waiting { first_unfinished, since });
                self.next_deadline = earlier(self.next_deadline, Some(deadline));
                waiting.insert(id.topic_id, id.index);
                continue;
            }
            self.drains.insert(id, Drain::GivenUp);
            expired.insert(id.topic_id, id.index);
            let error = give_up(state, awaited, state.is_in(&revocation.reset));
            report_unfinished(fetcher, &error);
            first_error.get_or_insert(error);
        }
        fetcher.assignment_mut().discard_unfinished_of(&|state| state.is_in(&expired));
        Drained { partitions: revocation.partitions.difference(&waiting), first_error }
    }
}

/// Stops waiting for `awaited`, and returns the error to report.
fn give_up(state: &TopicPartitionState, awaited: AwaitedRecord, is_reset: bool) -> Error {
    if !is_reset {
        return awaited
            .into_error("its partition could not wait for it any longer, so the next owner starts at or before it");
    }
    // The partition usually returns to this consumer, where a handler that hangs would hold its key for ever.
    if let Some(queue) = &state.queue {
        queue.forget_handlers();
    }
    awaited.into_error("its handler is still running after a reset of the group, which continues without it")
}
