//! Keeps a Kafka client from committing progress that it made before a reset of its group's offsets.
//!
//! Kafka's commits do not say where their sender has started, so each connection keeps track of that for its client. A
//! consumer reads and commits its offsets on one connection, and belongs to one group. If an offset is reset after the
//! connection has first used the group, the client must read the new offset before it can commit that partition.
//!
//! Some applications commit the last offset that they have processed in each partition, again and again. That offset
//! outlives the revocation of its partition, so the member epoch does not show that it is from before the reset. Two
//! rules recognize it:
//!
//! - After a skip, it is below the new offset. The coordinator's stored offsets show that, also after a restart.
//! - After a replay, it looks like progress. However, the member has also sent it between releasing the partition and
//!   reading the new offset, when it cannot have made any. The connection rejects that offset until it gets another.

use crate::error::Result;
use crate::group::state_machine::{
    CommittedOffsets, GroupCoordinatorShard, MemberIdentity, OffsetAndMetadata, ResetId,
};
use crate::types::{Offset, TopicPartition};
use crate::util::collections::{SortedMap, SortedSet};

/// The resets that the client of one connection knows, in the group that the connection has used last.
#[derive(Default)]
pub(in crate::wire) struct KnownResets {
    group: String,
    /// The resets up to this one happened before the connection first used the group.
    horizon: ResetId,
    /// The later resets whose offsets the client has read.
    read: SortedMap<TopicPartition, ResetId>,
    /// The offsets from before a reset that the member has sent after it had released their partitions.
    stale: SortedMap<TopicPartition, Offset>,
}

impl KnownResets {
    /// Records that the client uses `group`. `horizon` returns `None` if the group's coordinator is not ready.
    pub(in crate::wire) fn use_group(&mut self, group: &str, horizon: impl FnOnce() -> Option<ResetId>) {
        if self.group != group
            && let Some(horizon) = horizon()
        {
            *self = Self { group: group.to_owned(), horizon, ..Self::default() };
        }
    }

    /// Records that the client has read `offsets`.
    pub(in crate::wire) fn record_fetch(&mut self, group: &str, offsets: &CommittedOffsets) {
        if self.group != group {
            return;
        }
        for (partition, commit) in offsets {
            if commit.last_reset > self.latest(partition) {
                self.read.insert(partition.clone(), commit.last_reset);
            }
        }
    }

    /// Returns the partitions whose `offsets` are from before a reset. Also sets the reset that each offset is known to
    /// follow, so that the commit fails if another reset overtakes it.
    ///
    /// Unlike a member, an administrator may commit any offset once it has read the current one.
    pub(in crate::wire) fn find_outdated(
        &mut self,
        shard: &GroupCoordinatorShard,
        group: &str,
        member: Option<&MemberIdentity>,
        offsets: &mut [(TopicPartition, OffsetAndMetadata)],
    ) -> Result<SortedSet<TopicPartition>> {
        // As long as the offsets name no reset, only the partitions that the member must release are in conflict.
        let unreleased = shard.reset_conflicts(group, member, None, offsets)?;
        if self.group != group {
            return Ok(unreleased);
        }
        for (partition, commit) in offsets.iter_mut() {
            commit.known_reset = Some(self.latest(partition));
        }
        let mut outdated = shard.reset_conflicts(group, member, None, offsets)?;
        if member.is_none() {
            return Ok(outdated);
        }
        for (partition, OffsetAndMetadata { offset, .. }) in &*offsets {
            if unreleased.contains(partition) {
                continue;
            }
            let reset_offset = shard.offset_of_reset(group, partition);
            let is_skipped = reset_offset.is_some_and(|start| *offset < start);
            // Storing the reset's own offset again undoes nothing.
            let is_stale = self.stale.get(partition) == Some(offset) && reset_offset != Some(*offset);
            if outdated.contains(partition) {
                self.stale.insert(partition.clone(), *offset);
            } else if is_skipped || is_stale {
                outdated.insert(partition.clone());
            } else {
                self.stale.remove(partition);
            }
        }
        Ok(outdated)
    }

    fn latest(&self, partition: &TopicPartition) -> ResetId {
        self.read.get(partition).copied().unwrap_or(self.horizon)
    }
}
