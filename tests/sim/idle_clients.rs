//! Clients that stay open while they are idle for days and months. Both simulators run them on a [`Host`].
//!
//! The host is never in trouble for long, and loses no record. Every call must therefore succeed, unless a rival has
//! really taken the client's place, or the call ends a transaction that was open during an idle period.

use std::sync::mpsc;
use std::time::Duration;

use taffrail::config::Retention;
use taffrail::consumer::{ConsumerRecords, StartOffset};
use taffrail::producer::{Appender, Delivery, TransactionalProducer};
use taffrail::{Consumer, Error, Log, Offset, Producer, Reader, Record, Result, TopicConfig};

use super::rng::Rng;
use super::trace::Trace;

pub(crate) const WAL: (&str, u32) = ("wal", 0);
const EVENTS: (&str, u32) = ("events", 0);
const STEPS: usize = 30;
const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3_600);
const DAY: Duration = Duration::from_secs(86_400);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// A standalone log or a cluster.
pub(crate) trait Host {
    /// Returns the clients' log, which stays open.
    fn log(&self) -> Log;

    /// Moves all clocks at once, and then runs until the log is available.
    fn skip(&mut self, duration: Duration);

    /// Runs the background work for `duration`.
    fn run_for(&mut self, duration: Duration);

    /// Returns the timeout of the next poll. If that is zero, lets some time pass instead.
    fn poll_timeout(&mut self) -> Duration;

    /// Does something that clients must not notice, such as a restart of another node. Returns a description.
    fn disturb(&mut self, rng: &mut Rng) -> String;
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Idle,
    Disturb,
    Append,
    AppendAsRival,
    DeleteRecords,
    Produce,
    Commit,
    IdleInTransaction,
    ReplaceTransactionalProducer,
    Read,
    Consume,
    ReopenConsumer,
}

struct Clients<'a> {
    host: &'a mut dyn Host,
    rng: &'a mut Rng,
    trace: &'a mut Trace,
    log: Log,
    appender: Appender,
    /// Whether somebody else has written to [`WAL`] since the appender did.
    has_rival: bool,
    producer: Producer,
    txn_producer: TransactionalProducer,
    /// An earlier owner of the transactional id.
    fenced_producer: Option<TransactionalProducer>,
    /// The offsets of the committed records in [`EVENTS`].
    events: Vec<Offset>,
    reader: Reader,
    read_count: usize,
    members: [Member; 2],
}

/// The only consumer of a group.
struct Member {
    group: &'static str,
    consumer: Consumer,
    read_count: usize,
    /// The results of the asynchronous commits that were not checked yet.
    commits: Vec<mpsc::Receiver<Result<()>>>,
}

pub(crate) fn run(host: &mut dyn Host, rng: &mut Rng, trace: &mut Trace) {
    let log = host.log();
    let week = Retention::forever().age(7 * DAY);
    let wal = if rng.one_in(2) { TopicConfig::new().retention(week) } else { TopicConfig::new() };
    log.create_topic(WAL.0, wal).unwrap();
    log.create_topic(EVENTS.0, TopicConfig::new()).unwrap();
    let mut clients = Clients {
        appender: log.appender(WAL).open().unwrap(),
        has_rival: false,
        producer: log.producer().open().unwrap(),
        txn_producer: open_txn_producer(&log),
        fenced_producer: None,
        events: Vec::new(),
        reader: log.reader().partitions([EVENTS]).open().unwrap(),
        read_count: 0,
        members: ["subscribed", "assigned"].map(|group| Member::open(&log, group)),
        log,
        host,
        rng,
        trace,
    };
    for _ in 0..STEPS {
        clients.step();
    }
}

fn open_txn_producer(log: &Log) -> TransactionalProducer {
    log.transactional_producer("idle").open().unwrap()
}

