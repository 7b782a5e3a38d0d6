//! Compares groups of 1, 50 and 200 members in each of a consumer's three loops.
//!
//! The members' calls block, so each member has a thread, and this section runs in real time on real files. An event's
//! delay runs from when it was due to be sent until it is committed, or until its concurrent handler is done.

use std::convert::identity;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use anyhow::Result;
use parking_lot::Mutex;
use support::nodes::{Nodes, TOPIC, send_to_each, wait_for};
use taffrail::admin::GroupState;
use taffrail::consumer::PendingRecord;
use taffrail::{Consumer, ConsumerRecords, Log, Record, StartOffset, TopicConfig, TransactionalProducer};

use super::{OUTPUT, PARTITIONS, ROUND_TRIP, SECOND, SMALL_VALUE};
use crate::delays::{in_parallel, network, stop_nodes, syncs};

const SYNC_TIME: Duration = Duration::from_millis(5);
const EVENT_INTERVAL: Duration = Duration::from_micros(2500);
const WARM_UP_EVENTS: u32 = 400;
const MEASURED_EVENTS: u32 = 800;
const HANDLERS: u32 = 16;
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Clone, Copy)]
enum Loop {
    Commit,
    Concurrent,
    ExactlyOnce,
}

impl Loop {
    const fn name(self) -> &'static str {
        match self {
            Self::Commit => "commit",
            Self::Concurrent => "concurrent",
            Self::ExactlyOnce => "exactly once",
        }
    }
}

#[derive(Clone, Copy)]
enum Membership {
    OneGroup(u32),
    /// Each partition has a member in a group of its own. These members do the same work, but share no coordinator.
    SeparateGroups,
}

impl Membership {
    const ALL: [Self; 4] = [Self::OneGroup(1), Self::OneGroup(50), Self::OneGroup(200), Self::SeparateGroups];

    const fn members(self) -> u32 {
        match self {
            Self::OneGroup(members) => members,
            Self::SeparateGroups => PARTITIONS,
        }
    }

    fn name(self) -> String {
        match self {
            Self::OneGroup(members) => members.to_string(),
            Self::SeparateGroups => format!("{PARTITIONS} groups"),
        }
    }
}

pub(super) fn run() -> Result<()> {
    println!("## Members\n");
    println!(
        "400 events per second and {PARTITIONS} partitions, in real time. A sync takes 5 ms, and a round trip 2 ms.\n"
    );
    println!("| Setup | Loop | Members | Commits/s | Median delay ms | Frames/s | Syncs/s | Cores |");
    println!("|---|---|--:|--:|--:|--:|--:|--:|");
    run_setup("three nodes", network::start_cluster(3, ROUND_TRIP)?)?;
    run_setup("standalone", Nodes::start(1, identity)?)
}

fn run_setup(setup: &str, nodes: Nodes) -> Result<()> {
    let log = &nodes.logs[0];
    for topic in [TOPIC, OUTPUT] {
        log.create_topic(topic, TopicConfig::new().partitions(PARTITIONS))?;
    }
    write_to_all_partitions(log)?;
    syncs::set_delay(SYNC_TIME)?;
    for style in [Loop::Commit, Loop::Concurrent, Loop::ExactlyOnce] {
        for membership in Membership::ALL {
            let Measurement { median_delay, rates } = measure(&nodes, style, membership)?;
            let Counts { commits, frames, syncs, cpu_seconds } = rates;
            // The concurrent loop commits in the background, where it cannot be counted.
            let commits = if matches!(style, Loop::Concurrent) { String::new() } else { format!("{commits:.0}") };
            let delay = median_delay.as_secs_f64() * 1e3;
            println!(
                "| {setup} | {} | {} | {commits} | {delay:.0} | {frames:.0} | {syncs:.0} | {cpu_seconds:.2} |",
                style.name(),
                membership.name()
            );
        }
    }
    syncs::set_delay(Duration::ZERO)?;
    stop_nodes(nodes)
}

