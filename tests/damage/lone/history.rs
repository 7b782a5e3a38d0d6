//! Uses a partition outside a log, and records what it must contain.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use taffrail::clock::ManualClock;
use taffrail::partition::TruncateMode;
use taffrail::storage::MemoryStorage;
use taffrail::{
    BatchBuilder, CleanupPolicy, Offset, Partition, PartitionConfig, ReadOptions, Record, Result, Retention,
};

use crate::machine::START;
use crate::plan::{one_in, weighted};
use crate::support::damage::reboot;
use crate::trace;

pub(super) const DIRECTORY: &str = "/data/wal-0";

/// The key and the value at each offset.
pub(super) type Records = BTreeMap<u64, (String, Option<String>)>;

#[derive(Clone, Copy, Debug)]
enum Step {
    Append,
    Roll,
    Compact,
    DeleteRecords,
    Truncate,
    CloseAndCopy,
    Kill,
}

pub(super) struct History {
    pub(super) config: PartitionConfig,
    clock: Arc<ManualClock>,
    /// The files of the stopped partition.
    pub(super) storage: MemoryStorage,
    /// Copies that were made earlier, while the partition was closed.
    pub(super) copies: Vec<MemoryStorage>,
    pub(super) records: Records,
    /// Whether the log ends at its start offset, and has stopped without being closed.
    pub(super) has_crashed_while_empty: bool,
}

impl History {
    pub(super) fn generate(rng: &mut Rng) -> Self {
        let config = PartitionConfig::new()
            .cleanup_policy(if rng.bool() { CleanupPolicy::CompactAndDelete } else { CleanupPolicy::Delete })
            .retention(Retention::forever().age(Duration::from_secs(3600)))
            .delete_retention(Duration::ZERO)
            .segment_bytes(rng.u32(400..2000))
            .index_interval_bytes(rng.choice([100, 4096]).unwrap());
        let mut history = Self {
            config,
            clock: Arc::new(ManualClock::at(START)),
            storage: MemoryStorage::new(rng.u64(..)),
            copies: Vec::new(),
            records: Records::new(),
            has_crashed_while_empty: false,
        };
        let steps = [
            (20, Step::Append),
            (4, Step::Roll),
            (4 * u32::from(history.is_compacted()), Step::Compact),
            (1, Step::DeleteRecords),
            (1, Step::Truncate),
            (3, Step::CloseAndCopy),
            (1, Step::Kill),
        ];
        let mut partition = history.open(&history.storage).unwrap();
        for _ in 0..rng.u32(5..50) {
            let step = weighted(rng, &steps);
            partition = history.step(step, partition, rng).unwrap();
            trace(format_args!("{step:?}: {}..{}", partition.log_start_offset(), partition.log_end_offset()));
        }
        assert_eq!(read(&partition).unwrap(), history.records);
        let stop = rng.u8(..4);
        history.has_crashed_while_empty = stop < 2 && partition.log_start_offset() == partition.log_end_offset();
        match stop {
            0 => history.storage = history.storage.kill(),
            1 => history.storage = reboot(&history.storage),
            _ => partition.close().unwrap(),
        }
        history
    }

    pub(super) fn is_compacted(&self) -> bool {
        self.config.get_cleanup_policy().compacts()
    }

    pub(super) fn open(&self, storage: &MemoryStorage) -> Result<Partition> {
        storage.set_time(START);
        let builder = Partition::builder(DIRECTORY).config(self.config.clone());
        builder.storage(storage.shared()).clock(Arc::clone(&self.clock) as _).open()
    }

    fn step(&mut self, step: Step, partition: Partition, rng: &mut Rng) -> Result<Partition> {
        let offset = Offset(rng.u64(partition.log_start_offset().0..=partition.log_end_offset().0));
        match step {
            Step::Append => self.append(&partition, rng)?,
            Step::Roll => partition.roll()?,
            Step::Compact => self.compact(&partition)?,
            Step::DeleteRecords => {
                partition.delete_records(offset)?;
                self.records.retain(|other, _| *other >= offset.0);
            }
            Step::Truncate => {
                partition.truncate_to(offset, TruncateMode::Force)?;
                self.records.retain(|other, _| *other < offset.0);
            }
            Step::CloseAndCopy => {
                partition.close()?;
                self.copies.push(self.storage.snapshot());
                return self.open(&self.storage);
            }
            Step::Kill => {
                self.storage = self.storage.kill();
                return self.open(&self.storage);
            }
        }
        Ok(partition)
    }

    fn append(&mut self, partition: &Partition, rng: &mut Rng) -> Result<()> {
        let mut batch = BatchBuilder::new();
        let start = partition.log_end_offset().0;
        for offset in start..start + rng.u64(1..4) {
            let key = rng.char('a'..='h').to_string();
            let value = if one_in(rng, 5) { None } else { Some(rng.u64(..).to_string()) };
            let record = match &value {
                Some(value) => Record::new(value).key(&key),
                None => Record::tombstone(&key),
            };
            batch.push(&record.timestamp(START))?;
            self.records.insert(offset, (key, value));
        }
        partition.append(&mut batch)?.wait()
    }

    /// Compaction may remove any records, as long as each key keeps its value.
    fn compact(&mut self, partition: &Partition) -> Result<()> {
        self.clock.advance(Duration::from_millis(1));
        partition.roll()?;
        partition.compact_all()?;
        let remaining = read(partition)?;
        assert_eq!(latest_values(&remaining), latest_values(&self.records));
        self.records.retain(|offset, _| remaining.contains_key(offset));
        Ok(())
    }
}

fn latest_values(records: &Records) -> BTreeMap<String, Option<String>> {
    let mut values = BTreeMap::new();
    values.extend(records.values().cloned());
    values.retain(|_, value| value.is_some());
    values
}

pub(super) fn read(partition: &Partition) -> Result<Records> {
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    let mut records = Records::new();
    let mut offset = partition.log_start_offset();
    loop {
        let fetched = partition.try_read(offset, ReadOptions::new())?;
        for record in &fetched {
            records.insert(record.offset().0, (text(record.key().unwrap()), record.value().map(text)));
        }
        if fetched.next_offset() == offset {
            return Ok(records);
        }
        offset = fetched.next_offset();
    }
}
