//! Sweeps of a standalone log with the default settings. A *sweep* times the same operations at several sizes. The log
//! has a manual clock and no background threads, so that background work runs and is timed in `Log::tick`.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use support::nodes::TOPIC;
use taffrail::clock::ManualClock;
use taffrail::testkit::LogTestExt as _;
use taffrail::testkit::group_bench::SimulatedGroup;
use taffrail::{Consumer, Log, Offset, Record, Timestamp, TopicConfig};

use super::{Costs, median, medians, time};
use crate::page_cache::evict;

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);

fn open(directory: &Path, clock: &Arc<ManualClock>) -> taffrail::Result<Log> {
    Log::builder(directory).clock(clock.clone()).background_threads(false).open()
}

fn create(directory: &Path, partitions: u32) -> Result<(Log, Arc<ManualClock>)> {
    let clock = Arc::new(ManualClock::at(Timestamp(1_700_000_000_000)));
    let log = open(directory, &clock)?;
    log.create_topic(TOPIC, TopicConfig::new().partitions(partitions))?;
    Ok((log, clock))
}

/// Returns the time to open a closed log, with a warm and with a cold cache.
fn time_open(directory: &Path, clock: &Arc<ManualClock>) -> Result<[f64; 2]> {
    let open_and_close = || -> Result<f64> {
        let (seconds, log) = time(|| open(directory, clock))?;
        log.close()?;
        Ok(seconds)
    };
    let [warm] = medians(3, || Ok([open_and_close()?]))?;
    evict(directory)?;
    Ok([warm, open_and_close()?])
}

/// Advances the clock, and returns the duration of the work that becomes due.
fn time_tick(log: &Log, clock: &ManualClock, step: Duration) -> Result<f64> {
    clock.advance(step);
    let tick = || {
        log.tick();
        Ok(log.next_tick())
    };
    Ok(time(tick)?.0)
}

/// Measures a topic with `count` partitions. Every partition has a record, but only partition 0 receives more.
pub(crate) fn partitions(directory: &Path, count: u32) -> Result<Costs> {
    let (log, clock) = create(directory, count)?;
    let producer = log.producer().open()?;
    let send = |partition| producer.send(TOPIC, Record::new("value").partition(partition))?.wait();
    (0..count).try_for_each(|partition| send(partition).map(drop))?;
    let mut consumer = log.consumer("group").subscribe([TOPIC]).open()?;
    while !consumer.poll(Duration::ZERO)?.is_empty() || consumer.assignment().is_empty() {
        time_tick(&log, &clock, Duration::from_millis(1))?;
    }
    while !consumer.poll(Duration::ZERO)?.is_empty() {}
    let partition = log.raw_partition(TOPIC, 0)?;
    let [send_time, poll, commit, delete] = medians(51, || {
        let (send, metadata) = time(|| send(0))?;
        let (poll, records) = time(|| consumer.try_poll())?;
        assert!(!records.is_empty());
        Ok([send, poll, time(|| consumer.commit())?.0, time(|| partition.delete_records(metadata.offset))?.0])
    })?;
    consumer.close()?;
    let [retention] = medians(9, || Ok([time_tick(&log, &clock, Duration::from_secs(1))?]))?;
    let [checkpoint] = medians(5, || {
        send(0)?;
        Ok([time_tick(&log, &clock, Duration::from_secs(60))?])
    })?;
    drop((producer, partition));
    log.close()?;
    let [open, open_cold] = time_open(directory, &clock)?;
    Ok(vec![
        ("send and wait", send_time),
        ("poll", poll),
        ("commit", commit),
        ("advance the log start offset", delete),
        ("retention check, per partition", retention / f64::from(count)),
        ("checkpoint, per partition", checkpoint / f64::from(count)),
        ("open, per partition", open / f64::from(count)),
        ("open, per partition (cold)", open_cold / f64::from(count)),
    ])
}

fn join(log: &Log, group: String) -> taffrail::Result<Consumer> {
    let mut consumer = log.consumer(group).subscribe([TOPIC]).open()?;
    consumer.poll(Duration::ZERO)?;
    assert!(!consumer.assignment().is_empty());
    Ok(consumer)
}

