//! Chooses the *cut* of a backup: an end for each partition, such that no batch is included without those that it
//! depends on.
//!
//! A backup ends with three passes over all partitions, each of which copies the batches that were appended since the
//! previous one. The cut lies between the first and the second pass. There are two kinds of dependency:
//!
//! - The batches of a transactional producer form a sequence of [`Stage`]s across all partitions. Each batch depends on
//!   all of that producer's batches in earlier stages.
//! - An offset commit depends on the records below the committed offset. For a `read_committed` consumer, it also
//!   depends on the markers of those records' transactions.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::config::PartitionConfig;
use crate::controller::is_internal;
use crate::error::Result;
use crate::group::{self, GroupCoordinatorShard, OFFSETS_TOPIC};
use crate::node::backup_dir::FileCopy;
use crate::record::batches::Batches;
use crate::record::control::TransactionResult;
use crate::record::header::BatchHeader;
use crate::state_machine::CoordinatorShard;
use crate::txn::{self, TransactionCoordinatorShard, TransactionMetadata, TransactionState};
use crate::types::{IsolationLevel, Offset, ProducerId, TopicPartition};

/// The order of the writes that share a producer epoch. The epoch is bumped when a transaction is decided (KIP-890), so
/// the first three phases end one transaction, and the last phase belongs to the next transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    /// The coordinator records that the transaction will commit.
    Decision,
    /// The transaction markers are appended to the partitions.
    Markers,
    /// The coordinator records that the transaction has ended.
    Completion,
    /// The producer adds partitions to a transaction and writes to them.
    Records,
}

/// A producer epoch and a phase.
type Stage = (i16, Phase);

/// The facts about a batch that order it relative to the batches of other partitions.
#[derive(Debug, Default)]
pub(super) struct Dependencies {
    /// The transactional producers that the batch concerns, each with the stage that the batch belongs to.
    stages: Vec<(ProducerId, Stage)>,
    /// The consumer offsets that the batch commits.
    commits: Vec<(TopicPartition, Offset)>,
}

impl Dependencies {
    pub(super) fn of_batch(topic: &str, header: &BatchHeader, bytes: &[u8]) -> Result<Self> {
        let mut found = Self::default();
        if let Some((id, epoch)) =
            header.producer_id().zip(header.producer_epoch()).filter(|_| header.is_transactional())
        {
            found.stages.push((id, (epoch.0, if header.is_control() { Phase::Markers } else { Phase::Records })));
        }
        if header.is_control() || !is_internal(topic) {
            return Ok(found);
        }
        let batches = Batches::parse(Bytes::copy_from_slice(bytes), PartitionConfig::new().max_decompressed_bytes)?;
        for record in batches.iter().flat_map(|batch| batch.records()) {
            let (key, value) = (record.key().unwrap_or_default(), record.value());
            if topic == OFFSETS_TOPIC {
                if let Ok(Some(group::Event::OffsetCommit { partition, committed: Some(commit), .. })) =
                    GroupCoordinatorShard::decode(key, value)
                {
                    found.commits.push((partition, commit.value.offset));
                }
            } else if let Ok(Some(txn::Event::Updated { metadata, .. })) =
                TransactionCoordinatorShard::decode(key, value)
            {
                found.add_transaction_state(&metadata);
            }
        }
        Ok(found)
    }

    pub(super) const fn count(&self) -> usize {
        self.stages.len() + self.commits.len()
    }

    fn add_transaction_state(&mut self, metadata: &TransactionMetadata) {
        let (id, epoch) = (metadata.producer_id, metadata.producer_epoch.0);
        let stage = match metadata.state {
            TransactionState::Ongoing => (epoch, Phase::Records),
            TransactionState::Prepared(TransactionResult::Committed) => (epoch, Phase::Decision),
            // The decision to abort does not depend on the transaction's records, which may even be written later. The
            // decision therefore gets the same stage as those records. They have the previous epoch, because the
            // decision bumped it.
            TransactionState::Prepared(TransactionResult::Aborted) => (epoch.saturating_sub(1), Phase::Records),
            TransactionState::Empty | TransactionState::Complete(_) => (epoch, Phase::Completion),
        };
        self.stages.push((id, stage));
        // A producer that has used up its epochs completes its last transaction under a new id.
        let previous_id = metadata.previous_producer_id.filter(|previous| *previous != id);
        self.stages.extend(previous_id.map(|previous| (previous, (i16::MAX, Phase::Completion))));
    }
}

