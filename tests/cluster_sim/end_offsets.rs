//! Checks that a `poll_to_end` loop reads each partition up to the end that it had at the start, and no further.

use std::collections::BTreeMap;

use taffrail::types::IsolationLevel;
use taffrail::{ConsumerRecords, Offset, Partition};

use crate::model::partition_of;
use crate::plan::PartitionId;
use crate::world::World;

/// The limits on the ends that a `poll_to_end` loop has looked up. The loop continues after errors, and across steps.
pub(crate) struct EndOffsets {
    isolation: IsolationLevel,
    /// The high watermarks before the first call.
    min: BTreeMap<PartitionId, Offset>,
    /// The end of each committed log after the first call that returned records from it.
    max: BTreeMap<PartitionId, Offset>,
}

impl EndOffsets {
    pub(crate) fn new(world: &World, partitions: &[PartitionId], isolation: IsolationLevel) -> Self {
        let high_watermark = |id| visible_end(world, id, IsolationLevel::ReadUncommitted).unwrap_or_default();
        let min = partitions.iter().map(|id| (*id, high_watermark(*id))).collect();
        Self { isolation, min, max: BTreeMap::new() }
    }

    /// Records that a partition was assigned, so that the loop looks up its end again.
    pub(crate) fn on_assigned(&mut self, id: PartitionId) {
        self.max.remove(&id);
    }

    /// Checks that no record is beyond its partition's end, unless compaction may have moved that end.
    pub(crate) fn check_records(&mut self, world: &World, records: &ConsumerRecords) {
        let model = world.model.lock();
        for partition in records.partitions() {
            let id = partition_of(partition);
            let end = *self.max.entry(id).or_insert(model.partitions[&id].log.end());
            let last = partition.iter().last().unwrap().offset();
            let may_move = world.plan.is_compacted(id.0);
            assert!(
                last < end || may_move,
                "poll_to_end returned offset {last} of {id:?}, which ended at or before {end}"
            );
        }
    }

    /// Checks that a loop that has finished at `position` has left no record before the partition's end.
    pub(crate) fn check_finished(&self, world: &World, id: PartitionId, position: Offset) {
        let model = world.model.lock();
        let end = self.min[&id];
        let is_compacted = world.plan.is_compacted(id.0);
        let missed = model.partitions[&id].log.required_entries(position..end, self.isolation, is_compacted).next();
        assert!(missed.is_none(), "poll_to_end stopped at {position} in {id:?}, before {missed:?} and the end {end}");
    }
}

/// Returns an offset that a lookup of the partition's end must have reached, or `None` if no replica is healthy.
pub(crate) fn visible_end(world: &World, id: PartitionId, isolation: IsolationLevel) -> Option<Offset> {
    let model = world.model.lock();
    let partition = &model.partitions[&id];
    let max_over_replicas = |offset: fn(&Partition) -> Offset| {
        let healthy = partition.replicas.values().filter(|replica| replica.is_healthy());
        healthy.map(|replica| offset(&replica.partition)).max()
    };
    match isolation {
        // A follower's last stable offset can exceed its leader's, if the records of an open transaction were deleted
        // before the follower copied them. The model's last stable offset therefore caps the result.
        IsolationLevel::ReadCommitted => {
            Some(max_over_replicas(|partition| partition.last_stable_offset())?.min(partition.log.last_stable_offset()))
        }
        _ => max_over_replicas(|partition| partition.high_watermark()),
    }
}
