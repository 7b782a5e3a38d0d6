//! Simulated transactional producers.
//!
//! Several producer instances can share a transactional id. The newest fences the others, which must get errors and
//! must not commit anything. Transactions stay open across steps, so they interleave with faults, clock ticks and other
//! actors.

use std::time::Duration;

use taffrail::clock::Clock;
use taffrail::producer::{BufferFullPolicy, Delivery};
use taffrail::types::Compression;
use taffrail::{Acks, Error};

use super::commits::is_rejection;
use super::consumer_txns::TxnEnd;
use super::plan::random_compression;
use super::producers::LogState;
use super::record::OutgoingRecord;
use super::rng::Rng;
use super::settings::Settings;
use super::txn_driver::{Request, Response, TxnDriver};
use super::txn_model::{TransactionModel, TxnState};
use super::world::World;

/// The producer instances that share one transactional id. The settings outlive a restart of the log, but the instances
/// do not.
pub(super) struct TxnProducerActor {
    /// Identifies this actor in the model. Unrelated to the producer id that the log assigns.
    actor_id: usize,
    transactional_id: &'static str,
    timeout: Duration,
    batch_size: usize,
    buffer_memory: usize,
    compression: Option<Compression>,
    /// Oldest first.
    pub(super) instances: Vec<ProducerInstance>,
}

pub(super) struct ProducerInstance {
    pub(super) driver: TxnDriver,
    /// The index of the open transaction in the model.
    pub(super) open_txn: Option<usize>,
    /// The index of the previous transaction, if its outcome is unknown.
    in_doubt_txn: Option<usize>,
    /// The serial number (index in `Model::sent`) and delivery of each record whose result has not been observed yet.
    pending: Vec<(u64, Delivery)>,
    pub(super) fenced: Fenced,
    /// The number of consecutive failures to begin a transaction.
    begin_failures: u32,
}

/// Whether a newer instance has taken the transactional id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fenced {
    No,
    /// A newer instance tried to open, with an unknown outcome.
    Maybe,
    Yes,
}

const TRANSACTIONAL_IDS: [&str; 3] = ["billing", "shipping", "audit"];
/// The `actor_id` of the first transactional actor. It is higher than the id of any non-transactional producer actor.
const FIRST_ACTOR_ID: usize = 100;
const MAX_INSTANCES: usize = 3;

impl TxnProducerActor {
    pub(super) fn new(actor_index: usize, rng: &mut Rng) -> Self {
        let batch_size = rng.pick(&[100, 200, 500, 16 << 10]);
        Self {
            actor_id: FIRST_ACTOR_ID + actor_index,
            transactional_id: TRANSACTIONAL_IDS[actor_index],
            timeout: Duration::from_millis(rng.pick(&[500, 5_000, 60_000, 60_000, 900_000])),
            batch_size,
            buffer_memory: rng.pick(&[8 * batch_size, 32 << 20]),
            compression: if rng.one_in(3) { Some(random_compression(rng)) } else { None },
            instances: Vec::new(),
        }
    }
}

impl World {
    /// Performs a random action on a random transactional producer, or on a plain producer if the run has none.
    pub(super) fn step_txn_producer(&mut self) {
        if self.txn_producers.is_empty() {
            self.step_producer();
            return;
        }
        let actor_index = self.rng.index(self.txn_producers.len());
        let count = self.txn_producers[actor_index].instances.len();
        if count == 0 || count < MAX_INSTANCES && self.rng.one_in(25) {
            self.open_instance(actor_index);
            return;
        }
        let instance_index = if self.rng.one_in(4) { self.rng.index(count) } else { count - 1 };
        match self.rng.below(40) {
            0 => self.drop_instance(actor_index, instance_index),
            1 => self.wait_for_txn_delivery(actor_index, instance_index),
            _ if self.txn_producers[actor_index].instances[instance_index].open_txn.is_none() => {
                if self.begin_txn(actor_index, instance_index) {
                    self.send_txn_records(actor_index, instance_index);
                }
            }
            2..=25 => self.send_txn_records(actor_index, instance_index),
            26..=34 => self.commit_txn(actor_index, instance_index),
            35..=37 => self.abort_txn(actor_index, instance_index, Request::Abort),
            _ => self.abort_txn(actor_index, instance_index, Request::Drop),
        }
        self.poll_txn_deliveries(actor_index, LogState::Open);
    }

