//! Compares the p99 latency of synced sends while a log is scrubbed at the default rate with the latency without
//! scrubbing. The target for the ratio is at most 1.2.

use std::path::Path;
use std::time::{Duration, Instant};

use taffrail::{Log, Record, TopicConfig};

use crate::data::RecordSource;

pub(crate) const ROW: &str = "p99 during scrubbing";
const RECORD_BYTES: usize = 1024;
/// More than all rounds can scrub. The records are in the segment that receives the sends, which is the worst case.
const OLD_RECORDS: usize = 128 << 10;
/// The log scrubs once per second, so each round covers two such runs, and starts halfway between two.
const WARM_UP: Duration = Duration::from_millis(500);
const ROUND: Duration = Duration::from_secs(2);

pub(crate) fn summary(rounds: usize) -> String {
    let directory = tempfile::tempdir().expect("failed to create a temporary directory");
    fill(directory.path());
    let mut subject = Vec::new();
    let mut baseline = Vec::new();
    let mut bytes = 0;
    for _ in 0..rounds {
        measure(directory.path(), None, &mut baseline);
        bytes += measure(directory.path(), Some(Duration::ZERO), &mut subject);
    }
    let rate = bytes as f64 / f64::from(1 << 20) / (ROUND.as_secs_f64() * rounds as f64);
    let subject = p99(subject);
    let baseline = p99(baseline);
    let ratio = subject.div_duration_f64(baseline);
    format!("{ROW}: {subject:.0?} at {rate:.1} MiB/s, {baseline:.0?} without, ratio {ratio:.2} (target: at most 1.2)")
}

fn fill(directory: &Path) {
    let log = Log::open(directory).expect("failed to open the log");
    log.create_topic("t", TopicConfig::new()).expect("failed to create the topic");
    let producer = log.producer().open().expect("failed to open the producer");
    let mut source = RecordSource::new(RECORD_BYTES);
    for _ in 0..OLD_RECORDS {
        let _delivery = producer.send("t", Record::new(source.next_record())).expect("failed to send a record");
    }
    log.close().expect("failed to close the log");
}

/// Adds the latencies of one round, and returns the number of bytes that were scrubbed.
fn measure(directory: &Path, scrub_interval: Option<Duration>, latencies: &mut Vec<Duration>) -> u64 {
    let log = Log::builder(directory).scrub_interval(scrub_interval).open().expect("failed to open the log");
    let producer = log.producer().open().expect("failed to open the producer");
    let mut source = RecordSource::new(RECORD_BYTES);
    let opened = Instant::now();
    while opened.elapsed() < WARM_UP + ROUND {
        let started = Instant::now();
        let delivery = producer.send("t", Record::new(source.next_record())).expect("failed to send a record");
        delivery.wait().expect("failed to deliver a record");
        if started >= opened + WARM_UP {
            latencies.push(started.elapsed());
        }
    }
    log.stats().expect("failed to read the statistics").scrubbed_bytes
}

fn p99(mut latencies: Vec<Duration>) -> Duration {
    latencies.sort_unstable();
    latencies[latencies.len() * 99 / 100]
}
