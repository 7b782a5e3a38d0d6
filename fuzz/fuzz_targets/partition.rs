//! Runs a fuzzer-chosen sequence of operations on a partition, and compares it with an in-memory list of batches.

#![no_main]

use std::sync::Arc;
use std::time::Duration;

use libfuzzer_sys::fuzz_target;
use taffrail::clock::ManualClock;
use taffrail::config::{Durability, Retention};
use taffrail::partition::{ReadLimit, TruncateMode};
use taffrail::storage::{Fault, MemoryStorage};
use taffrail::types::IsolationLevel;
use taffrail::{BatchBuilder, ErrorKind, Offset, Partition, PartitionConfig, ReadOptions, Record, Result, Timestamp};

/// The base offset and record values of a batch.
type ModelBatch = (u64, Vec<Vec<u8>>);

struct Model {
    storage: MemoryStorage,
    clock: Arc<ManualClock>,
    partition: Partition,
    log: Vec<ModelBatch>,
    log_start_offset: u64,
    durable_offset: u64,
    record_count: u64,
}

fn open(storage: &MemoryStorage, clock: &Arc<ManualClock>) -> Result<Partition> {
    let config = PartitionConfig::new()
        .durability(Durability::Sync)
        .segment_bytes(1_200)
        .index_interval_bytes(150)
        .index_idle_timeout(Duration::from_millis(300))
        .retention(Retention::forever().bytes(4_000));
    let clock: Arc<ManualClock> = Arc::clone(clock);
    Partition::builder("wal-0").config(config).storage(storage.shared()).clock(clock).open()
}

fn batch_end_offset((base, values): &ModelBatch) -> u64 {
    base + values.len() as u64
}

impl Model {
    fn log_end_offset(&self) -> u64 {
        self.log.last().map_or(self.log_start_offset, batch_end_offset).max(self.log_start_offset)
    }

    fn append(&mut self, records: u8, bytes: u8) {
        let mut builder = BatchBuilder::new();
        let mut values = Vec::new();
        for _ in 0..=records % 4 {
            self.record_count += 1;
            let mut value = self.record_count.to_string().into_bytes();
            value.resize(value.len().max(bytes.into()), b'v');
            builder.push(&Record::new(&value).timestamp(Timestamp(1))).expect("the record fits in a batch");
            values.push(value);
        }
        match self.partition.append(&mut builder).map(|appended| appended.offsets.start.0) {
            Ok(base) => {
                assert_eq!(base, self.log_end_offset());
                self.log.push((base, values));
            }
            Err(error) => {
                // If the rollback also failed, the batch may or may not be in the log.
                if error.kind() == ErrorKind::Poisoned {
                    self.log.push((self.log_end_offset(), values));
                }
                self.recover();
            }
        }
    }

    /// Clears the injected faults and reopens the partition.
    fn recover(&mut self) {
        self.storage.clear_faults();
        if self.partition.reopen().is_err() {
            panic!("reopen failed without an injected fault");
        }
        self.check_recovered_log();
    }

    /// Checks that the log is a prefix of the model that includes every durable record, then updates the model to
    /// match.
    fn check_recovered_log(&mut self) {
        let end = self.partition.log_end_offset().0;
        assert!(
            self.durable_offset <= end && end <= self.log_end_offset(),
            "unexpected log end offset {end}; durable offset is {}",
            self.durable_offset
        );
        self.log.retain(|batch| batch.0 < end);
        assert_eq!(self.log_end_offset(), end, "the log ends in the middle of a batch");
        let start = self.partition.log_start_offset().0;
        assert!(start <= self.log_start_offset.max(end));
        self.log_start_offset = start;
        self.log.retain(|batch| batch_end_offset(batch) > start);
        self.durable_offset = end;
    }

    fn restart(&mut self, storage: MemoryStorage) {
        self.storage = storage;
        self.partition = open(&self.storage, &self.clock).expect("opening after a crash failed");
        self.check_recovered_log();
    }

