//! Simulated retention pins, explicit record deletion and reopening of partitions.
//!
//! A [`RetentionPin`] keeps the records at or after its offset from being deleted or compacted.

use taffrail::partition::RetentionPin;
use taffrail::{Error, Offset, Partition};

use super::model::PartitionId;
use super::world::World;

/// A retention pin that has not been released.
#[derive(Debug)]
pub(super) struct ActivePin {
    pub(super) partition_id: PartitionId,
    pub(super) pin: RetentionPin,
    /// Whether the whole partition was read when the pin was taken. Only then can a later scan tell that a missing
    /// record was removed while it was pinned.
    pub(super) was_scanned: bool,
}

impl World {
    pub(super) fn step_retention(&mut self) {
        let Some((name, partition_id, partition)) = self.random_partition() else { return };
        match self.rng.below(8) {
            0..=2 => self.acquire_pin(name, partition_id, &partition),
            3 | 4 if !self.pins.is_empty() => {
                let index = self.rng.index(self.pins.len());
                let released = self.pins.swap_remove(index);
                self.trace.log(format_args!(
                    "unpins partition {:?} at {}",
                    released.partition_id.1,
                    released.pin.offset()
                ));
            }
            3..=5 => self.delete_records(name, partition_id, &partition),
            6 => self.delete_unpinned_records(name, partition_id, &partition),
            _ => self.reopen_partition(name, partition_id.1),
        }
    }

    fn acquire_pin(&mut self, name: &str, partition_id: PartitionId, partition: &Partition) {
        if partition.poison_cause().is_some() {
            // Take no pin, because reopening this partition may complete an earlier compaction, which would not
            // respect the pin.
            return;
        }
        let offset = Offset(self.rng.between(partition.log_start_offset().0, partition.log_end_offset().0));
        match partition.pin(offset) {
            Ok(pin) => {
                self.trace.log(format_args!("pins {name}-{} at {offset}", partition_id.1));
                let was_scanned = self.scan(partition_id, partition);
                self.pins.push(ActivePin { partition_id, pin, was_scanned });
            }
            Err(error) => panic!("failed to pin {name}-{} at {offset}: {error}", partition_id.1),
        }
    }

    fn min_pinned_offset(&self, partition_id: PartitionId) -> Option<u64> {
        self.pins.iter().filter(|active| active.partition_id == partition_id).map(|active| active.pin.offset().0).min()
    }

    fn delete_records(&mut self, name: &str, partition_id: PartitionId, partition: &Partition) {
        let start = partition.log_start_offset().0;
        let high_watermark = partition.high_watermark().0;
        let offset = self.rng.between(start, high_watermark);
        let target = if self.rng.one_in(6) { high_watermark } else { offset };
        let pinned = self.min_pinned_offset(partition_id).filter(|pinned| *pinned < target);
        let result = self.log().delete_records((name, partition_id.1), Offset(target));
        self.trace.log(format_args!("deletes records of {name}-{} below {target}: {result:?}", partition_id.1));
        match result {
            Ok(new_start) => {
                assert!(pinned.is_none(), "records were deleted up to {target} despite a pin at {pinned:?}");
                assert_eq!(new_start.0, target, "wrong log start offset after deleting records");
                self.trace.count("explicit record deletions");
            }
            Err(Error::OffsetPinned { pinned: reported, .. }) => {
                assert_eq!(Some(reported.0), pinned, "the error reports the wrong pinned offset");
                self.trace.count("deletions blocked by a pin");
                return;
            }
            Err(Error::CleanupPolicyMismatch { .. }) => {
                assert!(self.model.is_compacted(partition_id.0), "policy violation on a non-compacted topic");
                return;
            }
            Err(error) => self.assert_error_allowed(&error, "failed to delete records"),
        }
        self.model.request_deletion(partition_id, target);
    }

    /// Deletes through the partition, which ignores the cleanup policy, and stops at the lowest pin.
    fn delete_unpinned_records(&mut self, name: &str, partition_id: PartitionId, partition: &Partition) {
        let start = partition.log_start_offset().0;
        let high_watermark = partition.high_watermark().0;
        let requested = self.rng.between(start, high_watermark);
        let target = match self.min_pinned_offset(partition_id) {
            Some(pinned) => pinned.min(requested),
            None => requested,
        };
        let result = partition.delete_records(Offset(target));
        self.trace
            .log(format_args!("advances the log start offset of {name}-{} to {target}: {result:?}", partition_id.1));
        match result {
            Ok(new_start) => assert_eq!(new_start.0, target.max(start), "wrong log start offset"),
            Err(error) => self.assert_error_allowed(&error, "failed to advance the log start offset"),
        }
        self.model.request_deletion(partition_id, target);
    }
}
