//! A partition without a log that lacks descriptors. No background job helps it to recover.

use std::collections::BTreeMap;
use std::sync::Arc;

use taffrail::partition::TruncateMode;
use taffrail::storage::{Fault, MemoryStorage, OperationKind, Storage};
use taffrail::testkit::PartitionTestExt as _;
use taffrail::types::LeaderEpoch;
use taffrail::{ErrorKind, Offset, Partition, Result};

use super::{Call, Shortage, Subject, assert_transient, try_shortages};
use crate::support::wal;

struct Wal {
    partition: Partition,
    shortage: Arc<Shortage>,
    storage: Arc<dyn Storage>,
    memory: MemoryStorage,
    batches: u64,
    epoch: LeaderEpoch,
    acknowledged: BTreeMap<u64, String>,
}

fn open(storage: &Arc<dyn Storage>) -> Result<Partition> {
    Partition::builder(wal::DIRECTORY).config(wal::config()).storage(Arc::clone(storage)).open()
}

impl Wal {
    fn new() -> Self {
        let memory = MemoryStorage::new(1);
        let shortage = Arc::new(Shortage::new());
        let storage = shortage.limit_descriptors(memory.shared());
        let partition = open(&storage).unwrap();
        Self { partition, shortage, storage, memory, batches: 0, epoch: LeaderEpoch(0), acknowledged: BTreeMap::new() }
    }

    /// Appends three batches of two records, which take more than a segment.
    fn append(&mut self) -> Result<()> {
        for _ in 0..3 {
            self.batches += 1;
            let value = format!("{:0300}", self.batches);
            let appended = self.partition.append(&mut wal::batch(2, &value))?;
            let offsets = appended.offsets.start.0..appended.offsets.end.0;
            appended.wait()?;
            self.acknowledged.extend(offsets.map(|offset| (offset, value.clone())));
        }
        Ok(())
    }

    fn truncate(&mut self, records: u64) -> Result<()> {
        self.append()?;
        let end = self.partition.log_end_offset().0 - records;
        self.acknowledged.retain(|offset, _| *offset < end);
        self.partition.truncate_to(Offset(end), TruncateMode::Force)?;
        Ok(())
    }

    fn reset(&mut self) -> Result<()> {
        self.acknowledged.clear();
        self.partition.reset_to(Offset(self.partition.log_end_offset().0 + 10))?;
        self.append()
    }

    fn delete_records(&mut self) -> Result<()> {
        self.append()?;
        self.acknowledged.clear();
        self.partition.delete_records(self.partition.high_watermark())?;
        Ok(())
    }

    /// Skips some epochs, because a failed call may have taken effect, and reopening starts an epoch too.
    fn begin_epoch(&mut self) -> Result<()> {
        self.epoch.0 += 10;
        self.partition.begin_leader_epoch(self.epoch)
    }

    fn restart(&mut self) -> Result<()> {
        if let Err(error) = self.partition.clone().close() {
            assert_transient(&error);
        }
        self.partition = open(&self.storage)?;
        self.append()
    }

    fn check(&self, partition: &Partition) {
        let found: BTreeMap<_, _> = wal::read_all(partition).unwrap().into_iter().collect();
        for (offset, value) in &self.acknowledged {
            assert!(found.get(offset) == Some(value), "offset {offset} is lost");
        }
        let report = partition.recovery();
        assert!(report.lost_offsets.is_none() && report.corrupt_ranges.is_empty(), "{report:?}");
    }
}

impl Subject for Wal {
    fn begin_shortage(&self, first: u64, length: u64) {
        self.shortage.begin(first, length);
    }

    fn end_shortage(&self) -> bool {
        self.shortage.end()
    }

    fn wait(&mut self, _attempt: u32) -> bool {
        false
    }

    fn check_durability(&self, seed: u64) {
        self.check(&open(&self.memory.snapshot().crash(seed).shared()).unwrap());
    }

    fn check_recovered(&mut self) {
        assert!(self.partition.poison_cause().is_none(), "the partition is poisoned");
        self.check(&self.partition);
    }
}

#[test]
fn partition_outlasts_any_shortage_of_descriptors() {
    let calls: [Call<Wal>; 10] = [
        ("append", Wal::append),
        ("truncate", |wal| wal.truncate(4)),
        ("truncate inside a batch", |wal| wal.truncate(3)),
        ("reset", Wal::reset),
        ("delete records", Wal::delete_records),
        ("restart", Wal::restart),
        ("begin an epoch", Wal::begin_epoch),
        ("roll", |wal| {
            wal.append()?;
            wal.partition.roll()?;
            wal.partition.preallocate(1_000)
        }),
        ("maintain", |wal| {
            wal.append()?;
            wal.partition.set_user_metadata(&wal.batches.to_be_bytes())?;
            wal.partition.maintain_at(wal::far_future()).map(drop)
        }),
        ("reopen", |wal| {
            wal.partition.reopen()?;
            wal.append()
        }),
    ];
    try_shortages(&calls, /* stride */ 1, Wal::new);
}

#[test]
fn failed_sync_stays_poisoned_after_a_shortage() {
    let mut wal = Wal::new();
    wal::append_unsynced(&wal.partition, 1, "value");
    wal.shortage.begin(0, u64::MAX);
    assert_transient(&wal.partition.sync().unwrap_err());
    wal.shortage.end();

    wal.memory.fail_when(|operation| (operation.kind == OperationKind::Sync).then_some(Fault::SyncFailure));
    assert_eq!(wal.partition.sync().unwrap_err().kind(), ErrorKind::Poisoned);
    wal.memory.clear_faults();
    assert_eq!(wal.append().unwrap_err().kind(), ErrorKind::Poisoned);
}