/// A point between two batches, at which the copy of a partition can end.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Boundary {
    pub(super) offset: Offset,
    pub(super) last_stable: Offset,
    /// The base offset of the last segment, and the state of that segment's copy at this point.
    pub(super) segment: (Offset, FileCopy),
}

/// The batches that a backup copied from one partition in its three final passes.
#[derive(Debug, Default)]
pub(super) struct Window {
    /// The batches with dependencies, each with the boundary before it.
    pub(super) batches: Vec<(Boundary, Dependencies)>,
    /// The end of the partition in each pass.
    pub(super) ends: [Boundary; 3],
}

/// The point at which each partition ends in the backup.
pub(super) type Cut = BTreeMap<TopicPartition, Boundary>;

/// Returns the latest cut between the first and the second pass that includes every dependency of its batches, or
/// `None` if there is no such cut.
pub(super) fn find_cut(windows: &BTreeMap<TopicPartition, Window>) -> Option<Cut> {
    // The log does not record the isolation level of consumers, so try the stricter level first. That search fails only
    // if a `read_uncommitted` consumer has committed an offset inside an open transaction.
    search(windows, IsolationLevel::ReadCommitted).or_else(|| search(windows, IsolationLevel::ReadUncommitted))
}

/// Starts at the ends of the second pass, and moves the cut back until no included batch depends on an excluded one.
/// Returns `None` if that would exclude a batch of the first pass.
fn search(windows: &BTreeMap<TopicPartition, Window>, isolation_level: IsolationLevel) -> Option<Cut> {
    let mut cut: Cut = windows.iter().map(|(name, window)| (name.clone(), window.ends[1])).collect();
    loop {
        // For each producer, the earliest stage that has a batch after the cut.
        let mut first_excluded = BTreeMap::new();
        for (window, end) in windows.values().zip(cut.values()) {
            let excluded = window.batches.iter().filter(|(start, _)| start.offset >= end.offset);
            for &(producer, stage) in excluded.flat_map(|(_, batch)| &batch.stages) {
                first_excluded.entry(producer).and_modify(|first| *first = stage.min(*first)).or_insert(stage);
            }
        }
        let skips_stage = |(id, stage): &(ProducerId, Stage)| first_excluded.get(id).is_some_and(|first| first < stage);
        // Whether a committed offset depends on batches after the cut. An offset that is also beyond the end of the
        // source partition does not count, because no cut could reach it.
        let is_ahead = |(partition, offset): &(TopicPartition, Offset)| {
            cut.get(partition).zip(windows.get(partition)).is_some_and(|(end, Window { ends: [.., source], .. })| {
                let is_unstable = end.last_stable < *offset && *offset <= source.last_stable;
                (end.offset < *offset && *offset <= source.offset)
                    || (is_unstable && isolation_level == IsolationLevel::ReadCommitted)
            })
        };
        let mut lowered = Vec::new();
        for ((name, window), end) in windows.iter().zip(cut.values()) {
            let mut included = window.batches.iter().take_while(|(start, _)| start.offset < end.offset);
            match included.find(|(_, batch)| batch.stages.iter().any(skips_stage) || batch.commits.iter().any(is_ahead))
            {
                Some((start, _)) if start.offset < window.ends[0].offset => return None,
                Some((start, _)) => lowered.push((name.clone(), *start)),
                None => {}
            }
        }
        if lowered.is_empty() {
            return Some(cut);
        }
        cut.extend(lowered);
    }
}
