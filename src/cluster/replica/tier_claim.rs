//! Makes the log of an unclean leader continue the uploaded records, so that those survive the election.
//!
//! The winner of an unclean election may lack records that earlier leaders uploaded to the object store. The *manifest*
//! is the object that lists those records. Before the replica leads, it *claims* the manifest, so that no earlier
//! leader can extend it. It then *adopts* the uploaded records: if its log lacks some, it continues at the manifest's
//! end.

use super::replicated_log::keep_records;
use crate::error::{Error, Result};
use crate::partition::{LogState, Partition, TruncateMode};
use crate::types::{LeaderEpoch, Offset, TierId};
#[cfg(feature = "tiering")]
use crate::{partition::Destruction, tiering::bucket::RestartPoint, tiering::format::Manifest};

/// The claim of the manifest that an elected replica needs before it may lead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TierClaim {
    pub(crate) tier: TierId,
    /// The epoch in which the replica will lead.
    pub(crate) leader_epoch: LeaderEpoch,
    /// The epoch of the latest unclean election or acknowledged loss.
    pub(crate) loss_epoch: LeaderEpoch,
}

impl TierClaim {
    /// Returns `false` if the log has caught up with a leader from after the loss, which has adopted the uploaded
    /// records already, and no transaction from before the loss is still open.
    pub(super) fn is_needed(self, partition: &Partition) -> bool {
        let offsets = partition.log_state();
        if partition.replication().caught_up_epoch(&offsets, offsets.log_end) < Some(self.loss_epoch) {
            return true;
        }
        // `adopt` ends the uploaded transactions with one marker each. If it was interrupted, some are still open.
        let loss_start = self.loss_start(&offsets);
        for transaction in partition.open_transactions() {
            if let Some(first_offset) = partition.open_transaction_offset(transaction.producer_id)
                && (offsets.log_start..loss_start).contains(&first_offset)
            {
                return true;
            }
        }
        false
    }

    /// Restarts the log from the tier if it lacks uploaded records, and ends the uploaded transactions. Returns the
    /// first offset that may be lost. Blocks on the disk, and can be repeated after an error or a crash.
    ///
    /// A compacted log downloads the records instead, and this fails until it has done so.
    #[cfg(feature = "tiering")]
    pub(super) fn adopt(self, partition: &Partition, point: &RestartPoint) -> Result<Offset> {
        if partition.tier().config().map(|tier| tier.id) != Some(self.tier) {
            // The node has failed to reconfigure the partition, and will retry that.
            return Err(Error::LeaderNotAvailable { partition: partition.name().clone() });
        }
        // An epoch has only one leader, so equal epochs mean equal records. Any other contradiction, such as a manifest
        // that ends too early, is a fault of the bucket. The uploader reports it, and the log must stay as it is.
        let offsets = partition.log_state();
        let matching_end = offsets.matching_end(&point.manifest);
        if matching_end < point.manifest.end {
            // The local records are about to be replaced. Save those that differ from the manifest as `.kept` files. If
            // the bucket may be damaged, save all of them, because an election cannot wait for its repair.
            let first_kept =
                if partition.tier().permits(Destruction::Adopt) { matching_end } else { offsets.local_log_start };
            if first_kept < offsets.log_end {
                keep_records(partition, first_kept, self.leader_epoch)?;
            }
            if partition.config().cleanup_policy.compacts() && !point.manifest.objects.is_empty() {
                start_download(partition, matching_end, &point.manifest)?;
            } else {
                partition.restore().restart_from_tier(point)?;
            }
        }
        partition.restore().end_uploaded_transactions(point, self.leader_epoch)?;
        Ok(self.loss_start(&partition.log_state()))
    }

    /// Returns the offset at which the records from before the loss end.
    fn loss_start(self, offsets: &LogState) -> Offset {
        match offsets.epochs().iter().find(|(epoch, _)| *epoch >= self.loss_epoch) {
            Some(&(_, start)) => start,
            None => offsets.log_end,
        }
    }
}

/// Keeps the records below `matching_end`, and leaves the rest of `manifest` to the repairer.
#[cfg(feature = "tiering")]
fn start_download(partition: &Partition, matching_end: Offset, manifest: &Manifest) -> Result<()> {
    if matching_end <= manifest.log_start.max(partition.local_log_start_offset()) {
        partition.truncate_fully_and_start_at(manifest.log_start)?;
    } else {
        partition.truncate_whole_batches(matching_end, TruncateMode::Force)?;
    }
    // The copy does not tell which of its tombstones compaction has removed.
    partition.replication().raise_tombstone_horizon(manifest.end)?;
    partition.downloader().expect_uploaded_records(manifest)
}
