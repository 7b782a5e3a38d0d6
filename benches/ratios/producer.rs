//! Producer workloads on a [`Log`] with background threads, and their baselines.
//!
//! - With one partition, the baseline is in `raw.rs`. It copies, checksums and writes each record separately.
//! - With 200 partitions, the baseline buffers records per file. It checksums and writes a buffer when it reaches the
//!   producer's batch size.

use std::fs::File;
use std::hint::black_box;
use std::io::Write as _;
use std::path::Path;
use std::time::{Duration, Instant};

use taffrail::config::Durability;
use taffrail::{Log, Record, TopicConfig};

use crate::data::RecordSource;
use crate::measure::Workload;
use crate::raw::crc;

pub(crate) const TOPIC: &str = "events";
pub(crate) const RECORD_BYTES: usize = 1024;
/// The producer's default batch size.
const BATCH_BYTES: usize = 16 << 10;

/// Sends 1 KiB records without waiting, keyed if there are several partitions. The final flush is included in the time.
pub(crate) fn send(directory: &Path, partitions: u32, records: usize, idempotent: bool) -> Workload {
    let path = directory.join("log");
    let mut source = RecordSource::new(RECORD_BYTES);
    let keys: Vec<_> = (0..10_000_u32).map(|index| format!("customer-{index}")).collect();
    Box::new(move || {
        let log = Log::open(&path).expect("failed to open the log");
        let config = TopicConfig::new().partitions(partitions).durability(Durability::Os);
        log.create_topic(TOPIC, config).expect("failed to create the topic");
        let producer = log.producer().idempotent(idempotent).open().expect("failed to open the producer");
        let started = Instant::now();
        for index in 0..records {
            let record = Record::new(source.next_record());
            let record = if partitions > 1 { record.key(&keys[scatter(index, keys.len())]) } else { record };
            let _delivery = producer.send(TOPIC, record).expect("failed to send a record");
        }
        producer.flush().expect("failed to flush the producer");
        let elapsed = started.elapsed();
        drop((producer, log));
        std::fs::remove_dir_all(&path).expect("failed to remove the directory");
        elapsed
    })
}

/// Sends 1 KiB records without linger, and waits until each is committed. Returns the time taken.
pub(crate) fn send_and_wait(log: &Log, source: &mut RecordSource, records: usize) -> Duration {
    let producer = log.producer().open().expect("failed to open the producer");
    let started = Instant::now();
    for _ in 0..records {
        let delivery = producer.send(TOPIC, Record::new(source.next_record())).expect("failed to send a record");
        delivery.wait().expect("failed to commit a record");
    }
    started.elapsed()
}

/// Writes the same records to `files` plain files, in blocks of the producer's batch size.
pub(crate) fn baseline(directory: &Path, files: usize, records: usize) -> Workload {
    let directory = directory.to_owned();
    let mut source = RecordSource::new(RECORD_BYTES);
    Box::new(move || {
        let path = |index: usize| directory.join(format!("raw-{index}"));
        let mut handles: Vec<_> =
            (0..files).map(|index| File::create_new(path(index)).expect("failed to create the file")).collect();
        let mut buffers: Vec<Vec<u8>> = (0..files).map(|_| Vec::with_capacity(BATCH_BYTES)).collect();
        let mut flush = |file: usize, buffer: &mut Vec<u8>| {
            black_box(crc(buffer));
            handles[file].write_all(buffer).expect("failed to write the file");
            buffer.clear();
        };
        let started = Instant::now();
        for index in 0..records {
            let file = scatter(index, files);
            if buffers[file].len() + RECORD_BYTES > BATCH_BYTES {
                flush(file, &mut buffers[file]);
            }
            buffers[file].extend_from_slice(source.next_record());
        }
        buffers.iter_mut().enumerate().for_each(|(file, buffer)| flush(file, buffer));
        let elapsed = started.elapsed();
        (0..files).for_each(|index| std::fs::remove_file(path(index)).expect("failed to remove the file"));
        elapsed
    })
}

/// Maps consecutive indexes evenly onto `0..count`, in a scattered order. The factor 7919 is an arbitrary prime.
pub(crate) const fn scatter(index: usize, count: usize) -> usize {
    index.wrapping_mul(7919) % count
}
