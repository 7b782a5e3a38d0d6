//! Runs the producer and the consumer groups, each on its own thread.

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread::{self, ScopedJoinHandle};
use std::time::{Duration, Instant};

use taffrail::cluster::transport::InProcessNetwork;
use taffrail::config::ClusterConfig;
use taffrail::types::NodeId;
use taffrail::{Consumer, Log, Producer, Record, TopicConfig};

use crate::report::{CatchUp, Report};
use crate::timeline::{Latencies, Phase, Timeline};
use crate::{Result, page_cache};

pub(crate) const EVENT_BYTES: usize = 1024;
pub(crate) const PARTITIONS: u32 = 200;
/// The last group is the one that stops.
pub(crate) const GROUPS: [&str; 4] = ["billing", "fraud", "search", "analytics"];
const STOPPING_GROUP: usize = GROUPS.len() - 1;
const TOPIC: &str = "events";
const ACCOUNTS: usize = 100_000;
const COMMIT_INTERVAL: Duration = Duration::from_secs(1);
const POLL_TIMEOUT: Duration = Duration::from_millis(50);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);
/// A group has caught up once its lag is at most the number of events that are published in this period.
const CAUGHT_UP_LAG: Duration = Duration::from_millis(100);
/// Limits the waits before and after publishing.
const TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Clone, Copy)]
pub(crate) struct Settings {
    pub(crate) nodes: u32,
    /// Events per second.
    pub(crate) rate: u32,
    /// The time for which all groups run before one of them stops.
    pub(crate) steady: Duration,
    /// The time for which that group stays stopped.
    pub(crate) stopped: Duration,
    /// The time for which publishing continues after that group is due to restart.
    pub(crate) resumed: Duration,
}

impl Settings {
    pub(crate) fn duration(&self) -> Duration {
        self.steady + self.stopped + self.resumed
    }

    fn events_in(&self, period: Duration) -> u64 {
        u64::try_from(period.as_millis()).unwrap_or(u64::MAX) * u64::from(self.rate) / 1000
    }

    pub(crate) fn event_count(&self) -> u64 {
        self.events_in(self.duration())
    }
}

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
        let words = value.as_chunks().0.first_chunk().ok_or("an event is too short")?;
        let [nanos, account, sequence] = words.map(u64::from_le_bytes);
        Ok(Self { intended: Duration::from_nanos(nanos), account: account.try_into()?, sequence })
    }
}

/// The state that the threads of a run share.
struct Progress {
    settings: Settings,
    timeline: Timeline,
    acknowledged: AtomicU64,
    acknowledgements: Mutex<Latencies>,
    delivery_error: OnceLock<taffrail::Error>,
    consumed: [AtomicU64; GROUPS.len()],
    /// Stops the other threads once one has failed.
    has_failed: AtomicBool,
}

impl Progress {
    fn lag(&self, group: usize) -> u64 {
        self.acknowledged.load(Relaxed).saturating_sub(self.consumed[group].load(Relaxed))
    }

    fn is_running(&self) -> bool {
        !self.has_failed.load(Relaxed)
    }

    fn stop_on_error<T>(&self, result: Result<T>) -> Result<T> {
        result.inspect_err(|_| self.has_failed.store(true, Relaxed))
    }
}

pub(crate) fn run(directory: &Path, settings: Settings) -> Result<Report> {
    let nodes = open_nodes(directory, settings.nodes)?;
    nodes[0].create_topic(TOPIC, TopicConfig::new().partitions(PARTITIONS))?;
    let producer = nodes[0].producer().open()?;
    let group = |index: usize| Group::join(&nodes[index % nodes.len()], index);
    let live_groups = (0..STOPPING_GROUP).map(group).collect::<Result<Vec<_>>>()?;
    let stopping_group = group(STOPPING_GROUP)?;
    let progress = &Arc::new(Progress {
        settings,
        timeline: Timeline::start(),
        acknowledged: AtomicU64::new(0),
        acknowledgements: Mutex::new(Latencies::new()),
        delivery_error: OnceLock::new(),
        consumed: Default::default(),
        has_failed: AtomicBool::new(false),
    });
    let report = thread::scope(|scope| {
        let publisher = scope.spawn(move || progress.stop_on_error(publish(producer, progress)));
        let spawn = |group: Group| scope.spawn(move || progress.stop_on_error(group.read_to_end(progress)));
        let live: Vec<_> = live_groups.into_iter().map(spawn).collect();
        let stopping =
            scope.spawn(move || progress.stop_on_error(stopping_group.stop_and_catch_up(directory, progress)));
        let mut lag = Vec::new();
        while !publisher.is_finished() || !stopping.is_finished() {
            lag.push((progress.timeline.now(), std::array::from_fn(|group| progress.lag(group))));
            thread::sleep(SAMPLE_INTERVAL);
        }
        let publish_time = join(publisher)?;
        let catch_up = join(stopping)?;
        let mut deliveries = Latencies::new();
        for thread in live {
            deliveries.add(&join(thread)?);
        }
        let acknowledgements = progress.acknowledgements.lock().expect("a callback panicked").clone();
        Ok(Report { settings, publish_time, acknowledgements, deliveries, catch_up, lag })
    });
    // The voter closes last, because the other nodes need it to shut down.
    nodes.into_iter().rev().try_for_each(Log::close)?;
    report
}

