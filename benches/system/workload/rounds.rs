//! Measures the fixed cost of a batch. Each round sends one event to every partition, flushes, and reads the events back.
//! Requests are then shared by many batches, so their own cost matters little.
//!
//! The counts come from a second run, because counting takes time. The budget for a batch on three nodes is:
//!
//! | Stage | Visits to a replica | Polls of the protocol | Entries in fetches and responses |
//! |---|--:|--:|--:|
//! | The leader's append | 2 | 1 | |
//! | The response to each follower | 1 | | 1 |
//! | Each follower's append | 3 | | |
//! | Each follower's next fetch | 2 | 1 | 1 |
//! | The acknowledgement | 2 | | |
//!
//! That makes 16 visits, but a batch takes about 24. The others check the leadership again, poll a pending
//! acknowledgement, send offset updates and serve the reader.

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use anyhow::Result;
use support::nodes::TOPIC;
use taffrail::clock::{Clock, MonotonicTime, SystemClock};
use taffrail::cluster::replication::{
    Fetch, FetchDecision, FetchResponse, FollowerAction, IsrChange, IsrOutcome, IsrReplication, LeaderOutput, LogView,
    PartitionMetadata, Replication,
};
use taffrail::{LogBuilder, NodeId, Record, Timestamp, TopicConfig};

use super::{EVENT_BYTES, Layouts};
use crate::deployment::{Deployment, Setup};

const WARM_UP_ROUNDS: u32 = 20;
const BATCHES: u32 = 100_000;

static IS_COUNTING: AtomicBool = AtomicBool::new(false);
static ALLOCATIONS: Counter = Counter::new();
static CLOCK_READS: Counter = Counter::new();
static POLLS: Counter = Counter::new();
static ENTRIES: Counter = Counter::new();

/// Prints a row for each setup in this process, and each partition count.
pub(crate) fn run(layouts: &Layouts) -> Result<()> {
    println!("| Setup | Partitions | CPU µs/batch | Allocations | Clock reads | Protocol polls | Protocol entries |");
    println!("|---|--:|--:|--:|--:|--:|--:|");
    for &setup in layouts.setups.iter().filter(|setup| matches!(setup, Setup::Standalone | Setup::Cluster)) {
        for &partitions in &layouts.partitions {
            let micros = measure(setup, partitions, Run::Timed)? * 1e6;
            measure(setup, partitions, Run::Counted)?;
            let counts = [&ALLOCATIONS, &CLOCK_READS, &POLLS, &ENTRIES].map(Counter::take_per_batch);
            println!("| {setup} | {partitions} | {micros:.1} | {} |", counts.join(" | "));
        }
    }
    Ok(())
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Run {
    Timed,
    Counted,
}

/// Returns the CPU seconds per batch.
fn measure(setup: Setup, partitions: u32, run: Run) -> Result<f64> {
    let mut deployment = match run {
        Run::Timed => Deployment::start(setup, |builder| builder)?,
        Run::Counted if setup == Setup::Standalone => Deployment::start(setup, count_clock_reads)?,
        Run::Counted => Deployment::start(setup, count_protocol_calls)?,
    };
    let log = &deployment.nodes.logs[0];
    log.create_topic(TOPIC, TopicConfig::new().partitions(partitions))?;
    let mut producer = log.producer().open()?;
    let mut reader = log.reader().topics([TOPIC]).open()?;
    let mut run_rounds = |rounds| -> Result<()> {
        for _ in 0..rounds {
            for partition in 0..partitions {
                let _ = producer.send(TOPIC, Record::new(&[7; EVENT_BYTES]).key("key").partition(partition))?;
            }
            producer.flush()?;
            let mut received = 0;
            while received < partitions as usize {
                received += reader.poll(Duration::from_secs(1))?.len();
            }
        }
        Ok(())
    };
    run_rounds(WARM_UP_ROUNDS)?;

    let cpu_before = deployment.cpu_seconds()?;
    IS_COUNTING.store(run == Run::Counted, Ordering::Relaxed);
    run_rounds(BATCHES / partitions)?;
    IS_COUNTING.store(false, Ordering::Relaxed);
    let seconds = deployment.cpu_seconds()? - cpu_before;
    deployment.stop()?;
    Ok(seconds / f64::from(BATCHES))
}

fn count_clock_reads(builder: LogBuilder) -> LogBuilder {
    builder.clock(Arc::new(Counting(SystemClock)))
}

fn count_protocol_calls(builder: LogBuilder) -> LogBuilder {
    count_clock_reads(builder).replication(|context| Box::new(Counting(IsrReplication::new(context))))
}

struct Counter(AtomicU32);

impl Counter {
    const fn new() -> Self {
        Self(AtomicU32::new(0))
    }

    fn increment(&self) {
        if IS_COUNTING.load(Ordering::Relaxed) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn take_per_batch(&self) -> String {
        format!("{:.1}", f64::from(self.0.swap(0, Ordering::Relaxed)) / f64::from(BATCHES))
    }
}

/// Counts the calls to an allocator, a clock or a replication protocol.
#[derive(Debug)]
struct Counting<T>(T);

#[global_allocator]
static ALLOCATOR: Counting<System> = Counting(System);

// SAFETY: every call is passed to the system's allocator.
unsafe impl GlobalAlloc for Counting<System> {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATIONS.increment();
        unsafe { self.0.alloc(layout) }
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        ALLOCATIONS.increment();
        unsafe { self.0.realloc(pointer, layout, size) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        ALLOCATIONS.increment();
        unsafe { self.0.alloc_zeroed(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        unsafe { self.0.dealloc(pointer, layout) }
    }
}

impl Clock for Counting<SystemClock> {
    fn wall(&self) -> Timestamp {
        CLOCK_READS.increment();
        self.0.wall()
    }

    fn monotonic(&self) -> MonotonicTime {
        CLOCK_READS.increment();
        self.0.monotonic()
    }
}

impl Replication for Counting<IsrReplication> {
    fn on_metadata(&mut self, metadata: &PartitionMetadata<'_>, log: &LogView<'_>, now: MonotonicTime) {
        self.0.on_metadata(metadata, log, now);
    }

    fn on_fetch(&mut self, fetch: &Fetch, log: &LogView<'_>, now: MonotonicTime) -> FetchDecision {
        ENTRIES.increment();
        self.0.on_fetch(fetch, log, now)
    }

    fn on_isr_outcome(&mut self, change: &IsrChange, outcome: IsrOutcome, now: MonotonicTime) {
        self.0.on_isr_outcome(change, outcome, now);
    }

    fn poll(&mut self, log: &LogView<'_>, now: MonotonicTime) -> LeaderOutput {
        POLLS.increment();
        self.0.poll(log, now)
    }

    fn waits_for(&self, follower: NodeId, now: MonotonicTime) -> bool {
        self.0.waits_for(follower, now)
    }

    fn on_fetch_response(&mut self, response: &FetchResponse, log: &LogView<'_>) -> FollowerAction {
        ENTRIES.increment();
        self.0.on_fetch_response(response, log)
    }
}
