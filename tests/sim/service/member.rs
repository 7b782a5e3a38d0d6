//! A member of the service, which runs one of the guide's loops.
//!
//! The loops differ from the guide in one way: a poll that waits would hold up the other members, so they poll without
//! a timeout and sleep after an empty poll.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::mpsc;
use std::time::Duration;

use taffrail::clock::MonotonicTime;
use taffrail::consumer::{ConsumerRecord, ListenerResult, PendingRecord, RebalanceContext, RebalanceListener};
use taffrail::{Consumer, Error, Log, TopicPartition, TransactionalProducer};

use super::model::{Assigner, MemberId, Order};
use super::speed::Speed;
use super::{GROUP, INVOICES, ORDERS, Service, order_in, record_of};
use crate::rng::Rng;

/// The documented defaults.
const FIRST_POLL_RECORDS: usize = 500;
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(300);
const MAX_RETRY_BACKOFF: Duration = Duration::from_secs(5);

/// The resolution of the host's clock.
const MIN_SLEEP: Duration = Duration::from_millis(1);
const MAX_IDLE_SLEEP: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Loop {
    /// Polls, iterates over the records and commits.
    Iterate,
    /// Like `Iterate`, but first copies the records.
    Copy,
    /// Like `Iterate`, but the consumer commits.
    AutoCommit,
    /// Like `Iterate`, but the consumer assigns all partitions to itself.
    Assign,
    /// Passes the records of `poll_pending` to concurrent handlers.
    Concurrent,
    /// Writes an invoice for each order, in a transaction.
    ExactlyOnce,
}

impl Loop {
    pub(super) fn random(rng: &mut Rng) -> Self {
        rng.weighted(&[
            (2, Self::Iterate),
            (2, Self::Copy),
            (1, Self::AutoCommit),
            (1, Self::Assign),
            (2, Self::Concurrent),
            (3, Self::ExactlyOnce),
        ])
    }

    pub(super) const fn event(self) -> &'static str {
        match self {
            Self::Iterate => "services that iterate",
            Self::Copy => "services that copy",
            Self::AutoCommit => "services that commit automatically",
            Self::Assign => "services with assigned partitions",
            Self::Concurrent => "services with concurrent handlers",
            Self::ExactlyOnce => "services with transactions",
        }
    }
}

#[derive(Clone, Copy, Debug)]
enum Change {
    Assigned,
    Revoked,
    Lost,
}

/// Passes the changes of an assignment to the member.
#[derive(Clone)]
struct Listener(mpsc::Sender<(Change, Vec<u32>)>);

impl Listener {
    fn send(&self, change: Change, names: &[TopicPartition]) -> ListenerResult {
        Ok(self.0.send((change, names.iter().map(|name| name.partition).collect()))?)
    }
}

impl RebalanceListener for Listener {
    fn on_partitions_assigned(&mut self, _: &mut RebalanceContext<'_>, names: &[TopicPartition]) -> ListenerResult {
        self.send(Change::Assigned, names)
    }

    fn on_partitions_revoked(&mut self, _: &mut RebalanceContext<'_>, names: &[TopicPartition]) -> ListenerResult {
        self.send(Change::Revoked, names)
    }

    fn on_partitions_lost(&mut self, _: &mut RebalanceContext<'_>, names: &[TopicPartition]) -> ListenerResult {
        self.send(Change::Lost, names)
    }
}

/// A handler has failed on an order.
struct HandlerError;

/// The concurrent handlers that are running, by the time at which they end.
type Handlers = BTreeMap<MonotonicTime, Vec<PendingRecord>>;

pub(super) struct Member<'a> {
    service: &'a Service<'a>,
    id: MemberId,
    rng: Rng,
    log: Log,
    stop_flag: Rc<Cell<bool>>,
    speed: Speed,
    /// The time that quick handlers have taken, and that is still too short to sleep for.
    unslept: Duration,
    /// How long to sleep after the next empty poll.
    idle_sleep: Duration,
    listener: Listener,
    heard_changes: mpsc::Receiver<(Change, Vec<u32>)>,
    /// Whether a handler of the current consumer has taken longer than a whole poll may.
    has_stalled: bool,
    /// The model's count of resets when the current consumer was opened.
    earlier_resets: usize,
}

