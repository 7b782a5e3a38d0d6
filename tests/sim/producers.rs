//! Simulated producers, and checks on their delivery results.
//!
//! The model identifies each record by its serial number, which is its index in `Model::sent`.

use std::time::Duration;

use taffrail::clock::Clock;
use taffrail::producer::{BufferFullPolicy, Delivery, RecordMetadata};
use taffrail::types::{Compression, TopicId};
use taffrail::{Acks, Error, Producer, Timestamp};

use super::plan::{random_acks, random_compression};
use super::record::{OutgoingRecord, SentRecord};
use super::rng::Rng;
use super::world::World;

/// A simulated application that produces records. It outlives a restart of the log, and then opens a new producer.
pub(super) struct ProducerActor {
    id: usize,
    acks: Acks,
    linger: Duration,
    batch_size: usize,
    buffer_memory: usize,
    compression: Option<Compression>,
    producer: Option<Producer>,
    /// The number of times that `producer` has been dropped, which distinguishes successive producers of this actor.
    instance_number: u64,
    pending: Vec<PendingDelivery>,
}

/// A sent record whose result has not been observed yet.
struct PendingDelivery {
    serial: u64,
    /// The actor's `instance_number` when the record was sent.
    instance_number: u64,
    delivery: Delivery,
}

/// The state of the log when delivery results are collected, which determines what they guarantee.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum LogState {
    /// The log is open.
    Open,
    /// The log was closed or the process was killed. Every delivery must be complete.
    Closed,
    /// Power was lost. Acknowledgements are ignored, since no application could have seen them.
    PowerLost,
}

impl ProducerActor {
    pub(super) fn new(id: usize, rng: &mut Rng) -> Self {
        let batch_size = rng.pick(&[100, 200, 500, 16 << 10]);
        Self {
            id,
            acks: random_acks(rng),
            linger: Duration::from_millis(rng.pick(&[0, 0, 5, 1_000])),
            batch_size,
            buffer_memory: rng.pick(&[4 * batch_size, 32 << 20]),
            compression: if rng.one_in(3) { Some(random_compression(rng)) } else { None },
            producer: None,
            instance_number: 0,
            pending: Vec::new(),
        }
    }
}

impl ProducerActor {
    /// Creates an actor with ordinary, non-random settings.
    pub(super) fn with_acks(id: usize, acks: Acks) -> Self {
        Self {
            id,
            acks,
            linger: Duration::ZERO,
            batch_size: 16 << 10,
            buffer_memory: 32 << 20,
            compression: None,
            producer: None,
            instance_number: 0,
            pending: Vec::new(),
        }
    }
}

impl World {
    pub(super) fn step_producer(&mut self) {
        let index = self.rng.index(self.producers.len());
        if !self.open_producer(index) {
            return;
        }
        match self.rng.below(20) {
            0 => self.flush_producer(index),
            1 => self.wait_for_delivery(index),
            2 if self.rng.one_in(3) => {
                self.trace.log(format_args!("producer {index} is dropped"));
                self.drop_producer(index);
            }
            3..=5 => {}
            _ => {
                for _ in 0..self.rng.between(1, 6) {
                    self.send_random_record(index);
                }
            }
        }
        self.poll_deliveries(index, LogState::Open);
    }

    fn drop_producer(&mut self, index: usize) {
        self.producers[index].producer = None;
        self.producers[index].instance_number += 1;
    }

    /// Opens the producer if necessary and returns whether it is open. Allocating a producer id needs I/O and can fail.
    pub(super) fn open_producer(&mut self, index: usize) -> bool {
        if self.producers[index].producer.is_some() {
            return true;
        }
        let actor = &self.producers[index];
        let mut builder =
            self.log().producer().acks(actor.acks).linger(actor.linger).buffer_full_policy(BufferFullPolicy::Fail);
        builder = builder.batch_size(actor.batch_size).buffer_memory(actor.buffer_memory);
        if let Some(compression) = actor.compression {
            builder = builder.compression(compression);
        }
        match builder.open() {
            Ok(producer) => self.producers[index].producer = Some(producer),
            Err(error) => self.assert_error_allowed(&error, "failed to open producer"),
        }
        self.producers[index].producer.is_some()
    }

    fn send_random_record(&mut self, index: usize) {
        let name = self.random_topic_name();
        let (sent, partition, timestamp) = self.random_record(self.producers[index].id);
        self.send_record(index, name, sent, partition, timestamp);
    }

