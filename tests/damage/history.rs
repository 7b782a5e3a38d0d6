//! The work of the clients. Several writers have records in flight at the same time.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use fastrand::Rng;
use taffrail::admin::OffsetResetTarget;
use taffrail::producer::{Delivery, TransactionalProducer};
use taffrail::{
    Acks, CleanupPolicy, Compression, Log, Offset, Producer, Record, Result, Retention, Timestamp, TopicConfig,
    TopicPartition,
};

use crate::machine::{Machine, START};
use crate::model::{Guarantee, Model, Outcome, RecordId, Sent, Variable};
use crate::plan::{InternalTopics, Topic, Workload, one_in, weighted};
use crate::values::Destination;
use crate::{trace, voter};

pub(crate) const TRANSACTIONAL_ID: &str = "writer";
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(5);
const CODEC: Compression = if cfg!(feature = "zstd") { Compression::Zstd } else { Compression::None };

#[derive(Clone, Copy, Debug)]
enum Step {
    Send,
    SendAndWait,
    Transaction,
    CommitOffset,
    Sync,
    Roll,
    Compact,
    DeleteRecords,
    PassTime,
    ChangeTopic,
    ChangeTopicsConcurrently,
    SendToFullDisk,
}

struct InFlight {
    partition: TopicPartition,
    id: RecordId,
    acks: Acks,
    delivery: Delivery,
}

pub(crate) struct History<'a> {
    machine: &'a Machine,
    log: &'a Log,
    directory: &'a Path,
    model: &'a mut Model,
    rng: Rng,
    /// Chooses the values that differ between two histories with the same seed.
    variation: Rng,
    producers: Vec<(Acks, Producer)>,
    transactional_producer: Option<TransactionalProducer>,
    in_flight: Vec<InFlight>,
}

impl<'a> History<'a> {
    pub(crate) fn new(
        machine: &'a Machine,
        log: &'a Log,
        directory: &'a Path,
        model: &'a mut Model,
        seed: u64,
    ) -> Self {
        let mut rng = Rng::with_seed(seed);
        let mut producers = Vec::new();
        for acks in [Acks::All, Acks::All, rng.choice([Acks::All, Acks::Leader, Acks::None]).unwrap()] {
            let codec = weighted(&mut rng, &[(9, Compression::None), (1, CODEC)]);
            let builder = log.producer().acks(acks).idempotent(acks == Acks::All && rng.bool()).batch_size(1000);
            let builder = builder.delivery_timeout(DELIVERY_TIMEOUT);
            producers.push((acks, builder.compression(codec).open().expect("a producer should open")));
        }
        let variation = Rng::with_seed(seed ^ u64::from(machine.unique_number()));
        let in_flight = Vec::new();
        Self { machine, log, directory, model, rng, variation, producers, transactional_producer: None, in_flight }
    }

    /// Takes up to `max_count` steps. Only the end of the process may make one fail.
    pub(crate) fn take_steps(&mut self, max_count: u32) {
        for _ in 0..self.rng.u32(1..=max_count) {
            let step = self.choose_step();
            let result = self.take(step);
            trace(format_args!("{step:?}: {result:?}"));
            if self.machine.process.has_stopped() {
                return;
            }
            result.unwrap_or_else(|error| panic!("{step:?} fails: {error}"));
        }
    }

    /// Idles until the recovery points are checkpointed.
    pub(crate) fn wait_for_checkpoint(&self) {
        for _ in 0..3 {
            self.machine.pass_time(self.log, Duration::from_secs(10));
        }
    }

    /// No client hears from a process that has stopped, even if the call during which it stopped returns success.
    fn is_running(&self) -> bool {
        !self.machine.process.has_stopped()
    }

    fn choose_step(&mut self) -> Step {
        let plan = &self.machine.plan;
        let internal = u32::from(plan.internal_topics != InternalTopics::Unused);
        let cluster = u32::from(plan.is_cluster());
        let transactions = if plan.workload == Workload::Transactions { 120 } else { 16 * internal };
        let steps = [
            (20, Step::Send),
            (20, Step::SendAndWait),
            (transactions, Step::Transaction),
            (8 * internal, Step::CommitOffset),
            (2, Step::Sync),
            (8, Step::Roll),
            (5, Step::Compact),
            (2, Step::DeleteRecords),
            (6, Step::PassTime),
            (4, Step::ChangeTopic),
            (20 * cluster, Step::ChangeTopicsConcurrently),
            (1 - cluster, Step::SendToFullDisk),
        ];
        weighted(&mut self.rng, &steps)
    }