    /// Opens a new instance, which fences the older ones. Returns whether it opened.
    pub(super) fn open_instance(&mut self, actor_index: usize) -> bool {
        let actor = &self.txn_producers[actor_index];
        let mut builder = self.log().transactional_producer(actor.transactional_id).transaction_timeout(actor.timeout);
        builder = builder
            .batch_size(actor.batch_size)
            .buffer_memory(actor.buffer_memory)
            .buffer_full_policy(BufferFullPolicy::Fail);
        if let Some(compression) = actor.compression {
            builder = builder.compression(compression);
        }
        let result = builder.open();
        let id = actor.transactional_id;
        let is_open = result.is_ok();
        match &result {
            Ok(producer) => {
                let identity = (producer.producer_id(), producer.epoch());
                self.trace.log(format_args!("{id} opens a new instance, {identity:?}"));
                self.trace.count("transactional producers opened");
            }
            Err(error) => {
                self.trace.log(format_args!("{id} fails to open: {error}"));
                self.assert_error_allowed(error, "failed to open transactional producer");
            }
        }
        let has_power = !self.storage.has_lost_power();
        for instance_index in 0..self.txn_producers[actor_index].instances.len() {
            self.mark_fenced(actor_index, instance_index, is_open && has_power);
        }
        if let Ok(producer) = result {
            let newest = ProducerInstance {
                driver: TxnDriver::new(producer),
                open_txn: None,
                in_doubt_txn: None,
                pending: Vec::new(),
                fenced: Fenced::No,
                begin_failures: 0,
            };
            self.txn_producers[actor_index].instances.push(newest);
            self.shrink_internal_segments("__transaction_state", 400);
        }
        is_open
    }

    /// Configures an internal topic to roll and compact early, if this run sets `Plan::small_internal_segments`.
    pub(super) fn shrink_internal_segments(&mut self, topic: &str, segment_bytes: u32) {
        if !self.plan.small_internal_segments {
            return;
        }
        let Ok(description) = self.log().describe_topic(topic) else { return };
        let config = description
            .config
            .clone()
            .segment_bytes(segment_bytes)
            .min_cleanable_dirty_ratio(taffrail::config::Ratio::new(0.1));
        let config = match self.plan.settings {
            Settings::Defaults => config,
            Settings::Named => config.delete_retention(Duration::from_secs(1)),
        };
        if config.to_description() != description.config {
            let result = self.log().set_topic_config(topic, config);
            self.trace.log(format_args!("reduces the segment size of {topic}: {result:?}"));
        }
    }

    /// Records that a newer instance tried to open. This instance is then fenced if `is_certain` is `true`, and
    /// possibly fenced otherwise.
    fn mark_fenced(&mut self, actor_index: usize, instance_index: usize, is_certain: bool) {
        let instance = &mut self.txn_producers[actor_index].instances[instance_index];
        instance.fenced = if is_certain { Fenced::Yes } else { instance.fenced.escalate(Fenced::Maybe) };
        let Some(txn_index) = instance.open_txn else { return };
        let transaction = &mut self.model.transactions[txn_index];
        transaction.may_be_fenced = true;
        if is_certain && transaction.state == TxnState::Open && transaction.has_writes() {
            transaction.state = TxnState::Aborted;
        }
    }

    /// Begins a transaction and returns whether that succeeded.
    fn begin_txn(&mut self, actor_index: usize, instance_index: usize) -> bool {
        self.request_begin(actor_index, instance_index, Request::Begin).is_ok()
    }