/// A partition's first write and its first transaction make syncs that later ones do not, so they are not measured.
fn write_to_all_partitions(log: &Log) -> Result<()> {
    send_to_each(&log.producer().open()?, PARTITIONS, &SMALL_VALUE)?;
    let mut producer = log.transactional_producer("first").open()?;
    let transaction = producer.begin()?;
    for partition in 0..PARTITIONS {
        transaction.send(OUTPUT, Record::new(&SMALL_VALUE).partition(partition))?;
    }
    transaction.commit()?;
    Ok(producer.close()?)
}

struct Measurement {
    median_delay: Duration,
    /// The counts per second.
    rates: Counts,
}

/// Runs new members, which skip the events of the earlier rows.
fn measure(nodes: &Nodes, style: Loop, membership: Membership) -> Result<Measurement> {
    let group = format!("{} {}", style.name(), membership.name());
    let start_offset = StartOffset::Time(SystemTime::now().into());
    let members = in_parallel(0..membership.members(), |index| {
        let log = nodes.for_client(index as usize);
        let own_name = format!("{group} {index}");
        let builder = match membership {
            Membership::OneGroup(_) => log.consumer(&group).subscribe([TOPIC]),
            Membership::SeparateGroups => log.consumer(&own_name).assign([(TOPIC, index)]),
        };
        let builder = builder.start_offset(start_offset);
        Ok(match style {
            Loop::Commit => Member::Commit(builder.open()?),
            Loop::Concurrent => Member::Concurrent(builder.auto_commit(SECOND).open()?),
            Loop::ExactlyOnce => {
                let producer = log.transactional_producer(own_name).open()?;
                Member::ExactlyOnce(builder.open()?, Box::new(producer))
            }
        })
    })?;
    let wakers: Vec<_> = members.iter().map(|member| member.consumer().waker()).collect();

    let progress = &Progress::default();
    let (sender, receiver) = crossbeam_channel::unbounded();
    thread::scope(|scope| {
        for _ in 0..HANDLERS {
            scope.spawn(|| receiver.iter().for_each(|record| progress.handle(record)));
        }
        let send_to_pool = move |record| sender.send(record).expect("the receiver outlives the sender");
        let running = scope.spawn(move || in_parallel(members, |member| member.run(progress, &send_to_pool)));
        let measurement = send_events(&nodes.logs[0], &group, membership, progress);
        progress.should_stop.store(true, Ordering::Relaxed);
        for waker in wakers {
            waker.wake();
        }
        running.join().expect("a member should not panic")?;
        measurement
    })
}

/// Waits for the group to settle, sends the events, and waits until the members have processed them.
fn send_events(log: &Log, group: &str, membership: Membership, progress: &Progress) -> Result<Measurement> {
    if let Membership::OneGroup(members) = membership {
        wait_for("the group to settle", || {
            let Ok(description) = log.describe_group(group) else { return Ok(false) };
            Ok(description.state == GroupState::Stable && description.members.len() == members as usize)
        })?;
    }
    let producer = log.producer().open()?;
    let started = Instant::now();
    let due = |number| started + EVENT_INTERVAL * number;
    let send = |number: u32| {
        thread::sleep(due(number).saturating_duration_since(Instant::now()));
        producer.send(TOPIC, Record::new(&SMALL_VALUE).key(&number.to_be_bytes())).map(drop)
    };
    let events = WARM_UP_EVENTS + MEASURED_EVENTS;
    (0..WARM_UP_EVENTS).try_for_each(send)?;
    let before = Counts::read(progress);
    (WARM_UP_EVENTS..events).try_for_each(send)?;
    let rates = Counts::read(progress).rates_since(&before, due(WARM_UP_EVENTS).elapsed());
    producer.close()?;

    wait_for("the last events", || Ok(progress.processed.lock().len() >= events as usize))?;
    let processed = progress.processed.lock();
    let measured = processed.iter().filter(|(number, _)| *number >= WARM_UP_EVENTS);
    let mut delays: Vec<_> = measured.map(|&(number, time)| time - due(number)).collect();
    Ok(Measurement { median_delay: support::percentile(&mut delays, 50), rates })
}

