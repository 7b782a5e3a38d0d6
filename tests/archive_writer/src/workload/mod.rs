//! The application that writes to every log and cluster, and remembers what was acknowledged.

pub(crate) mod ledger;

use std::collections::BTreeMap;
use std::mem;
use std::time::Duration;

use taffrail::admin::OffsetResetTarget;
use taffrail::config::TimestampType;
use taffrail::consumer::CommittedOffset;
use taffrail::producer::{Producer, Transaction};
use taffrail::{
    CleanupPolicy, Compression, Consumer, Durability, Log, Offset, Record, RecordMetadata, Retention, StartOffset,
    TopicConfig, TopicPartition,
};

use self::ledger::{Ledger, Sample, Visibility};
use crate::Result;
use crate::contents::{LogContents, StoredOffset};

/// Nothing in an archive may expire, however late a test opens it.
const CENTURIES: Duration = Duration::from_millis(9_000_000_000_000);
const POLL_TIMEOUT: Duration = Duration::from_secs(60);
const BATCH_RECORDS: usize = 4;
const CODECS: [Compression; 5] =
    [Compression::None, Compression::Gzip, Compression::Snappy, Compression::Lz4, Compression::Zstd];

/// A standalone log or a cluster, in virtual time.
pub(crate) trait Deployment {
    /// Returns the log on which the clients run.
    fn log(&self) -> Log;

    /// Returns the log of each running node.
    fn logs(&self) -> Vec<Log>;

    fn run_for(&self, duration: Duration);
}

pub(crate) struct Workload {
    /// The settings from which those of every topic start.
    base: TopicConfig,
    sample_count: u16,
    ledgers: BTreeMap<TopicPartition, Ledger>,
    /// The offset and its metadata, by group and by the name of the partition.
    offsets: BTreeMap<(String, String), (u64, String)>,
    open_transactions: Vec<&'static str>,
}

impl Workload {
    pub(crate) fn new(base: TopicConfig) -> Self {
        Self {
            base: base.retention(Retention::forever()).segment_bytes(1500).segment_index_bytes(4096),
            sample_count: 0,
            ledgers: BTreeMap::new(),
            offsets: BTreeMap::new(),
            open_transactions: Vec::new(),
        }
    }

    pub(crate) fn topic_config(&self) -> TopicConfig {
        self.base.clone()
    }

    /// Creates the topics and groups that every archive has, and writes their first records and offsets.
    pub(crate) fn begin(&mut self, deployment: &impl Deployment) -> Result {
        let log = deployment.log();
        self.create_topics(&log)?;
        for codec in CODECS {
            let producer = log.producer().compression(codec).open()?;
            self.send_samples(&producer, ("orders", 0), BATCH_RECORDS)?;
            self.send_samples(&producer, ("orders", 1), BATCH_RECORDS)?;
            producer.close()?;
        }
        self.produce(&log, ("events", 0), 20)?;
        self.write_compacted_topic(deployment)?;
        self.delete_records_and_topic(&log)?;
        self.commit_in_transaction(&log)?;
        self.commit_and_keep_polling(deployment)?;
        self.write_more(&log)
    }

    /// Adds records, a committed and an aborted transaction, and offsets.
    pub(crate) fn write_more(&mut self, log: &Log) -> Result {
        for index in 0..2 {
            self.produce(log, ("orders", index), BATCH_RECORDS)?;
            let offset = log.high_watermark(("orders", index))? - 2;
            let metadata = format!("invoice-{}", self.sample_count);
            log.commit_offset("billing", ("orders", index), CommittedOffset::from(offset).metadata(&metadata))?;
            self.offsets.insert(("billing".into(), format!("orders-{index}")), (offset.0, metadata));
        }

        let mut producer = log.transactional_producer("checkout").open()?;
        let transaction = producer.begin()?;
        self.send_payments(&transaction, Visibility::Visible)?;
        transaction.commit()?;
        let transaction = producer.begin()?;
        self.send_payments(&transaction, Visibility::Hidden)?;
        transaction.abort()?;
        Ok(producer.close()?)
    }

