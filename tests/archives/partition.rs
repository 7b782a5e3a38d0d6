//! A `Partition` that is used without a `Log`.

use std::sync::Arc;

use serde_json::Value;
use taffrail::clock::{Clock as _, ManualClock};
use taffrail::record::{EndTxnMarker, TransactionResult, TransactionVersion};
use taffrail::storage::MemoryStorage;
use taffrail::types::{LeaderEpoch, ProducerEpoch, ProducerId, Sequence};
use taffrail::{BatchBuilder, Offset, Partition, PartitionConfig, Record, Result, Retention};

use crate::archive::Archive;
use crate::rows::{ExpectedPartition, array, latin1, number, object};
use crate::subject::Subject;
use crate::tools;

pub(crate) struct LonePartition {
    partition: Option<Partition>,
    disk: MemoryStorage,
    clock: Arc<ManualClock>,
    expected: ExpectedPartition,
    user_metadata: Value,
    leader_epoch: LeaderEpoch,
    open_transactions: Vec<ProducerId>,
    next_sequences: Vec<(ProducerId, Sequence)>,
}

impl LonePartition {
    pub(crate) fn load(archive: &Archive) -> Self {
        let entry = &archive.expected;
        let mut next_sequences = Vec::new();
        for (id, sequence) in object(&entry["next_sequences"]) {
            next_sequences.push((id.parse().unwrap(), Sequence(number(sequence).try_into().unwrap())));
        }
        let open_transactions = array(&entry["open_transactions"]).iter();
        Self {
            partition: None,
            disk: archive.disk(&[("wal", "/wal")]),
            clock: Arc::new(ManualClock::at(archive.opening_time())),
            expected: ExpectedPartition::new("wal".to_owned(), &entry["partition"], false),
            user_metadata: entry["user_metadata"].clone(),
            leader_epoch: LeaderEpoch(number(&entry["leader_epoch"]).try_into().unwrap()),
            open_transactions: open_transactions.map(|id| ProducerId(id.as_i64().unwrap())).collect(),
            next_sequences,
        }
    }

    fn try_open(&mut self) -> Result<()> {
        let config = PartitionConfig::new().segment_bytes(4096).retention(Retention::forever());
        let builder = Partition::builder("/wal").storage(self.disk.shared()).clock(self.clock.clone());
        self.partition = Some(builder.config(config).open()?);
        Ok(())
    }

    fn append(&self, producer: ProducerId, sequence: Sequence) -> Result<Offset> {
        let mut batch = BatchBuilder::new();
        batch.set_producer(producer, ProducerEpoch(0), sequence);
        batch.push(&Record::new("plain").key("new").timestamp(self.clock.wall()))?;
        let info = self.partition.as_ref().unwrap().append(&mut batch)?;
        let offset = info.offsets.start;
        info.wait()?;
        Ok(offset)
    }
}

impl Subject for LonePartition {
    fn disks(&self) -> Vec<MemoryStorage> {
        vec![self.disk.clone()]
    }

    fn run_tools(&self) {
        tools::verify(&self.disk.snapshot(), "/wal", None);
    }

    fn open(&mut self) {
        if let Err(error) = self.try_open() {
            panic!("the partition does not open: {error}");
        }
    }

    fn open_until_killed(&mut self, _disk: usize) {
        let result = self.try_open();
        assert!(self.disk.is_killed(), "the process was not killed: {result:?}");
    }

    fn reboot(&mut self, _disk: usize, seed: u64) {
        self.disk = self.disk.crash(seed);
        self.partition = None;
    }

    fn check(&mut self) {
        let partition = self.partition.as_ref().unwrap();
        assert!(partition.recovery().is_intact(), "recovery problems: {:?}", partition.recovery());
        assert_eq!(latin1(partition.user_metadata().unwrap().as_deref()), self.user_metadata, "user metadata");
        // A partition that may have lost unsynced writes begins a new epoch.
        assert!(partition.leader_epoch() >= self.leader_epoch, "the leader epoch is {}", partition.leader_epoch());
        self.expected.check_uncommitted(&|offset, options| partition.read(offset, options));

        for id in std::mem::take(&mut self.open_transactions) {
            assert!(partition.last_stable_offset() < partition.high_watermark(), "producer {id} has no transaction");
            let marker = EndTxnMarker::new(TransactionResult::Aborted, id, ProducerEpoch(0), 0, self.clock.wall());
            partition.append_marker(&marker, TransactionVersion::V1).unwrap().wait().unwrap();
            self.expected.high_watermark.0 += 1;
        }
        self.expected.check_committed(&|offset, options| partition.read(offset, options));

        // A partition that has forgotten a producer would accept any sequence.
        for &(id, next) in &self.next_sequences {
            assert!(self.append(id, next.plus(1)).is_err(), "producer {id} can skip a sequence");
        }
    }

    fn write_more(&mut self) {
        for index in 0..self.next_sequences.len() {
            let (id, next) = self.next_sequences[index];
            let offset = self.append(id, next).expect("the next sequence should be accepted");
            self.expected.push(offset, self.clock.wall().0, "new", "plain");
            self.next_sequences[index].1 = next.plus(1);
        }
    }

    /// A partition has no metadata log.
    fn write_metadata_snapshot(&mut self) {}

    fn close(&mut self) {
        self.partition.take().unwrap().close().expect("the partition should close");
    }
}