    /// Generates a record, with an optional explicit partition and timestamp.
    pub(super) fn random_record(&mut self, producer: usize) -> (SentRecord, Option<u32>, Option<i64>) {
        let value_len = self.rng.pick(&[0, 20, 60, 60, 150, 400]);
        let value_len = self.rng.below(value_len + 1) as usize;
        let keyless_one_in = if self.plan.compaction { 6 } else { 3 };
        let key = if self.rng.one_in(keyless_one_in) { None } else { Some(format!("key-{}", self.rng.below(6))) };
        let is_tombstone = key.is_some() && self.rng.one_in(6);
        let partition = if self.rng.one_in(8) { Some(u32::try_from(self.rng.below(3)).unwrap_or(0)) } else { None };
        let timestamp =
            if self.rng.one_in(6) { Some(self.clock.wall().0 - self.rng.below(90_000) as i64) } else { None };
        let timestamp = self.wrong_timestamp().map(|wrong| wrong.0).or(timestamp);
        let now = self.clock.wall();
        let timestamp_or_now = timestamp.map_or(now, Timestamp);
        // `topic`, `partition` and `rejected` are placeholders until a producer accepts the record.
        let sent = SentRecord {
            producer,
            topic: TopicId([0; 16]),
            partition: 0,
            key,
            value_len: if is_tombstone { None } else { Some(value_len) },
            timestamp: timestamp_or_now,
            sent_at: self.clock.monotonic(),
            offset: None,
            rejected: true,
            transaction: None,
        };
        (sent, partition, timestamp)
    }

    /// Sends a record and adds it to the model.
    pub(super) fn send_record(
        &mut self,
        index: usize,
        name: &'static str,
        mut sent: SentRecord,
        partition: Option<u32>,
        timestamp: Option<i64>,
    ) {
        let description = self.observe_topic(name);
        let serial = self.model.sent.len() as u64;
        let outgoing = OutgoingRecord::new(name, serial, &sent, partition, timestamp);
        let producer = self.producers[index].producer.as_ref().unwrap();
        let result = producer.try_send(name, outgoing.record());
        match result {
            Ok(delivery) => {
                let Some(topic) = description else {
                    // An earlier deletion of the topic returned an error, but has since taken effect.
                    assert!(self.errors_allowed, "a nonexistent topic accepted a record (no fault was injected)");
                    self.model.sent.push(sent);
                    return;
                };
                sent.topic = topic.id;
                sent.partition = delivery.partition();
                sent.rejected = false;
                if partition.is_none()
                    && let Some(key) = &sent.key
                {
                    let count = u32::try_from(topic.partitions.len()).unwrap_or(0);
                    self.model.check_key_partition(topic.id, key, count, sent.partition);
                }
                self.trace
                    .log(format_args!("producer {index} sends {serial} to {name}-{}, {:?}", sent.partition, sent.key));
                let instance_number = self.producers[index].instance_number;
                self.producers[index].pending.push(PendingDelivery { serial, instance_number, delivery });
            }
            Err(error) => {
                self.trace.log(format_args!("producer {index} fails to send {serial} to {name}: {error}"));
                self.check_send_error(name, partition, &error);
            }
        }
        self.model.sent.push(sent);
    }

    fn check_send_error(&mut self, name: &str, partition: Option<u32>, error: &Error) {
        let topic = self.model.topic(name);
        match error {
            Error::UnknownTopic { .. } => {
                assert!(!topic.is_certainly_present() || self.errors_allowed, "{name} should exist: {error}");
            }
            Error::UnknownPartition { .. } => {
                assert!(partition.is_some(), "the partitioner chose an unknown partition: {error}");
            }
            Error::NullKey { .. } => {
                assert!(topic.is_compacted, "{name} requires keys, but is not compacted: {error}");
            }
            Error::BufferExhausted { .. } | Error::BatchTooLarge { .. } | Error::RecordTooLarge { .. } => {}
            error if error.is_disk_full() => self.assert_error_allowed(error, "the topic is unavailable"),
            error => panic!("unexpected send error: {error}"),
        }
    }

    fn flush_producer(&mut self, index: usize) {
        let producer = self.producers[index].producer.as_mut().unwrap();
        let result = producer.flush();
        self.trace.log(format_args!("producer {index} flushes: {result:?}"));
        let actor = &self.producers[index];
        let mut current = actor.pending.iter().filter(|pending| pending.instance_number == actor.instance_number);
        let incomplete = current.find(|pending| pending.delivery.try_wait().is_none());
        // A flush completes all deliveries, with one exception: if the fsync fails only because the disk is full, the
        // delivery stays pending until a later fsync succeeds.
        let may_be_incomplete = result.is_err() && self.errors_allowed;
        assert!(
            incomplete.is_none() || may_be_incomplete,
            "record {:?} is still pending after a flush",
            incomplete.map(|pending| pending.serial)
        );
    }