    fn take(&mut self, step: Step) -> Result<()> {
        let (topic, name) = self.choose_partition();
        let partition = self.log.partition(&name)?;
        match step {
            Step::Send => self.send_some()?,
            Step::SendAndWait => self.send_and_wait()?,
            Step::Transaction => self.transact()?,
            Step::CommitOffset => self.commit_offset()?,
            Step::Sync => {
                partition.sync()?;
                if self.is_running() {
                    self.model.partition(&name).record_sync();
                }
            }
            Step::Roll => partition.roll()?,
            Step::Compact => self.compact()?,
            Step::DeleteRecords if topic.cleanup == CleanupPolicy::Compact => {}
            Step::DeleteRecords => {
                self.wait()?;
                let end = self.rng.u64(..=partition.high_watermark().0);
                self.model.partition(&name).allow_deletion_below(end);
                let start = self.log.delete_records(&name, Offset(end))?;
                if self.is_running() {
                    self.model.partition(&name).start = start.0;
                }
            }
            Step::PassTime => {
                // A node that misses its heartbeats is fenced.
                let longest = if self.machine.plan.is_cluster() { 500 } else { 70_000 };
                let millis = self.rng.choice([10, longest / 10, longest]).unwrap();
                self.machine.pass_time(self.log, Duration::from_millis(millis));
            }
            Step::ChangeTopic => self.change_topic(self.log)?,
            Step::ChangeTopicsConcurrently => voter::call_concurrently(self.machine, self.log, |client| {
                for _ in 0..4 {
                    // The model allows both outcomes of a call that times out.
                    let _ = self.change_topic(client);
                }
            }),
            Step::SendToFullDisk => self.send_to_full_disk()?,
        }
        Ok(())
    }

    fn choose_partition(&mut self) -> (&'a Topic, TopicPartition) {
        let topic = self.rng.choice(&self.machine.plan.topics).unwrap();
        (topic, (topic.name.as_str(), self.rng.u32(..topic.partitions)).into())
    }

    /// Generates a record, and returns it with its partition.
    fn generate(&mut self, transaction: Option<usize>) -> Result<(TopicPartition, Sent)> {
        let (topic, name) = self.choose_partition();
        let directory = &self.directory.join(name.to_string());
        let destination =
            Destination { partition: &self.log.partition(&name)?, storage: &self.machine.process, directory };
        let mut value = destination.value(topic.max_value_bytes(), &mut self.rng);
        if self.machine.plan.workload == Workload::Replays && one_in(&mut self.variation, 4) {
            self.variation.fill(&mut value);
        }
        let value = if one_in(&mut self.rng, 20) { None } else { Some(Bytes::from(value)) };
        Ok((name, Sent { key: self.rng.u8(..6), value, offset: None, guarantee: Guarantee::None, transaction }))
    }