fn join<T>(thread: ScopedJoinHandle<'_, T>) -> T {
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Opens a standalone log, or a cluster whose first node is the only voter.
fn open_nodes(directory: &Path, count: u32) -> Result<Vec<Log>> {
    if count == 1 {
        return Ok(vec![Log::open(directory)?]);
    }
    let config = ClusterConfig::new("scenario", [NodeId(1)]);
    let network = InProcessNetwork::new();
    let path = |id| directory.join(format!("node-{id}"));
    Log::format(path(NodeId(1)), NodeId(1), &config)?;
    let open = |id| Log::builder(path(id)).cluster(id, config.clone(), network.join(id)).open();
    let nodes = (1..=count).map(NodeId).map(open).collect::<taffrail::Result<Vec<_>>>()?;
    nodes[0].cluster()?.wait_for_nodes(nodes.len(), TIMEOUT)?;
    Ok(nodes)
}

/// Sends each event at its intended time, or as soon as possible afterwards. Returns the time at which the last event
/// was acknowledged.
fn publish(producer: Producer, progress: &Arc<Progress>) -> Result<Duration> {
    let mut random = fastrand::Rng::with_seed(1);
    let mut value = [0; EVENT_BYTES];
    let mut sequences = vec![0; ACCOUNTS];
    random.fill(&mut value);
    for index in (0..progress.settings.event_count()).take_while(|_| progress.is_running()) {
        let intended = Duration::from_secs(index) / progress.settings.rate;
        let account = random.usize(..ACCOUNTS);
        Event { intended, account, sequence: sequences[account] }.write(&mut value)?;
        sequences[account] += 1;
        progress.timeline.sleep_until(intended);
        let key = format!("account-{account}");
        let shared = Arc::clone(progress);
        producer.send_with_callback(TOPIC, Record::new(&value).key(&key), move |result| match result {
            Ok(_) => {
                shared.acknowledgements.lock().expect("a callback panicked").record(&shared.timeline, intended);
                shared.acknowledged.fetch_add(1, Relaxed);
            }
            Err(error) => {
                // Only the first error is reported.
                let _ = shared.delivery_error.set(error);
            }
        })?;
    }
    producer.flush()?;
    let finished = progress.timeline.now();
    producer.close()?;
    match progress.delivery_error.get() {
        Some(error) => Err(error.clone().into()),
        None => Ok(finished),
    }
}

/// A consumer group with one member.
struct Group {
    log: Log,
    index: usize,
    consumer: Consumer,
    /// The next sequence number of each account.
    sequences: Vec<u64>,
    latencies: Latencies,
}

impl Group {
    fn subscribe(log: &Log, index: usize) -> Result<Consumer> {
        Ok(log.consumer(GROUPS[index]).subscribe([TOPIC]).auto_commit(COMMIT_INTERVAL).open()?)
    }

    /// Waits until the member has all partitions. The topic must be empty.
    fn join(log: &Log, index: usize) -> Result<Self> {
        let mut consumer = Self::subscribe(log, index)?;
        let started = Instant::now();
        while consumer.assignment().len() < PARTITIONS as usize {
            if started.elapsed() > TIMEOUT {
                return Err(format!("group {} did not get its partitions", GROUPS[index]).into());
            }
            consumer.poll(POLL_TIMEOUT)?;
        }
        Ok(Self { log: log.clone(), index, consumer, sequences: vec![0; ACCOUNTS], latencies: Latencies::new() })
    }

    /// Polls while `condition` holds and events remain.
    fn read_while(&mut self, progress: &Progress, condition: impl Fn() -> bool) -> Result<()> {
        let consumed = &progress.consumed[self.index];
        let name = GROUPS[self.index];
        while consumed.load(Relaxed) < progress.settings.event_count() && progress.is_running() && condition() {
            if progress.timeline.now() > progress.settings.duration() + TIMEOUT {
                return Err(format!("group {name} did not receive all events").into());
            }
            for record in &self.consumer.poll(POLL_TIMEOUT)? {
                let Event { intended, account, sequence } = Event::read(record.value().unwrap_or_default())?;
                let expected = self.sequences[account];
                if sequence != expected {
                    return Err(
                        format!("group {name} got event {sequence} of account {account}, not {expected}").into()
                    );
                }
                self.sequences[account] += 1;
                self.latencies.record(&progress.timeline, intended);
                consumed.fetch_add(1, Relaxed);
            }
        }
        Ok(())
    }

    fn read_to_end(mut self, progress: &Progress) -> Result<Latencies> {
        self.read_while(progress, || true)?;
        self.consumer.close()?;
        Ok(self.latencies)
    }

    /// Leaves the group, and later resumes from the committed offsets with a new consumer.
    fn stop_and_catch_up(mut self, directory: &Path, progress: &Progress) -> Result<CatchUp> {
        let Progress { settings, timeline, .. } = progress;
        let consumed = || progress.consumed[STOPPING_GROUP].load(Relaxed);
        self.read_while(progress, || timeline.now() < settings.steady)?;
        let stopped_at = timeline.begin(Phase::Stopped);
        self.consumer.commit()?;
        self.consumer.close()?;
        timeline.sleep_until(settings.steady + settings.stopped);

        timeline.begin(Phase::Evicting);
        page_cache::evict(directory)?;

        let resumed_at = timeline.begin(Phase::CatchingUp);
        let backlog = progress.lag(STOPPING_GROUP);
        let consumed_before = consumed();
        let read_before = page_cache::disk_read_bytes();
        self.consumer = Self::subscribe(&self.log, STOPPING_GROUP)?;
        self.read_while(progress, || progress.lag(STOPPING_GROUP) > settings.events_in(CAUGHT_UP_LAG))?;

        let caught_up_at = timeline.begin(Phase::CaughtUp);
        let disk_read_bytes = page_cache::disk_read_bytes().zip(read_before).map(|(after, before)| after - before);
        let events = consumed() - consumed_before;
        self.read_to_end(progress)?;
        Ok(CatchUp { stopped_at, resumed_at, caught_up_at, backlog, events, disk_read_bytes })
    }
}
