//! Four groups read events that are keyed by account. One stops for a while, and then catches up from a cold cache
//! while publishing continues. Every group checks that it receives each account's events exactly once and in order.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use parking_lot::Mutex;
use support::nodes::{Nodes, TOPIC, wait_for};
use support::plot::{LineChart, write_charts};
use support::process_counter;
use taffrail::{Consumer, Producer, Record, TopicConfig};

use super::EVENT_BYTES;
use super::driver::{Driver, Ending, Load, POLL_TIMEOUT, Rate, join};
use super::recorder::Latencies;
use crate::page_cache::evict_segments;

const PARTITIONS: u32 = 200;
const GROUPS: [&str; 4] = ["billing", "fraud", "search", "analytics"];
const STOPPING_GROUP: usize = GROUPS.len() - 1;
const ACCOUNTS: usize = 100_000;
const COMMIT_INTERVAL: Duration = Duration::from_secs(1);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);

#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Publish for 15 seconds instead of 45
    #[arg(long)]
    quick: bool,
    /// The nodes, which all run in this process
    #[arg(long, value_delimiter = ',', default_value = "1,3", value_parser = clap::value_parser!(u32).range(1..))]
    nodes: Vec<u32>,
    /// Events per second
    #[arg(long, default_value_t = 20_000, value_parser = clap::value_parser!(u32).range(1..))]
    rate: u32,
}

/// The state of the group that stops, in chronological order.
#[derive(Clone, Copy)]
enum Phase {
    Steady,
    Stopped,
    Evicting,
    CatchingUp,
    CaughtUp,
}

const PHASE_NAMES: [&str; 5] = ["steady", "one group stopped", "emptying the cache", "catching up", "caught up"];

type ByPhase<T> = [T; PHASE_NAMES.len()];

/// The header of an event. The rest is padding.
struct Event {
    /// The time at which the event should be sent.
    intended: Duration,
    account: usize,
    /// The number of earlier events of the account.
    sequence: u64,
}

impl Event {
    fn write(&self, value: &mut [u8]) -> Result<()> {
        let words = [self.intended.as_nanos().try_into()?, self.account as u64, self.sequence];
        for (bytes, word) in value.as_chunks_mut().0.iter_mut().zip(words) {
            *bytes = word.to_le_bytes();
        }
        Ok(())
    }

    fn read(value: &[u8]) -> Result<Self> {
        let words = value.as_chunks().0.first_chunk().context("an event is too short")?;
        let [nanos, account, sequence] = words.map(u64::from_le_bytes);
        Ok(Self { intended: Duration::from_nanos(nanos), account: account.try_into()?, sequence })
    }
}

/// The state that the threads of a run share.
struct Progress {
    driver: Driver,
    phase_starts: ByPhase<OnceLock<Duration>>,
    acknowledged: AtomicU64,
    acknowledgements: Mutex<ByPhase<Latencies>>,
    /// The first error of a delivery.
    delivery_error: OnceLock<taffrail::Error>,
    consumed: [AtomicU64; GROUPS.len()],
}

impl Progress {
    fn lag(&self, group: usize) -> u64 {
        self.acknowledged.load(Relaxed).saturating_sub(self.consumed[group].load(Relaxed))
    }

    /// Begins `phase`, and returns the current time in seconds.
    fn begin(&self, phase: Phase) -> f64 {
        self.phase_starts[phase as usize].get_or_init(|| self.driver.now()).as_secs_f64()
    }

    /// Records that an event has arrived now. It belongs to the phase in which it should have been sent.
    fn record(&self, latencies: &mut ByPhase<Latencies>, intended: Duration) {
        let phase = self.phase_starts.iter().rposition(|start| start.get().is_some_and(|start| *start <= intended));
        latencies[phase.unwrap_or(Phase::Steady as usize)].record(intended, self.driver.now());
    }
}

pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    let mut charts = Vec::new();
    for &count in &arguments.nodes {
        let unit = if count == 1 { "node" } else { "nodes" };
        let title = format!("{count} {unit}, {PARTITIONS} partitions, {} events of 1 KiB per second", arguments.rate);
        println!("\n{title}");
        let mut chart = LineChart::new(&title, ["seconds", "events behind the producer"], 1.0);
        let nodes = Nodes::with_topic(count, TopicConfig::new().partitions(PARTITIONS))?;
        measure(&nodes, arguments, &mut chart)?;
        nodes.close()?;
        charts.push(chart);
    }
    let caveat =
        "One short run with a small backlog. The nodes and their clients share one machine, without a network.";
    write_charts(
        &Path::new(env!("CARGO_TARGET_TMPDIR")).join("scenario-lag.svg"),
        "One of four consumer groups stops, and then catches up",
        caveat,
        &charts,
    )
}