    fn read(&mut self, from: u8, max_bytes: u8) {
        let from = self.log_start_offset + u64::from(from) % (self.log_end_offset() - self.log_start_offset + 1);
        let options = ReadOptions::new()
            .isolation_level(IsolationLevel::ReadUncommitted)
            .up_to(ReadLimit::LogEnd)
            .max_bytes(usize::from(max_bytes) * 8);
        let fetched = match self.partition.try_read(Offset(from), options) {
            Ok(fetched) => fetched,
            Err(_) => return self.recover(),
        };
        let actual: Vec<_> =
            fetched.records().map(|r| (r.offset().0, r.value().expect("every record has a value").to_vec())).collect();
        let records = self.log.iter().flat_map(|(base, values)| (*base..).zip(values.iter().cloned()));
        let expected: Vec<_> = records.filter(|(offset, _)| *offset >= from).take(actual.len()).collect();
        assert_eq!(actual, expected);
        assert_eq!(actual.is_empty(), from == self.log_end_offset());
    }

    /// Runs one operation. `a` and `b` are arbitrary bytes from which the operation derives its arguments.
    fn run(&mut self, operation: u8, a: u8, b: u8) {
        let result = match operation % 12 {
            0..=2 => return self.append(a, b),
            3 => return self.read(a, b),
            4 => self.partition.sync(),
            5 => self.partition.roll(),
            6 => {
                let target = self.log_end_offset().saturating_sub(u64::from(a) % 8).max(self.log_start_offset);
                let expected_end = self
                    .log
                    .iter()
                    .find(|batch| batch_end_offset(batch) > target)
                    .map_or(self.log_end_offset(), |batch| batch.0);
                self.partition.truncate_as_follower(Offset(target), TruncateMode::Force).map(|end| {
                    assert_eq!(end.0, expected_end);
                    self.log.retain(|batch| batch.0 < expected_end);
                    self.log_start_offset = self.log_start_offset.min(expected_end);
                    self.durable_offset = self.durable_offset.min(expected_end);
                })
            }
            7 => {
                let target = (self.log_start_offset + u64::from(a) % 8).min(self.partition.high_watermark().0);
                self.partition.delete_records(Offset(target)).map(|start| {
                    self.log_start_offset = start.0;
                    self.log.retain(|batch| batch_end_offset(batch) > start.0);
                })
            }
            8 => {
                self.clock.advance(Duration::from_millis(a.into()));
                self.partition.maintain().map(|_| {
                    self.log_start_offset = self.partition.log_start_offset().0;
                    self.log.retain(|batch| batch_end_offset(batch) > self.log_start_offset);
                })
            }
            9 => {
                let storage = self.storage.kill();
                return self.restart(storage);
            }
            10 => {
                let storage = self.storage.crash(a.into());
                return self.restart(storage);
            }
            _ => {
                let fault = [Fault::Io, Fault::NoSpace, Fault::SyncFailure, Fault::ShortWrite(b.into())];
                return self
                    .storage
                    .fail_at(self.storage.operation_count() + u64::from(a % 16), fault[usize::from(b % 4)]);
            }
        };
        match result {
            Ok(()) => self.durable_offset = self.durable_offset.max(self.partition.high_watermark().0),
            // The operation may have partly completed, so a failed truncation (operation 6) can still have removed
            // durable records.
            Err(_) => {
                if operation % 12 == 6 {
                    self.durable_offset = 0;
                }
                self.recover();
            }
        }
    }
}

fuzz_target!(|data: &[u8]| {
    let storage = MemoryStorage::new(1);
    let clock = Arc::new(ManualClock::at(Timestamp(1_000_000)));
    let partition = open(&storage, &clock).expect("opening an empty partition failed");
    let mut model =
        Model { storage, clock, partition, log: Vec::new(), log_start_offset: 0, durable_offset: 0, record_count: 0 };
    for operation in data.chunks_exact(3).take(300) {
        model.run(operation[0], operation[1], operation[2]);
    }
});
