//! Measures the exactly-once loop when its node dies and when its handler is slow, in virtual time.

use std::time::Duration;

use anyhow::{Result, ensure};
use support::nodes::{TIMEOUT, TOPIC, send_keyed, send_to_each};
use taffrail::storage::MemoryStorage;
use taffrail::{Consumer, Log, NodeId, Record, TopicConfig, TransactionalProducer};

use super::simulation::{Cluster, VirtualTime};
use super::{FULL_VALUE, OUTPUT, PARTITIONS, ROUND_TRIP, SMALL_VALUE};

const GROUP: &str = "billing";
const SURVIVOR: NodeId = NodeId(1);
const KILLED: NodeId = NodeId(3);
const POLL_TIMEOUT: Duration = Duration::from_millis(100);
const SLOW_HANDLER_TIME: Duration = Duration::from_millis(200);
/// One full poll for each turn.
const BACKLOG: u64 = 1500;
const BACKLOG_TURNS: u32 = 3;

pub(super) fn run() -> Result<()> {
    println!("## Transactions\n");
    println!("The exactly-once loop, in virtual time.\n");
    println!("| Setup | Case | Measure | Result |");
    println!("|---|---|---|--:|");
    kill_node()?;

    let cluster = Cluster::start(3, ROUND_TRIP)?;
    let log = cluster.simulation.log(SURVIVOR);
    drain_backlog_slowly("three nodes", &log, |duration| cluster.simulation.run_for(duration))?;

    let time = VirtualTime::new();
    let log = time.open(Log::builder("/log").storage(MemoryStorage::new(0).shared()))?;
    drain_backlog_slowly("standalone", &log, |duration| time.run_for(&log, duration, duration))
}

/// Kills a node in the middle of a transaction. A member on another node takes over.
fn kill_node() -> Result<()> {
    let cluster = Cluster::start(3, ROUND_TRIP)?;
    for topic in [TOPIC, OUTPUT] {
        cluster.create_topic(topic, PARTITIONS)?;
    }
    let simulation = &cluster.simulation;
    send_to_each(&cluster.client().producer().open()?, PARTITIONS, &SMALL_VALUE)?;
    let mut reader = cluster.client().reader().topics([OUTPUT]).open()?;

    let mut first = Member::open(&simulation.log(KILLED), "first")?;
    let mut transaction = first.consumer.begin_transaction(&mut first.producer)?;
    for record in &transaction.poll(TIMEOUT)? {
        transaction.send(OUTPUT, Record::from(record).partition(record.partition()))?.wait()?;
    }
    simulation.kill(KILLED);
    let killed_at = simulation.now();
    let seconds_since_kill = || simulation.now().since(killed_at).as_secs_f64();

    let mut second = Member::open(&simulation.log(SURVIVOR), "second")?;
    let mut processed = 0;
    while processed < PARTITIONS as usize {
        ensure!(seconds_since_kill() < TIMEOUT.as_secs_f64(), "the input did not move");
        processed += second.run_turn(POLL_TIMEOUT, || ())?;
    }
    println!("| three nodes | A node dies | Seconds until its input is processed | {:.1} |", seconds_since_kill());
    let mut read = 0;
    while read < processed {
        ensure!(seconds_since_kill() < TIMEOUT.as_secs_f64(), "the output did not become readable");
        read += reader.poll(POLL_TIMEOUT)?.len();
    }
    println!("| three nodes | A node dies | Seconds until the output is read | {:.1} |", seconds_since_kill());
    Ok(())
}

/// Runs a loop whose handler takes 200 ms for each record. `run_for` lets virtual time pass.
fn drain_backlog_slowly(setup: &str, log: &Log, run_for: impl Fn(Duration)) -> Result<()> {
    for topic in [TOPIC, OUTPUT] {
        log.create_topic(topic, TopicConfig::new())?;
    }
    send_keyed(&log.producer().open()?, BACKLOG, &FULL_VALUE)?;
    let mut member = Member::open(log, "slow")?;
    for _ in 0..BACKLOG_TURNS {
        // A transaction that fails shows in the committed offset.
        let _ = member.run_turn(TIMEOUT, || run_for(SLOW_HANDLER_TIME));
    }
    let committed = log.committed_offset(GROUP, (TOPIC, 0))?.map_or(0, |committed| committed.offset.0);
    println!("| {setup} | 200 ms per record | Records of {BACKLOG} committed in {BACKLOG_TURNS} turns | {committed} |");
    Ok(())
}

struct Member {
    consumer: Consumer,
    producer: TransactionalProducer,
}

impl Member {
    fn open(log: &Log, transactional_id: &str) -> Result<Self> {
        let consumer = log.consumer(GROUP).subscribe([TOPIC]).open()?;
        Ok(Self { consumer, producer: log.transactional_producer(transactional_id).open()? })
    }

    /// Runs one transaction, which calls `handle` for each record. Returns the number of records.
    fn run_turn(&mut self, poll_timeout: Duration, handle: impl Fn()) -> Result<usize> {
        let mut transaction = self.consumer.begin_transaction(&mut self.producer)?;
        let records = transaction.poll(poll_timeout)?;
        for record in &records {
            handle();
            transaction.send(OUTPUT, Record::from(record).partition(record.partition()))?;
        }
        transaction.commit()?;
        Ok(records.len())
    }
}