enum Member {
    Commit(Consumer),
    Concurrent(Consumer),
    ExactlyOnce(Consumer, Box<TransactionalProducer>),
}

impl Member {
    const fn consumer(&self) -> &Consumer {
        let (Self::Commit(consumer) | Self::Concurrent(consumer) | Self::ExactlyOnce(consumer, _)) = self;
        consumer
    }

    fn run(self, progress: &Progress, send_to_pool: impl Fn(PendingRecord)) -> Result<()> {
        match self {
            Self::Commit(consumer) => poll_and_commit(consumer, progress),
            Self::Concurrent(consumer) => process_concurrently(consumer, progress, send_to_pool),
            Self::ExactlyOnce(consumer, producer) => process_exactly_once(consumer, *producer, progress),
        }
    }
}

fn poll_and_commit(mut consumer: Consumer, progress: &Progress) -> Result<()> {
    while progress.is_running() {
        let records = consumer.poll(SECOND)?;
        consumer.commit()?;
        progress.add_commit(&records);
    }
    Ok(consumer.close()?)
}

fn process_concurrently(
    mut consumer: Consumer,
    progress: &Progress,
    send_to_pool: impl Fn(PendingRecord),
) -> Result<()> {
    while progress.is_running() {
        for record in consumer.poll_pending(SECOND)? {
            send_to_pool(record);
        }
    }
    Ok(consumer.close_gracefully(STOP_TIMEOUT, send_to_pool)?)
}

fn process_exactly_once(
    mut consumer: Consumer,
    mut producer: TransactionalProducer,
    progress: &Progress,
) -> Result<()> {
    while progress.is_running() {
        let mut transaction = consumer.begin_transaction(&mut producer)?;
        let records = transaction.poll(SECOND)?;
        for record in &records {
            transaction.send(OUTPUT, Record::from(record))?;
        }
        transaction.commit()?;
        progress.add_commit(&records);
    }
    producer.close()?;
    Ok(consumer.close()?)
}

/// What the members and their handlers share.
#[derive(Default)]
struct Progress {
    should_stop: AtomicBool,
    /// The commits or transactions that covered any records.
    commits: AtomicU64,
    /// The number of each processed event, and the time at which it was processed.
    processed: Mutex<Vec<(u32, Instant)>>,
}

impl Progress {
    fn is_running(&self) -> bool {
        !self.should_stop.load(Ordering::Relaxed)
    }

    fn add_commit(&self, records: &ConsumerRecords) {
        if !records.is_empty() {
            self.commits.fetch_add(1, Ordering::Relaxed);
        }
        for record in records {
            self.add_event(record.key());
        }
    }

    fn handle(&self, record: PendingRecord) {
        self.add_event(record.key());
        record.done();
    }

    fn add_event(&self, key: Option<&[u8]>) {
        let key = key.unwrap_or_default().try_into().expect("the key is the event's number");
        self.processed.lock().push((u32::from_be_bytes(key), Instant::now()));
    }
}

/// The work of all nodes and clients.
struct Counts {
    commits: f64,
    frames: f64,
    syncs: f64,
    cpu_seconds: f64,
}

impl Counts {
    fn read(progress: &Progress) -> Self {
        Self {
            commits: progress.commits.load(Ordering::Relaxed) as f64,
            frames: network::frame_count() as f64,
            syncs: syncs::count() as f64,
            cpu_seconds: support::cpu_seconds(),
        }
    }

    fn rates_since(&self, earlier: &Self, elapsed: Duration) -> Self {
        let seconds = elapsed.as_secs_f64();
        Self {
            commits: (self.commits - earlier.commits) / seconds,
            frames: (self.frames - earlier.frames) / seconds,
            syncs: (self.syncs - earlier.syncs) / seconds,
            cpu_seconds: (self.cpu_seconds - earlier.cpu_seconds) / seconds,
        }
    }
}
