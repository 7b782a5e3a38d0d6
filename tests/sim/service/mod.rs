//! A service that runs one of the guide's consumer loops with the default settings. Both simulators run it on a
//! [`Host`].
//!
//! Orders arrive one at a time and in bursts, members join and leave, and an operator resets the running group. The
//! handlers change their speed, and sometimes fail or stall. The host loses no record and is never unavailable for
//! long, so only a reset or a stall may make a call fail.
//!
//! This file has the operator and the producer. `member` has the loops, `speed` decides how long each order takes,
//! `tasks` interleaves the members, and `model` checks the results.

mod member;
mod model;
mod speed;
mod tasks;

use std::cell::{Cell, RefCell};
use std::fmt;
use std::rc::Rc;
use std::time::Duration;

use taffrail::admin::OffsetResetTarget;
use taffrail::clock::MonotonicTime;
use taffrail::{Log, Offset, Producer, Record, TopicConfig, TopicPartition};

use self::member::{Loop, Member};
use self::model::{Model, Order};
use self::tasks::{Tasks, Timer};
use super::rng::Rng;
use super::trace::Trace;

const GROUP: &str = "billing";
pub(crate) const ORDERS: &str = "orders";
pub(crate) const INVOICES: &str = "invoices";
const STEPS: usize = 30;
const MAX_MEMBERS: usize = 3;
/// No burst is sent once this many orders exist.
const MAX_ORDERS: usize = 15_000;
/// The time within which the group must catch up after the last step. It includes the longest slow period of a handler.
const CATCH_UP_TIME: Duration = Duration::from_secs(3_600);

/// Events that must occur if at least 300 seeds run.
pub(crate) const COMMON_EVENTS: &[&str] = &[
    "grown polls",
    "failed handlers",
    "resets of a service backwards",
    "resets of a service forwards",
    "orders handled from before a reset",
];

/// Events that must occur if at least 1,000 seeds run.
pub(crate) const RARE_EVENTS: &[&str] = &[
    "services that iterate",
    "services that copy",
    "services that commit automatically",
    "services with concurrent handlers",
    "services with transactions",
    "services with assigned partitions",
    "polls that outlast the poll interval",
    "stalled handlers",
];

/// A standalone log or a cluster, in which a commit takes time.
pub(crate) trait Host {
    /// Returns a log for a client, which stays open.
    fn log(&self, rng: &mut Rng) -> Log;

    fn now(&self) -> MonotonicTime;

    /// Runs the background work for `duration`.
    fn run_for(&self, duration: Duration);

    /// Does something that clients must not notice, such as a restart of another node. Returns a description.
    fn disturb(&self, rng: &mut Rng) -> String;
}

/// The state that the operator and the members share.
struct Service<'a> {
    host: &'a dyn Host,
    kind: Loop,
    timer: Timer,
    model: RefCell<Model>,
    trace: RefCell<&'a mut Trace>,
    /// Set after the last step. From then on, no handler stalls or becomes slow.
    is_catching_up: Cell<bool>,
}

impl Service<'_> {
    fn log(&self, line: fmt::Arguments<'_>) {
        let time = self.host.now().since(MonotonicTime(0));
        self.trace.borrow_mut().log(format_args!("{:.3} s: {line}", time.as_secs_f64()));
    }

    fn count(&self, event: &'static str) {
        self.trace.borrow_mut().count(event);
    }

    async fn sleep(&self, duration: Duration) {
        self.timer.sleep_until(self.host.now().after(duration)).await;
    }
}

#[derive(Clone, Copy)]
enum Action {
    SendFew,
    SendBurst,
    Join,
    Leave,
    Reset,
    Disturb,
    AwaitGroup,
}

/// Sends the orders, starts and stops the members, and resets the group.
struct Operator<'a> {
    service: &'a Service<'a>,
    rng: &'a mut Rng,
    log: Log,
    producer: Producer,
    partition_count: u32,
    key_count: u64,
    /// The most times that a handler fails on one order.
    max_failures: u64,
    tasks: Tasks<'a>,
    /// For each running member, the flag that asks it to stop.
    stop_flags: Vec<Rc<Cell<bool>>>,
    last_member_id: u32,
}

