//! Sweeps of an unmanaged partition. A *sweep* times the same operations at several sizes. These sweeps use
//! `Durability::Os`, so that no fsync hides the cost of an append or a roll.

use std::path::Path;
use std::sync::Arc;

use anyhow::Result;
use taffrail::clock::ManualClock;
use taffrail::config::{CleanupPolicy, Durability, HighWatermarkMode};
use taffrail::partition::TruncateMode;
use taffrail::record::{EndTxnMarker, TransactionResult, TransactionVersion};
use taffrail::types::{LeaderEpoch, ProducerEpoch, ProducerId, Sequence};
use taffrail::{BatchBuilder, Offset, Partition, PartitionConfig, ReadOptions, Record, Timestamp};

use super::{Costs, median, medians, time};
use crate::page_cache::evict;

const START: Timestamp = Timestamp(1_700_000_000_000);
const ONE_BATCH: ReadOptions = ReadOptions::new().max_bytes(1);

/// A partition whose records have increasing timestamps.
struct Fixture<'a> {
    directory: &'a Path,
    config: PartitionConfig,
    clock: Arc<ManualClock>,
    partition: Partition,
    /// The next sequence number of the transactional producer.
    sequence: Sequence,
}

impl<'a> Fixture<'a> {
    fn new(directory: &'a Path, config: PartitionConfig) -> Result<Self> {
        let clock = Arc::new(ManualClock::at(Timestamp(START.0 + 3_600_000)));
        let config = config.durability(Durability::Os);
        let partition =
            Partition::builder(directory.join("events-0")).config(config.clone()).clock(clock.clone()).open()?;
        Ok(Self { directory, config, clock, partition, sequence: Sequence(0) })
    }

    /// Closes and opens the partition, and returns the duration of the open in seconds. If `is_cold` is set, first
    /// removes the files from the page cache.
    fn reopen(&mut self, is_cold: bool) -> Result<f64> {
        // A closed partition keeps its files mapped until it is dropped, so replace it with an empty one.
        let placeholder = Partition::open(self.directory.join("placeholder-0"), PartitionConfig::new())?;
        std::mem::replace(&mut self.partition, placeholder).close()?;
        if is_cold {
            evict(self.directory)?;
        }
        let builder = Partition::builder(self.directory.join("events-0")).config(self.config.clone());
        let (seconds, partition) = time(|| builder.clock(self.clock.clone()).open())?;
        self.partition = partition;
        Ok(seconds)
    }

    fn batch(&self) -> taffrail::Result<BatchBuilder> {
        let mut batch = BatchBuilder::new();
        let end = self.partition.log_end_offset();
        batch.push(&Record::new(&[0; 64]).key(&end.0.to_be_bytes()).timestamp(timestamp_of(end)))?;
        Ok(batch)
    }

    fn append(&self) -> taffrail::Result<()> {
        self.partition.append(&mut self.batch()?).map(drop)
    }

    /// Appends a record and a marker, and returns the record's offset.
    fn transaction(&mut self, result: TransactionResult) -> taffrail::Result<Offset> {
        let mut batch = self.batch()?;
        let offset = self.partition.log_end_offset();
        let producer_id = ProducerId(1);
        let producer_epoch = ProducerEpoch(0);
        batch.set_producer(producer_id, producer_epoch, self.sequence);
        batch.set_transactional(true);
        self.sequence.0 += 1;
        self.partition.append(&mut batch).map(drop)?;
        let timestamp = timestamp_of(offset);
        let marker = EndTxnMarker::new(result, producer_id, producer_epoch, 0, timestamp);
        self.partition.append_marker(&marker, TransactionVersion::V1).map(|_| offset)
    }

    fn fetch(&self, offset: Offset) -> taffrail::Result<()> {
        self.partition.read(offset, ONE_BATCH).map(|fetched| assert!(!fetched.is_empty()))
    }

    fn find_timestamp(&self, offset: Offset) -> taffrail::Result<()> {
        let found = self.partition.offset_for_timestamp(timestamp_of(offset))?;
        assert_eq!(found.map(|found| found.offset), Some(offset));
        Ok(())
    }
}