impl<'a> Member<'a> {
    pub(super) fn new(service: &'a Service<'a>, id: MemberId, mut rng: Rng, stop_flag: Rc<Cell<bool>>) -> Self {
        let (sender, heard_changes) = mpsc::channel();
        Self {
            service,
            id,
            log: service.host.log(&mut rng),
            stop_flag,
            speed: Speed::quick(&mut rng),
            rng,
            unslept: Duration::ZERO,
            idle_sleep: MIN_SLEEP,
            listener: Listener(sender),
            heard_changes,
            has_stalled: false,
            earlier_resets: 0,
        }
    }

    /// Runs until the member is asked to stop. If a failure ends its loop, it starts again with a new consumer.
    pub(super) async fn run(mut self) {
        while !self.stop_flag.get() {
            let consumer = self.open_consumer();
            match self.service.kind {
                Loop::Concurrent => self.serve_concurrently(consumer).await,
                Loop::ExactlyOnce => self.serve_exactly_once(consumer).await,
                Loop::Iterate | Loop::Copy | Loop::AutoCommit | Loop::Assign => self.serve(consumer).await,
            }
            self.service.log(format_args!("member {} has ended its consumer", self.id));
            self.apply_changes();
            for partition in self.all_partitions() {
                self.service.model.borrow_mut().release(self.id, partition);
            }
            self.service.sleep(Duration::from_millis(self.rng.pick(&[1, 100, 3_000]))).await;
        }
    }

    fn open_consumer(&mut self) -> Consumer {
        self.service.log(format_args!("member {} opens a consumer", self.id));
        self.has_stalled = false;
        self.earlier_resets = self.service.model.borrow().reset_count();
        let builder = self.log.consumer(GROUP);
        if self.service.kind == Loop::Assign {
            for partition in self.all_partitions() {
                self.service.model.borrow_mut().assign(self.id, partition, Assigner::Application);
            }
            return builder.assign(self.all_partitions().map(|partition| (ORDERS, partition))).open().unwrap();
        }
        let mut builder = builder.subscribe([ORDERS]).rebalance_listener(self.listener.clone());
        if matches!(self.service.kind, Loop::AutoCommit | Loop::Concurrent) {
            builder = builder.auto_commit(Duration::from_secs(1));
        }
        builder.open().unwrap()
    }

    fn all_partitions(&self) -> std::ops::Range<u32> {
        0..self.service.model.borrow().partition_count()
    }

    /// Tells the model what the listener has heard.
    fn apply_changes(&self) {
        for (change, partitions) in self.heard_changes.try_iter() {
            let id = self.id;
            self.service.log(format_args!("member {id}: {change:?} {partitions:?}"));
            let mut model = self.service.model.borrow_mut();
            for partition in partitions {
                match change {
                    Change::Assigned => model.assign(id, partition, Assigner::Group),
                    Change::Revoked => model.release(id, partition),
                    Change::Lost if self.has_stalled => model.release(id, partition),
                    Change::Lost => panic!("lost partition: member {id} was quick enough for partition {partition}"),
                }
            }
        }
    }

    /// Returns the value of a call that has succeeded, and panics on an error that no stall or reset explains.
    fn check<T>(&self, call: &str, result: taffrail::Result<T>) -> Option<T> {
        self.apply_changes();
        let error = match result {
            Ok(value) => return Some(value),
            Err(error) => error,
        };
        self.service.log(format_args!("member {} fails to {call}: {error:?}", self.id));
        let was_reset = self.service.model.borrow().reset_count() > self.earlier_resets;
        assert!(
            self.has_stalled || (was_reset && reports_reset(&error)),
            "unexpected error: member {} fails to {call}: {error}",
            self.id
        );
        None
    }

    /// Records the size of a poll. Sleeps if the poll is empty, for twice as long each time.
    async fn after_poll(&mut self, count: usize) {
        if count == 0 {
            if self.idle_sleep == MAX_IDLE_SLEEP && self.rng.one_in(3) {
                self.speed = Speed::quick(&mut self.rng);
            }
            self.service.sleep(self.idle_sleep).await;
            self.idle_sleep = MAX_IDLE_SLEEP.min(2 * self.idle_sleep);
            return;
        }
        self.service.log(format_args!("member {} polls {count} orders", self.id));
        self.idle_sleep = MIN_SLEEP;
        if count > FIRST_POLL_RECORDS {
            self.service.count("grown polls");
        }
    }