/// Runs the service, and panics at the first violation.
pub(crate) fn run(host: &dyn Host, rng: &mut Rng, trace: &mut Trace) {
    let kind = Loop::random(rng);
    let partition_count = rng.pick(&[1, 2, 2, 4]);
    let key_count = rng.pick(&[40, 1_000]);
    let max_failures = rng.pick(&[0, 1, 8]);
    let log = host.log(rng);
    for topic in [ORDERS, INVOICES] {
        log.create_topic(topic, TopicConfig::new().partitions(partition_count)).unwrap();
    }
    let service = &Service {
        host,
        kind,
        timer: Timer::default(),
        model: RefCell::new(Model::new(partition_count)),
        trace: RefCell::new(trace),
        is_catching_up: Cell::new(false),
    };
    service.log(format_args!("a service runs the loop {kind:?} on {partition_count} partitions and {key_count} keys"));
    service.count(kind.event());
    let mut operator = Operator {
        service,
        rng,
        producer: log.producer().open().unwrap(),
        log,
        partition_count,
        key_count,
        max_failures,
        tasks: Tasks::new(host, &service.timer),
        stop_flags: Vec::new(),
        last_member_id: 0,
    };
    operator.start_member();
    for _ in 0..STEPS {
        operator.step();
    }
    operator.finish();
}

