//! The partitions that a leader has yet to send in a follower's fetch session.
//!
//! An *offset update* is a response that has only offsets, such as a new high watermark. Every append causes one. They
//! are held back briefly, because the partition's next records carry the same news.

use std::mem;
use std::time::Duration;

use crate::clock::MonotonicTime;
use crate::cluster::replica::PartitionResponse;
use crate::error::Result;
use crate::ids::PartitionId;
use crate::util::collections::SortedMap;

/// The age at which an offset update joins the records of other partitions, and the time for which a fetch waits for
/// such records. If it did not wait, the next append of a synchronous producer would find no fetch, and take two round
/// trips.
pub(super) const OFFSET_UPDATE_DELAY: Duration = Duration::from_millis(10);

#[derive(Default)]
pub(super) struct PendingResponses {
    by_partition: SortedMap<PartitionId, Pending>,
    are_urgent: bool,
}

struct Pending {
    /// Boxed, because the map moves its entries.
    response: Box<Result<PartitionResponse>>,
    due_at: MonotonicTime,
}

impl PendingResponses {
    pub(super) const fn is_empty(&self) -> bool {
        self.by_partition.is_empty()
    }

    /// Returns `true` if there is more than offset updates, so that the fetch must not wait.
    pub(super) const fn are_urgent(&self) -> bool {
        self.are_urgent
    }

    pub(super) fn has_error(&self, id: PartitionId) -> bool {
        self.by_partition.get(&id).is_some_and(|pending| pending.response.is_err())
    }

    /// Adds the response for a partition, in place of any earlier one.
    pub(super) fn insert(&mut self, id: PartitionId, response: Result<PartitionResponse>, now: MonotonicTime) {
        let offset_update = response.as_ref().ok().filter(|response| !response.changes_position());
        if offset_update.is_none() {
            self.are_urgent = true;
        }
        // An update that requires the follower to catch up is never held back, because commits wait for that.
        let can_hold_back = offset_update.is_some_and(|update| update.required.is_none());
        let due_at = if can_hold_back { now.after(OFFSET_UPDATE_DELAY) } else { now };
        if let Some(pending) = self.by_partition.get_mut(&id) {
            *pending.response = response;
            pending.due_at = pending.due_at.min(due_at);
        } else {
            self.by_partition.insert(id, Pending { response: Box::new(response), due_at });
        }
    }

    pub(super) fn remove(&mut self, id: PartitionId) {
        self.by_partition.remove(&id);
    }

    /// Takes the responses to send, ordered by partition. If they [are urgent](Self::are_urgent), the offset updates
    /// that are not due stay behind. Otherwise the fetch has already waited for them.
    pub(super) fn take(&mut self, now: MonotonicTime) -> Vec<(PartitionId, Result<PartitionResponse>)> {
        let are_urgent = mem::take(&mut self.are_urgent);
        let due = self.by_partition.iter().filter(|(_, pending)| !are_urgent || pending.due_at <= now);
        let ids: Vec<_> = due.map(|(id, _)| *id).collect();
        let mut taken = Vec::with_capacity(ids.len());
        for id in ids {
            if let Some(pending) = self.by_partition.remove(&id) {
                taken.push((id, *pending.response));
            }
        }
        taken
    }
}
