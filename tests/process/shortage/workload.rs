//! The calls of an application, and a record of what the log has acknowledged to it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use taffrail::{
    CleanupPolicy, Durability, Error, IsolationLevel, Log, Offset, Producer, Record, Result, Retention, TopicConfig,
    TransactionalProducer,
};

use super::Call;

pub(super) const ORDERS: &str = "orders";
pub(super) const ORDER_PARTITIONS: u32 = 4;
const UNSYNCED: &str = "unsynced";
const TABLE: &str = "table";
const QUEUE: &str = "queue";
const PAYMENTS: &str = "payments";
const GROUP: &str = "group";
const TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct Workload {
    producer: Producer,
    transactional: Option<TransactionalProducer>,
    pub(super) log: Log,
    pub(super) model: Model,
}

/// What the log must and must not contain.
#[derive(Clone, Default)]
pub(super) struct Model {
    sent: u64,
    acknowledged: BTreeMap<(&'static str, u32), BTreeMap<Offset, String>>,
    aborted: BTreeSet<String>,
    committed_offset: Offset,
}

impl Model {
    fn next_value(&mut self) -> String {
        self.sent += 1;
        format!("{:0300}", self.sent)
    }

    fn records(&mut self, topic: &'static str, partition: u32) -> &mut BTreeMap<Offset, String> {
        self.acknowledged.entry((topic, partition)).or_default()
    }

    /// Checks the contents of `log`. Fails if they cannot be read.
    pub(super) fn check(&self, log: &Log) -> Result<()> {
        for (&partition, expected) in &self.acknowledged {
            let Some(&last) = expected.keys().last() else { continue };
            let reader = log.reader().partitions([partition]).isolation_level(IsolationLevel::ReadCommitted);
            let mut reader = reader.open()?;
            let mut found = BTreeMap::new();
            while found.keys().last().is_none_or(|offset| *offset < last) {
                let records = reader.poll(TIMEOUT)?;
                if records.is_empty() {
                    return Err(Error::timed_out());
                }
                found.extend(records.iter().map(|record| (record.offset(), record.value_str().unwrap().to_owned())));
            }
            for (offset, value) in expected {
                assert!(found.get(offset) == Some(value), "{partition:?} has lost offset {offset}");
            }
            let distinct: BTreeSet<_> = found.values().cloned().collect();
            assert_eq!(distinct.len(), found.len(), "{partition:?} has a duplicate");
            assert!(distinct.is_disjoint(&self.aborted), "{partition:?} shows an aborted record");
        }
        if self.committed_offset > Offset::ZERO {
            let consumer = log.consumer(GROUP).assign([(ORDERS, 0)]).open()?;
            let committed = consumer.committed([(ORDERS, 0)])?;
            assert!(committed[0].1.offset >= self.committed_offset, "the group has lost its commit");
        }
        Ok(())
    }
}

/// Returns the calls that work on any log.
pub(super) fn calls<S: AsMut<Workload>>() -> Vec<Call<S>> {
    vec![
        ("send", |subject| subject.as_mut().send_orders()),
        ("send without syncs", |subject| subject.as_mut().send_unsynced()),
        ("append", |subject| subject.as_mut().append()),
        ("delete records", |subject| subject.as_mut().delete_records()),
        ("run transactions", |subject| subject.as_mut().run_transactions()),
        ("commit an offset", |subject| subject.as_mut().commit_offset()),
        ("change topics", |subject| subject.as_mut().change_topics()),
        ("read", |subject| subject.as_mut().check()),
    ]
}

impl Workload {
    /// Creates the topics, whose segments hold three records.
    pub(super) fn start(log: Log, config: TopicConfig) -> Self {
        let config = config.segment_bytes(1_200).retention(Retention::forever());
        log.create_topic(ORDERS, config.clone().partitions(ORDER_PARTITIONS)).unwrap();
        log.create_topic(UNSYNCED, config.clone().durability(Durability::Os)).unwrap();
        log.create_topic(QUEUE, config.clone()).unwrap();
        log.create_topic(PAYMENTS, config.clone()).unwrap();
        log.create_topic(TABLE, config.cleanup_policy(CleanupPolicy::Compact)).unwrap();
        let mut workload = Self::resume(log, Model::default()).unwrap();
        workload.send_orders().unwrap();
        workload
    }

    pub(super) fn resume(log: Log, model: Model) -> Result<Self> {
        Ok(Self { producer: log.producer().delivery_timeout(TIMEOUT).open()?, transactional: None, log, model })
    }