fn measure(nodes: &Nodes, arguments: &Arguments, chart: &mut LineChart) -> Result<()> {
    let seconds = if arguments.quick { [3, 6, 15] } else { [10, 30, 45] };
    let [stop_at, resume_at, duration] = seconds.map(Duration::from_secs);
    let producer = nodes.logs[0].producer().open()?;
    let live_groups = (0..STOPPING_GROUP).map(|index| Group::join(nodes, index)).collect::<Result<Vec<_>>>()?;
    let mut stopping_group = Group::join(nodes, STOPPING_GROUP)?;
    let progress = &Arc::new(Progress {
        driver: Driver::start(Load { rate: Rate::PerSecond(arguments.rate), partitions: PARTITIONS, duration }),
        phase_starts: Default::default(),
        acknowledged: AtomicU64::new(0),
        acknowledgements: Mutex::default(),
        delivery_error: OnceLock::new(),
        consumed: Default::default(),
    });
    let mut lags = GROUPS.map(|_| Vec::new());
    let mut deliveries = ByPhase::<Latencies>::default();
    thread::scope(|scope| -> Result<()> {
        let publisher = scope.spawn(|| publish(producer, progress));
        let live: Vec<_> = live_groups.into_iter().map(|group| scope.spawn(|| group.read_to_end(progress))).collect();
        let stopping = scope.spawn(|| {
            stopping_group.read_while(progress, || progress.driver.now() < stop_at)?;
            stopping_group.stop_and_catch_up(progress, resume_at, arguments.rate, chart)
        });
        while !publisher.is_finished() || !stopping.is_finished() {
            for (group, samples) in lags.iter_mut().enumerate() {
                samples.push((progress.driver.now().as_secs_f64(), progress.lag(group) as f64));
            }
            thread::sleep(SAMPLE_INTERVAL);
        }
        println!("  published  {}", join(publisher)?);
        let catch_up = join(stopping)?;
        for thread in live {
            for (all, latencies) in deliveries.iter_mut().zip(join(thread)?) {
                all.0 += latencies.0;
            }
        }
        println!("  received   all of them by each of {} groups, once and in order per account", GROUPS.len());
        println!("  caught up  {catch_up}");
        Ok(())
    })?;
    print_latencies("send to acknowledgement (ms)", &progress.acknowledgements.lock());
    print_latencies("send to poll, live groups (ms)", &deliveries);
    for (group, samples) in lags.into_iter().enumerate() {
        chart.add_line(&format!("group {:?}", GROUPS[group]), group, 1, samples.into_iter());
    }
    Ok(())
}

/// Sends all events, and describes their rate.
fn publish(producer: Producer, progress: &Arc<Progress>) -> Result<String> {
    let mut random = fastrand::Rng::with_seed(1);
    let mut sequences = vec![0; ACCOUNTS];
    let sent = progress.driver.produce(&producer, Ending::CatchUp, |value, intended, _| {
        let account = random.usize(..ACCOUNTS);
        Event { intended, account, sequence: sequences[account] }.write(value)?;
        sequences[account] += 1;
        let key = format!("account-{account}");
        let shared = Arc::clone(progress);
        producer.send_with_callback(TOPIC, Record::new(&*value).key(&key), move |result| {
            if let Err(error) = result {
                shared.delivery_error.get_or_init(|| error);
                return;
            }
            shared.record(&mut shared.acknowledgements.lock(), intended);
            shared.acknowledged.fetch_add(1, Relaxed);
        })?;
        Ok(())
    })?;
    let finished = progress.driver.now();
    producer.close()?;
    match progress.delivery_error.get() {
        Some(error) => Err(error.clone().into()),
        None => Ok(format_rate(sent, finished.as_secs_f64())),
    }
}

/// A consumer group with one member.
struct Group<'a> {
    nodes: &'a Nodes,
    index: usize,
    consumer: Consumer,
    /// The next sequence number of each account.
    sequences: Vec<u64>,
    latencies: ByPhase<Latencies>,
}

