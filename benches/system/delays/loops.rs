//! The consumer loops of the documentation, while 1,000 keyed events arrive per second, and on a backlog.
//!
//! A live row's time is the median from an event's send until the end of the turn that has processed it. A backlog
//! row's rate is in events per second, and its time is the median until an event is processed.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use support::nodes::{TIMEOUT, TOPIC, send_to_each};
use taffrail::{Consumer, ConsumerRecords, Log, Producer, Record, TopicConfig, TransactionalProducer};

use super::{Arguments, Row, stop_nodes};

const OUTPUT: &str = "output";
const VALUE: [u8; 1024] = [7; 1024];
const EVENT_INTERVAL: Duration = Duration::from_millis(1);
const BACKLOG_EVENTS: u32 = 100_000;

/// How a loop saves its progress.
#[derive(Clone, Copy)]
enum Style {
    NoCommit,
    Commit,
    Transaction,
}

pub(super) fn loops(arguments: &Arguments) -> Result<()> {
    let nodes = arguments.start_nodes()?;
    let log = &nodes.logs[0];
    for topic in [TOPIC, OUTPUT] {
        log.create_topic(topic, TopicConfig::new().partitions(arguments.partitions))?;
    }
    let producer = log.producer().open()?;
    send_to_each(&producer, arguments.partitions, &VALUE)?;

    // Each event is committed first. A transaction then commits its partitions, its records and its decision.
    let live_rows = [
        ("loop: poll", Style::NoCommit, 1),
        ("loop: poll, commit", Style::Commit, 2),
        ("loop: transaction", Style::Transaction, 4),
    ];
    for (name, style, commits) in live_rows {
        let mut worker = Worker::open(log, name, style, None)?;
        let events = u32::try_from(Duration::from_secs_f64(arguments.seconds).as_millis())?;
        let row = Row::start(name, 1, commits * arguments.commit());
        let delays = thread::scope(|scope| {
            let sender = scope.spawn(|| publish(&producer, events, row.started, EVENT_INTERVAL));
            let delays = worker.process(events, row.started, EVENT_INTERVAL);
            sender.join().expect("the sender should not panic")?;
            delays
        })?;
        row.print(delays, 50);
    }

    let backlog_rows = [
        ("backlog: poll, commit", Style::Commit, None),
        ("backlog: the same, 500 per poll", Style::Commit, Some(500)),
        ("backlog: the same, 5,000 per poll", Style::Commit, Some(5000)),
        ("backlog: transaction", Style::Transaction, None),
    ];
    for (name, style, max_poll_records) in backlog_rows {
        let mut worker = Worker::open(log, name, style, max_poll_records)?;
        publish(&producer, BACKLOG_EVENTS, Instant::now(), Duration::ZERO)?;
        let row = Row::start(name, 1, Duration::ZERO);
        row.print(worker.process(BACKLOG_EVENTS, row.started, Duration::ZERO)?, 50);
    }
    producer.close()?;
    stop_nodes(nodes)
}

/// Sends one event per `interval`. Each key is the event's number.
fn publish(producer: &Producer, events: u32, start: Instant, interval: Duration) -> Result<()> {
    let mut producer = producer.clone();
    for number in 0..events {
        thread::sleep((interval * number).saturating_sub(start.elapsed()));
        let _ = producer.send(TOPIC, Record::new(&VALUE).key(&number.to_be_bytes()))?;
    }
    Ok(producer.flush()?)
}

struct Worker {
    style: Style,
    consumer: Consumer,
    producer: TransactionalProducer,
}

impl Worker {
    /// Opens a new group at the end of the topic, and writes to each output partition once.
    fn open(log: &Log, name: &str, style: Style, max_poll_records: Option<usize>) -> Result<Self> {
        let mut builder = log.consumer(name).subscribe([TOPIC]);
        if let Some(count) = max_poll_records {
            builder = builder.max_poll_records(count);
        }
        let mut consumer = builder.open()?;
        while consumer.poll_to_end(TIMEOUT)?.is_some() {}
        consumer.commit()?;
        let mut producer = log.transactional_producer(name).open()?;
        let transaction = producer.begin()?;
        for index in 0..u32::try_from(log.partition_states(OUTPUT)?.len())? {
            transaction.send(OUTPUT, Record::new("first").partition(index))?;
        }
        transaction.commit()?;
        Ok(Self { style, consumer, producer })
    }

    /// Runs the loop until it has processed `events`, and returns the delay of each.
    fn process(&mut self, events: u32, start: Instant, interval: Duration) -> Result<Vec<Duration>> {
        let mut delays = Vec::new();
        while delays.len() < events as usize {
            let records = self.run_turn()?;
            ensure!(!records.is_empty(), "the last events did not arrive");
            let now = start.elapsed();
            for record in &records {
                let number = u32::from_be_bytes(record.key().unwrap_or_default().try_into()?);
                delays.push(now.saturating_sub(interval * number));
            }
        }
        Ok(delays)
    }

    fn run_turn(&mut self) -> taffrail::Result<ConsumerRecords> {
        match self.style {
            Style::NoCommit => self.consumer.poll(TIMEOUT),
            Style::Commit => {
                let records = self.consumer.poll(TIMEOUT)?;
                self.consumer.commit()?;
                Ok(records)
            }
            Style::Transaction => {
                let mut transaction = self.consumer.begin_transaction(&mut self.producer)?;
                let records = transaction.poll(TIMEOUT)?;
                for record in &records {
                    transaction.send(OUTPUT, Record::new(&VALUE[..100]).key(record.key().unwrap_or_default()))?;
                }
                transaction.commit()?;
                Ok(records)
            }
        }
    }
}