    pub(super) fn check(&self) -> Result<()> {
        self.model.check(&self.log)
    }

    /// Sends a batch to each partition before it waits for any. Continues after an error.
    fn send(&mut self, topic: &'static str, partitions: u32) -> Result<()> {
        let mut deliveries = Vec::new();
        for partition in 0..partitions {
            let value = self.model.next_value();
            let delivery = self.producer.send(topic, Record::new(&value).key("key").partition(partition))?;
            deliveries.push((delivery, value));
        }
        let mut result = self.producer.flush();
        for (delivery, value) in deliveries {
            match delivery.wait() {
                Ok(sent) => {
                    let records = self.model.records(topic, sent.partition);
                    if topic == TABLE {
                        records.clear();
                    }
                    records.insert(sent.offset, value);
                }
                Err(error) => {
                    super::assert_transient(&error);
                    result = Err(error);
                }
            }
        }
        result
    }

    pub(super) fn send_orders(&mut self) -> Result<()> {
        let results = [(); 3].map(|()| self.send(ORDERS, ORDER_PARTITIONS));
        results.into_iter().collect()
    }

    fn send_unsynced(&mut self) -> Result<()> {
        let results = [(); 4].map(|()| self.send(UNSYNCED, 1));
        results.into_iter().collect()
    }

    /// Forgets the records that a power loss may take.
    pub(super) fn durable_model(&self) -> Model {
        let mut model = self.model.clone();
        model.records(UNSYNCED, 0).clear();
        model
    }

    /// Writes segments that compaction can shrink.
    pub(super) fn update_table(&mut self) -> Result<()> {
        for _ in 0..5 {
            // Even a send that fails may replace the previous value.
            self.model.records(TABLE, 0).clear();
            self.send(TABLE, 1)?;
        }
        Ok(())
    }

    pub(super) fn compact(&mut self) -> Result<()> {
        self.update_table()?;
        self.log.compact((TABLE, 0))?;
        Ok(())
    }

    fn append(&mut self) -> Result<()> {
        let mut appender = self.log.appender((QUEUE, 0)).delivery_timeout(TIMEOUT).open()?;
        let value = self.model.next_value();
        let metadata = appender.append(&[Record::new(&value)])?.wait()?;
        self.model.records(QUEUE, 0).insert(metadata.offset, value);
        Ok(())
    }

    fn delete_records(&mut self) -> Result<()> {
        for _ in 0..4 {
            self.send(QUEUE, 1)?;
        }
        let records = self.model.records(QUEUE, 0);
        let last = *records.keys().last().unwrap();
        records.retain(|offset, _| *offset == last);
        self.log.delete_records((QUEUE, 0), last)?;
        Ok(())
    }

    /// Aborts one transaction, and commits another.
    fn run_transactions(&mut self) -> Result<()> {
        if self.transactional.is_none() {
            self.transactional = Some(self.log.transactional_producer("payer").open()?);
        }
        let producer = self.transactional.as_mut().unwrap();

        let value = self.model.next_value();
        self.model.aborted.insert(value.clone());
        let transaction = producer.begin()?;
        transaction.send(PAYMENTS, Record::new(&value))?.wait()?;
        transaction.abort()?;

        let value = self.model.next_value();
        let transaction = producer.begin()?;
        let sent = transaction.send(PAYMENTS, Record::new(&value))?.wait()?;
        transaction.commit()?;
        self.model.records(PAYMENTS, 0).insert(sent.offset, value);
        Ok(())
    }

    fn commit_offset(&mut self) -> Result<()> {
        let offset = Offset(self.model.committed_offset.0 + 1);
        let mut consumer = self.log.consumer(GROUP).assign([(ORDERS, 0)]).open()?;
        consumer.commit_offsets([((ORDERS, 0), offset)])?;
        self.model.committed_offset = offset;
        Ok(())
    }

    fn change_topics(&mut self) -> Result<()> {
        self.model.sent += 1;
        let topic = format!("scratch-{}", self.model.sent);
        let config = self.log.describe_topic(QUEUE)?.config;
        self.log.create_topic(&topic, config.clone())?;
        self.log.increase_partitions_to(&topic, 2)?;
        self.log.set_topic_config(&topic, config.partitions(2).durability(Durability::Sync))?;
        self.producer.send(&topic, Record::new("value").partition(0))?.wait()?;
        self.log.delete_topic(&topic)
    }
}