impl Operator<'_> {
    fn step(&mut self) {
        let action = self.rng.weighted(&[
            (12, Action::SendFew),
            (6, Action::SendBurst),
            (4, Action::Join),
            (2, Action::Leave),
            (5, Action::Reset),
            (1, Action::Disturb),
            (2, Action::AwaitGroup),
        ]);
        match action {
            Action::SendFew => self.send(1, 80),
            Action::SendBurst if self.service.model.borrow().order_count() < MAX_ORDERS => self.send(1_000, 8_000),
            Action::SendBurst => self.send(1, 1),
            Action::Join => self.start_member(),
            Action::Leave => self.stop_member(),
            Action::Reset => self.reset(),
            Action::AwaitGroup => self.await_group(Duration::from_secs(400)),
            Action::Disturb => {
                let description = self.service.host.disturb(self.rng);
                self.service.log(format_args!("{description}"));
            }
        }
        let millis = self.rng.pick(&[0, 3, 20, 100, 500, 1_000, 2_000, 6_000, 30_000]);
        self.tasks.run_for(Duration::from_millis(millis));
        self.check_committed_offsets();
    }

    /// Sends between `min` and `max` orders.
    fn send(&mut self, min: u64, max: u64) {
        let count = self.rng.between(min, max);
        self.service.log(format_args!("{count} orders arrive"));
        for _ in 0..count {
            let key = self.rng.below(self.key_count) as u32;
            let failures = if self.rng.one_in(3_000) { self.rng.between(0, self.max_failures) } else { 0 };
            let order = self.service.model.borrow_mut().add_order(key % self.partition_count, key, failures);
            let _ = self.producer.send(ORDERS, record_of(order)).unwrap();
        }
        self.producer.flush().unwrap();
    }

    fn start_member(&mut self) {
        // Nothing divides the partitions between consumers that assign them.
        let limit = if self.service.kind == Loop::Assign { 1 } else { MAX_MEMBERS };
        if self.tasks.len() >= limit {
            return;
        }
        self.last_member_id += 1;
        let stop_flag = Rc::new(Cell::new(false));
        let rng = Rng::seeded(self.rng.next_seed());
        let member = Member::new(self.service, self.last_member_id, rng, Rc::clone(&stop_flag));
        self.tasks.spawn(member.run());
        self.stop_flags.push(stop_flag);
    }

    /// Asks a random member to stop after its current poll.
    fn stop_member(&mut self) {
        if !self.stop_flags.is_empty() {
            let index = self.rng.index(self.stop_flags.len());
            self.stop_flags.swap_remove(index).set(true);
        }
    }

    fn stop_all_members(&mut self) {
        for stop_flag in self.stop_flags.drain(..) {
            stop_flag.set(true);
        }
        let deadline = self.service.host.now().after(CATCH_UP_TIME);
        while self.tasks.len() > 0 {
            assert!(self.service.host.now() < deadline, "liveness: a member of the service does not stop");
            self.tasks.run_for(Duration::from_secs(1));
        }
    }

    /// Resets one partition or all of them.
    fn reset(&mut self) {
        let model = self.service.model.borrow();
        let partition = self.rng.below(self.partition_count.into()) as u32;
        let position = model.first_unprocessed(partition);
        let distance = self.rng.pick(&[0, 1, 30, 300, 3_000]);
        let target = match self.rng.below(8) {
            0 => OffsetResetTarget::Earliest,
            1 | 2 => OffsetResetTarget::Latest,
            3 | 4 => OffsetResetTarget::Offset(Offset(position + distance)),
            _ => OffsetResetTarget::Offset(Offset(position.saturating_sub(distance))),
        };
        let (result, partitions) = if self.rng.one_in(2) {
            (self.log.reset_running_group(GROUP, ORDERS, target), 0..self.partition_count)
        } else {
            (self.log.reset_running_group(GROUP, (ORDERS, partition), target), partition..partition + 1)
        };
        self.service.log(format_args!("the operator resets the partitions {partitions:?} to {target:?}: {result:?}"));
        let offset_in = |partition| match target {
            OffsetResetTarget::Earliest => Offset::ZERO,
            OffsetResetTarget::Offset(offset) => offset.min(Offset(model.end(partition))),
            _ => Offset(model.end(partition)),
        };
        let offsets: Vec<_> =
            partitions.map(|index| (TopicPartition::from((ORDERS, index)), offset_in(index))).collect();
        assert_eq!(result.unwrap(), offsets, "a reset has stored other offsets");
        drop(model);
        let mut model = self.service.model.borrow_mut();
        for (name, offset) in offsets {
            let is_backwards = offset.0 < model.first_unprocessed(name.partition);
            self.service.count(if is_backwards {
                "resets of a service backwards"
            } else {
                "resets of a service forwards"
            });
            model.reset(name.partition, offset.0);
        }
    }

    fn check_committed_offsets(&self) {
        let group = match self.log.describe_group(GROUP) {
            Err(taffrail::Error::UnknownGroup { .. }) => return,
            result => result.unwrap(),
        };
        for entry in group.offsets {
            self.service.model.borrow_mut().observe_commit(entry.partition.partition, entry.committed.offset.0);
        }
    }

    /// Runs until the group has committed all orders, or for `timeout`.
    fn await_group(&mut self, timeout: Duration) {
        let deadline = self.service.host.now().after(timeout);
        let mut wait = Duration::from_millis(100);
        while !self.service.model.borrow().is_caught_up() && self.service.host.now() < deadline {
            if self.stop_flags.is_empty() {
                self.start_member();
            }
            self.tasks.run_for(wait);
            wait = Duration::from_secs(20).min(2 * wait);
            self.check_committed_offsets();
        }
    }

    /// Lets the group catch up, and checks what it has made of the orders.
    fn finish(mut self) {
        let service = self.service;
        service.log(format_args!("the service catches up"));
        service.is_catching_up.set(true);
        if service.kind == Loop::Assign {
            // A consumer that is not a member may learn of a reset only from a commit, and so not while it is idle.
            self.send(50, 50);
        }
        self.await_group(CATCH_UP_TIME);
        assert!(service.model.borrow().is_caught_up(), "liveness: the service lags: {}", service.model.borrow());
        self.stop_all_members();
        self.check_committed_offsets();
        if service.kind == Loop::ExactlyOnce {
            let invoices = self.read_invoices();
            service.model.borrow_mut().check_invoices(&invoices);
        }
        service.model.borrow().check_last_values();
    }

    /// Returns the order of each committed invoice.
    fn read_invoices(&self) -> Vec<Order> {
        let mut reader = self.log.reader().topics([INVOICES]).open().unwrap();
        let mut invoices = Vec::new();
        while let Some(records) = reader.poll_to_end(Duration::from_secs(60)).unwrap() {
            invoices.extend(records.iter().map(|record| order_in(record.partition(), record.key(), record.value())));
        }
        invoices
    }
}

/// Returns the record for an order or for its invoice.
fn record_of(order: Order) -> Record<'static> {
    Record::new(order.offset.to_be_bytes()).key(order.key.to_be_bytes()).partition(order.partition)
}

/// The inverse of [`record_of`].
fn order_in(partition: u32, key: Option<&[u8]>, value: Option<&[u8]>) -> Order {
    let key = u32::from_be_bytes(key.unwrap().try_into().unwrap());
    let offset = u64::from_be_bytes(value.unwrap().try_into().unwrap());
    Order { partition, offset, key }
}