impl<'a> Group<'a> {
    fn subscribe(nodes: &Nodes, index: usize) -> Result<Consumer> {
        Ok(nodes.for_client(index).consumer(GROUPS[index]).subscribe([TOPIC]).auto_commit(COMMIT_INTERVAL).open()?)
    }

    /// Waits until the member has all partitions. The topic must be empty.
    fn join(nodes: &'a Nodes, index: usize) -> Result<Self> {
        let mut consumer = Self::subscribe(nodes, index)?;
        wait_for("the partitions of a group", || {
            consumer.poll(POLL_TIMEOUT)?;
            Ok(consumer.assignment().len() == PARTITIONS as usize)
        })?;
        Ok(Self { nodes, index, consumer, sequences: vec![0; ACCOUNTS], latencies: Default::default() })
    }

    /// Polls while `condition` holds and events remain.
    fn read_while(&mut self, progress: &Progress, condition: impl Fn() -> bool) -> Result<()> {
        let consumed = &progress.consumed[self.index];
        let name = GROUPS[self.index];
        while condition() {
            let Some(records) = progress.driver.poll(&mut self.consumer, consumed.load(Relaxed))? else { break };
            for record in &records {
                let Event { intended, account, sequence } = Event::read(record.value().unwrap_or_default())?;
                let expected = self.sequences[account];
                ensure!(sequence == expected, "group {name} got event {sequence} of account {account}, not {expected}");
                self.sequences[account] += 1;
                progress.record(&mut self.latencies, intended);
                consumed.fetch_add(1, Relaxed);
            }
        }
        Ok(())
    }

    fn read_to_end(mut self, progress: &Progress) -> Result<ByPhase<Latencies>> {
        self.read_while(progress, || true)?;
        self.consumer.commit()?;
        self.consumer.close()?;
        Ok(self.latencies)
    }

    /// Leaves the group, and later resumes from the committed offsets with a new consumer. Describes how it caught up.
    fn stop_and_catch_up(
        mut self,
        progress: &Progress,
        resume_at: Duration,
        rate: u32,
        chart: &mut LineChart,
    ) -> Result<String> {
        let stopped = progress.begin(Phase::Stopped);
        self.consumer.commit()?;
        self.consumer.close()?;
        thread::sleep(resume_at.saturating_sub(progress.driver.now()));

        progress.begin(Phase::Evicting);
        evict_segments(self.nodes.root.path())?;

        let resumed = progress.begin(Phase::CatchingUp);
        let backlog = progress.lag(STOPPING_GROUP);
        let consumed_before = progress.consumed[STOPPING_GROUP].load(Relaxed);
        let read_before = process_counter("self", "io", "read_bytes:");
        self.consumer = Self::subscribe(self.nodes, STOPPING_GROUP)?;
        // The group has caught up once it lags by at most a tenth of a second.
        self.read_while(progress, || progress.lag(STOPPING_GROUP) > u64::from(rate / 10))?;

        let caught_up = progress.begin(Phase::CaughtUp);
        let megabytes = (process_counter("self", "io", "read_bytes:") - read_before) / 1e6;
        let rate = format_rate(progress.consumed[STOPPING_GROUP].load(Relaxed) - consumed_before, caught_up - resumed);
        chart.bands = vec![("stopped", stopped..resumed), ("catching up", resumed..caught_up)];
        self.read_to_end(progress)?;
        Ok(format!("{rate}, from a backlog of {backlog}\n             {megabytes:.0} MB came from the disk"))
    }
}

fn format_rate(events: u64, seconds: f64) -> String {
    let rate = events as f64 / seconds;
    format!("{events} events in {seconds:.1} s ({rate:.0} per second, {:.0} MB/s)", rate * EVENT_BYTES as f64 / 1e6)
}

fn print_latencies(title: &str, phases: &ByPhase<Latencies>) {
    println!("\n  {title:<32}{:>9}{:>9}{:>9}{:>9}{:>9}{:>10}", "p50", "p90", "p99", "p99.9", "max", "samples");
    for (name, latencies) in PHASE_NAMES.iter().zip(phases).filter(|(_, latencies)| !latencies.0.is_empty()) {
        let cells = [50.0, 90.0, 99.0, 99.9, 100.0].map(|percentile| format!("{:>9.1}", latencies.millis(percentile)));
        println!("    {name:<30}{}{:>10}", cells.concat(), latencies.0.len());
    }
}
