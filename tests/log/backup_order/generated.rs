//! Runs backups beside pipelines whose stages and topic names are random.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use fastrand::Rng;
use taffrail::clock::ManualClock;
use taffrail::producer::TransactionalProducer;
use taffrail::storage::MemoryStorage;
use taffrail::{Consumer, Log, Offset, Producer, Record, TopicConfig};

use super::{START, bill, builder, committed_offset, reader_with_hook, restore};
use crate::support::cluster::TestCluster;
use crate::support::counts;
use crate::support::pipeline::values_below;

/// How a stage of a generated pipeline writes its output and commits its input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Style {
    FlushThenCommit,
    TransactionThenCommit,
    /// Commits the offset in the transaction, after it has also flushed a record without a transaction.
    OffsetInTransaction,
}

/// A value in a topic. No two records have the same value.
type Output = (String, String);

/// Something that the log has acknowledged.
#[derive(Debug)]
enum Write {
    Record(Output),
    Transaction(Output),
    Commit { group: String, offset: usize },
}

struct Stage {
    group: String,
    style: Style,
    consumer: Consumer,
    transactions: TransactionalProducer,
    output: String,
}

/// Stages that each copy one topic to the next. All of them also write to some shared topics.
struct RandomPipeline {
    log: Log,
    clock: Arc<ManualClock>,
    /// The time that passes between two writes.
    tick: Duration,
    rng: Rng,
    producer: Producer,
    input: String,
    stages: Vec<Stage>,
    shared_topics: Vec<String>,
    /// In the order in which they happened.
    writes: Vec<Write>,
}

/// Creates a topic whose name can sort anywhere relative to the internal topics.
fn create_random_topic(log: &Log, rng: &mut Rng) -> String {
    let prefix = rng.choice(["0", "A", "Z", "_0", "__d", "__u", "a", "z"]).unwrap();
    let name = format!("{prefix}{}", rng.u32(..));
    log.create_topic(&name, TopicConfig::new()).unwrap();
    name
}

/// Creates the directory `data` with internal topics of three partitions, as only the backup of a cluster has them.
fn storage_with_several_coordinators() -> MemoryStorage {
    let cluster = TestCluster::new(1);
    cluster.create_topic("orders", TopicConfig::new());
    cluster.log(0).transactional_producer("unused").open().unwrap();
    bill(&cluster.log(0), "orders");
    cluster.log(1).backup("node").unwrap();
    let storage = cluster.storage(1).snapshot();
    builder(&storage, "node").open_read_only().unwrap().restore_backup("data").unwrap();
    storage
}

impl RandomPipeline {
    fn new(storage: &MemoryStorage, tick: Duration, mut rng: Rng) -> Self {
        let clock = Arc::new(ManualClock::at(START));
        let log = builder(storage, "data").clock(clock.clone()).open().unwrap();
        let input = create_random_topic(&log, &mut rng);
        let mut stages: Vec<Stage> = Vec::new();
        for _ in 0..rng.usize(1..=3) {
            let group = format!("stage-{}", rng.u32(..));
            let source = stages.last().map_or(&input, |previous| &previous.output);
            let styles = [Style::FlushThenCommit, Style::TransactionThenCommit, Style::OffsetInTransaction];
            stages.push(Stage {
                style: rng.choice(styles).unwrap(),
                consumer: log.consumer(&group).assign([(source.as_str(), 0)]).open().unwrap(),
                transactions: log.transactional_producer(&group).open().unwrap(),
                output: create_random_topic(&log, &mut rng),
                group,
            });
        }
        let shared_topics = vec![create_random_topic(&log, &mut rng)];
        let producer = log.producer().open().unwrap();
        Self { log, clock, tick, rng, producer, input, stages, shared_topics, writes: Vec::new() }
    }

    fn record(&mut self, write: Write) {
        self.writes.push(write);
        self.clock.advance(self.tick);
    }

    fn new_output(&self, topic: &str) -> Output {
        (topic.to_owned(), self.writes.len().to_string())
    }

    fn send(&mut self, topic: &str) {
        let output = self.new_output(topic);
        let _flushed = self.producer.send(topic, Record::new(&output.1)).unwrap();
        self.producer.flush().unwrap();
        self.record(Write::Record(output));
    }

    /// Adds an input, and lets each stage process it.
    fn step(&mut self) {
        if self.shared_topics.len() < 4 && self.rng.u8(..8) == 0 {
            self.shared_topics.push(create_random_topic(&self.log, &mut self.rng));
        }
        self.send(&self.input.clone());
        let mut stages = std::mem::take(&mut self.stages);
        for stage in &mut stages {
            self.run(stage);
        }
        self.stages = stages;
    }