    /// Sends a request that begins a transaction, and returns the transaction's index in the model.
    pub(super) fn request_begin(
        &mut self,
        actor_index: usize,
        instance_index: usize,
        request: Request,
    ) -> taffrail::Result<usize> {
        let id = self.txn_producers[actor_index].transactional_id;
        let timeout = self.txn_producers[actor_index].timeout;
        let now = self.clock.monotonic();
        let instance = &mut self.txn_producers[actor_index].instances[instance_index];
        let Response::Begin(result) = instance.driver.call(request) else { panic!("expected a Begin response") };
        let in_doubt = instance.in_doubt_txn;
        let fenced = instance.fenced;
        self.trace.log(format_args!("{id}/{instance_index} begins: {result:?}"));
        match result {
            Ok(identity) => {
                instance.in_doubt_txn = None;
                instance.begin_failures = 0;
                instance.open_txn = Some(self.model.transactions.len());
                self.model.transactions.push(TransactionModel::new(identity, now, timeout));
                self.trace.count("transactions begun");
                if let Some(in_doubt) = in_doubt {
                    self.resolve_txn(in_doubt, TxnState::Committed);
                }
                Ok(self.model.transactions.len() - 1)
            }
            // Only the consumer has rejected the transaction, after the producer had begun it.
            Err(error @ Error::InputNotCommitted { .. }) => {
                if let Some(in_doubt) = instance.in_doubt_txn.take() {
                    self.resolve_txn(in_doubt, TxnState::Committed);
                }
                Err(error)
            }
            Err(error) => {
                instance.begin_failures += 1;
                let failures = instance.begin_failures;
                match (&error, in_doubt) {
                    (Error::TransactionTimedOut { .. } | Error::TransactionAborted, Some(in_doubt)) => {
                        self.txn_producers[actor_index].instances[instance_index].in_doubt_txn = None;
                        self.resolve_txn(in_doubt, TxnState::Aborted);
                    }
                    (Error::ProducerFenced { .. } | Error::InvalidProducerIdMapping { .. }, _) => {
                        assert!(
                            fenced != Fenced::No || self.errors_allowed,
                            "{id}/{instance_index} should not be fenced: {error}"
                        );
                        self.trace.count("producer fenced errors");
                    }
                    _ => self.assert_error_allowed(&error, "failed to begin transaction"),
                }
                let is_fault_free = !self.faults_active && self.scheduled_crash.is_none();
                let is_stuck = fenced == Fenced::No && failures > 20 && is_fault_free;
                let is_fencing_error =
                    matches!(error, Error::ProducerFenced { .. } | Error::InvalidProducerIdMapping { .. });
                assert!(
                    !is_stuck || is_fencing_error,
                    "{id}/{instance_index} keeps failing to begin a transaction: {error}"
                );
                Err(error)
            }
        }
    }

    /// Records the outcome of an in-doubt transaction.
    fn resolve_txn(&mut self, txn_index: usize, state: TxnState) {
        let transaction = &mut self.model.transactions[txn_index];
        let previous = transaction.state;
        assert!(
            previous == TxnState::InDoubt || previous == state,
            "transaction {txn_index} unexpectedly ended as {state:?}: {transaction:?}"
        );
        transaction.state = state;
    }

    fn send_txn_records(&mut self, actor_index: usize, instance_index: usize) {
        for _ in 0..self.rng.between(1, 4) {
            self.send_txn_record(actor_index, instance_index, None);
        }
    }