impl Clients<'_> {
    fn step(&mut self) {
        let action = self.rng.weighted(&[
            (5, Action::Idle),
            (5, Action::Disturb),
            (5, Action::Append),
            (1, Action::AppendAsRival),
            (2, Action::DeleteRecords),
            (3, Action::Produce),
            (2, Action::Commit),
            (1, Action::IdleInTransaction),
            (1, Action::ReplaceTransactionalProducer),
            (1, Action::Read),
            (4, Action::Consume),
            (1, Action::ReopenConsumer),
        ]);
        self.trace.log(format_args!("idle clients: {action:?}"));
        match action {
            Action::Idle => idle(self.host, self.rng, self.trace),
            Action::Disturb => self.trace.log(self.host.disturb(self.rng)),
            Action::Append => self.append(),
            Action::AppendAsRival => self.append_as_rival(),
            Action::DeleteRecords => self.delete_records(),
            Action::Produce => self.produce(),
            Action::Commit => self.commit(),
            Action::IdleInTransaction => self.idle_in_transaction(),
            Action::ReplaceTransactionalProducer => {
                let successor = open_txn_producer(&self.log);
                self.fenced_producer = Some(std::mem::replace(&mut self.txn_producer, successor));
            }
            Action::Read => {
                let poll = || self.reader.poll(self.host.poll_timeout());
                expect_records("the reader", &self.events[self.read_count..], poll);
                self.read_count = self.events.len();
            }
            Action::Consume => self.consume(),
            Action::ReopenConsumer => {
                let member = &mut self.members[self.rng.index(2)];
                member.reopen(self.host, &self.events);
            }
        }
    }

    fn append(&mut self) {
        let start = self.appender.next_offset();
        // After a conflict, the later calls can fail at once.
        let deliveries: Vec<_> =
            (0..self.rng.between(1, 3)).map(|_| self.appender.append(&[Record::new("entry")])).collect();
        for (index, delivery) in (0..).zip(deliveries) {
            let result = delivery.and_then(Delivery::wait);
            if self.has_rival {
                let error = result.expect_err("the appender has a rival");
                assert!(index > 0 || is_mismatch(&error), "no conflict with a rival: {error}");
            } else {
                assert_eq!(result.expect("the appender has no rival").offset, start.plus(index));
            }
        }
        if self.has_rival {
            self.appender = self.log.appender(WAL).open().unwrap();
            self.has_rival = false;
        }
    }

    fn append_as_rival(&mut self) {
        if self.rng.one_in(2) {
            self.log.appender(WAL).open().unwrap();
        } else {
            self.producer.send(WAL.0, Record::new("rival")).unwrap().wait().expect("the producer was only idle");
        }
        self.has_rival = true;
    }

    fn delete_records(&self) {
        let end = self.log.high_watermark(WAL).unwrap();
        self.log.delete_records(WAL, end).unwrap();
    }

    fn produce(&mut self) {
        let delivery = self.producer.send(EVENTS.0, Record::new("event")).unwrap();
        self.events.push(delivery.wait().expect("the producer was only idle").offset);
    }

    fn commit(&mut self) {
        if let Some(fenced) = &mut self.fenced_producer {
            let result = commit_record(fenced);
            assert!(result.is_err(), "a fenced producer commits at {result:?}");
        }
        let offset = commit_record(&mut self.txn_producer).expect("the transactional producer was only idle");
        self.events.push(offset);
    }

    fn idle_in_transaction(&mut self) {
        let transaction = self.txn_producer.begin().expect("the transactional producer was only idle");
        let delivery = transaction.send(EVENTS.0, Record::new("late")).unwrap();
        let offset = delivery.wait().expect("the transactional producer was only idle").offset;
        idle(self.host, self.rng, self.trace);
        match transaction.commit() {
            Ok(()) => self.events.push(offset),
            Err(Error::TransactionTimedOut { .. } | Error::TransactionAborted) => {}
            Err(error) => panic!("the transaction has only timed out: {error}"),
        }
    }

    fn consume(&mut self) {
        let index = self.rng.index(self.members.len());
        let is_async = self.rng.one_in(2);
        for _ in 0..self.rng.between(1, 2) {
            self.produce();
            let member = &mut self.members[index];
            member.read(self.host, &self.events);
            if is_async {
                member.commit_with_callback();
            } else {
                member.consumer.commit().expect("the consumer was only idle");
            }
        }
        // A member that stops polling loses its partitions, and with them the commits that it has not sent.
        let member = &mut self.members[index];
        if member.group == "subscribed" {
            member.finish_commits();
        }
    }
}

