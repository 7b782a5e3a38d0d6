//! The adapter for taffrail. A workload with one log uses an unmanaged `Partition`. A workload with several logs uses a
//! `Producer`, and a topic with one partition per log.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use taffrail::config::Durability;
use taffrail::storage::{FileStorage, ReadMode};
use taffrail::{BatchBuilder, Log, Offset, Partition, PartitionConfig, Producer, ReadOptions, Record, TopicConfig};

use super::Store;
use crate::measure::{self, Sample, Tally};
use crate::rows::{Operation, Row};

const TOPIC: &str = "events";
/// The default size limit of the journal.
const JOURNAL_BYTES: usize = 128 << 20;

pub fn measure(directory: &Path, row: &Row) -> Result<Sample> {
    if row.logs > 1 {
        measure::measure::<TopicStore>(directory, row)
    } else {
        measure::measure::<PartitionStore<false>>(directory, row)
    }
}

/// Runs `row`, but reads oldest first with `Partition::range`, for comparison with the reverse read.
pub fn measure_forwards(directory: &Path, row: &Row) -> Result<Sample> {
    measure::measure::<PartitionStore<true>>(directory, &Row { operation: Operation::Iterate, ..*row })
}

/// Iterates with `Partition::range` if `USES_RANGE` is set, and otherwise with `Partition::read`.
struct PartitionStore<const USES_RANGE: bool> {
    partition: Partition,
    batch: BatchBuilder,
}

impl<const USES_RANGE: bool> Store for PartitionStore<USES_RANGE> {
    fn open(directory: &Path, row: &Row) -> Result<Self> {
        let config = PartitionConfig::new();
        let config = if row.is_durable() { config } else { config.durability(Durability::Os) };
        let read_mode = if row.maps_reads { ReadMode::Mapped } else { ReadMode::default() };
        let storage = Arc::new(FileStorage::new().mapped_writes(row.maps_writes).read_mode(read_mode));
        let partition = Partition::builder(directory).config(config).storage(storage).open()?;
        if row.preallocates {
            // This is not timed, like raft-engine's `prefill_for_recycle`. However, raft-engine fills each file only
            // once, whereas taffrail would have to fill every segment. This is therefore the rate of a burst.
            partition.preallocate(row.payload_bytes() as u64 * 11 / 10 + (1 << 20))?;
        }
        Ok(Self { partition, batch: BatchBuilder::new() })
    }

    fn share(&self, _thread: usize) -> Result<Self> {
        Ok(Self { partition: self.partition.clone(), batch: BatchBuilder::new() })
    }

    fn append(&mut self, records: &mut [Vec<u8>]) -> Result<()> {
        for record in &*records {
            self.batch.push(&Record::new(record))?;
        }
        Ok(self.partition.append(&mut self.batch)?.wait()?)
    }

    fn iterate(&self, tally: &mut Tally) -> Result<()> {
        if USES_RANGE {
            for record in self.partition.range(..) {
                tally.add(record?.value().unwrap_or_default());
            }
            return Ok(());
        }
        let mut offset = Offset::ZERO;
        while offset < self.partition.log_end_offset() {
            let fetched = self.partition.read(offset, ReadOptions::new())?;
            for record in &fetched {
                tally.add(record.value().unwrap_or_default());
            }
            offset = fetched.next_offset();
        }
        Ok(())
    }

    fn reverse(&self, tally: &mut Tally) -> Result<()> {
        for record in self.partition.range(..).rev() {
            tally.add(record?.value().unwrap_or_default());
        }
        Ok(())
    }

    fn get(&self, number: usize, tally: &mut Tally) -> Result<()> {
        let record = self.partition.get(Offset(number as u64))?.context("missing record")?;
        tally.add(record.value().unwrap_or_default());
        Ok(())
    }
}

/// One partition per log. The log, the topic and the producer have their default settings.
struct TopicStore {
    producer: Producer,
    partitions: usize,
    _log: Log,
}

impl Store for TopicStore {
    fn open(directory: &Path, row: &Row) -> Result<Self> {
        let log = Log::open(directory)?;
        log.create_topic(TOPIC, TopicConfig::new().partitions(row.logs.try_into()?))?;
        let mut store = Self { producer: log.producer().open()?, partitions: row.logs, _log: log };
        if !row.is_first_fill {
            // Reach the state of long use, in which the journal overwrites its files while a checkpoint runs.
            let mut records = vec![vec![1; row.record_bytes]; row.batch_records];
            for _ in 0..JOURNAL_BYTES / (row.record_bytes * row.batch_records) {
                store.append(&mut records)?;
            }
        }
        Ok(store)
    }

    fn append(&mut self, records: &mut [Vec<u8>]) -> Result<()> {
        for (records, partition) in records.chunks(records.len() / self.partitions).zip(0..) {
            for record in records {
                let _delivery = self.producer.send(TOPIC, Record::new(record).partition(partition))?;
            }
        }
        Ok(self.producer.flush()?)
    }
}
