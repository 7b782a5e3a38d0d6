//! The rows that use taffrail.

use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use taffrail::consumer::OffsetResetPolicy;
use taffrail::{ClusterConfig, Consumer, InProcessNetwork, Log, NodeId, Producer, Record, Retention, TopicConfig};

use crate::measure::{Load, Outcome, Recorder};
use crate::{Result, system};

const TOPIC: &str = "events";
const EVENT_BYTES: usize = 1024;
const POLL_TIMEOUT: Duration = Duration::from_millis(20);
/// The longest that a consumer waits for the last events.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(120);
/// The time between the load and the measurement of idle CPU time, in which retention and checkpoints catch up.
const SETTLING_TIME: Duration = Duration::from_secs(5);

pub(crate) fn standalone(directory: &Path, load: Load) -> Result<Outcome> {
    run(vec![Log::open(directory)?], directory, load)
}

pub(crate) fn cluster(directory: &Path, load: Load) -> Result<Outcome> {
    let voter = NodeId(0);
    let config = ClusterConfig::new("sustained", [voter]).shutdown_timeout(Duration::from_millis(100));
    Log::format(directory.join(voter.to_string()), voter, &config)?;
    let network = InProcessNetwork::new();
    let mut logs = Vec::new();
    for id in (0..3).map(NodeId) {
        logs.push(Log::builder(directory.join(id.to_string())).cluster(id, config.clone(), network.join(id)).open()?);
    }
    logs[0].cluster()?.wait_for_nodes(logs.len(), Duration::from_secs(60))?;
    run(logs, directory, load)
}

fn run(logs: Vec<Log>, directory: &Path, load: Load) -> Result<Outcome> {
    let log = &logs[0];
    let retention = Retention::forever().bytes(load.segment_bytes.into());
    let config = TopicConfig::new().partitions(load.partitions).segment_bytes(load.segment_bytes).retention(retention);
    log.create_topic(TOPIC, config)?;
    let mut outcome = run_clients(&logs, directory, load)?;
    if let Some(idle) = load.idle {
        thread::sleep(SETTLING_TIME);
        let before = system::cpu_time();
        thread::sleep(idle);
        let cores = system::cpu_time().saturating_sub(before).div_duration_f64(idle);
        outcome.notes.push(format!("idle {:.1} % of a core", 100.0 * cores));
    }
    let started = Instant::now();
    log.delete_topic(TOPIC)?;
    outcome.notes.push(format!("deletion {} ms", started.elapsed().as_millis()));
    for log in logs.into_iter().rev() {
        log.close()?;
    }
    Ok(outcome)
}

fn run_clients(logs: &[Log], directory: &Path, load: Load) -> Result<Outcome> {
    let log = &logs[0];
    let producer = log.producer().open()?;
    let mut consumer = log.consumer("live").subscribe([TOPIC]).open()?;
    send_end_marks(&producer, load)?;
    consume(&mut consumer, load, &mut Recorder::start()?)?;
    let epochs_before = sum_of_epochs(log)?;

    let mut recorder = Recorder::start()?;
    let started = recorder.started;
    thread::scope(|scope| {
        let sender = scope.spawn(|| produce(&producer, load, started));
        let last_node = &logs[logs.len() - 1];
        let late_group = load.catch_up_at.map(|time| scope.spawn(move || catch_up(last_node, directory, load, time)));
        let result = consume(&mut consumer, load, &mut recorder);
        let sent = sender.join().map_err(|_| "the producer panicked")??;
        result?;
        assert_eq!(recorder.events(), sent, "the group must read each event once");
        let mut outcome = recorder.finish();
        if let Some(late_group) = late_group {
            let rate = late_group.join().map_err(|_| "the second group panicked")??;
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

/// Sends events whose keys are their send times, and returns their number.
fn produce(producer: &Producer, load: Load, started: Instant) -> Result<u64> {
    let mut value = [0; EVENT_BYTES];
    fastrand::Rng::with_seed(1).fill(&mut value);
    let mut sent = 0;
    loop {
        let now = started.elapsed();
        if now >= load.duration {
            break;
        }
        let send_time = load.send_time(sent, now);
        thread::sleep(send_time.saturating_sub(now));
        let key = u64::try_from(send_time.as_nanos())?.to_be_bytes();
        producer.send(TOPIC, Record::new(&value).key(&key))?;
        sent += 1;
    }
    send_end_marks(producer, load)?;
    Ok(sent)
}

/// Sends a record without a key to each partition.
fn send_end_marks(producer: &Producer, load: Load) -> Result<()> {
    for partition in 0..load.partitions {
        producer.send(TOPIC, Record::new("end").partition(partition))?;
    }
    Ok(producer.flush()?)
}

/// Polls until each partition has returned a record without a key.
fn consume(consumer: &mut Consumer, load: Load, recorder: &mut Recorder) -> Result<()> {
    let mut end_marks = 0;
    while end_marks < load.partitions {
        let records = consumer.poll(POLL_TIMEOUT)?;
        let now = recorder.started.elapsed();
        if now > load.duration + DRAIN_TIMEOUT {
            return Err("the last events did not arrive".into());
        }
        for record in &records {
            match record.key() {
                Some(key) => recorder.record(send_time(key)?, now)?,
                None => end_marks += 1,
            }
        }
    }
    Ok(())
}

fn send_time(key: &[u8]) -> Result<Duration> {
    Ok(Duration::from_nanos(u64::from_be_bytes(key.try_into()?)))
}

/// Waits for `delay`, and reads the events that were sent until then from a cold cache. Returns the rate of that.
fn catch_up(log: &Log, directory: &Path, load: Load, delay: Duration) -> Result<f64> {
    thread::sleep(delay);
    system::evict_segments(directory)?;
    // Retention may overtake this group.
    let mut consumer =
        log.consumer("late").offset_reset_policy(OffsetResetPolicy::Earliest).subscribe([TOPIC]).open()?;
    let started = Instant::now();
    let mut positions = vec![Duration::ZERO; load.partitions as usize];
    let mut events = 0;
    while positions.iter().any(|position| *position < delay) {
        if started.elapsed() > load.duration + DRAIN_TIMEOUT {
            return Err("the second group did not catch up".into());
        }
        let records = consumer.poll(POLL_TIMEOUT)?;
        events += records.len();
        for record in &records {
            if let Some(key) = record.key() {
                positions[record.partition() as usize] = send_time(key)?;
            }
        }
    }
    Ok(events as f64 / started.elapsed().as_secs_f64())
}