/// Lets a long time pass, in one jump or in several.
fn idle(host: &mut dyn Host, rng: &mut Rng, trace: &mut Trace) {
    let duration = rng.pick(&[5 * MINUTE, 25 * HOUR, 8 * DAY, 8 * DAY, 100 * DAY]);
    let jumps = rng.pick(&[1, 1, 2, 9]);
    trace.log(format_args!("the clients are idle for {duration:?}, in {jumps} jumps"));
    trace.count("idle periods");
    // Jumps do not count towards the poll interval, so exceed it first.
    host.run_for(if rng.one_in(2) { 2 * MAX_POLL_INTERVAL } else { MAX_POLL_INTERVAL / 10 });
    for _ in 0..jumps {
        host.skip(duration / jumps);
    }
    // Give periodic checks their turn.
    if rng.one_in(2) {
        host.skip(2 * HOUR);
    }
}

/// After a retry, the outcome is unknown if the rival's records have been deleted.
fn is_mismatch(error: &Error) -> bool {
    match error {
        Error::DeliveryUnknown { cause, .. } => matches!(**cause, Error::LogEndOffsetMismatch { .. }),
        _ => matches!(error, Error::AppendConflict { .. }),
    }
}

fn commit_record(producer: &mut TransactionalProducer) -> Result<Offset> {
    let transaction = producer.begin()?;
    let delivery = transaction.send(EVENTS.0, Record::new("event"))?;
    transaction.commit()?;
    Ok(delivery.wait()?.offset)
}

/// Polls until the records at `expected` have arrived, and checks that there are no others among them.
fn expect_records(client: &str, expected: &[Offset], mut poll: impl FnMut() -> Result<ConsumerRecords>) {
    let mut offsets = Vec::new();
    for _ in 0..1_000 {
        if offsets.len() >= expected.len() {
            break;
        }
        let records = poll().unwrap_or_else(|error| panic!("{client} was only idle: {error}"));
        offsets.extend(records.iter().map(|record| record.offset()));
    }
    assert_eq!(offsets, expected, "{client} does not continue where it stopped");
}

impl Member {
    fn open(log: &Log, group: &'static str) -> Self {
        let builder = log.consumer(group).start_offset(StartOffset::Earliest);
        let builder = match group {
            "subscribed" => builder.subscribe([EVENTS.0]).max_poll_interval(MAX_POLL_INTERVAL),
            _ => builder.assign([EVENTS]),
        };
        Self { group, consumer: builder.open().unwrap(), read_count: 0, commits: Vec::new() }
    }

    fn read(&mut self, host: &mut dyn Host, events: &[Offset]) {
        let client = format!("the {} consumer", self.group);
        expect_records(&client, &events[self.read_count..], || self.consumer.poll(host.poll_timeout()));
        self.read_count = events.len();
    }

    fn commit_with_callback(&mut self) {
        let (sender, receiver) = mpsc::channel();
        self.consumer.commit_with_callback(move |result| drop(sender.send(result)));
        self.commits.push(receiver);
    }

    fn finish_commits(&mut self) {
        if self.commits.is_empty() {
            return;
        }
        self.consumer.commit().expect("the consumer was only idle");
        for commit in self.commits.drain(..) {
            commit.try_recv().unwrap().expect("the consumer was only idle after an asynchronous commit");
        }
    }

    /// Replaces the consumer with a new one, which must continue at the committed offset.
    fn reopen(&mut self, host: &mut dyn Host, events: &[Offset]) {
        self.finish_commits();
        *self = Self { read_count: self.read_count, ..Self::open(&host.log(), self.group) };
        if self.read_count < events.len() {
            self.read(host, events);
            self.consumer.commit().unwrap();
        }
    }
}
