//! Adjusts the restored consumer groups to the restored partitions.

use std::sync::Arc;

use crate::config::CorruptionPolicy;
use crate::coordinator::shard_loader::load_shard;
use crate::error::Result;
use crate::group::state_machine::{Event, GroupCoordinatorShard, OffsetAndMetadata, OffsetCommit};
use crate::partition::Partition;
use crate::partition::metadata::leader_epochs::divergent_offset;
use crate::record::builder::{BatchBuilder, Record};
use crate::state_machine::{CoordinatorRecord, CoordinatorShard};
use crate::tiering::LoweredOffset;
use crate::tiering::format::Manifest;
use crate::types::{Timestamp, TopicId, TopicPartition};
use crate::util::collections::SortedMap;

/// The topic id of each restored partition, and the manifest that it continues.
pub(super) type RestoredManifests = SortedMap<TopicPartition, (TopicId, Arc<Manifest>)>;

/// Appends the records to a partition of `__consumer_offsets` that let its groups resume at once, and without skipping
/// any new record. The partition must have no open transactions.
pub(super) fn prepare_groups(
    offsets: &Partition,
    restored: &RestoredManifests,
    now: Timestamp,
) -> Result<Vec<LoweredOffset>> {
    // Records that cannot be decoded are reported by the coordinator, when it loads the partition again.
    let shard = load_shard::<GroupCoordinatorShard>(offsets, CorruptionPolicy::Tolerate)?.shard;
    let mut events = shard.member_removals(now);
    let mut lowered_offsets = Vec::new();
    for (group, partition, commit) in shard.committed_offsets() {
        let replace =
            |committed| Event::OffsetCommit { group: group.to_owned(), partition: partition.clone(), committed };
        let manifest = match restored.get(partition) {
            Some((topic_id, manifest)) if commit.applies_to(*topic_id) => manifest,
            _ => {
                // The commit is for a partition that was not restored, or for an earlier topic of the same name.
                events.push(replace(None));
                continue;
            }
        };
        let Some(value) = lower(&commit.value, manifest) else { continue };
        if value.offset < commit.value.offset {
            lowered_offsets.push(LoweredOffset {
                group: group.to_owned(),
                partition: partition.clone(),
                committed: commit.value.offset,
                lowered: value.offset,
            });
        }
        let lowered = OffsetCommit {
            source: commit.source,
            initial_partitions: commit.initial_partitions,
            ..OffsetCommit::new(value, now, commit.topic_id)
        };
        events.push(replace(Some(lowered)));
    }
    for event in &events {
        append(offsets, event)?;
    }
    Ok(lowered_offsets)
}

/// Returns the position to which a group must go back, or `None` if `manifest` has all records that it has consumed. If
/// the group has committed offset 120 and the uploads end at 100, it goes back to 100. It would otherwise skip the new
/// records at 100..120.
fn lower(committed: &OffsetAndMetadata, manifest: &Manifest) -> Option<OffsetAndMetadata> {
    // This is below the end if an earlier restore has lost the records, and others were uploaded in their place.
    let diverges_at = match committed.leader_epoch {
        Some(epoch) => divergent_offset(&manifest.epochs, manifest.end, committed.offset, epoch),
        None => None,
    };
    let offset = match diverges_at {
        Some(offset) => offset,
        None if committed.offset > manifest.end => manifest.end,
        None => return None,
    };
    let leader_epoch = manifest.epochs.iter().rfind(|(_, start)| *start < offset).map(|(epoch, _)| *epoch);
    Some(OffsetAndMetadata { offset, leader_epoch, ..committed.clone() })
}

/// Appends `event`, which becomes durable when the partition is closed.
fn append(offsets: &Partition, event: &Event) -> Result<()> {
    let CoordinatorRecord { key, value } = GroupCoordinatorShard::encode(event);
    let record = match &value {
        Some(value) => Record::new(value).key(&key),
        None => Record::tombstone(&key),
    };
    let mut batch = BatchBuilder::new();
    batch.push(&record)?;
    let _unsynced = offsets.append(&mut batch)?;
    Ok(())
}
