//! Replays the coordinators' topics, and produces the records that Kafka's coordinators start from.
//!
//! Kafka gets the current committed offsets and transactional ids, without their history. Group members are omitted,
//! because they would delay the first rebalance until their sessions expire.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::partition::{Maxima, OpenTransactions};
use crate::clock::ClockReading;
use crate::controller::TopicImage;
use crate::error::Result;
use crate::group::{self, GroupCoordinatorShard, OFFSETS_TOPIC, OffsetCommit};
use crate::node::shard_loader::LoadedShard;
use crate::partition::PartitionSource;
use crate::record::{Batches, TransactionResult};
use crate::state_machine::partition_for::partition_for;
use crate::state_machine::{CoordinatorRecord, CoordinatorShard, ProducerIdentity, StateMachine};
use crate::txn::{self, STATE_TOPIC, TransactionCoordinatorShard, TransactionMetadata, TransactionState};
use crate::types::{Offset, ProducerId, TopicPartition};

/// The state of all groups and transactional ids.
#[derive(Default)]
pub(super) struct Coordinators {
    /// The partitions of the offsets topic.
    groups: Vec<(TopicPartition, LoadedShard<GroupCoordinatorShard>, OpenTransactions)>,
    transactions: BTreeMap<String, TransactionMetadata>,
    /// The transactional id of each current or just replaced producer id.
    ids: BTreeMap<ProducerId, String>,
}

impl Coordinators {
    /// Replays an internal topic.
    pub(super) fn load(&mut self, topic: &TopicImage, partitions: &[PartitionSource]) -> Result<()> {
        for source in partitions {
            if topic.name == OFFSETS_TOPIC {
                let (loaded, open) = replay(topic, source)?;
                self.groups.push((source.name.clone(), loaded, open));
                continue;
            }
            let (loaded, _) = replay::<TransactionCoordinatorShard>(topic, source)?;
            for (id, entry) in loaded.shard.transactions() {
                let producers = entry.metadata.previous_producer_id.into_iter().chain([entry.metadata.producer_id]);
                self.ids.extend(producers.map(|producer| (producer, id.clone())));
                self.transactions.insert(id.clone(), entry.metadata.clone());
            }
        }
        Ok(())
    }

    /// Returns how to end the transaction that `producer` has open in `partition`. It commits only if its coordinator
    /// had decided so.
    pub(super) fn result(&self, producer: ProducerIdentity, partition: &TopicPartition) -> TransactionResult {
        let metadata = self.ids.get(&producer.id).and_then(|id| self.transactions.get(id));
        match metadata.map(|metadata| (metadata.resolve_hanging_txn(producer, partition), metadata.state)) {
            Some((Some(result), _) | (None, TransactionState::Prepared(result))) => result,
            _ => TransactionResult::Aborted,
        }
    }

    /// Returns the records for each partition of an internal topic. Both topics must have been loaded.
    ///
    /// `exported` looks up the topics whose offsets are wanted. The groups that have any are added to `groups`.
    pub(super) fn records<'a>(
        &mut self,
        topic: &TopicImage,
        exported: &dyn Fn(&str) -> Option<&'a TopicImage>,
        now: ClockReading,
        maxima: &mut Maxima,
        groups: &mut Vec<String>,
    ) -> Result<Vec<Vec<CoordinatorRecord>>> {
        let count = topic.config.partitions;
        let mut partitions = vec![Vec::new(); count as usize];
        let mut push = |key: &str, record| partitions[partition_for(key, count) as usize].push(record);
        if topic.name == STATE_TOPIC {
            for (id, metadata) in &self.transactions {
                let metadata = metadata.ended(now.wall);
                maxima.include(Some(metadata.producer_id), None);
                let event = txn::Event::Updated { id: id.clone(), metadata, bump_reason: None };
                push(id, TransactionCoordinatorShard::encode(&event));
            }
            return Ok(partitions);
        }
        for (name, LoadedShard { mut shard, end_offset, .. }, open) in std::mem::take(&mut self.groups) {
            open.iter().for_each(|producer| shard.end_transaction(end_offset, producer, self.result(producer, &name)));
            for summary in shard.decide(now, group::Command::List).reply?.into_groups()? {
                let group = summary.group;
                let fetch =
                    group::Command::FetchOffsets { group: group.clone(), partitions: None, require_stable: false };
                let mut offsets = shard.decide(now, fetch).reply?.into_offsets()?;
                offsets.retain(|(name, commit)| exported(&name.topic).is_some_and(|topic| commit.applies_to(topic.id)));
                groups.extend(offsets.first().map(|_| group.clone()));
                for (partition, OffsetCommit { value, .. }) in offsets {
                    maxima.include(None, value.leader_epoch);
                    // Kafka expires the offsets of a group without members by their commit time. Start that period now.
                    let commit =
                        OffsetCommit { value, commit_timestamp: now.wall, expire_timestamp: None, topic_id: None };
                    let event = group::Event::OffsetCommit { group: group.clone(), partition, committed: Some(commit) };
                    push(&group, GroupCoordinatorShard::encode(&event));
                }
            }
        }
        Ok(partitions)
    }
}

/// Replays a partition. Unlike a running coordinator, this fails on a corrupt record instead of skipping it.
fn replay<M: CoordinatorShard + Default>(
    topic: &TopicImage,
    source: &PartitionSource,
) -> Result<(LoadedShard<M>, OpenTransactions)> {
    let directory = source.directory();
    source.with_files(|files| {
        files.check_no_loss()?;
        let (mut loaded, mut open) = (LoadedShard::<M>::new(Offset::ZERO), OpenTransactions::default());
        files.scan(files.log_start, &mut None, &mut |_, bytes| {
            let batches = Batches::parse(Bytes::copy_from_slice(bytes), topic.config.partition.max_decompressed_bytes)?;
            for batch in &batches {
                loaded.replay_batch(&directory, &batch)?;
                loaded.end_offset = batch.header().next_offset();
                open.push(batch.header(), batch.control());
            }
            loaded.load_errors.pop().map_or(Ok(true), Err)
        })?;
        Ok((loaded, open))
    })
}
