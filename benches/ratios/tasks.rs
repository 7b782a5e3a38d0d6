//! Async tasks that each wait for durable acknowledgements, compared with one thread that sends in bulk and flushes.

use std::time::Instant;

use anyhow::Result;
use support::nodes::{Nodes, TOPIC};
use taffrail::producer::AsyncProducer;
use taffrail::{Record, TopicConfig};
use tokio::runtime::Runtime;

use crate::measure::Workload;

pub(crate) const ROW: &str = "1000 tasks 1 KiB, synced";
pub(crate) const TASKS: usize = 1000;
const VALUE: [u8; 1024] = [b'x'; 1024];

fn start_service() -> Result<(Runtime, AsyncProducer, Nodes)> {
    let runtime = Runtime::new()?;
    let nodes = Nodes::with_topic(1, TopicConfig::new())?;
    let producer = runtime.block_on(nodes.logs[0].producer().open_async())?;
    Ok((runtime, producer, nodes))
}

/// Runs `tasks` tasks that each send `rounds` records, one at a time. Calls `on_finish` once for each finished task.
async fn publish(producer: &AsyncProducer, tasks: usize, rounds: usize, mut on_finish: impl FnMut()) -> Result<()> {
    let spawn = |producer: AsyncProducer| {
        tokio::spawn(async move {
            for _ in 0..rounds {
                let delivery = producer.send(TOPIC, Record::new(&VALUE)).await?;
                delivery.await?;
            }
            anyhow::Ok(())
        })
    };
    for task in std::iter::repeat_n(producer.clone(), tasks).map(spawn).collect::<Vec<_>>() {
        task.await??;
        on_finish();
    }
    Ok(())
}

/// Returns the workload under test: `TASKS` tasks that each send `rounds` records.
pub(crate) fn subject(rounds: usize) -> Result<Workload> {
    let (runtime, producer, nodes) = start_service()?;
    Ok(Box::new(move || {
        // Moves the log into the closure, so that it stays open.
        let _nodes = &nodes;
        let started = Instant::now();
        runtime.block_on(publish(&producer, TASKS, rounds, || {}))?;
        Ok(started.elapsed())
    }))
}

/// Sends as many records as there are tasks and then flushes, `rounds` times.
pub(crate) fn baseline(rounds: usize) -> Result<Workload> {
    let nodes = Nodes::with_topic(1, TopicConfig::new())?;
    let mut producer = nodes.logs[0].producer().open()?;
    Ok(Box::new(move || {
        // Moves the log into the closure, so that it stays open.
        let _nodes = &nodes;
        let started = Instant::now();
        for _ in 0..rounds {
            for _ in 0..TASKS {
                let _ = producer.send(TOPIC, Record::new(&VALUE))?;
            }
            producer.flush()?;
        }
        Ok(started.elapsed())
    }))
}

/// Reports the largest number of threads in the process for several numbers of tasks. Needs Linux.
pub(crate) fn thread_summary() -> Result<String> {
    let (runtime, producer, _nodes) = start_service()?;
    let mut counts = Vec::new();
    for tasks in [1, TASKS, 10 * TASKS] {
        let mut peak = None;
        let sample = || peak = peak.max(std::fs::read_dir("/proc/self/task").map(Iterator::count).ok());
        runtime.block_on(publish(&producer, tasks, 2, sample))?;
        counts.push(format!("{} with {tasks}", peak.map_or("unknown".to_owned(), |threads| threads.to_string())));
    }
    Ok(format!("  threads in the process: {} tasks", counts.join(", ")))
}
