//! Compares the p99 latency of synced sends while a log is scrubbed at the default rate with the latency without
//! scrubbing. The target for the ratio is at most 1.2.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Result;
use support::nodes::TOPIC;
use support::percentile;
use taffrail::{Log, Record, TopicConfig};

use crate::data::{RECORD_BYTES, RecordSource};
use crate::producer::send_and_flush;

pub(crate) const ROW: &str = "p99 during scrubbing";
/// More than all rounds can scrub. The records are in the segment that receives the sends, which is the worst case.
const OLD_RECORDS: usize = 128 << 10;
/// The log scrubs once per second, so each round covers two such runs, and starts halfway between two.
const WARM_UP: Duration = Duration::from_millis(500);
const ROUND: Duration = Duration::from_secs(2);

pub(crate) fn summary(rounds: usize) -> Result<String> {
    let directory = tempfile::tempdir()?;
    let log = Log::open(directory.path())?;
    log.create_topic(TOPIC, TopicConfig::new())?;
    send_and_flush(&log.producer().open()?, &mut RecordSource::new(RECORD_BYTES), OLD_RECORDS)?;
    log.close()?;
    let mut subject = Vec::new();
    let mut baseline = Vec::new();
    let mut bytes = 0;
    for _ in 0..rounds {
        measure(directory.path(), None, &mut baseline)?;
        bytes += measure(directory.path(), Some(Duration::ZERO), &mut subject)?;
    }
    let rate = bytes as f64 / f64::from(1 << 20) / (ROUND.as_secs_f64() * rounds as f64);
    let subject = percentile(&mut subject, 99);
    let baseline = percentile(&mut baseline, 99);
    let ratio = subject.div_duration_f64(baseline);
    Ok(format!(
        "{ROW}: {subject:.0?} at {rate:.1} MiB/s, {baseline:.0?} without, ratio {ratio:.2} (target: at most 1.2)"
    ))
}

/// Adds the latencies of one round, and returns the number of bytes that were scrubbed.
fn measure(directory: &Path, scrub_interval: Option<Duration>, latencies: &mut Vec<Duration>) -> Result<u64> {
    let log = Log::builder(directory).scrub_interval(scrub_interval).open()?;
    let producer = log.producer().open()?;
    let mut source = RecordSource::new(RECORD_BYTES);
    let opened = Instant::now();
    while opened.elapsed() < WARM_UP + ROUND {
        let started = Instant::now();
        producer.send(TOPIC, Record::new(source.next_record()))?.wait()?;
        if started >= opened + WARM_UP {
            latencies.push(started.elapsed());
        }
    }
    Ok(log.stats()?.scrubbed_bytes)
}