/// Measures a log with `count` groups, each with a committed offset and no members.
pub(crate) fn groups(directory: &Path, count: u32) -> Result<Costs> {
    let (log, clock) = create(directory, 1)?;
    let commit = |consumer: &mut Consumer| consumer.commit_offsets([((TOPIC, 0), Offset::ZERO)]);
    for group in 0..count {
        commit(&mut log.consumer(format!("group-{group}")).assign([(TOPIC, 0)]).open()?)?;
    }
    let [join, commit] = medians(51, || {
        let (join, mut consumer) = time(|| join(&log, "group-0".to_owned()))?;
        let commit = time(|| commit(&mut consumer))?.0;
        consumer.close()?;
        Ok([join, commit])
    })?;
    let [tick] = medians(9, || Ok([time_tick(&log, &clock, Duration::from_secs(1))?]))?;
    log.close()?;
    let [open, open_cold] = time_open(directory, &clock)?;
    Ok(vec![
        ("join", join),
        ("commit", commit),
        ("background work per second", tick),
        ("open, per group", open / f64::from(count)),
        ("open, per group (cold)", open_cold / f64::from(count)),
    ])
}

/// Measures a log with `count` consumers, each the only member of its group. Their heartbeats are spread evenly over
/// the heartbeat interval.
pub(crate) fn consumers(directory: &Path, count: u32) -> Result<Costs> {
    let (log, clock) = create(directory, 1)?;
    let step = HEARTBEAT_INTERVAL / count;
    let mut consumers = Vec::new();
    for group in 0..count {
        consumers.push(join(&log, format!("group-{group}"))?);
        time_tick(&log, &clock, step)?;
    }
    let [heartbeat] = medians(31, || Ok([time_tick(&log, &clock, step)?]))?;
    let [join] = medians(51, || {
        let (join, consumer) = time(|| join(&log, "other".to_owned()))?;
        consumer.close()?;
        Ok([join])
    })?;
    Ok(vec![("join", join), ("heartbeat", heartbeat)])
}

/// Measures the coordinator's work, without I/O, for one group with `count` members and four partitions per member.
pub(crate) fn group_members(_directory: &Path, count: u32) -> Result<Costs> {
    let mut group = SimulatedGroup::stable(count as usize, 4 * count);
    let heartbeat = median(|| Ok(group.heartbeat(0)))?;
    group.set_partition_count(4 * count + 1);
    let assignment = median(|| Ok(group.compute_target_assignment()))?;
    Ok(vec![("heartbeat", heartbeat), ("assignment, per member", assignment / f64::from(count))])
}

/// Measures a log with `count` producers, of which all but one are idle.
pub(crate) fn producers(directory: &Path, count: u32) -> Result<Costs> {
    let (log, clock) = create(directory, 1)?;
    let producers = (0..count).map(|_| log.producer().open()).collect::<taffrail::Result<Vec<_>>>()?;
    let [send, tick] = medians(101, || {
        let send = time(|| producers[0].send(TOPIC, Record::new("value"))?.wait())?.0;
        Ok([send, time_tick(&log, &clock, Duration::from_millis(1))?])
    })?;
    Ok(vec![("send and wait", send), ("scheduler pass", tick)])
}

/// Measures a commit while `count` other transactions are open. Each has its own transactional id, and a record in the
/// same partition.
pub(crate) fn open_transactions(directory: &Path, count: u32) -> Result<Costs> {
    let (log, _clock) = create(directory, 1)?;
    let open = |id| log.transactional_producer(format!("id-{id}")).open();
    let mut others = (1..=count).map(open).collect::<taffrail::Result<Vec<_>>>()?;
    let mut transactions = Vec::new();
    for producer in &mut others {
        let transaction = producer.begin()?;
        transaction.send(TOPIC, Record::new("value"))?.wait()?;
        transactions.push(transaction);
    }
    let mut producer = open(0)?;
    let commit = median(|| {
        let transaction = producer.begin()?;
        transaction.send(TOPIC, Record::new("value"))?;
        transaction.commit()
    })?;
    Ok(vec![("transaction of one record", commit)])
}