    /// Leaves two transactions open, one of them with a group member, and a reset unfinished. Then writes more behind
    /// them. The clients are leaked, because dropping them would end their work.
    pub(crate) fn leave_transactions_open(&mut self, log: &Log) -> Result {
        let mut producer = log.transactional_producer("unfinished").open()?;
        let transaction = producer.begin()?;
        self.send_payments(&transaction, Visibility::Hidden)?;
        mem::forget(transaction);
        mem::forget(producer);

        let mut consumer = open_pipeline(log)?;
        let mut producer = log.transactional_producer("unfinished-pipeline").open()?;
        let mut transaction = consumer.begin_transaction(&mut producer)?;
        assert!(!transaction.poll(POLL_TIMEOUT)?.is_empty(), "the pipeline has input left");
        self.send_payments(&transaction, Visibility::Hidden)?;
        mem::forget(transaction);
        mem::forget((producer, consumer));
        self.open_transactions = vec!["unfinished", "unfinished-pipeline"];

        self.reset_running_group(log)?;
        self.write_more(log)
    }

    pub(crate) fn produce(&mut self, log: &Log, partition: (&str, u32), count: usize) -> Result {
        let producer = log.producer().open()?;
        self.send_samples(&producer, partition, count)?;
        Ok(producer.close()?)
    }

    /// Sends the samples in batches, and waits for each batch.
    pub(crate) fn send(&mut self, producer: &Producer, (topic, index): (&str, u32), samples: &[Sample]) -> Result {
        for batch in samples.chunks(BATCH_RECORDS) {
            let mut deliveries = Vec::new();
            for sample in batch {
                deliveries.push(producer.send(topic, sample.record().partition(index))?);
            }
            for (sample, delivery) in batch.iter().zip(deliveries) {
                self.acknowledge(topic, &delivery.wait()?, sample, Visibility::Visible);
            }
        }
        Ok(())
    }

    pub(crate) fn next_sample(&mut self) -> Sample {
        self.sample_count += 1;
        Sample::new(self.sample_count)
    }

    pub(crate) fn ledger(&mut self, partition: (&str, u32)) -> &mut Ledger {
        self.ledgers.entry(partition.into()).or_default()
    }

    /// Like [`Self::current_contents`], but first waits for the markers of the transactions that have ended.
    pub(crate) fn expected_contents(&mut self, deployment: &impl Deployment) -> Result<LogContents> {
        deployment.run_for(Duration::from_secs(1));
        self.current_contents(&deployment.log())
    }

    /// Reads the log's contents, and checks them against what was acknowledged.
    pub(crate) fn current_contents(&mut self, log: &Log) -> Result<LogContents> {
        let mut contents = LogContents::read(log)?;
        contents.open_transactions.clone_from(&self.open_transactions);
        for TopicPartition { topic, .. } in self.ledgers.keys() {
            assert!(contents.topics.contains_key(topic), "{topic} is missing");
        }
        for (name, topic) in &mut contents.topics {
            for (index, partition) in (0..).zip(&mut topic.partitions) {
                let ledger = self.ledger((name, index));
                if name == "profiles" {
                    ledger.allow_compaction(partition);
                }
                ledger.confirm(partition, name);
            }
        }

        let mut offsets = BTreeMap::new();
        for (group, partitions) in &contents.groups {
            for (partition, StoredOffset(offset, metadata, ..)) in partitions {
                offsets.insert((group.clone(), partition.clone()), (*offset, metadata.clone()));
            }
        }
        assert_eq!(offsets, self.offsets, "the offsets differ from what was acknowledged");
        Ok(contents)
    }

    fn create_topics(&self, log: &Log) -> Result {
        let events = self
            .topic_config()
            .retention(Retention::forever().hold_for_groups(["audit"], 1_000_000))
            .timestamp_type(TimestampType::LogAppendTime)
            .compression(Compression::Zstd)
            .durability(Durability::Os)
            .max_segment_age(Some(CENTURIES))
            .segment_bytes(4096)
            // A short interval gives even this small segment an index checkpoint.
            .index_interval_bytes(4);
        let profiles = self.topic_config().cleanup_policy(CleanupPolicy::Compact).delete_retention(CENTURIES);
        log.create_topic("events", events)?;
        log.create_topic("profiles", profiles.set("min.cleanable.dirty.ratio", "0.25")?)?;
        log.create_topic("payments", self.topic_config().partitions(2))?;
        log.create_topic("trimmed", self.topic_config())?;
        log.create_topic("empty", self.topic_config().retention(Retention::forever().age(CENTURIES)))?;

        log.create_topic("orders", self.topic_config())?;
        log.increase_partitions_to("orders", 2)?;
        let orders = log.describe_topic("orders")?.config;
        log.set_topic_config("orders", orders.index_interval_bytes(256).max_message_bytes(777_777))?;
        Ok(())
    }

