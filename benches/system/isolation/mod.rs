//! Measures whether slow I/O in one topic delays the acknowledgements of another.
//!
//! Three nodes run in this process. The topic `live` gets one record at a time, and is never slowed. The topic
//! `history` is idle, replayed or written. In a slow row, each of its reads or writes takes 10 ms, as a disk seek does.

mod storage;

use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use storage::{PEAK_CALLS, SLOW_READS, SLOW_WRITES};
use support::nodes::{Nodes, read_values};
use taffrail::{Log, Producer, Record, TopicConfig};

const LIVE_PARTITIONS: u32 = 3;
const HISTORY_PARTITIONS: u32 = 48;
const HISTORY_RECORDS: u32 = 200_000;
const WARM_UP: Duration = Duration::from_secs(1);
const ROW_TIME: Duration = Duration::from_secs(7);
const SEND_INTERVAL: Duration = Duration::from_millis(37);

pub(crate) fn run() -> Result<()> {
    let nodes = Nodes::start(3, |builder| builder.storage(storage::new()))?;
    let logs = &nodes.logs;
    logs[0].create_topic("live", TopicConfig::new().partitions(LIVE_PARTITIONS))?;
    logs[1].create_topic("history", TopicConfig::new().partitions(HISTORY_PARTITIONS))?;
    let live = logs[0].producer().open()?;
    let history = logs[1].producer().open()?;
    write(&history, HISTORY_RECORDS)?;

    println!("{:<26}{:>10}{:>10}{:>10}{:>20}", "The other topic is", "p50", "p90", "rounds", "slow calls at once");
    measure("idle", &live, || {
        thread::sleep(ROW_TIME);
        Ok(())
    })?;
    measure("replayed from the cache", &live, || replay(&logs[1]))?;
    SLOW_READS.store(true, Ordering::Relaxed);
    measure("replayed with slow reads", &live, || replay(&logs[1]))?;
    SLOW_READS.store(false, Ordering::Relaxed);
    SLOW_WRITES.store(true, Ordering::Relaxed);
    measure("written with slow writes", &live, || write(&history, HISTORY_PARTITIONS))?;
    SLOW_WRITES.store(false, Ordering::Relaxed);
    nodes.close()
}

fn write(producer: &Producer, count: u32) -> Result<()> {
    let mut producer = producer.clone();
    for index in 0..count {
        let _ = producer.send("history", Record::new(&[7; 1024]).partition(index % HISTORY_PARTITIONS))?;
    }
    Ok(producer.flush()?)
}

fn replay(log: &Log) -> Result<()> {
    read_values(log, "history", HISTORY_RECORDS.into()).map(drop)
}

/// Prints the latency of `live` while another thread repeats `work`.
fn measure(name: &str, live: &Producer, work: impl Fn() -> Result<()> + Sync) -> Result<()> {
    let start = Instant::now();
    thread::scope(|scope| {
        let background = scope.spawn(|| -> Result<u32> {
            let mut rounds = 0;
            while start.elapsed() < ROW_TIME {
                work()?;
                rounds += 1;
            }
            Ok(rounds)
        });
        thread::sleep(WARM_UP);
        let mut latencies = Vec::new();
        for partition in (0..LIVE_PARTITIONS).cycle().take_while(|_| start.elapsed() < ROW_TIME) {
            let sent = Instant::now();
            live.send("live", Record::new("x").partition(partition))?.wait()?;
            latencies.push(sent.elapsed());
            thread::sleep(SEND_INTERVAL.saturating_sub(sent.elapsed()));
        }
        let rounds = background.join().expect("the background work should not panic")?;
        let [p50, p90] = [50, 90].map(|percent| support::percentile(&mut latencies, percent));
        let peak = PEAK_CALLS.swap(0, Ordering::Relaxed);
        println!("{name:<26}{p50:>10.1?}{p90:>10.1?}{rounds:>10}{peak:>20}");
        Ok(())
    })
}
