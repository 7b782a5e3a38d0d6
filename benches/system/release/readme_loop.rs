//! The README's program under load: one producer sends keyed events to 200 partitions, and one group reads them.
//!
//! Only the segment size and the retention are set, to bound the disk space. The producer does not wait for the group.

use std::convert::identity;
use std::fs::File;
use std::io::Write as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use support::nodes::{Nodes, TOPIC, send_to_each, topic_config};
use taffrail::{Consumer, Log, Record, Retention};

use super::Measures;
use crate::delays::{network, syncs};
use crate::deployment::{Deployment, Setup};
use crate::page_cache::start_writeback;
use crate::resources::context_switches;
use crate::workload::driver::{Driver, Ending, Load, POLL_TIMEOUT, Rate, decode_time, join, send_timed};
use crate::workload::recorder::Latencies;

const PARTITIONS: u32 = 200;
const WARM_UP: Duration = Duration::from_secs(2);
/// The size of a segment, and of the records that a partition keeps.
const SEGMENT_BYTES: u32 = 16 << 20;
/// The time that [`Network::Delayed`] adds to each sync and to each round trip.
const DELAY: Duration = Duration::from_millis(2);
const QUIET_TOPIC: &str = "quiet";
const QUIET_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Network {
    Standalone,
    InProcess,
    Tcp,
    Delayed,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Commits {
    AfterEachPoll,
    /// Once per second, in the background.
    Automatic,
}

#[derive(Clone, Copy)]
pub(super) struct Loop {
    pub(super) network: Network,
    pub(super) rate: Rate,
    pub(super) value_bytes: usize,
    pub(super) commits: Commits,
    /// The measured time, which follows [`WARM_UP`].
    pub(super) duration: Duration,
}

/// What the group has done in the measured time.
#[derive(Default)]
struct GroupResults {
    /// From when an event was due until a poll returned it.
    delays: Latencies,
    commits: Latencies,
}

impl Loop {
    pub(super) fn run(self) -> Result<Measures> {
        let mut deployment = match self.network {
            Network::Standalone => Deployment::start(Setup::Standalone, identity)?,
            Network::InProcess => Deployment::start(Setup::Cluster, identity)?,
            Network::Tcp => Deployment::start(Setup::Tcp, identity)?,
            Network::Delayed => Deployment { children: Vec::new(), nodes: network::start_cluster(3, DELAY)? },
        };
        let measures = self.measure(&mut deployment)?;
        syncs::set_delay(Duration::ZERO)?;
        deployment.stop()?;
        Ok(measures)
    }

    fn measure(self, deployment: &mut Deployment) -> Result<Measures> {
        let load = Load { rate: self.rate, partitions: PARTITIONS, duration: WARM_UP + self.duration };
        let mut consumer = self.prepare(&deployment.nodes, load)?;
        let producer = deployment.nodes.logs[0].producer().open()?;
        let quiet_log = deployment.nodes.for_client(2).clone();
        let has_quiet_topic = self.rate == Rate::Unlimited && self.commits == Commits::AfterEachPoll;
        if self.network == Network::Delayed {
            syncs::set_delay(DELAY)?;
        }

        let driver = Driver::start(load);
        let is_stopped = AtomicBool::new(false);
        let produce = || -> Result<u32> {
            let mut sent = 0;
            driver.produce(&producer, Ending::Marks, |value, send_time, now| {
                sent += u32::from(now >= WARM_UP);
                send_timed(&producer, &value[..self.value_bytes], send_time)
            })?;
            Ok(sent)
        };
        thread::scope(|scope| {
            let sender = scope.spawn(produce);
            let group = scope.spawn(|| self.consume(&mut consumer, &driver, &is_stopped));
            let quiet = has_quiet_topic.then(|| scope.spawn(|| send_quietly(&quiet_log, &driver, &is_stopped)));
            thread::sleep(WARM_UP);
            let before = usage(deployment);
            thread::sleep(self.duration);
            let after = usage(deployment);
            is_stopped.store(true, Ordering::Relaxed);

            let sent = f64::from(join(sender)?);
            let GroupResults { delays, commits } = join(group)?;
            let seconds = self.duration.as_secs_f64();
            let (before, after) = (before?, after?);
            let mut measures = vec![
                ("Events/s sent", sent / seconds),
                ("Events/s processed", delays.0.len() as f64 / seconds),
                ("Median delay, ms", delays.millis(50.0)),
                ("p99 delay, ms", delays.millis(99.0)),
                ("Cores", (after.cpu_seconds - before.cpu_seconds) / seconds),
            ];
            if self.commits == Commits::AfterEachPoll {
                measures.push(("Median commit, ms", commits.millis(50.0)));
            }
            if let Some(quiet) = quiet {
                measures.push(("Median send to a quiet topic, ms", join(quiet)?.millis(50.0)));
            }
            if self.rate != Rate::Unlimited && self.network == Network::InProcess {
                measures.push(("Context switches per event", (after.switches - before.switches) / sent));
                measures.push(("Syncs/s", (after.syncs - before.syncs) / seconds));
            }
            Ok(measures)
        })
    }

    /// Creates the topics, and returns a member that has read a first record from each partition.
    fn prepare(self, nodes: &Nodes, load: Load) -> Result<Consumer> {
        let log = &nodes.logs[0];
        let retention = Retention::forever().bytes(SEGMENT_BYTES.into());
        log.create_topic(
            TOPIC,
            topic_config()?.partitions(PARTITIONS).segment_bytes(SEGMENT_BYTES).retention(retention),
        )?;
        log.create_topic(QUIET_TOPIC, topic_config()?)?;
        send_to_each(&log.producer().open()?, PARTITIONS, b"first")?;
        let builder = log.consumer("group").subscribe([TOPIC]);
        load.read_first_records(match self.commits {
            Commits::AfterEachPoll => builder.open()?,
            Commits::Automatic => builder.auto_commit(Duration::from_secs(1)).open()?,
        })
    }

    fn consume(self, consumer: &mut Consumer, driver: &Driver, is_stopped: &AtomicBool) -> Result<GroupResults> {
        let mut results = GroupResults::default();
        while !is_stopped.load(Ordering::Relaxed) {
            let records = consumer.poll(POLL_TIMEOUT)?;
            let polled_at = driver.now();
            let is_measured = (WARM_UP..WARM_UP + self.duration).contains(&polled_at);
            for record in &records {
                if is_measured && let Some(key) = record.key() {
                    results.delays.record(decode_time(key)?, polled_at);
                }
            }
            if self.commits == Commits::AfterEachPoll && !records.is_empty() {
                let started = driver.now();
                consumer.commit()?;
                if is_measured {
                    results.commits.record(started, driver.now());
                }
            }
        }
        Ok(results)
    }
}

/// Sends single records to [`QUIET_TOPIC`], and returns how long their acknowledgements took.
fn send_quietly(log: &Log, driver: &Driver, is_stopped: &AtomicBool) -> Result<Latencies> {
    let producer = log.producer().open()?;
    let mut latencies = Latencies::default();
    while !is_stopped.load(Ordering::Relaxed) {
        let started = driver.now();
        producer.send(QUIET_TOPIC, Record::new("quiet"))?.wait()?;
        if started >= WARM_UP {
            latencies.record(started, driver.now());
        }
        thread::sleep(QUIET_INTERVAL);
    }
    Ok(latencies)
}

/// The CPU time of all processes, and the other counts of this one.
struct Usage {
    cpu_seconds: f64,
    switches: f64,
    syncs: f64,
}

fn usage(deployment: &mut Deployment) -> Result<Usage> {
    Ok(Usage { cpu_seconds: deployment.cpu_seconds()?, switches: context_switches(), syncs: syncs::count() as f64 })
}

/// The limit for synced replicas. Each round appends 64 KiB to the file of each replica, and syncs all of them.
pub(super) fn raw_synced_writes(duration: Duration) -> Result<Measures> {
    const THREADS: usize = 16;
    const CHUNK_BYTES: usize = 64 << 10;
    /// An event of 1 KiB with its key and headers, on three replicas.
    const EVENT_BYTES: f64 = 3.0 * 1100.0;
    let directory = tempfile::tempdir()?;
    let create = |index: u32| File::create_new(directory.path().join(index.to_string()));
    let files = (0..3 * PARTITIONS).map(create).collect::<Result<Vec<_>, _>>()?;
    let chunk = vec![7; CHUNK_BYTES];
    let started = Instant::now();
    let write = |files: &[File]| -> Result<u64> {
        let mut len = 0;
        while started.elapsed() < duration {
            len += CHUNK_BYTES as u64;
            for mut file in files {
                file.write_all(&chunk)?;
                start_writeback(file, len);
            }
            files.iter().try_for_each(File::sync_data)?;
        }
        Ok(len * files.len() as u64)
    };
    let bytes = thread::scope(|scope| {
        let shares = files.chunks(files.len().div_ceil(THREADS));
        let threads: Vec<_> = shares.map(|share| scope.spawn(|| write(share))).collect();
        threads.into_iter().map(join).sum::<Result<u64>>()
    })?;
    Ok(vec![("Events/s", bytes as f64 / EVENT_BYTES / started.elapsed().as_secs_f64())])
}
