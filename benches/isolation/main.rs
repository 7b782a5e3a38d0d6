//! Measures whether slow I/O in one topic delays the acknowledgements of another.
//!
//! ```text
//! cargo bench --bench isolation
//! ```
//!
//! Three nodes run in this process. The topic `live` gets one record at a time, and is never slowed. The topic
//! `history` is idle, replayed or written. In a slow row, each of its reads or writes takes 10 ms, as a disk seek does.

mod storage;

use std::path::Path;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use storage::{PEAK_CALLS, SLOW_READS, SLOW_WRITES};
use taffrail::{ClusterConfig, InProcessNetwork, Log, NodeId, Producer, Record, Result, TopicConfig};

const LIVE_PARTITIONS: u32 = 3;
const HISTORY_PARTITIONS: u32 = 48;
const HISTORY_RECORDS: u32 = 200_000;
const WARM_UP: Duration = Duration::from_secs(1);
const ROW_TIME: Duration = Duration::from_secs(7);
const SEND_INTERVAL: Duration = Duration::from_millis(37);

fn main() -> std::result::Result<(), Box<dyn std::error::Error>> {
    let root = tempfile::tempdir()?;
    let logs = start_cluster(root.path())?;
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

    logs.into_iter().rev().try_for_each(Log::close)?;
    Ok(())
}

fn start_cluster(root: &Path) -> Result<Vec<Log>> {
    let config = ClusterConfig::new("isolation", [NodeId(1)]);
    let network = InProcessNetwork::new();
    Log::format(root.join("1"), NodeId(1), &config)?;
    let mut logs = Vec::new();
    for id in [1, 2, 3].map(NodeId) {
        let builder = Log::builder(root.join(id.to_string())).storage(storage::new());
        logs.push(builder.cluster(id, config.clone(), network.join(id)).open()?);
    }
    logs[0].cluster()?.wait_for_nodes(3, Duration::from_secs(60))?;
    logs[0].create_topic("live", TopicConfig::new().partitions(LIVE_PARTITIONS))?;
    logs[1].create_topic("history", TopicConfig::new().partitions(HISTORY_PARTITIONS))?;
    Ok(logs)
}

fn write(producer: &Producer, count: u32) -> Result<()> {
    for index in 0..count {
        producer.send("history", Record::new(&[7; 1024]).partition(index % HISTORY_PARTITIONS))?;
    }
    producer.flush()
}

fn replay(log: &Log) -> Result<()> {
    let mut reader = log.reader().topics(["history"]).open()?;
    let mut count = 0;
    while count < HISTORY_RECORDS as usize {
        count += reader.poll(Duration::from_millis(100))?.iter().count();
    }
    Ok(())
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
        latencies.sort();
        let [p50, p90] = [5, 9].map(|tenths| latencies[latencies.len() * tenths / 10]);
        let peak = PEAK_CALLS.swap(0, Ordering::Relaxed);
        println!("{name:<26}{p50:>10.1?}{p90:>10.1?}{rounds:>10}{peak:>20}");
        Ok(())
    })
}
