//! Measures how busy a consumer keeps a pool of concurrent handlers.
//!
//! The guide's loop passes a backlog to 16 threads through an unbounded queue. Settings have their defaults. The time
//! runs from the first call until half of the backlog is done, so no handler waits because the backlog has run out.

use std::convert::identity;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use support::nodes::{TIMEOUT, TOPIC};
use taffrail::consumer::{ConsumerBuilder, PendingRecord};
use taffrail::{Log, Record, TopicConfig};

use crate::deployment::{Deployment, Setup};

const HANDLERS: u32 = 16;
const CALL_TIME: Duration = Duration::from_millis(10);
const SECOND: Duration = Duration::from_secs(1);
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// An instant handler gets this many times more records, so that its row takes about as long as the others.
const INSTANT_RECORDS_FACTOR: u32 = 25;

#[derive(clap::Args)]
pub(crate) struct Arguments {
    #[arg(long = "setup", value_delimiter = ',', default_value = "standalone,cluster")]
    setups: Vec<Setup>,
    #[arg(long = "api", value_delimiter = ',', default_value = "blocking,async")]
    apis: Vec<Api>,
    /// The measured records of each row with slow handlers
    #[arg(long, default_value_t = 8000)]
    records: u32,
    /// Runs only the cases whose names contain this text
    #[arg(long = "row")]
    rows: Vec<String>,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Api {
    Blocking,
    Async,
}

#[derive(Clone, Copy)]
struct Case {
    name: &'static str,
    partitions: u32,
    keys: u32,
    placement: Placement,
    handler: Handler,
}

/// Chooses a key's partition.
#[derive(Clone, Copy)]
enum Placement {
    Hashed,
    OnePerPartition,
    FirstPartition,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Handler {
    Slow,
    /// Slow, and one call in 50 fails.
    Flaky,
    Instant,
}

const BASE: Case = Case {
    name: "200 keys, 1 partition",
    partitions: 1,
    keys: 200,
    placement: Placement::Hashed,
    handler: Handler::Slow,
};

const CASES: [Case; 6] = [
    BASE,
    Case { name: "200 keys, 200 partitions", partitions: 200, ..BASE },
    Case { name: "one call in 50 fails", handler: Handler::Flaky, ..BASE },
    Case { name: "one key in each of 200 partitions", partitions: 200, placement: Placement::OnePerPartition, ..BASE },
    Case { name: "a backlog in one of 200 partitions", partitions: 200, placement: Placement::FirstPartition, ..BASE },
    Case { name: "one hot key, instant handler", keys: 1, handler: Handler::Instant, ..BASE },
];

pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    let selected = support::select(&CASES.map(|case| case.name), &arguments.rows)?;
    println!("| Setup | API | Case | Records/s | Of ideal | Failed calls | Repeats |");
    println!("|---|---|---|--:|--:|--:|--:|");
    for &setup in &arguments.setups {
        for &api in &arguments.apis {
            for case in CASES.into_iter().filter(|case| selected.contains(&case.name)) {
                run_row(setup, api, case, arguments.records)?;
            }
        }
    }
    Ok(())
}

fn run_row(setup: Setup, api: Api, case: Case, slow_records: u32) -> Result<()> {
    let is_instant = case.handler == Handler::Instant;
    let records = if is_instant { slow_records * INSTANT_RECORDS_FACTOR } else { slow_records };
    let backlog = 2 * records;
    let deployment = Deployment::start(setup, identity)?;
    let log = &deployment.nodes.logs[0];
    write_backlog(log, case, backlog)?;

    let pool = Pool::new(case.handler, records, backlog);
    let (sender, receiver) = crossbeam_channel::unbounded();
    thread::scope(|scope| {
        for _ in 0..HANDLERS {
            scope.spawn(|| receiver.iter().for_each(|record| pool.handle(record)));
        }
        let builder = log.consumer("handlers").subscribe([TOPIC]).auto_commit(SECOND);
        let send_to_pool = move |record| sender.send(record).expect("the receiver outlives the sender");
        match api {
            Api::Blocking => consume(builder, &pool, send_to_pool),
            Api::Async => {
                let runtime = tokio::runtime::Builder::new_current_thread().build()?;
                runtime.block_on(consume_async(builder, &pool, send_to_pool))
            }
        }
    })?;
    deployment.stop()?;

    let rate = f64::from(records) / pool.elapsed.wait().as_secs_f64();
    let ideal = f64::from(HANDLERS) / CALL_TIME.as_secs_f64();
    let share = if is_instant { String::new() } else { format!("{:.0} %", 100.0 * rate / ideal) };
    let api = format!("{api:?}").to_lowercase();
    let [failures, repeats] = [pool.failures, pool.repeats].map(AtomicU32::into_inner);
    println!("| {setup} | {api} | {} | {rate:.0} | {share} | {failures} | {repeats} |", case.name);
    Ok(())
}

/// Each record's value is its number.
fn write_backlog(log: &Log, case: Case, records: u32) -> Result<()> {
    log.create_topic(TOPIC, TopicConfig::new().partitions(case.partitions))?;
    let producer = log.producer().open()?;
    let mut random = fastrand::Rng::with_seed(1);
    for number in 0..records {
        let key = random.u32(..case.keys);
        let record = Record::new(number.to_string()).key(key.to_string());
        let record = match case.placement {
            Placement::Hashed => record,
            Placement::OnePerPartition => record.partition(key),
            Placement::FirstPartition => record.partition(0),
        };
        let _ = producer.send(TOPIC, record)?;
    }
    Ok(producer.close()?)
}

fn consume(builder: ConsumerBuilder, pool: &Pool, send_to_pool: impl Fn(PendingRecord)) -> Result<()> {
    let mut consumer = builder.open()?;
    let opened = Instant::now();
    while !pool.is_measured() {
        ensure!(opened.elapsed() < TIMEOUT, "timed out waiting for the handlers");
        for record in consumer.poll_pending(SECOND)? {
            send_to_pool(record);
        }
    }
    Ok(consumer.close_gracefully(STOP_TIMEOUT, send_to_pool)?)
}

async fn consume_async(builder: ConsumerBuilder, pool: &Pool, send_to_pool: impl Fn(PendingRecord)) -> Result<()> {
    let mut consumer = builder.open_async().await?;
    // Another record always arrives, unless a short backlog is all in the queue by now.
    let mut first_attempts = 0;
    while !pool.is_measured() && first_attempts < pool.was_called.len() {
        let record = consumer.recv_pending().await?;
        first_attempts += usize::from(record.attempt() == 1);
        send_to_pool(record);
    }
    Ok(consumer.close_gracefully(STOP_TIMEOUT, send_to_pool).await?)
}

/// What the handlers share.
struct Pool {
    handler: Handler,
    measured_records: u32,
    /// Whether each record has reached a handler.
    was_called: Vec<AtomicBool>,
    calls: AtomicU32,
    done: AtomicU32,
    failures: AtomicU32,
    repeats: AtomicU32,
    started: OnceLock<Instant>,
    elapsed: OnceLock<Duration>,
}

impl Pool {
    fn new(handler: Handler, measured_records: u32, backlog: u32) -> Self {
        Self {
            handler,
            measured_records,
            was_called: (0..backlog).map(|_| AtomicBool::new(false)).collect(),
            calls: AtomicU32::new(0),
            done: AtomicU32::new(0),
            failures: AtomicU32::new(0),
            repeats: AtomicU32::new(0),
            started: OnceLock::new(),
            elapsed: OnceLock::new(),
        }
    }

    fn is_measured(&self) -> bool {
        self.elapsed.get().is_some()
    }

    fn handle(&self, record: PendingRecord) {
        let started = self.started.get_or_init(Instant::now);
        let number: usize = record.value_str().and_then(|text| text.parse().ok()).expect("the value is a number");
        let is_repeat = self.was_called[number].swap(true, Ordering::Relaxed);
        if is_repeat {
            self.repeats.fetch_add(1, Ordering::Relaxed);
        }
        if self.handler != Handler::Instant {
            thread::sleep(CALL_TIME);
        }
        let call = self.calls.fetch_add(1, Ordering::Relaxed) + 1;
        if self.handler == Handler::Flaky && call.is_multiple_of(50) {
            self.failures.fetch_add(1, Ordering::Relaxed);
            return;
        }
        let done = self.done.fetch_add(1, Ordering::Relaxed) + 1;
        if done == self.measured_records {
            self.elapsed.get_or_init(|| started.elapsed());
        }
        record.done();
    }
}
