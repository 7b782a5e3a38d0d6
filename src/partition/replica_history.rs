//! The facts about a replica's past that its records do not show, and that it needs after it or another replica has
//! lost data. They are stored in `history.taffrail`.

use std::io;

use super::Partition;
use super::replica_api::LogState;
use crate::error::{Error, Result};
use crate::state_machine::field_reader::FieldReader;
use crate::types::{LeaderEpoch, Offset};

/// States that a log which reaches `offset` has every record that was committed before `epoch`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CatchUpPoint {
    pub(crate) epoch: LeaderEpoch,
    pub(crate) offset: Offset,
}

/// The stored history of a replica. A partition outside a cluster always has [`Self::NONE`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ReplicaHistory {
    /// Stored only if the leader epoch of the last record understates how far the replica has caught up.
    pub(super) caught_up: Option<CatchUpPoint>,
    /// Compaction on this or another replica may have removed tombstones and transaction markers below this offset.
    pub(super) tombstone_horizon: Offset,
}

impl ReplicaHistory {
    pub(super) const NONE: Self = Self { caught_up: None, tombstone_horizon: Offset::ZERO };

    pub(super) fn encode(self, into: &mut Vec<u8>) {
        let (epoch, offset) = match self.caught_up {
            Some(point) => (point.epoch.0, point.offset.0),
            None => (-1, 0),
        };
        into.extend_from_slice(&epoch.to_be_bytes());
        into.extend_from_slice(&offset.to_be_bytes());
        into.extend_from_slice(&self.tombstone_horizon.0.to_be_bytes());
    }

    /// Returns `None` if `bytes` is too short, as in the file of a partition without a history.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut reader = FieldReader::new(bytes);
        let epoch = LeaderEpoch::from_i32(reader.i32("the leader epoch").ok()?);
        let offset = Offset(reader.u64("the offset").ok()?);
        let tombstone_horizon = Offset(reader.u64("the tombstone horizon").ok()?);
        Some(Self { caught_up: epoch.map(|epoch| CatchUpPoint { epoch, offset }), tombstone_horizon })
    }
}

impl Partition {
    /// Returns the latest leader epoch in which the part of `log` below `end` had caught up with its leader. That part
    /// has every record that was committed in earlier epochs. Elections rank logs by this epoch.
    pub(crate) fn caught_up_epoch(&self, log: &LogState, end: Offset) -> Option<LeaderEpoch> {
        // The epoch at the log start offset counts even without records, because retention may have deleted them.
        let is_reached = |start: Offset| start < end || (start == log.log_start && start > Offset::ZERO);
        let record_epoch = log.epochs().iter().rfind(|(_, start)| is_reached(*start)).map(|(epoch, _)| *epoch);
        match self.inner.published.replica_history().caught_up {
            Some(point) if point.offset <= end => record_epoch.max(Some(point.epoch)),
            _ => record_epoch,
        }
    }

    /// Durably records that the replica has caught up. The records below the point's offset must be durable.
    pub(crate) fn record_catch_up(&self, point: CatchUpPoint) -> Result<()> {
        self.inner.lock_writer()?.update_replica_history(|history| history.caught_up = Some(point))
    }

    /// Returns the offset below which tombstones and transaction markers may have been removed from some replica.
    pub(crate) fn tombstone_horizon(&self) -> Offset {
        self.inner.published.replica_history().tombstone_horizon
    }

    /// Durably raises [`Self::tombstone_horizon`] to `offset`, unless it is already higher.
    pub(crate) fn raise_tombstone_horizon(&self, offset: Offset) -> Result<()> {
        self.inner.lock_writer()?.raise_tombstone_horizon(offset)
    }

    /// Durably keeps the segments that have records at or after `offset` under a second name, which is
    /// `<segment>.epoch-<epoch>.kept`. Truncating the log afterwards does not change those files.
    pub(crate) fn keep_segments_from(&self, offset: Offset, epoch: LeaderEpoch) -> Result<()> {
        self.sync()?;
        let dir = &self.inner.dir;
        let _writer = self.inner.lock_writer()?;
        let view = self.inner.published.view();
        for segment in view.segments.range(view.segment_index(offset)..view.segments.len()) {
            if segment.size() == 0 {
                continue;
            }
            let path = segment.path();
            let target = path.with_extension(format!("log.epoch-{epoch}.kept"));
            match dir.storage.link(&path, &target) {
                Ok(()) => {}
                // An earlier call has kept the segment, which can only have become shorter since.
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                // The segment is one that this replica has lost.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(Error::io("link", target, error)),
            }
        }
        dir.sync_directory()
    }
}