    /// Sends a record in the open transaction, to `target` or to a random topic.
    pub(super) fn send_txn_record(
        &mut self,
        actor_index: usize,
        instance_index: usize,
        target: Option<(&'static str, u32)>,
    ) {
        let name = match target {
            Some((name, _)) => name,
            None => self.random_topic_name(),
        };
        let (mut sent, mut partition, timestamp) = self.random_record(self.txn_producers[actor_index].actor_id);
        if let Some((_, target_partition)) = target {
            partition = Some(target_partition);
        }
        let description = self.observe_topic(name);
        let serial = self.model.sent.len() as u64;
        let txn_index = self.txn_producers[actor_index].instances[instance_index].open_txn.unwrap();
        sent.transaction = Some(txn_index);
        let outgoing = OutgoingRecord::new(name, serial, &sent, partition, timestamp);
        let id = self.txn_producers[actor_index].transactional_id;
        let instance = &mut self.txn_producers[actor_index].instances[instance_index];
        let Response::Send(result) = instance.driver.call(Request::Send(outgoing)) else {
            panic!("expected a Send response")
        };
        match result {
            Ok(delivery) => {
                let topic = description.unwrap_or_else(|| panic!("nonexistent topic {name} accepted a record"));
                sent.topic = topic.id;
                sent.partition = delivery.partition();
                sent.rejected = false;
                self.trace.log(format_args!(
                    "{id}/{instance_index} sends {serial} to {name}-{}, {:?}, in transaction {txn_index}",
                    sent.partition, sent.key
                ));
                instance.pending.push((serial, delivery));
                self.model.transactions[txn_index].records.push(serial);
            }
            Err(error) => {
                self.trace.log(format_args!("{id}/{instance_index} fails to send {serial} to {name}: {error}"));
                self.model.transactions[txn_index].has_failed = true;
                let cause = match &error {
                    Error::TransactionAbortable { cause, .. } => (**cause).clone(),
                    other => other.clone(),
                };
                self.check_txn_send_error(actor_index, instance_index, &cause);
            }
        }
        self.model.sent.push(sent);
    }

    pub(super) fn check_txn_send_error(&mut self, actor_index: usize, instance_index: usize, error: &Error) {
        let fenced = self.txn_producers[actor_index].instances[instance_index].fenced;
        match error {
            Error::ProducerFenced { .. } | Error::InvalidProducerIdMapping { .. } => {
                let txn_index = self.txn_producers[actor_index].instances[instance_index].open_txn.unwrap();
                let may_have_timed_out = self.model.transactions[txn_index].may_have_timed_out(self.clock.monotonic());
                assert!(
                    fenced != Fenced::No || may_have_timed_out || self.errors_allowed,
                    "the producer should not be fenced: {error}"
                );
            }
            // Except for a timeout or a sequence error, these may come from an earlier record or offset commit.
            Error::TransactionTimedOut { .. }
            | Error::UnknownMemberId { .. }
            | Error::FencedMemberEpoch { .. }
            | Error::FencedInstanceId { .. }
            | Error::StaleMemberEpoch { .. }
            | Error::UnknownTopic { .. }
            | Error::UnknownPartition { .. }
            | Error::OutOfOrderSequence { .. }
            | Error::NullKey { .. }
            | Error::BufferExhausted { .. }
            | Error::BatchTooLarge { .. }
            | Error::RecordTooLarge { .. } => {}
            Error::DeliveryUnknown { cause, .. } => self.check_txn_send_error(actor_index, instance_index, cause),
            Error::InvalidTransactionState { .. } | Error::LogChanged { .. }
                if self.errors_allowed || self.partition_reopened => {}
            error => self.assert_error_allowed(error, "transactional send failed"),
        }
    }

    pub(super) fn commit_txn(&mut self, actor_index: usize, instance_index: usize) {
        let id = self.txn_producers[actor_index].transactional_id;
        let instance = &mut self.txn_producers[actor_index].instances[instance_index];
        let txn_index = instance.open_txn.take().unwrap();
        let fenced = instance.fenced;
        self.model.prepare_commit(txn_index);
        let Response::End(result) = instance.driver.call(Request::Commit) else { panic!("expected an End response") };
        let consumer = instance.driver.take_consumer();
        self.trace.log(format_args!("{id}/{instance_index} commits {txn_index}: {result:?}"));
        // No application could have seen a result returned after a power loss.
        let has_power = !self.storage.has_lost_power();
        let now = self.clock.monotonic();
        let errors_allowed = self.errors_allowed;
        let transaction = &mut self.model.transactions[txn_index];
        match &result {
            Ok(()) if has_power => {
                let has_writes = transaction.has_writes();
                assert!(
                    !has_writes || fenced != Fenced::Yes,
                    "{id}/{instance_index} committed while fenced: {transaction:?}"
                );
                assert!(!transaction.has_failed, "commit succeeded after a failed send: {transaction:?}");
                let is_allowed = !has_writes || matches!(transaction.state, TxnState::Open | TxnState::Committed);
                assert!(is_allowed, "commit succeeded for an aborted transaction: {transaction:?}");
                transaction.state = TxnState::Committed;
                self.trace.count("transactions committed");
            }
            Err(
                Error::TransactionAbortable { .. }
                | Error::TransactionTimedOut { .. }
                | Error::TransactionAborted
                | Error::InvalidProducerIdMapping { .. }
                | Error::ProducerFenced { .. },
            ) => {
                let is_allowed = transaction.state != TxnState::Committed;
                assert!(is_allowed, "commit was rejected for a committed transaction: {transaction:?}");
                let may_have_timed_out = transaction.may_have_timed_out(now);
                match result.as_ref().unwrap_err() {
                    error @ Error::TransactionTimedOut { .. } => {
                        assert!(may_have_timed_out, "{error}: {transaction:?}");
                        self.trace.count("transactions timed out");
                    }
                    // A coordinator that has reloaded no longer knows the reason for an abort, so this error can stand
                    // for a timeout or for fencing.
                    error @ Error::TransactionAborted => {
                        assert!(may_have_timed_out || fenced != Fenced::No, "{error}: {transaction:?}");
                    }
                    error @ (Error::ProducerFenced { .. } | Error::InvalidProducerIdMapping { .. }) => {
                        let is_allowed = fenced != Fenced::No || may_have_timed_out && errors_allowed;
                        assert!(is_allowed, "{id}/{instance_index} should not be fenced: {error}");
                        self.trace.count("producer fenced errors");
                    }
                    _ => {}
                }
                transaction.state = TxnState::Aborted;
            }
            // The group has rejected the offsets of the input.
            Err(error) if consumer.is_some() && is_rejection(error) => {
                transaction.state = TxnState::Aborted;
                self.trace.count("rejected commits");
            }
            _ => {
                if transaction.state == TxnState::Open {
                    transaction.state = TxnState::InDoubt;
                }
                self.txn_producers[actor_index].instances[instance_index].in_doubt_txn = Some(txn_index);
                if let Err(error) = &result {
                    self.assert_error_allowed(error, "failed to commit transaction");
                }
                self.trace.count("in-doubt transaction commits");
            }
        }
        if let Some(consumer) = consumer {
            self.on_consumer_txn_end(txn_index, consumer, TxnEnd::Commit(&result));
        }
        // After a successful commit, every record must have been acknowledged.
        self.poll_instance_deliveries(
            actor_index,
            instance_index,
            if has_power { LogState::Open } else { LogState::PowerLost },
        );
        if result.is_ok() && has_power {
            let sent = &self.model.sent;
            let lost = self.model.transactions[txn_index].records.iter().find(|serial| {
                let sent = &sent[usize::try_from(**serial).unwrap()];
                sent.offset.is_none()
            });
            assert!(lost.is_none(), "transaction {txn_index} committed, but record {lost:?} was not acknowledged");
        }
    }

    pub(super) fn abort_txn(&mut self, actor_index: usize, instance_index: usize, request: Request) {
        let id = self.txn_producers[actor_index].transactional_id;
        let action = format!("{request:?}");
        let instance = &mut self.txn_producers[actor_index].instances[instance_index];
        let txn_index = instance.open_txn.take().unwrap();
        let Response::End(result) = instance.driver.call(request) else { panic!("expected an End response") };
        let consumer = instance.driver.take_consumer();
        self.trace.log(format_args!("{id}/{instance_index} ends {txn_index} with {action}: {result:?}"));
        self.trace.count("transactions aborted");
        let transaction = &mut self.model.transactions[txn_index];
        assert!(
            transaction.state != TxnState::Committed,
            "an aborted transaction was observed as committed: {transaction:?}"
        );
        transaction.state = TxnState::Aborted;
        if let Err(error) = &result {
            self.assert_error_allowed(error, "failed to abort transaction");
        }
        if let Some(consumer) = consumer {
            self.on_consumer_txn_end(txn_index, consumer, TxnEnd::Abort);
        }
    }

    /// Drops an instance, which aborts its open transaction.
    fn drop_instance(&mut self, actor_index: usize, instance_index: usize) {
        // A consumer outlives its transaction, so the driver must return it first.
        let open_txn = self.txn_producers[actor_index].instances[instance_index].open_txn;
        if open_txn.is_some_and(|txn_index| self.member_of(txn_index).is_some()) {
            self.abort_txn(actor_index, instance_index, Request::Drop);
        }
        self.trace
            .log(format_args!("{}/{instance_index} is dropped", self.txn_producers[actor_index].transactional_id));
        let instance = self.txn_producers[actor_index].instances.remove(instance_index);
        drop(instance.driver);
        if let Some(txn_index) = instance.open_txn {
            self.model.transactions[txn_index].state = TxnState::Aborted;
        }
        for (serial, delivery) in instance.pending {
            if let Some(result) = delivery.try_wait() {
                self.on_delivery_result(Acks::All, serial, result, LogState::Open);
            }
        }
    }

    /// Blocks on a random pending delivery, which flushes its batch.
    fn wait_for_txn_delivery(&mut self, actor_index: usize, instance_index: usize) {
        let pending = &mut self.txn_producers[actor_index].instances[instance_index].pending;
        if pending.is_empty() {
            return;
        }
        let pending_index = self.rng.index(pending.len());
        let (serial, delivery) = pending.remove(pending_index);
        let result = delivery.wait();
        self.on_delivery_result(Acks::All, serial, result, LogState::Open);
    }

    fn poll_txn_deliveries(&mut self, actor_index: usize, log_state: LogState) {
        for instance_index in 0..self.txn_producers[actor_index].instances.len() {
            self.poll_instance_deliveries(actor_index, instance_index, log_state);
        }
    }

    fn poll_instance_deliveries(&mut self, actor_index: usize, instance_index: usize, log_state: LogState) {
        let pending = std::mem::take(&mut self.txn_producers[actor_index].instances[instance_index].pending);
        for (serial, delivery) in pending {
            match delivery.try_wait() {
                Some(result) => self.on_delivery_result(Acks::All, serial, result, log_state),
                None => self.txn_producers[actor_index].instances[instance_index].pending.push((serial, delivery)),
            }
        }
    }

    /// Drops all instances after the log has stopped.
    pub(super) fn stop_txn_producers(&mut self, log_state: LogState) {
        for actor_index in 0..self.txn_producers.len() {
            self.poll_txn_deliveries(actor_index, log_state);
            self.txn_producers[actor_index].instances.clear();
        }
        self.model.abort_open_transactions();
    }

    /// Commits, aborts, drops or times out every open transaction after faults stop.
    pub(super) fn finish_open_txns(&mut self) {
        for actor_index in 0..self.txn_producers.len() {
            for instance_index in 0..self.txn_producers[actor_index].instances.len() {
                if self.txn_producers[actor_index].instances[instance_index].open_txn.is_some() {
                    match self.rng.below(4) {
                        0 => self.commit_txn(actor_index, instance_index),
                        1 => self.abort_txn(actor_index, instance_index, Request::Abort),
                        2 => self.abort_txn(actor_index, instance_index, Request::Drop),
                        _ => {}
                    }
                }
            }
        }
        let max_timeout = self.txn_producers.iter().map(|actor| actor.timeout).max().unwrap_or_default();
        if max_timeout.is_zero() {
            return;
        }
        self.trace.log("waits for open transactions to time out");
        self.advance_clock(max_timeout);
        for _ in 0..MAX_ABORT_TICKS {
            self.advance_clock(Duration::from_millis(250));
            self.log().tick();
        }
        self.assert_no_open_txns();
    }

    /// Checks that the transactions of the previous process end at once, whatever their timeouts are.
    pub(super) fn check_txns_end_with_their_process(&mut self) {
        // After a fault during the open, they may have to wait for their leases.
        if self.txn_producers.is_empty() || self.errors_allowed {
            return;
        }
        for _ in 0..8 {
            self.advance_clock(Duration::from_millis(250));
            self.log().tick();
        }
        self.assert_no_open_txns();
    }

    /// Asserts that every partition's last stable offset has reached its high watermark.
    pub(super) fn assert_no_open_txns(&mut self) {
        for name in self.topic_names() {
            let Some(topic) = self.observe_topic(name) else { continue };
            for index in (0..).take(topic.partitions.len()) {
                let partition = self.partition(name, topic.id, index).unwrap();
                let last_stable = partition.last_stable_offset();
                let high_watermark = partition.high_watermark();
                assert_eq!(last_stable, high_watermark, "{name}-{index} has a hanging transaction");
            }
        }
    }

    /// Checks that a new instance of each transactional id can commit a transaction that spans all partitions.
    pub(super) fn commit_to_all_partitions(&mut self) {
        for actor_index in 0..self.txn_producers.len() {
            self.txn_producers[actor_index].buffer_memory = 32 << 20;
            assert!(self.open_instance(actor_index), "failed to open transactional producer");
            let instance_index = self.txn_producers[actor_index].instances.len() - 1;
            assert!(self.begin_txn(actor_index, instance_index), "failed to begin transaction");
            for name in self.topic_names() {
                let topic = self.observe_topic(name).unwrap();
                for partition in (0..).take(topic.partitions.len()) {
                    self.send_txn_record(actor_index, instance_index, Some((name, partition)));
                }
            }
            let txn_index = self.txn_producers[actor_index].instances[instance_index].open_txn.unwrap();
            self.commit_txn(actor_index, instance_index);
            let transaction = &self.model.transactions[txn_index];
            let is_valid = transaction.has_failed || transaction.state == TxnState::Committed;
            assert!(is_valid, "commit failed without an injected fault: {transaction:?}");
        }
    }
}

/// The number of 250 ms ticks within which a timed-out transaction must be aborted.
const MAX_ABORT_TICKS: u32 = 40;

impl Fenced {
    /// Returns `other`, unless the instance is already known to be fenced.
    fn escalate(self, other: Self) -> Self {
        if self == Self::Yes { self } else { other }
    }
}