    fn write_compacted_topic(&mut self, deployment: &impl Deployment) -> Result {
        let mut samples = Vec::new();
        for key in (0..7).cycle().take(38) {
            let mut sample = self.next_sample();
            sample.key = Some(format!("customer-{key}").into_bytes());
            samples.push(sample);
        }
        let (compacted, dirty) = samples.split_at(36);
        let producer = deployment.log().producer().open()?;
        self.send(&producer, ("profiles", 0), compacted)?;
        // The followers must learn the high watermark before they can compact.
        deployment.run_for(Duration::from_secs(2));
        for log in deployment.logs() {
            log.compact(("profiles", 0))?;
        }
        self.send(&producer, ("profiles", 0), dirty)?;
        Ok(producer.close()?)
    }

    fn delete_records_and_topic(&mut self, log: &Log) -> Result {
        self.produce(log, ("trimmed", 0), 28)?;
        let start = log.delete_records(("trimmed", 0), Offset(18))?;
        self.ledger(("trimmed", 0)).delete_before(start);

        log.create_topic("deleted", self.topic_config())?;
        let producer = log.producer().open()?;
        producer.send("deleted", Record::new("gone"))?.wait()?;
        producer.close()?;
        log.commit_offset("billing", ("deleted", 0), Offset(1))?;
        log.delete_topic("deleted")?;

        log.commit_offset("deleted", ("trimmed", 0), start)?;
        Ok(log.delete_group("deleted")?)
    }

    fn commit_in_transaction(&mut self, log: &Log) -> Result {
        let mut consumer = open_pipeline(log)?;
        let mut producer = log.transactional_producer("pipeline").open()?;
        let mut transaction = consumer.begin_transaction(&mut producer)?;
        let count = transaction.poll(POLL_TIMEOUT)?.len();
        self.send_payments(&transaction, Visibility::Visible)?;
        transaction.commit()?;
        self.offsets.insert(("pipeline".into(), "events-0".into()), (count as u64, String::new()));
        producer.close()?;
        Ok(consumer.close()?)
    }

    /// Commits an offset, and keeps using it for long enough that the log stores a later time of its last use.
    fn commit_and_keep_polling(&mut self, deployment: &impl Deployment) -> Result {
        let mut consumer = deployment.log().consumer("audit").assign([("events", 0)]).open()?;
        consumer.commit_offsets([(("events", 0), Offset(7))])?;
        self.offsets.insert(("audit".into(), "events-0".into()), (7, String::new()));
        consumer.pause("events")?;
        for _ in 0..11 {
            deployment.run_for(Duration::from_secs(60));
            consumer.try_poll()?;
        }
        Ok(consumer.close()?)
    }

    /// Resets a group whose member is processing a poll, and therefore does not release its partition.
    fn reset_running_group(&mut self, log: &Log) -> Result {
        let mut consumer = log.consumer("replayed").subscribe(["trimmed"]).open()?;
        assert!(!consumer.poll(POLL_TIMEOUT)?.is_empty(), "the group has records left");
        log.reset_running_group("replayed", ("trimmed", 0), OffsetResetTarget::Offset(Offset(21)))?;
        self.offsets.insert(("replayed".into(), "trimmed-0".into()), (21, String::new()));
        mem::forget(consumer);
        Ok(())
    }

    fn send_samples(&mut self, producer: &Producer, partition: (&str, u32), count: usize) -> Result {
        let samples: Vec<_> = (0..count).map(|_| self.next_sample()).collect();
        self.send(producer, partition, &samples)
    }

    fn send_payments(&mut self, transaction: &Transaction<'_>, visibility: Visibility) -> Result {
        for index in 0..2 {
            let sample = self.next_sample();
            let metadata = transaction.send("payments", sample.record().partition(index))?.wait()?;
            self.acknowledge("payments", &metadata, &sample, visibility);
        }
        Ok(())
    }

    fn acknowledge(&mut self, topic: &str, metadata: &RecordMetadata, sample: &Sample, visibility: Visibility) {
        self.ledger((topic, metadata.partition)).add(metadata.offset, metadata.timestamp, sample, visibility);
    }
}

fn open_pipeline(log: &Log) -> Result<Consumer> {
    let builder = log.consumer("pipeline").subscribe(["events"]).start_offset(StartOffset::Earliest);
    Ok(builder.max_poll_records(5).open()?)
}