    /// Records that the handlers have finished a poll that was returned at `polled_at`.
    fn after_handlers(&self, polled_at: MonotonicTime) {
        if !self.has_stalled && self.service.host.now().since(polled_at) > MAX_POLL_INTERVAL {
            self.service.count("polls that outlast the poll interval");
        }
    }

    /// Checks that the member may handle `order`, and returns the time that the handler needs.
    fn begin_handler(&mut self, order: Order) -> Duration {
        let is_current = self.service.model.borrow_mut().check_owner(self.id, order);
        if !is_current {
            self.service.count("orders handled from before a reset");
        }
        let now = self.service.host.now();
        if self.speed.has_ended(now) {
            let is_catching_up = self.service.is_catching_up.get();
            self.speed = if is_catching_up { Speed::quick(&mut self.rng) } else { Speed::random(&mut self.rng, now) };
            self.service.log(format_args!("member {} changes to {:?} at {order}", self.id, self.speed));
        }
        self.speed.take_order()
    }

    /// Makes the order take effect, unless the handler fails. In a transaction, only the commit does that.
    fn attempt(&self, order: Order) -> Result<(), HandlerError> {
        let mut model = self.service.model.borrow_mut();
        let fails = model.take_failure(order);
        if fails {
            self.service.log(format_args!("member {} fails on {order}", self.id));
            self.service.count("failed handlers");
            return Err(HandlerError);
        }
        if self.service.kind != Loop::ExactlyOnce {
            model.apply(self.id, order);
        }
        Ok(())
    }

    /// Handles an order on the loop's own thread. The order takes effect first, so a stall cannot delay its effect
    /// until the partition has another owner.
    async fn handle(&mut self, order: Order) -> Result<(), HandlerError> {
        let time = self.begin_handler(order);
        self.attempt(order)?;
        self.unslept += time;
        // Nothing can stop a member that has lost its partitions from working through a copy.
        let may_stall = self.service.kind != Loop::Copy && !self.service.is_catching_up.get();
        if may_stall && self.rng.one_in(80_000) {
            self.service.log(format_args!("member {} stalls after {order}", self.id));
            self.service.count("stalled handlers");
            self.has_stalled = true;
            self.unslept += MAX_POLL_INTERVAL + Duration::from_secs(self.rng.below(60));
        }
        if self.unslept >= MIN_SLEEP {
            let whole_millis = Duration::from_millis(self.unslept.as_millis() as u64);
            self.unslept -= whole_millis;
            self.service.sleep(whole_millis).await;
        }
        Ok(())
    }

    /// Runs a loop that handles one order after another. A failed handler ends the loop, and drops the consumer.
    async fn serve(&mut self, mut consumer: Consumer) {
        while !self.stop_flag.get() {
            let records = self.check("poll", consumer.poll(Duration::ZERO)).unwrap_or_default();
            self.after_poll(records.len()).await;
            if records.is_empty() {
                continue;
            }
            let polled_at = self.service.host.now();
            let viewed = records.iter().map(|record| order_in(record.partition(), record.key(), record.value()));
            let orders: Box<dyn Iterator<Item = Order>> = match self.service.kind {
                Loop::Copy => Box::new(viewed.collect::<Vec<_>>().into_iter()),
                _ if self.rng.one_in(2) => Box::new(viewed),
                _ => Box::new(records.clone().into_iter().map(|record| order_of(&record))),
            };
            for order in orders {
                let Ok(()) = self.handle(order).await else { return };
            }
            self.after_handlers(polled_at);
            if self.service.kind == Loop::AutoCommit {
                continue;
            }
            let has_committed = self.check("commit", consumer.commit()).is_some();
            // Some applications exit after an error, and others continue.
            if !has_committed && self.rng.one_in(3) {
                return;
            }
        }
        self.check("commit", consumer.commit());
        self.check("close", consumer.close());
    }

    async fn serve_exactly_once(&mut self, mut consumer: Consumer) {
        let mut producer = self.log.transactional_producer(format!("{GROUP}-{}", self.id)).open().unwrap();
        while !self.stop_flag.get() {
            let outcome = self.bill(&mut consumer, &mut producer).await;
            if outcome.is_none() {
                self.service.sleep(MIN_SLEEP).await;
            }
        }
        self.check("close", consumer.close());
    }

