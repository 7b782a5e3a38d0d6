//! Runs the main workload for minutes, so that writeback, segment rolls, retention and scrubbing take part.
//!
//! One group reads 200 partitions, and a cluster runs in this process. A `raw` row does the file operations of the row
//! above it, without taffrail. All rows take about 25 minutes.
//!
//! | Rows | Load |
//! |---|---|
//! | `paced` | a fixed rate, which should be well below the highest |
//! | `catch-up` | the same, and halfway through, a second group reads all retained events from the disk |
//! | `unlimited` | as fast as the group can read and commit |
//! | `burst` | the same for three seconds, which the page cache absorbs |
//! | `sweep` | ten seconds at each of several rates, on 200 or 1,000 partitions |
//!
//! Idle time follows the load, and the deletion of the topic follows that.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use support::nodes::{Nodes, TIMEOUT, TOPIC, send_to_each};
use support::plot::{LineChart, write_charts};
use taffrail::consumer::OffsetResetPolicy;
use taffrail::{Log, Retention, TopicConfig};

use super::driver::{Driver, Ending, Load, POLL_TIMEOUT, Rate, decode_time, join, send_timed};
use super::raw::{journaled, replicated};
use super::recorder::{Outcome, Recorder};
use crate::page_cache::evict_old_records;

const BURST: Duration = Duration::from_secs(3);
const SWEEP_STEP: Duration = Duration::from_secs(10);
const IDLE: Duration = Duration::from_secs(10);
/// The time between the load and the measurement of idle CPU time, in which retention and checkpoints catch up.
const SETTLING_TIME: Duration = Duration::from_secs(5);
/// The producer pauses while the group is this many events behind. At an unlimited rate, it would otherwise outrun the
/// group until retention deletes unread events.
const MAX_LAG: u64 = 200_000;

#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Run only the rows whose names contain one of these
    filters: Vec<String>,
    /// The duration of a row; `burst` and `sweep` can only be shortened
    #[arg(long, default_value_t = 120)]
    seconds: u64,
    /// Events per second of `paced` and `catch-up`
    #[arg(long, default_value = "28000")]
    rate: Rate,
    /// Events per second of `sweep`
    #[arg(long, value_delimiter = ',', default_value = "2500,5000,10000,15000,20000,30000")]
    sweep: Vec<Rate>,
    /// The segment size and the retention of a partition; a cluster needs 1,200 times that
    #[arg(long, default_value_t = 8)]
    segment_mib: u32,
}

#[derive(Clone, Copy)]
enum Subject {
    Nodes(u32, Extras),
    Raw(fn(&Path, Load, u32) -> Result<Outcome>),
}

/// What a row measures besides its load.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Extras {
    Nothing,
    Idle,
    CatchUpAndIdle,
}

pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    ensure!(cfg!(target_os = "linux"), "this benchmark needs Linux");
    let duration = Duration::from_secs(arguments.seconds);
    let segment_bytes = arguments.segment_mib << 20;
    let unlimited = Load { rate: Rate::Unlimited, partitions: 200, duration };
    let paced = Load { rate: arguments.rate, ..unlimited };
    let rows = [
        ("cluster paced", Subject::Nodes(3, Extras::Idle), paced),
        ("raw paced", Subject::Raw(replicated), paced),
        ("cluster catch-up", Subject::Nodes(3, Extras::CatchUpAndIdle), paced),
        ("cluster unlimited", Subject::Nodes(3, Extras::Idle), unlimited),
        ("raw unlimited", Subject::Raw(replicated), unlimited),
        ("cluster burst", Subject::Nodes(3, Extras::Nothing), Load { duration: duration.min(BURST), ..unlimited }),
        ("standalone unlimited", Subject::Nodes(1, Extras::Idle), unlimited),
        ("raw journaled", Subject::Raw(journaled), unlimited),
    ];
    let mut sweeps = vec![
        ("cluster sweep 200", Subject::Nodes(3, Extras::Nothing), 200),
        ("raw sweep 200", Subject::Raw(replicated), 200),
        ("cluster sweep 1000", Subject::Nodes(3, Extras::Nothing), 1000),
    ];
    let names: Vec<_> = rows.iter().map(|row| row.0).chain(sweeps.iter().map(|sweep| sweep.0)).collect();
    let selected = support::select(&names, &arguments.filters)?;
    println!("| Row | Events/s | p50 ms | p99 ms | p99.9 ms | Stall ms | CPU µs/event | Notes |");
    println!("|---|--:|--:|--:|--:|--:|--:|---|");
    for (name, subject, load) in rows.into_iter().filter(|(name, ..)| selected.contains(name)) {
        run_row(name, subject, load, segment_bytes)?;
    }

    sweeps.retain(|(name, ..)| selected.contains(name));
    if sweeps.is_empty() {
        return Ok(());
    }
    let mut chart = LineChart::new(
        "Three copies of each 1 KiB event",
        ["events per second", "milliseconds from send to commit"],
        0.1,
    );
    for (color, (name, subject, partitions)) in sweeps.into_iter().enumerate() {
        let loads = arguments.sweep.iter().map(|&rate| Load { rate, partitions, duration: duration.min(SWEEP_STEP) });
        let steps = loads.map(|load| run_row(name, subject, load, segment_bytes)).collect::<Result<Vec<_>>>()?;
        let label = match subject {
            Subject::Nodes(..) => format!("taffrail, {partitions} partitions"),
            Subject::Raw(_) => format!("file I/O alone, {partitions} partitions"),
        };
        for (percentile, width) in [(99.0, 3), (50.0, 1)] {
            let points = steps.iter().map(|step| (step.events_per_second, step.latencies.millis(percentile)));
            chart.add_line(&format!("{label}, p{percentile}"), color, width, points);
        }
    }
    let caveat = "Three nodes and their clients share one machine, without a network. Each point is one short run.";
    write_charts(
        &Path::new(env!("CARGO_TARGET_TMPDIR")).join("sustained-latency.svg"),
        "Latency of a cluster as its load grows",
        caveat,
        &[chart],
    )
}