fn timestamp_of(offset: Offset) -> Timestamp {
    Timestamp(START.0 + offset.0.cast_signed())
}

/// Measures a partition with `count` segments. Each holds one committed transaction, and so has a producer snapshot
/// too.
pub(crate) fn segments(directory: &Path, count: u32) -> Result<Costs> {
    let mut log = Fixture::new(directory, PartitionConfig::new())?;
    let mut newest = Offset::ZERO;
    for _ in 0..count {
        newest = log.transaction(TransactionResult::Committed)?;
        log.partition.roll()?;
    }
    let open_cold = log.reopen(/* is_cold */ true)?;
    let first_fetch = time(|| log.fetch(Offset::ZERO))?.0;
    let first_lookup = time(|| log.find_timestamp(newest))?.0;
    let [open] = medians(3, || Ok([log.reopen(/* is_cold */ false)?]))?;
    let mut costs = vec![
        ("open, per segment", open / f64::from(count)),
        ("open, per segment (cold)", open_cold / f64::from(count)),
        ("fetch the oldest batch", median(|| log.fetch(Offset::ZERO))?),
        ("first fetch after open (cold)", first_fetch),
        ("timestamp lookup", median(|| log.find_timestamp(newest))?),
        ("first timestamp lookup after open (cold)", first_lookup),
        ("append", median(|| log.append())?),
        ("statistics", median(|| Ok(log.partition.stats()))?),
        ("retention check", median(|| log.partition.maintain())?),
    ];
    let [roll, checkpoint, delete, truncate] = medians(21, || {
        log.append()?;
        let roll = time(|| log.partition.roll())?.0;
        log.clock.advance(log.config.get_checkpoint_interval());
        let checkpoint = time(|| log.partition.maintain())?.0;
        let start = log.partition.log_start_offset();
        let (delete, deleted) = time(|| log.partition.delete_segments_while(|segment| segment.base_offset <= start))?;
        assert_eq!(deleted.len(), 1);
        let end = log.partition.log_end_offset();
        log.append()?;
        Ok([roll, checkpoint, delete, time(|| log.partition.truncate_to(end, TruncateMode::Force))?.0])
    })?;
    costs.extend([("roll", roll), ("checkpoint", checkpoint), ("delete a segment", delete), ("truncate", truncate)]);
    Ok(costs)
}

/// Measures the compaction of `count` segments. All keys are distinct and the segments are too large to merge, so
/// compaction replaces each segment separately.
pub(crate) fn compacted_segments(directory: &Path, count: u32) -> Result<Costs> {
    let log =
        Fixture::new(directory, PartitionConfig::new().cleanup_policy(CleanupPolicy::Compact).segment_bytes(200))?;
    for _ in 0..count {
        log.append()?;
    }
    log.partition.roll()?;
    log.partition.sync()?;
    let compaction = time(|| log.partition.compact_all())?.0;
    let check = median(|| log.partition.compact(1))?;
    Ok(vec![("compaction, per segment", compaction / f64::from(count)), ("check for dirty segments", check)])
}

/// Measures one segment with `count` batches, each of which has an index entry.
pub(crate) fn index_entries(directory: &Path, count: u32) -> Result<Costs> {
    let mut log = Fixture::new(directory, PartitionConfig::new().index_interval_bytes(4))?;
    for _ in 0..count {
        log.append()?;
    }
    let mut random = fastrand::Rng::with_seed(1);
    let mut any_offset = || Offset(random.u64(..u64::from(count)));
    // Mapping a page on its first use costs more than a fetch, so read everything once.
    let read_all = |log: &Fixture<'_>| assert!(log.partition.range(..).count() >= count as usize);
    read_all(&log);
    let mut costs =
        vec![("append", median(|| log.append())?), ("fetch, active segment", median(|| log.fetch(any_offset()))?)];
    costs.push(("open", medians(3, || Ok([log.reopen(/* is_cold */ false)?]))?[0]));
    log.partition.roll()?;
    let [first_fetch] = medians(3, || {
        log.reopen(/* is_cold */ true)?;
        Ok([time(|| log.fetch(any_offset()))?.0])
    })?;
    read_all(&log);
    costs.extend([
        ("fetch, sealed segment", median(|| log.fetch(any_offset()))?),
        ("first fetch after open (cold)", first_fetch),
        ("timestamp lookup", median(|| log.find_timestamp(any_offset()))?),
    ]);
    Ok(costs)
}

