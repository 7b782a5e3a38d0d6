//! Keeps a Kafka client from committing progress that it made before a reset of its group's offsets.
//!
//! Kafka's commits do not say where their sender has started, so each connection keeps track of that for its client. A
//! consumer reads and commits its offsets on one connection, and belongs to one group. If an offset is reset after the
//! connection has first used the group, the client must read the new offset before it can commit that partition.
//!
//! Some applications commit the last offset that they have processed in each partition, again and again. That offset
//! outlives the revocation of its partition, so the member epoch does not show that it is from before the reset.

use crate::group::state_machine::{CommittedOffsets, OffsetAndMetadata, ResetId};
use crate::types::{Offset, TopicPartition};
use crate::util::collections::SortedMap;

/// The resets that the client of one connection knows, in the group that the connection has used last.
#[derive(Default)]
pub(in crate::wire) struct KnownResets {
    group: String,
    /// The resets up to this one happened before the connection first used the group.
    horizon: ResetId,
    /// The later resets whose offsets the client has read.
    read: SortedMap<TopicPartition, ReadReset>,
}

struct ReadReset {
    id: ResetId,
    /// The offset that the client has read. A member's lower offset is from before the reset. Once the client has
    /// committed the partition, this is zero, because it may then seek back as usual.
    min_offset: Offset,
}

impl KnownResets {
    /// Records that the client uses `group`. `horizon` returns `None` if the group's coordinator is not ready.
    pub(in crate::wire) fn use_group(&mut self, group: &str, horizon: impl FnOnce() -> Option<ResetId>) {
        if self.group != group
            && let Some(horizon) = horizon()
        {
            *self = Self { group: group.to_owned(), horizon, read: SortedMap::new() };
        }
    }

    /// Records that the client has read `offsets`.
    pub(in crate::wire) fn record_fetch(&mut self, group: &str, offsets: &CommittedOffsets) {
        if self.group != group {
            return;
        }
        for (partition, commit) in offsets {
            let known = self.read.get(partition).map_or(self.horizon, |reset| reset.id);
            if commit.last_reset > known {
                let reset = ReadReset { id: commit.last_reset, min_offset: commit.value.offset };
                self.read.insert(partition.clone(), reset);
            }
        }
    }

    /// Sets the reset that each of `offsets` is known to follow. Unlike a member, an administrator may commit any offset
    /// once it has read the current one.
    pub(in crate::wire) fn annotate(
        &mut self,
        group: &str,
        is_member: bool,
        offsets: &mut [(TopicPartition, OffsetAndMetadata)],
    ) {
        if self.group != group {
            return;
        }
        for (partition, commit) in offsets {
            commit.known_reset = match self.read.get_mut(partition) {
                Some(reset) if !is_member || commit.offset >= reset.min_offset => {
                    reset.min_offset = Offset::ZERO;
                    Some(reset.id)
                }
                _ => Some(self.horizon),
            };
        }
    }
}
