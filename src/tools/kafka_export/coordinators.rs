//! Replays the coordinators' topics, and produces the records that Kafka's coordinators start from.
//!
//! Kafka gets the current committed offsets and transactional ids, without their history. Group members are omitted,
//! because they would delay the first rebalance until their sessions expire.
//!
//! The export replays each partition into a shard, and queries it with `decide`.

use std::ops::ControlFlow;

use bytes::Bytes;

use super::partition::{Maxima, open_producers};
use crate::clock::ClockReading;
use crate::coordinator::shard_loader::LoadedShard;
use crate::error::Result;
use crate::group::state_machine::{Command as GroupCommand, Event as GroupEvent, GroupCoordinatorShard, OffsetCommit};
use crate::metadata::state_machine::{OFFSETS_TOPIC, TopicImage};
use crate::partition::{PartitionSource, ProducerState};
use crate::record::{Batches, TransactionResult};
use crate::state_machine::partition_for::partition_for;
use crate::state_machine::{CoordinatorRecord, CoordinatorShard, ProducerIdentity, StateMachine};
use crate::transaction::state_machine::{
    Event as TransactionEvent, TransactionCoordinatorShard, TransactionMetadata, TransactionState,
};
use crate::types::{Offset, ProducerId, TopicPartition};
use crate::util::collections::SortedMap;

/// The state of all groups and transactional ids.
#[derive(Default)]
pub(super) struct Coordinators {
    offsets_partitions: Vec<OffsetsPartition>,
    transactions: SortedMap<String, TransactionMetadata>,
    /// Maps the current and the previous producer id of each transactional id to that transactional id.
    ids: SortedMap<ProducerId, String>,
}

/// A replayed partition of the offsets topic.
struct OffsetsPartition {
    name: TopicPartition,
    loaded: LoadedShard<GroupCoordinatorShard>,
    open_transactions: Vec<ProducerIdentity>,
}

impl Coordinators {
    /// Replays an internal topic.
    pub(super) fn load(&mut self, topic: &TopicImage, partitions: &[PartitionSource]) -> Result<()> {
        for source in partitions {
            if topic.name == OFFSETS_TOPIC {
                let (loaded, open_transactions) = replay(topic, source)?;
                self.offsets_partitions.push(OffsetsPartition { name: source.name.clone(), loaded, open_transactions });
                continue;
            }
            let (loaded, _) = replay::<TransactionCoordinatorShard>(topic, source)?;
            for (id, entry) in loaded.shard.transactions() {
                if let Some(previous_id) = entry.metadata.previous_producer_id {
                    self.ids.insert(previous_id, id.clone());
                }
                self.ids.insert(entry.metadata.producer_id, id.clone());
                self.transactions.insert(id.clone(), entry.metadata.clone());
            }
        }
        Ok(())
    }

    /// Returns how to end the transaction that `producer` has open in `partition`. The result is a commit only if the
    /// coordinator had already decided to commit the transaction.
    pub(super) fn transaction_result(
        &self,
        producer: ProducerIdentity,
        partition: &TopicPartition,
    ) -> TransactionResult {
        let metadata = self.ids.get(&producer.id).and_then(|id| self.transactions.get(id));
        let Some(metadata) = metadata else { return TransactionResult::Aborted };
        if let Some(result) = metadata.resolve_hanging_txn(producer, partition) {
            return result;
        }
        match metadata.state {
            TransactionState::Prepared(result) => result,
            _ => TransactionResult::Aborted,
        }
    }

    /// Returns the records for each of the `count` partitions of `__transaction_state`. They describe every transaction
    /// as ended.
    pub(super) fn transaction_records(
        &self,
        count: u32,
        now: ClockReading,
        maxima: &mut Maxima,
    ) -> Vec<Vec<CoordinatorRecord>> {
        let mut partitions = vec![Vec::new(); count as usize];
        for (id, metadata) in &self.transactions {
            let metadata = metadata.ended(now.wall);
            maxima.include_producer_id(Some(metadata.producer_id));
            let event = TransactionEvent::Updated { id: id.clone(), metadata, bump_reason: None };
            partitions[partition_for(id, count) as usize].push(TransactionCoordinatorShard::encode(&event));
        }
        partitions
    }

    /// Returns the records for each of the `count` partitions of `__consumer_offsets`. Both internal topics must have
    /// been loaded, because offsets can be part of open transactions.
    ///
    /// `exported` returns a topic if it is being exported. Offsets of other topics are omitted. The id of each group
    /// that has an exported offset is added to `groups`.
    pub(super) fn take_offset_records<'a>(
        &mut self,
        count: u32,
        exported: &dyn Fn(&str) -> Option<&'a TopicImage>,
        now: ClockReading,
        maxima: &mut Maxima,
        groups: &mut Vec<String>,
    ) -> Result<Vec<Vec<CoordinatorRecord>>> {
        let mut partitions = vec![Vec::new(); count as usize];
        for OffsetsPartition { name, loaded, open_transactions } in std::mem::take(&mut self.offsets_partitions) {
            let LoadedShard { mut shard, end_offset, .. } = loaded;
            for producer in open_transactions {
                shard.end_transaction(end_offset, producer, self.transaction_result(producer, &name));
            }
            let summaries = shard.decide(now, GroupCommand::List).reply?.into_groups()?;
            for summary in summaries {
                let group = summary.group;
                let fetch =
                    GroupCommand::FetchOffsets { group: group.clone(), partitions: None, require_stable: false };
                let mut offsets = shard.decide(now, fetch).reply?.into_offsets()?;
                offsets.retain(|(name, commit)| exported(&name.topic).is_some_and(|topic| commit.applies_to(topic.id)));
                if !offsets.is_empty() {
                    groups.push(group.clone());
                }
                for (partition, OffsetCommit { value, .. }) in offsets {
                    maxima.include_leader_epoch(value.leader_epoch);
                    // Kafka expires the offsets of a group without members by their commit time. Use the current time,
                    // so that the group gets a whole retention period.
                    let commit = OffsetCommit::new(value, now.wall, None);
                    let event = GroupEvent::OffsetCommit { group: group.clone(), partition, committed: Some(commit) };
                    partitions[partition_for(&group, count) as usize].push(GroupCoordinatorShard::encode(&event));
                }
            }
        }
        Ok(partitions)
    }
}

/// Replays a partition, and returns its shard and the producers that have an open transaction in it. Unlike a running
/// coordinator, this fails on a corrupt record instead of skipping it.
fn replay<M: CoordinatorShard + Default>(
    topic: &TopicImage,
    source: &PartitionSource,
) -> Result<(LoadedShard<M>, Vec<ProducerIdentity>)> {
    let directory = source.directory();
    source.with_files(|files| {
        files.check_no_loss()?;
        let mut loaded = LoadedShard::<M>::new(Offset::ZERO);
        let mut producers = ProducerState::default();
        files.scan(files.local_log_start, &mut None, &mut |_, bytes| {
            let batches = Batches::parse(Bytes::copy_from_slice(bytes), topic.config.partition.max_decompressed_bytes)?;
            for batch in &batches {
                loaded.replay_batch(&directory, &batch)?;
                loaded.end_offset = batch.header().next_offset();
                producers.track_transactions(batch.header(), batch.control());
            }
            match loaded.load_errors.pop() {
                Some(error) => Err(error),
                None => Ok(ControlFlow::Continue(())),
            }
        })?;
        Ok((loaded, open_producers(&producers)))
    })
}
