//! The history of a `Partition` that is used without a `Log`.

use std::collections::BTreeMap;

use taffrail::record::{EndTxnMarker, TransactionResult, TransactionVersion};
use taffrail::types::{LeaderEpoch, ProducerEpoch, ProducerId, Sequence};
use taffrail::{Offset, Partition, PartitionConfig, Retention};

use crate::contents::{Expected, LonePartitionContents, PartitionContents};
use crate::files::Files;
use crate::standalone::{Machine, START};
use crate::workload::ledger::{Ledger, Sample, Visibility};
use crate::{Archive, Result};

const USER_METADATA: &str = "term=6";
const LAST_EPOCH: i32 = 6;
const BATCH_RECORDS: u16 = 4;
const IDEMPOTENT: i64 = 7;
const TRANSACTIONAL: i64 = 8;
const UNFINISHED: i64 = 9;

pub(super) fn lone_partition() -> Result<Vec<Archive>> {
    let machine = Machine::new();
    let mut writer = Writer::default();
    for epoch in 1..LAST_EPOCH {
        let partition = open(&machine)?;
        writer.write_epoch(&partition, epoch)?;
        partition.close()?;
    }

    let partition = open(&machine)?;
    writer.write_epoch(&partition, LAST_EPOCH)?;
    writer.append(&partition, Some(UNFINISHED), Visibility::Hidden)?;
    writer.append(&partition, None, Visibility::Visible)?;
    let start = partition.delete_records(Offset(6))?;
    writer.ledger.delete_before(start);
    partition.set_user_metadata(USER_METADATA.as_bytes())?;
    partition.sync()?;

    let mut contents = read(&partition)?;
    writer.ledger.confirm(&mut contents, "the partition");
    let killed = writer.archive("partition-killed", machine.files(), contents.clone())?;
    partition.close()?;
    let closed = writer.archive("partition-closed", machine.files(), contents)?;
    Ok(vec![killed, closed])
}

#[derive(Default)]
struct Writer {
    ledger: Ledger,
    sample_count: u16,
    next_sequences: BTreeMap<i64, i32>,
}

impl Writer {
    fn write_epoch(&mut self, partition: &Partition, epoch: i32) -> Result {
        partition.begin_leader_epoch(LeaderEpoch(epoch))?;
        self.append(partition, None, Visibility::Visible)?;
        self.append(partition, Some(IDEMPOTENT), Visibility::Visible)?;
        self.append(partition, Some(TRANSACTIONAL), Visibility::Visible)?;
        end_transaction(partition, TRANSACTIONAL, TransactionResult::Committed)?;
        self.append(partition, Some(TRANSACTIONAL), Visibility::Hidden)?;
        end_transaction(partition, TRANSACTIONAL, TransactionResult::Aborted)
    }

    fn append(&mut self, partition: &Partition, producer: Option<i64>, visibility: Visibility) -> Result {
        let samples: Vec<_> = (0..BATCH_RECORDS).map(|index| Sample::new(self.sample_count + index)).collect();
        self.sample_count += BATCH_RECORDS;
        let mut batch = partition.batch_builder();
        if let Some(id) = producer {
            let sequence = self.next_sequences.entry(id).or_default();
            batch.set_producer(ProducerId(id), ProducerEpoch(0), Sequence(*sequence));
            batch.set_transactional(id != IDEMPOTENT);
            *sequence += i32::from(BATCH_RECORDS);
        }
        for sample in &samples {
            batch.push(&sample.record())?;
        }
        let appended = partition.append(&mut batch)?;
        let first = appended.offsets.start;
        appended.wait()?;
        for (index, sample) in (0..).zip(&samples) {
            self.ledger.add(first.plus(index), sample.timestamp, sample, visibility);
        }
        Ok(())
    }

    /// Checks that a copy of `files` has the given contents, and knows the sequence of each producer.
    fn archive(&self, name: &'static str, files: Files, contents: PartitionContents) -> Result<Archive> {
        let copy = open(&Machine::with_copy(&files)?)?;
        assert!(copy.recovery().is_intact(), "{:?}", copy.recovery());
        // After a crash and a reboot, recovery begins another epoch.
        assert_eq!(copy.leader_epoch(), copy.recovery().new_leader_epoch.unwrap_or(LeaderEpoch(LAST_EPOCH)));
        assert_eq!(copy.user_metadata()?.as_deref(), Some(USER_METADATA.as_bytes()));
        end_transaction(&copy, UNFINISHED, TransactionResult::Aborted)?;
        contents.check(&read(&copy)?, name);
        let mut continued = Self { next_sequences: self.next_sequences.clone(), ..Self::default() };
        for &id in self.next_sequences.keys() {
            continued.append(&copy, Some(id), Visibility::Visible)?;
        }

        let expected = Expected::Partition(LonePartitionContents {
            partition: contents,
            user_metadata: USER_METADATA,
            leader_epoch: LAST_EPOCH,
            intact: true,
            open_transactions: vec![UNFINISHED],
            next_sequences: self.next_sequences.clone(),
        });
        Ok(Archive { name, directories: [("wal".into(), files)].into(), expected })
    }
}

fn open(machine: &Machine) -> Result<Partition> {
    let config = PartitionConfig::new().segment_bytes(4096).segment_index_bytes(4096).retention(Retention::forever());
    let builder = Partition::builder("/log").storage(machine.storage.shared()).clock(machine.clock.clone());
    Ok(builder.config(config).open()?)
}

fn read(partition: &Partition) -> Result<PartitionContents> {
    PartitionContents::read(partition.log_start_offset(), |offset, options| Ok(partition.read(offset, options)?))
}

fn end_transaction(partition: &Partition, producer: i64, result: TransactionResult) -> Result {
    let marker = EndTxnMarker::new(result, ProducerId(producer), ProducerEpoch(0), 0, START);
    Ok(partition.append_marker(&marker, TransactionVersion::V1)?.wait()?)
}
