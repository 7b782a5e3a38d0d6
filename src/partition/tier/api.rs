//! The API through which a node tells a partition what its tier holds.
//!
//! A method that takes a tier id does nothing if the partition has another one by then.

use std::sync::Arc;

use crate::config::PartitionTiering;
use crate::error::Result;
use crate::partition::Partition;
use crate::tiering::bucket::RestartPoint;
use crate::tiering::format::{Manifest, Page};
use crate::types::{LeaderEpoch, Offset, TierId};

impl Partition {
    /// Returns the first offset that is on this node's disk. Earlier records are read from the object store.
    ///
    /// Equivalent to Kafka's `EARLIEST_LOCAL_TIMESTAMP` (KIP-405).
    #[must_use]
    pub fn local_log_start_offset(&self) -> Offset {
        self.inner.published.view().local_log_start
    }

    /// Returns the offset below which all retained records are known to be in the object store, or `None` if the
    /// partition is not tiered. It is 0 until the first upload.
    #[must_use]
    pub fn tiered_offset(&self) -> Option<Offset> {
        todo!("engine")
    }

    /// Returns the partition's tier and its settings. Does not block.
    pub(crate) fn tiering(&self) -> Option<PartitionTiering> {
        todo!("engine")
    }

    /// Returns the manifest last passed to [`Self::set_manifest`], which may be out of date. Does not block.
    pub(crate) fn manifest(&self) -> Option<Arc<Manifest>> {
        todo!("engine")
    }

    /// Records a committed manifest that matches the log, and makes its end the tiered offset. Retention uses its
    /// entries and those of `first_page`. Does not block.
    pub(crate) fn set_manifest(&self, tier: TierId, manifest: Arc<Manifest>, first_page: Option<Arc<Page>>) {
        todo!("engine")
    }

    /// Advances a follower's tiered offset to that of its leader, as far as its high watermark allows. Does not block.
    pub(crate) fn follow_tiered_offset(&self, tier: TierId, offset: Offset) {
        todo!("engine")
    }

    /// Advances the log start offset to that of a manifest, in any role, as far as the high watermark allows. A pin
    /// protects only local records from this, because the others are gone already. Writes to the disk.
    pub(crate) fn adopt_log_start(&self, tier: TierId, offset: Offset) -> Result<()> {
        todo!("engine")
    }

    /// Returns how the log contradicts `manifest`, or `None` if it can be uploaded from the manifest's end. Compares
    /// the offsets, the leader epochs and the checksum of the last batch. Reads from the disk.
    pub(crate) fn contradiction_with(&self, manifest: &Manifest) -> Result<Option<String>> {
        todo!("engine")
    }

    /// Durably replaces the log with an empty one at the tiered offset, which has the manifest's log start offset and
    /// leader epochs, and the stored producer state. A replica must be a follower. A crash leaves either that log, or
    /// one that is a valid prefix of the old log.
    pub(crate) fn restart_from_tier(&self, point: &RestartPoint) -> Result<()> {
        todo!("engine")
    }

    /// Appends a marker with the recorded outcome for each transaction that starts below the end of `point` and is
    /// still open, and syncs. A replica must be a follower, and starts `epoch` first. Repeating the call is harmless.
    pub(crate) fn end_uploaded_transactions(&self, point: &RestartPoint, epoch: LeaderEpoch) -> Result<()> {
        todo!("engine")
    }
}