    fn send(
        &mut self,
        (partition, sent): (TopicPartition, Sent),
        acks: Acks,
        produce: impl FnOnce(&str, Record<'_>) -> Result<Delivery>,
    ) -> Result<()> {
        let id = self.model.next_id;
        self.model.next_id += 1;
        self.model.partition(&partition).records.insert(id, sent.clone());
        trace(format_args!("  record {id} with key {} to {partition}, {acks:?}", sent.key));
        let key = [sent.key];
        let record = sent.value.as_ref().map_or(Record::null(), Record::new).key(&key);
        let delivery =
            produce(&partition.topic, record.partition(partition.partition).timestamp(Timestamp(START.0 + id)))?;
        self.in_flight.push(InFlight { partition, id, acks, delivery });
        Ok(())
    }

    fn send_some(&mut self) -> Result<()> {
        for _ in 0..self.rng.u32(1..=5) {
            let (acks, producer) = self.rng.choice(&self.producers).unwrap().clone();
            let record = self.generate(None)?;
            self.send(record, acks, |topic, record| producer.send(topic, record))?;
        }
        Ok(())
    }

    fn send_and_wait(&mut self) -> Result<()> {
        self.send_some()?;
        self.wait()
    }

    fn wait(&mut self) -> Result<()> {
        for InFlight { partition, id, acks, delivery } in std::mem::take(&mut self.in_flight) {
            let offset = delivery.wait()?.offset.0;
            let guarantee = match acks {
                Acks::All => self.model.partition(&partition).full_guarantee(),
                Acks::Leader => Guarantee::Written,
                _ => continue,
            };
            if self.is_running() {
                let sent = self.model.partition(&partition).records.get_mut(&id).unwrap();
                sent.offset = Some(offset);
                sent.guarantee = guarantee;
            }
        }
        Ok(())
    }

    fn transact(&mut self) -> Result<()> {
        let mut producer = match self.transactional_producer.take() {
            Some(producer) => producer,
            None => self
                .log
                .transactional_producer(TRANSACTIONAL_ID)
                .batch_size(1000)
                .delivery_timeout(DELIVERY_TIMEOUT)
                .open()?,
        };
        let transaction = producer.begin()?;
        let index = self.model.transactions.len();
        self.model.transactions.push(Outcome::Aborted);
        for _ in 0..self.rng.u32(1..=3) {
            let record = self.generate(Some(index))?;
            self.send(record, Acks::All, |topic, record| transaction.send(topic, record).map(Delivery::from))?;
        }
        let interleaved = weighted(&mut self.rng, &[(2, Step::Send), (1, Step::Roll), (1, Step::Compact)]);
        self.take(interleaved)?;
        self.wait()?;
        if one_in(&mut self.rng, 3) {
            transaction.abort()?;
        } else {
            self.model.transactions[index] = Outcome::Unknown;
            transaction.commit()?;
            if self.is_running() {
                self.model.transactions[index] = Outcome::Committed;
            }
        }
        self.transactional_producer = Some(producer);
        Ok(())
    }

    fn commit_offset(&mut self) -> Result<()> {
        let group = format!("g{}", self.rng.u8(..2));
        let partition = self.log.partition(("t0", 0))?;
        let offset = partition.last_stable_offset().max(partition.log_start_offset());
        self.model.record_request(Variable::Offset(group.clone()), Some(offset.0));
        self.log.reset_group_offsets(&group, ("t0", 0), OffsetResetTarget::Offset(offset))?;
        if self.is_running() {
            self.model.record_confirmation(Variable::Offset(group), Some(offset.0));
        }
        Ok(())
    }

    fn compact(&mut self) -> Result<()> {
        let mut names: Vec<TopicPartition> = Vec::new();
        for topic in self.log.list_internal_topics()? {
            names.push((topic, 0).into());
        }
        for (name, partition) in &self.model.partitions {
            if partition.cleanup == CleanupPolicy::Compact {
                names.push(name.clone());
            }
        }
        if let Some(name) = self.rng.choice(&names) {
            self.log.partition(name)?.roll()?;
            self.log.compact(name)?;
        }
        Ok(())
    }

    /// Creates, configures or deletes a topic without records.
    fn change_topic(&mut self, log: &Log) -> Result<()> {
        let name_count = if self.machine.plan.is_cluster() { 12 } else { 3 };
        let name = format!("extra{}", self.rng.u8(..name_count));
        let exists = self.log.list_topics()?.contains(&name);
        let setting = if exists && self.rng.bool() { None } else { Some(self.rng.u64(1000..1_000_000)) };
        self.model.record_request(Variable::Setting(name.clone()), setting);
        match setting.map(|bytes| TopicConfig::new().max_message_bytes(bytes as u32)) {
            None => log.delete_topic(&name)?,
            Some(config) if exists => log.set_topic_config(&name, config)?,
            Some(config) => _ = log.create_topic(&name, config)?,
        }
        self.model.record_confirmation(Variable::Setting(name), setting);
        Ok(())
    }

    /// Writes may fail while the disk is full, but must resume without an operator.
    pub(crate) fn send_to_full_disk(&mut self) -> Result<()> {
        self.machine.fill_disk();
        for _ in 0..3 {
            let result = self.send_and_wait();
            trace(format_args!("on a full disk: {result:?}"));
        }
        self.machine.free_disk();
        self.in_flight.clear();
        self.machine.pass_time(self.log, Duration::from_secs(2));
        // Receive the failures of the dropped deliveries, which closing the log would otherwise report.
        for (_, producer) in &mut self.producers {
            let result = producer.flush();
            trace(format_args!("after a full disk: {result:?}"));
        }
        self.send_and_wait()
    }

    pub(crate) fn send_huge_record(&mut self) {
        const LIMIT: u32 = 200 << 20;
        let (name, mut sent) = self.generate(None).unwrap();
        let config = self.log.describe_topic(&name.topic).unwrap().config;
        let config = config.segment_bytes(LIMIT).max_message_bytes(LIMIT).max_decompressed_bytes(LIMIT as usize);
        self.log.set_topic_config(&name.topic, config).unwrap();
        let codec = weighted(&mut self.rng, &[(1, Compression::None), (3, CODEC)]);
        let producer = self.log.producer().compression(codec).buffer_memory(LIMIT as usize).open().unwrap();
        sent.value = Some(vec![0; self.rng.usize(60 << 20..110 << 20)].into());
        self.send((name, sent), Acks::All, |topic, record| producer.send(topic, record)).unwrap();
        self.wait().unwrap();
    }

    /// Creates topics with the longest settings, until the log refuses one or they total 300 MB.
    pub(crate) fn create_huge_metadata(&mut self) {
        // Each comma is stored with an escape character.
        let config = TopicConfig::new().retention(Retention::forever().hold_for_groups([",".repeat(16_380)], 1));
        for index in 0..9_100 {
            if self.log.create_topic(&format!("long{index}"), config.clone()).is_err() {
                break;
            }
        }
        // Make room for the later steps.
        for index in 0..4 {
            self.log.delete_topic(&format!("long{index}")).expect("a deletion should never be refused");
        }
    }
}
