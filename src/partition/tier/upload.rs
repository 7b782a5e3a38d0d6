//! Cuts the log into data objects.

use crate::config::TieringConfig;
use crate::error::Result;
use crate::partition::Partition;
use crate::tiering::format::DataObject;
use crate::types::{LeaderEpoch, Offset};

/// A data object, and the changes to the manifest that go with it.
#[derive(Debug)]
pub(crate) struct Upload {
    pub(crate) object: DataObject,
    /// The new value of `Manifest::epochs`.
    pub(crate) epochs: Vec<(LeaderEpoch, Offset)>,
    /// The new value of `Manifest::last_batch_checksum`.
    pub(crate) last_batch_checksum: Option<u32>,
}

/// Keeps the producer state at the end of the previous object, so that each batch is read only once.
#[derive(Debug, Default)]
pub(crate) struct UploadReader {}

impl UploadReader {
    /// Reads and verifies the stable batches from `start` on, across segments, until they reach the size of an object.
    /// Syncs the log first if they are not synced yet. Returns `None` if there are none.
    ///
    /// The object starts at `start`, or at the log start offset if that is higher.
    pub(crate) fn read(
        &mut self,
        partition: &Partition,
        start: Offset,
        config: &TieringConfig,
    ) -> Result<Option<Upload>> {
        todo!("engine")
    }
}

impl Partition {
    /// Returns the approximate size of the local batches from `offset` to the last stable offset. May load an index.
    pub(crate) fn stable_bytes_from(&self, offset: Offset) -> Result<u64> {
        todo!("engine")
    }

    /// Returns `true` if the latest maintenance had to keep a sealed segment beyond the local retention, or could not
    /// free space that the log needs, only because records were not uploaded yet. Does not block.
    pub(crate) fn is_waiting_for_upload(&self) -> bool {
        todo!("engine")
    }
}