    /// Runs one transaction. Returns `None` if it has not committed.
    async fn bill(&mut self, consumer: &mut Consumer, producer: &mut TransactionalProducer) -> Option<()> {
        let mut transaction = self.check("begin", consumer.begin_transaction(producer))?;
        let began_at = self.service.host.now();
        let mut input = Vec::new();
        loop {
            let records = self.check("poll", transaction.poll(Duration::ZERO))?;
            self.after_poll(records.len()).await;
            let polled_at = self.service.host.now();
            for record in &records {
                let order = order_in(record.partition(), record.key(), record.value());
                self.check("send", transaction.send(INVOICES, record_of(order)))?;
                input.push(order);
                self.handle(order).await.ok()?;
            }
            self.after_handlers(polled_at);
            // A transaction may poll again, as long as a slow poll of 500 orders still fits its timeout.
            let has_time = self.service.host.now().since(began_at) < Duration::from_secs(10);
            if input.is_empty() || !has_time || !self.rng.one_in(5) {
                break;
            }
        }
        self.check("commit", transaction.commit())?;
        let unexplained = self.service.model.borrow_mut().commit_transaction(&input);
        if let (Some(first), Some(last)) = (input.first(), input.last()) {
            self.service.log(format_args!("member {} commits {first} to {last}, {unexplained} out of turn", self.id));
        }
        Some(())
    }

    async fn serve_concurrently(&mut self, mut consumer: Consumer) {
        let mut handlers = Handlers::new();
        while !self.stop_flag.get() {
            let records = self.check("poll", consumer.poll_pending(Duration::ZERO)).unwrap_or_default();
            self.idle_sleep = if records.is_empty() { MAX_IDLE_SLEEP.min(2 * self.idle_sleep) } else { MIN_SLEEP };
            for record in records {
                let end = self.start_concurrent_handler(&record);
                handlers.entry(end).or_default().push(record);
            }
            let next_poll = self.service.host.now().after(self.idle_sleep);
            let wake_at = handlers.keys().next().map_or(next_poll, |end| next_poll.min(*end));
            self.service.timer.sleep_until(wake_at).await;
            self.end_due_handlers(&mut handlers);
        }
        // `close_gracefully` blocks, so it must not have to wait for a handler or for the backoff of a failed one.
        while let Some(&end) = handlers.keys().next() {
            self.service.timer.sleep_until(end).await;
            self.end_due_handlers(&mut handlers);
        }
        self.service.sleep(MAX_RETRY_BACKOFF).await;
        let result = consumer.close_gracefully(Duration::from_secs(10), |record| {
            self.apply_changes();
            self.service.model.borrow_mut().apply(self.id, order_of(&record));
            record.done();
        });
        self.check("close", result);
    }

    /// Returns the time at which the handler ends.
    fn start_concurrent_handler(&mut self, record: &PendingRecord) -> MonotonicTime {
        let order = order_of(record);
        let mut time = self.begin_handler(order).max(MIN_SLEEP) * self.rng.pick(&[1, 1, 1, 2]);
        if self.rng.one_in(1_500) {
            time = Duration::from_secs(self.rng.pick(&[3, 20, 60]));
            self.service.log(format_args!("member {} needs {time:?} for {order}", self.id));
        }
        self.service.model.borrow_mut().lock_key(order);
        self.service.host.now().after(time)
    }

    fn end_due_handlers(&self, handlers: &mut Handlers) {
        let now = self.service.host.now();
        for record in handlers.extract_if(..=now, |_, _| true).flat_map(|(_, records)| records) {
            let order = order_of(&record);
            self.service.model.borrow_mut().unlock_key(order);
            match self.attempt(order) {
                Ok(()) => record.done(),
                Err(HandlerError) => drop(record),
            }
        }
    }
}

fn order_of(record: &ConsumerRecord) -> Order {
    order_in(record.partition(), record.key(), record.value())
}

fn reports_reset(error: &Error) -> bool {
    match error {
        Error::TransactionAbortable { cause, .. } => reports_reset(cause),
        error => matches!(error, Error::OffsetsReset { .. }),
    }
}
