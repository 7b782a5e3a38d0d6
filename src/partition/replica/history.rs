//! Two facts that a replica stores in `flags.taffrail`, because its records do not show them. Both matter after a
//! replica has lost data:
//!
//! - The leader epoch in which it last caught up with its leader. An election ranks the replicas' logs by this epoch.
//! - The offset below which tombstones may have been removed. A replica whose log ends below it may have missed some.

use crate::types::{LeaderEpoch, Offset};
use crate::util::field_reader::FieldReader;

/// States that a log which reaches `offset` has every record that was committed before `epoch`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CatchUpPoint {
    pub(crate) epoch: LeaderEpoch,
    pub(crate) offset: Offset,
}

/// The stored history of a replica. A partition outside a cluster always has [`Self::NONE`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReplicaHistory {
    /// Stored only if the leader epoch of the last record understates how far the replica has caught up.
    pub(crate) caught_up: Option<CatchUpPoint>,
    /// Compaction on this or another replica may have removed tombstones and transaction markers below this offset.
    pub(crate) tombstone_horizon: Offset,
}

impl ReplicaHistory {
    pub(crate) const NONE: Self = Self { caught_up: None, tombstone_horizon: Offset::ZERO };

    pub(crate) fn encode(self, into: &mut Vec<u8>) {
        let (epoch, offset) = match self.caught_up {
            Some(point) => (point.epoch.0, point.offset.0),
            None => (-1, 0),
        };
        into.extend_from_slice(&epoch.to_be_bytes());
        into.extend_from_slice(&offset.to_be_bytes());
        into.extend_from_slice(&self.tombstone_horizon.0.to_be_bytes());
    }

    /// Returns `None` if `bytes` is too short.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut reader = FieldReader::new(bytes);
        let epoch = LeaderEpoch::from_i32(reader.i32("the leader epoch").ok()?);
        let offset = Offset(reader.u64("the offset").ok()?);
        let tombstone_horizon = Offset(reader.u64("the tombstone horizon").ok()?);
        Some(Self { caught_up: epoch.map(|epoch| CatchUpPoint { epoch, offset }), tombstone_horizon })
    }
}