/// Measures a partition to which `count` idempotent producers have each appended one batch.
pub(crate) fn producer_ids(directory: &Path, count: u32) -> Result<Costs> {
    let mut log = Fixture::new(directory, PartitionConfig::new())?;
    let mut next_id = 0;
    let mut append = |log: &Fixture<'_>| {
        let mut batch = log.batch()?;
        batch.set_producer(ProducerId(next_id), ProducerEpoch(0), Sequence(0));
        next_id += 1;
        log.partition.append(&mut batch).map(drop)
    };
    for _ in 0..count {
        append(&log)?;
    }
    let [roll, open, open_cold] = medians(3, || {
        append(&log)?;
        Ok([time(|| log.partition.roll())?.0, log.reopen(/* is_cold */ false)?, log.reopen(/* is_cold */ true)?])
    })?;
    Ok(vec![
        ("append", median(|| append(&log))?),
        ("retention check", median(|| log.partition.maintain())?),
        ("roll, per producer", roll / f64::from(count)),
        ("open, per producer", open / f64::from(count)),
        ("open, per producer (cold)", open_cold / f64::from(count)),
    ])
}

/// Measures a partition with `count` aborted transactions, all in the active segment.
pub(crate) fn aborted_transactions(directory: &Path, count: u32) -> Result<Costs> {
    let mut log = Fixture::new(directory, PartitionConfig::new())?;
    for _ in 0..count {
        log.transaction(TransactionResult::Aborted)?;
    }
    let [open, open_cold] = medians(3, || Ok([log.reopen(/* is_cold */ false)?, log.reopen(/* is_cold */ true)?]))?;
    let fetch = median(|| log.fetch(Offset(count.into())))?;
    let [abort, fetch_newest] = medians(101, || {
        let (abort, offset) = time(|| log.transaction(TransactionResult::Aborted))?;
        Ok([abort, time(|| log.fetch(offset))?.0])
    })?;
    Ok(vec![
        ("abort", abort),
        ("fetch from the middle", fetch),
        ("fetch after an abort", fetch_newest),
        ("open, per transaction", open / f64::from(count)),
        ("open, per transaction (cold)", open_cold / f64::from(count)),
    ])
}

/// Measures a partition with `count` transactions that are complete but above the high watermark, as on a leader whose
/// followers lag.
pub(crate) fn unreplicated_transactions(directory: &Path, count: u32) -> Result<Costs> {
    let mut log = Fixture::new(directory, PartitionConfig::new().high_watermark_mode(HighWatermarkMode::Manual))?;
    for _ in 0..count {
        log.transaction(TransactionResult::Committed)?;
    }
    let [commit, advance] = medians(101, || {
        let commit = time(|| log.transaction(TransactionResult::Committed))?.0;
        Ok([commit, time(|| log.partition.advance_high_watermark(Offset(log.partition.high_watermark().0 + 2)))?.0])
    })?;
    Ok(vec![("commit", commit), ("advance the high watermark", advance)])
}

/// Measures a follower that has one batch from each of `count` leader epochs.
pub(crate) fn leader_epochs(directory: &Path, count: u32) -> Result<Costs> {
    let log = Fixture::new(directory, PartitionConfig::new())?;
    let append = |epoch: u32| {
        let mut batch = log.batch()?;
        let epoch = LeaderEpoch(epoch.cast_signed());
        batch.set_base_offset(log.partition.log_end_offset());
        batch.set_leader_epoch(epoch);
        log.partition.append_as_follower(batch.encode()?, epoch).map(drop)
    };
    (1..=count).try_for_each(append)?;
    Ok(vec![("append as a follower", median(|| append(count))?), ("fetch", median(|| log.fetch(Offset::ZERO))?)])
}