    pub(super) fn flush_expecting_success(&mut self, index: usize) {
        let producer = self.producers[index].producer.as_mut().unwrap();
        producer.flush().unwrap_or_else(|error| panic!("flush failed without an injected fault: {error}"));
        self.poll_deliveries(index, LogState::Open);
    }

    /// Blocks on a random pending delivery, which must complete without a background thread.
    fn wait_for_delivery(&mut self, index: usize) {
        let count = self.producers[index].pending.len();
        if count == 0 {
            return;
        }
        let pending_index = self.rng.index(count);
        let PendingDelivery { serial, delivery, .. } = self.producers[index].pending.remove(pending_index);
        let result = delivery.wait();
        self.on_delivery_result(self.producers[index].acks, serial, result, LogState::Open);
    }

    /// Processes the producer's completed deliveries.
    pub(super) fn poll_deliveries(&mut self, index: usize, log_state: LogState) {
        let pending = std::mem::take(&mut self.producers[index].pending);
        for PendingDelivery { serial, instance_number, delivery } in pending {
            if let Some(result) = delivery.try_wait() {
                self.on_delivery_result(self.producers[index].acks, serial, result, log_state);
                continue;
            }
            assert!(log_state == LogState::Open, "record {serial} is still pending after the log stopped");
            self.producers[index].pending.push(PendingDelivery { serial, instance_number, delivery });
        }
    }

    pub(super) fn on_delivery_result(
        &mut self,
        acks: Acks,
        serial: u64,
        result: taffrail::Result<RecordMetadata>,
        log_state: LogState,
    ) {
        let sent = &self.model.sent[usize::try_from(serial).unwrap()];
        let partition_id = (sent.topic, sent.partition);
        match result {
            Ok(_) if log_state == LogState::PowerLost => {}
            Ok(metadata) => {
                let durable = acks == Acks::All && self.model.survives_power_loss(partition_id);
                let durable = durable && log_state == LogState::Open;
                assert_eq!(
                    metadata.partition, partition_id.1,
                    "record {serial} was acknowledged for the wrong partition"
                );
                self.trace
                    .log(format_args!("record {serial} is acknowledged at {}, durable: {durable}", metadata.offset));
                self.trace.count(if durable { "durable acks" } else { "non-durable acks" });
                self.model.observe_ack(partition_id, metadata.offset.0, serial, metadata.timestamp, durable);
            }
            Err(error) => {
                self.trace.log(format_args!("record {serial} fails: {error}"));
                self.trace.count("failed deliveries");
                if log_state == LogState::Open {
                    let transaction = self.model.sent[usize::try_from(serial).unwrap()].transaction;
                    self.check_delivery_error(partition_id.0, &error, transaction.is_some());
                }
            }
        }
    }

    fn check_delivery_error(&self, id: TopicId, error: &Error, is_in_transaction: bool) {
        match error {
            Error::TransactionAborted
            | Error::TransactionTimedOut { .. }
            | Error::InvalidProducerIdMapping { .. }
            | Error::TransactionAbortable { .. }
            | Error::ProducerFenced { .. }
                if is_in_transaction => {}
            Error::NullKey { .. } if self.model.is_compacted(id) || self.model.topic_by_id(id).is_none() => {}
            Error::UnknownTopic { .. } => {
                let exists =
                    self.model.topic_by_id(id).is_some_and(super::topic_model::TopicModel::is_certainly_present);
                assert!(!exists || self.errors_allowed, "the topic should exist: {error}");
            }
            Error::DeliveryUnknown { cause, .. } => self.check_delivery_error(id, cause, is_in_transaction),
            Error::LogChanged { .. } => assert!(self.partition_reopened, "no partition was reopened: {error}"),
            Error::BatchTooLarge { .. } => {}
            error => self.assert_error_allowed(error, "delivery failed"),
        }
    }

    /// Drops all producers after the log has stopped, and checks that every delivery is complete.
    pub(super) fn stop_producers(&mut self, log_state: LogState) {
        let drop_before_polling = self.rng.one_in(2);
        for index in 0..self.producers.len() {
            if drop_before_polling {
                self.drop_producer(index);
            }
            self.poll_deliveries(index, log_state);
            self.drop_producer(index);
        }
    }

    /// Flushes all producers and checks that every delivery completes.
    pub(super) fn drain_producers(&mut self) {
        for index in 0..self.producers.len() {
            assert!(self.open_producer(index), "failed to open producer {index}");
            self.flush_producer(index);
            self.poll_deliveries(index, LogState::Open);
            let incomplete = self.producers[index].pending.len();
            assert_eq!(incomplete, 0, "{incomplete} deliveries of producer {index} never completed");
        }
    }
}
