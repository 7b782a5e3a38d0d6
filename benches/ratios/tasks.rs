//! Async tasks that each wait for durable acknowledgements, compared with one thread that sends in bulk and flushes.

use std::path::Path;
use std::time::Instant;

use taffrail::producer::AsyncProducer;
use taffrail::{Log, Record, TopicConfig};
use tokio::runtime::Runtime;

use crate::measure::Workload;

pub(crate) const ROW: &str = "1000 tasks 1 KiB, synced";
pub(crate) const TASKS: usize = 1000;
const TOPIC: &str = "events";
const VALUE: [u8; 1024] = [b'x'; 1024];

fn open_log(directory: &Path) -> Log {
    let log = Log::open(directory).expect("failed to open the log");
    log.create_topic(TOPIC, TopicConfig::new()).expect("failed to create the topic");
    log
}

fn start_service(directory: &Path) -> (Runtime, AsyncProducer, Log) {
    let runtime = Runtime::new().expect("failed to start the runtime");
    let log = open_log(directory);
    let producer = runtime.block_on(log.producer().open_async()).expect("failed to open the producer");
    (runtime, producer, log)
}

/// Runs `tasks` tasks that each send `rounds` records, one at a time. Calls `on_finish` once for each finished task.
async fn publish(producer: &AsyncProducer, tasks: usize, rounds: usize, mut on_finish: impl FnMut()) {
    let spawn = |producer: AsyncProducer| {
        tokio::spawn(async move {
            for _ in 0..rounds {
                let delivery = producer.send(TOPIC, Record::new(&VALUE)).await.expect("failed to send a record");
                delivery.await.expect("failed to deliver a record");
            }
        })
    };
    for task in std::iter::repeat_n(producer.clone(), tasks).map(spawn).collect::<Vec<_>>() {
        task.await.expect("a task panicked");
        on_finish();
    }
}

/// Returns the workload under test: `TASKS` tasks that each send `rounds` records.
pub(crate) fn subject(directory: &Path, rounds: usize) -> Workload {
    let (runtime, producer, log) = start_service(directory);
    Box::new(move || {
        // Moves the log into the closure, so that it stays open.
        let _log = &log;
        let started = Instant::now();
        runtime.block_on(publish(&producer, TASKS, rounds, || {}));
        started.elapsed()
    })
}

/// Sends as many records as there are tasks and then flushes, `rounds` times.
pub(crate) fn baseline(directory: &Path, rounds: usize) -> Workload {
    let log = open_log(directory);
    let producer = log.producer().open().expect("failed to open the producer");
    Box::new(move || {
        // Moves the log into the closure, so that it stays open.
        let _log = &log;
        let started = Instant::now();
        for _ in 0..rounds {
            for _ in 0..TASKS {
                producer.send(TOPIC, Record::new(&VALUE)).expect("failed to send a record");
            }
            producer.flush().expect("failed to flush the producer");
        }
        started.elapsed()
    })
}

/// Reports the largest number of threads in the process for several numbers of tasks. Needs Linux.
pub(crate) fn thread_summary() -> String {
    let directory = tempfile::tempdir().expect("failed to create a temporary directory");
    let (runtime, producer, _log) = start_service(directory.path());
    let counts = [1, TASKS, 10 * TASKS].map(|tasks| {
        let mut peak = None;
        let sample = || peak = peak.max(std::fs::read_dir("/proc/self/task").map(Iterator::count).ok());
        runtime.block_on(publish(&producer, tasks, 2, sample));
        format!("{} with {tasks}", peak.map_or("unknown".to_owned(), |threads| threads.to_string()))
    });
    format!("  threads in the process: {} tasks", counts.join(", "))
}
