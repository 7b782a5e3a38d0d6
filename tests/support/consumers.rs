//! Helpers for consumer tests: an in-memory log with a manual clock, and a recording rebalance listener.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use taffrail::clock::ManualClock;
use taffrail::config::Durability;
use taffrail::consumer::{ConsumerBuilder, RebalanceContext, RebalanceListener};
use taffrail::storage::MemoryStorage;
use taffrail::{Consumer, Error, Log, Record, Result, Timestamp, TopicConfig, TopicPartition};

pub(crate) struct ConsumerFixture {
    pub(crate) log: Log,
    pub(crate) clock: Arc<ManualClock>,
    pub(crate) storage: MemoryStorage,
}

/// The partition name (such as `orders-0`) and offset of a consumed record.
pub(crate) type ConsumedRecord = (String, u64);

impl ConsumerFixture {
    pub(crate) fn with_topic(topic: &str, partitions: u32) -> Self {
        let fixture = Self::open(MemoryStorage::new(5));
        fixture.create_topic(topic, partitions);
        fixture
    }

    pub(crate) fn open(storage: MemoryStorage) -> Self {
        let clock = Arc::new(ManualClock::at(Timestamp(1_000_000)));
        let builder = Log::builder("data").storage(storage.shared()).clock(Arc::clone(&clock) as _).seed(7);
        Self { log: builder.background_threads(false).open().unwrap(), clock, storage }
    }

    pub(crate) fn create_topic(&self, name: &str, partitions: u32) {
        let config = TopicConfig::new().partitions(partitions).durability(Durability::Sync);
        self.log.create_topic(name, config).unwrap();
    }

    pub(crate) fn send(&self, topic: &str, partition: u32, count: usize) {
        let producer = self.log.producer().open().unwrap();
        for _ in 0..count {
            let delivery = producer.send(topic, Record::new("v").partition(partition)).unwrap();
            delivery.wait().unwrap();
        }
    }

    /// Returns a builder for a member of group `g` that subscribes to `topic`.
    pub(crate) fn member(&self, topic: &str) -> ConsumerBuilder {
        self.log.consumer("g").subscribe([topic])
    }

    /// Advances the clock by `seconds`, polling every 500 ms, and returns each consumer's records. Asserts that no
    /// partition has two owners.
    pub(crate) fn poll_for(&self, consumers: &mut [&mut Consumer], seconds: u64) -> Vec<Vec<ConsumedRecord>> {
        let mut received = vec![Vec::new(); consumers.len()];
        for _ in 0..seconds * 2 {
            self.clock.advance(Duration::from_millis(500));
            self.log.tick();
            for (consumer, received) in consumers.iter_mut().zip(&mut received) {
                received.extend(drain(consumer));
            }
            let assigned: Vec<_> = consumers.iter().flat_map(|consumer| consumer.assignment()).collect();
            assert_eq!(
                assigned.iter().collect::<BTreeSet<_>>().len(),
                assigned.len(),
                "a partition has two owners: {assigned:?}"
            );
        }
        received
    }
}

/// Polls until no records are left.
pub(crate) fn drain(consumer: &mut Consumer) -> Vec<ConsumedRecord> {
    let mut received = Vec::new();
    loop {
        let records = consumer.try_poll().unwrap();
        if records.is_empty() {
            return received;
        }
        let name = format!("{}-{}", records.topic(), records.partition());
        received.extend(records.records().map(|record| (name.clone(), record.offset().0)));
    }
}

/// Waits for the initial assignment, then polls until no records are left.
pub(crate) fn join_and_drain(consumer: &mut Consumer) -> Vec<ConsumedRecord> {
    let records = consumer.poll(Duration::ZERO).unwrap();
    let name = format!("{}-{}", records.topic(), records.partition());
    let mut received: Vec<_> = records.records().map(|record| (name.clone(), record.offset().0)).collect();
    received.extend(drain(consumer));
    received
}

pub(crate) fn assigned_names(consumer: &Consumer) -> Vec<String> {
    consumer.assignment().iter().map(ToString::to_string).collect()
}

pub(crate) fn committed_offset(consumer: &Consumer, topic: &str, partition: u32) -> Option<u64> {
    let offsets = consumer.committed([(topic, partition)]).unwrap();
    offsets.values().next().map(|committed| committed.offset.0)
}

/// A listener that records its callbacks, and optionally commits when partitions are revoked or lost.
#[derive(Clone, Default)]
pub(crate) struct RecordingListener {
    pub(crate) events: Arc<Mutex<Vec<String>>>,
    pub(crate) should_commit: bool,
}

impl RecordingListener {
    pub(crate) fn take_events(&self) -> Vec<String> {
        std::mem::take(&mut self.events.lock().unwrap())
    }

    fn record(&self, event: &str, partitions: &[TopicPartition]) {
        let names: Vec<_> = partitions.iter().map(ToString::to_string).collect();
        self.events.lock().unwrap().push(format!("{event} {}", names.join(" ")));
    }
}

impl RebalanceListener for RecordingListener {
    fn on_partitions_assigned(
        &mut self,
        context: &mut RebalanceContext<'_>,
        partitions: &[TopicPartition],
    ) -> Result<()> {
        self.record("assigned", partitions);
        assert_assigned(context, partitions);
        Ok(())
    }

    fn on_partitions_revoked(
        &mut self,
        context: &mut RebalanceContext<'_>,
        partitions: &[TopicPartition],
    ) -> Result<()> {
        self.record("revoked", partitions);
        assert_assigned(context, partitions);
        if self.should_commit { context.commit() } else { Ok(()) }
    }

    fn on_partitions_lost(&mut self, context: &mut RebalanceContext<'_>, partitions: &[TopicPartition]) -> Result<()> {
        self.record("lost", partitions);
        assert_assigned(context, partitions);
        if self.should_commit { context.commit() } else { Ok(()) }
    }
}

/// Asserts that `partitions` are assigned while the callback runs.
fn assert_assigned(context: &mut RebalanceContext<'_>, partitions: &[TopicPartition]) {
    for TopicPartition { topic, partition } in partitions {
        let position = context.position(topic, *partition);
        assert!(matches!(position, Ok(_) | Err(Error::UnknownTopic { .. })), "{position:?}");
    }
}
