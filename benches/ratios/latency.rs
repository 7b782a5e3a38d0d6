//! The time from sending a record to a waiting consumer's receipt of it.
//!
//! One thread sends keyed 1 KiB records at a fixed rate, and never waits for them. Each latency is measured from the
//! time at which the record should have been sent, so a stalled producer does not hide any delay.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use taffrail::config::Durability;
use taffrail::{Log, Record, TopicConfig};

use crate::producer::{RECORD_BYTES, TOPIC};

pub(crate) const ROW: &str = "send to poll";
const RECORDS_PER_SECOND: u32 = 10_000;
/// The first appends to a partition create some of its files, so the first records are not measured.
const WARM_UP_RECORDS: u32 = 2 * RECORDS_PER_SECOND;

/// Formats a table of latencies. Each configuration is measured for `seconds`.
pub(crate) fn summary(seconds: u32) -> String {
    let directory = tempfile::tempdir().expect("failed to create a temporary directory");
    let fsync = percentile(&mut raw_fsyncs(directory.path()), 50);
    let mut lines = vec![format!("{ROW} at {RECORDS_PER_SECOND} records/s; one raw fsync takes {fsync:.2?}")];
    for partitions in [1, 200, 1000] {
        let results = [Durability::default(), Durability::Os].map(|durability| {
            let config = TopicConfig::new().partitions(partitions).durability(durability);
            let mut latencies =
                measure(&directory.path().join(format!("{partitions}-{durability:?}")), config, seconds);
            format!(
                "{durability:?} p50 {:>9.2?} p99 {:>9.2?}",
                percentile(&mut latencies, 50),
                percentile(&mut latencies, 99)
            )
        });
        lines.push(format!("  {partitions:>4} partitions: {}", results.join("   ")));
    }
    lines.join("\n")
}

fn measure(path: &Path, config: TopicConfig, seconds: u32) -> Vec<Duration> {
    let log = Log::open(path).expect("failed to open the log");
    log.create_topic(TOPIC, config).expect("failed to create the topic");
    let producer = log.producer().open().expect("failed to open the producer");
    let mut consumer = log.consumer("latency").subscribe([TOPIC]).open().expect("failed to open the consumer");
    let count = WARM_UP_RECORDS + seconds * RECORDS_PER_SECOND;
    let started = Instant::now();
    let send_time = |index| started + Duration::from_secs(1) * index / RECORDS_PER_SECOND;
    let mut received = 0;
    let mut latencies = Vec::new();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for index in 0..count {
                std::thread::sleep(send_time(index).saturating_duration_since(Instant::now()));
                let key = index.to_be_bytes();
                let _delivery =
                    producer.send(TOPIC, Record::new(&[0; RECORD_BYTES]).key(&key)).expect("failed to send");
            }
        });
        while received < count {
            for record in &consumer.poll(Duration::from_secs(1)).expect("failed to poll") {
                let index = u32::from_be_bytes(record.key().and_then(|key| key.try_into().ok()).expect("invalid key"));
                latencies.extend((index >= WARM_UP_RECORDS).then(|| send_time(index).elapsed()));
                received += 1;
            }
        }
    });
    latencies
}

/// Returns the times that it takes to overwrite and sync one record.
fn raw_fsyncs(directory: &Path) -> Vec<Duration> {
    let file = File::create_new(directory.join("raw")).expect("failed to create the file");
    let write_and_sync = |_| {
        let started = Instant::now();
        file.write_all_at(&[1; RECORD_BYTES], 0).and_then(|()| file.sync_data()).expect("failed to sync the file");
        started.elapsed()
    };
    (0..500).map(write_and_sync).collect()
}

fn percentile(values: &mut [Duration], percent: usize) -> Duration {
    *values.select_nth_unstable(values.len() * percent / 100).1
}