fn run_row(name: &str, subject: Subject, load: Load, segment_bytes: u32) -> Result<Outcome> {
    let outcome = match subject {
        Subject::Nodes(count, extras) => run_nodes(count, extras, load, segment_bytes)?,
        Subject::Raw(run) => run(tempfile::tempdir()?.path(), load, segment_bytes)?,
    };
    let Outcome { events_per_second: rate, cpu_micros_per_event: cpu, .. } = outcome;
    let [p50, p99, p999] = [50.0, 99.0, 99.9].map(|percentile| outcome.latencies.millis(percentile));
    let stall = outcome.stall.as_millis();
    let notes = outcome.notes.join("; ");
    println!("| {name} | {rate:.0} | {p50:.1} | {p99:.1} | {p999:.1} | {stall} | {cpu:.1} | {notes} |");
    Ok(outcome)
}

fn run_nodes(count: u32, extras: Extras, load: Load, segment_bytes: u32) -> Result<Outcome> {
    let retention = Retention::forever().bytes(segment_bytes.into());
    let config = TopicConfig::new().partitions(load.partitions).segment_bytes(segment_bytes).retention(retention);
    let nodes = Nodes::with_topic(count, config)?;
    let mut outcome = run_clients(&nodes, extras, load)?;
    if extras != Extras::Nothing {
        thread::sleep(SETTLING_TIME);
        outcome.notes.push(format!("idle {:.1} % of a core", support::idle_cpu_percent(IDLE)));
    }
    let started = Instant::now();
    nodes.logs[0].delete_topic(TOPIC)?;
    outcome.notes.push(format!("deletion {} ms", started.elapsed().as_millis()));
    nodes.close()?;
    Ok(outcome)
}

fn run_clients(nodes: &Nodes, extras: Extras, load: Load) -> Result<Outcome> {
    let log = &nodes.logs[0];
    let producer = log.producer().open()?;
    send_to_each(&producer, load.partitions, b"first")?;
    let mut consumer = load.open_group(log, "live")?;
    let epochs_before = sum_of_epochs(log)?;

    let mut recorder = Recorder::start();
    let driver = Driver::start(load);
    let lag = AtomicU64::new(0);
    let send_within_lag = |value: &mut [u8], send_time, _| {
        while lag.load(Ordering::Relaxed) >= MAX_LAG && driver.now() < load.duration {
            thread::sleep(Duration::from_millis(1));
        }
        lag.fetch_add(1, Ordering::Relaxed);
        send_timed(&producer, value, send_time)
    };
    let produce = || driver.produce(&producer, Ending::Marks, send_within_lag);
    thread::scope(|scope| {
        let sender = scope.spawn(produce);
        let late_group = (extras == Extras::CatchUpAndIdle).then(|| scope.spawn(|| catch_up(nodes, load)));
        let result = driver.consume(&mut consumer, |send_time, now| {
            lag.fetch_sub(1, Ordering::Relaxed);
            recorder.record(send_time, now);
        });
        let sent = join(sender)?;
        result?;
        assert_eq!(recorder.events(), sent, "the group must read each event once");
        let mut outcome = recorder.finish();
        if let Some(late_group) = late_group {
            let rate = join(late_group)?;
            outcome.notes.push(format!("catch-up at {rate:.0} events/s"));
        }
        let changes = sum_of_epochs(log)? - epochs_before;
        if changes > 0 {
            outcome.notes.push(format!("{changes} changes of a leader or an ISR"));
        }
        Ok(outcome)
    })
}

fn sum_of_epochs(log: &Log) -> Result<u32> {
    Ok(log.partition_states(TOPIC)?.iter().map(|state| state.partition_epoch).sum())
}

/// Halfway through the load, reads the events that were sent until then from a cold cache. Returns the rate of that.
fn catch_up(nodes: &Nodes, load: Load) -> Result<f64> {
    let delay = load.duration / 2;
    thread::sleep(delay);
    evict_old_records(nodes.root.path())?;
    // Retention may overtake this group.
    let builder = nodes.for_client(2).consumer("late").offset_reset_policy(OffsetResetPolicy::Earliest);
    let mut consumer = builder.subscribe([TOPIC]).open()?;
    let started = Instant::now();
    let mut positions = vec![Duration::ZERO; load.partitions as usize];
    let mut events = 0;
    while positions.iter().any(|position| *position < delay) {
        ensure!(started.elapsed() < load.duration + TIMEOUT, "the second group did not catch up");
        let records = consumer.poll(POLL_TIMEOUT)?;
        events += records.len();
        for record in &records {
            if let Some(key) = record.key() {
                positions[record.partition() as usize] = decode_time(key)?;
            }
        }
    }
    Ok(events as f64 / started.elapsed().as_secs_f64())
}