    fn run(&mut self, stage: &mut Stage) {
        let shared = self.rng.choice(&self.shared_topics).unwrap().clone();
        if stage.style != Style::TransactionThenCommit {
            self.send(&shared);
        }
        let output = self.new_output(&stage.output);
        let previous_offset = committed_offset(&self.log, &stage.group);
        match stage.style {
            Style::FlushThenCommit => {
                stage.consumer.poll(Duration::ZERO).unwrap();
                self.send(&stage.output);
                stage.consumer.commit().unwrap();
            }
            Style::TransactionThenCommit => {
                stage.consumer.poll(Duration::ZERO).unwrap();
                let transaction = stage.transactions.begin().unwrap();
                for topic in [&stage.output, &shared] {
                    transaction.send(topic, Record::new(&output.1)).unwrap();
                }
                transaction.commit().unwrap();
                self.record(Write::Transaction(output));
                stage.consumer.commit().unwrap();
            }
            Style::OffsetInTransaction => {
                let mut transaction = stage.consumer.begin_transaction(&mut stage.transactions).unwrap();
                transaction.poll(Duration::ZERO).unwrap();
                for topic in [&stage.output, &shared] {
                    transaction.send(topic, Record::new(&output.1)).unwrap();
                }
                transaction.commit().unwrap();
                self.record(Write::Transaction(output));
            }
        }
        let offset = committed_offset(&self.log, &stage.group);
        // A restored log does not show whether it has a commit that repeats the previous offset.
        if offset > previous_offset {
            self.record(Write::Commit { group: stage.group.clone(), offset });
        }
    }

    /// Asserts that `restored` has the first `count` writes, and each write that precedes one of its commits.
    fn check(&self, restored: &Log, count: usize, seed: u64) {
        let mut offsets = BTreeMap::new();
        for stage in &self.stages {
            // Opening a producer ends its open transaction.
            restored.transactional_producer(&stage.group).open().unwrap();
            offsets.insert(&stage.group, committed_offset(restored, &stage.group));
        }
        let mut outputs = BTreeSet::new();
        for topic in restored.list_topics().unwrap() {
            let values = values_below(restored, &topic, 0, Offset::MAX);
            outputs.extend(values.into_iter().map(|value| (topic.clone(), value)));
        }
        let is_restored = |write: &Write| match write {
            Write::Record(output) | Write::Transaction(output) => outputs.contains(output),
            Write::Commit { group, offset } => offsets[group] >= *offset,
        };
        let is_restored_commit = |write: &Write| !matches!(write, Write::Record(_)) && is_restored(write);
        let last_commit = self.writes.iter().rposition(is_restored_commit).unwrap_or(0);
        for (index, write) in self.writes.iter().enumerate().take(last_commit.max(count)) {
            // Only the clock orders an offset commit before a transaction.
            let is_unordered = self.tick.is_zero() && index >= count && matches!(write, Write::Commit { .. });
            assert!(
                is_restored(write) || is_unordered,
                "seed {seed}: the backup has {:?}, but not the earlier {write:?}",
                self.writes[last_commit]
            );
        }
    }
}

#[test]
fn backups_beside_generated_pipelines_have_all_that_precedes_their_commits() {
    let several_coordinators = storage_with_several_coordinators();
    for seed in counts::BACKUP_PIPELINE_SEEDS.seeds() {
        let mut rng = Rng::with_seed(seed);
        let (storage, tick) = match rng.u8(..3) {
            0 => (MemoryStorage::new(seed), Duration::ZERO),
            1 => (MemoryStorage::new(seed), Duration::from_millis(1)),
            _ => (several_coordinators.snapshot(), Duration::from_millis(1)),
        };
        let pipeline = Arc::new(Mutex::new(RandomPipeline::new(&storage, tick, rng.fork())));
        pipeline.lock().unwrap().step();
        let load = Arc::clone(&pipeline);
        let reads_per_step = rng.u32(3..12);
        let reader = reader_with_hook(&storage, move |_| {
            if rng.u32(..reads_per_step) == 0 {
                load.lock().unwrap().step();
            }
        });
        // The second backup updates the first.
        for _ in 0..2 {
            let acknowledged = pipeline.lock().unwrap().writes.len();
            reader.backup("backup").unwrap();
            pipeline.lock().unwrap().check(&restore(&storage), acknowledged, seed);
        }
    }
}
