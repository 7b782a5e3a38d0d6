//! Producers with default settings that flush regularly, and their baseline.
//!
//! The baseline buffers the records of one flush per file. It checksums each buffer and writes it to its file, writes
//! all buffers to one journal, and syncs only the journal. Whenever the journal has reached [`JOURNAL_BYTES`], it syncs
//! the files and starts the journal over.

use std::fs::{self, File};
use std::hint::black_box;
use std::io::Write as _;
use std::path::Path;
use std::time::{Duration, Instant};

use taffrail::{Log, Record, TopicConfig};

use crate::data::RecordSource;
use crate::measure::Workload;
use crate::positional::FileExt as _;
use crate::producer::{RECORD_BYTES, TOPIC, scatter};
use crate::raw::crc;

pub(crate) const WRITTEN_ROW: &str = "bytes written";
pub(crate) const RECORDS_PER_FLUSH: usize = 1000;
const JOURNAL_BYTES: u64 = 64 << 20;
const KEYS: usize = 10_000;

/// Sends keyed 1 KiB records, and flushes after every [`RECORDS_PER_FLUSH`].
pub(crate) fn send(directory: &Path, partitions: u32, flushes: usize) -> Workload {
    let path = directory.join("log");
    Box::new(move || run(&path, partitions, flushes, RECORDS_PER_FLUSH).0)
}

/// Returns the time that the sends and flushes took, and the number of bytes that the process wrote meanwhile, if it is
/// known.
fn run(path: &Path, partitions: u32, flushes: usize, records_per_flush: usize) -> (Duration, Option<u64>) {
    let mut source = RecordSource::new(RECORD_BYTES);
    let keys: Vec<_> = (0..KEYS).map(|index| format!("customer-{index}")).collect();
    let log = Log::open(path).expect("failed to open the log");
    log.create_topic(TOPIC, TopicConfig::new().partitions(partitions)).expect("failed to create the topic");
    let producer = log.producer().open().expect("failed to open the producer");
    // The first appends to a partition create some of its files.
    for _ in 0..3 {
        for partition in 0..partitions {
            let _delivery =
                producer.send(TOPIC, Record::new("").partition(partition)).expect("failed to send a record");
        }
        producer.flush().expect("failed to flush the producer");
    }
    let written_before = written_bytes();
    let started = Instant::now();
    for flush in 0..flushes {
        for index in flush * records_per_flush..(flush + 1) * records_per_flush {
            let record = Record::new(source.next_record()).key(&keys[scatter(index, KEYS)]);
            let _delivery = producer.send(TOPIC, record).expect("failed to send a record");
        }
        producer.flush().expect("failed to flush the producer");
    }
    let result = (started.elapsed(), written_bytes().zip(written_before).map(|(after, before)| after - before));
    drop((producer, log));
    fs::remove_dir_all(path).expect("failed to remove the directory");
    result
}

/// Returns the number of bytes that this process has passed to write calls, on Linux.
fn written_bytes() -> Option<u64> {
    fs::read_to_string("/proc/self/io").ok()?.lines().find_map(|line| line.strip_prefix("wchar: ")?.parse().ok())
}

/// Formats a table of the bytes written per byte of payload, for several partition counts and flush sizes.
pub(crate) fn written_summary(records: usize) -> String {
    let directory = tempfile::tempdir().expect("failed to create a temporary directory");
    let mut lines = vec![format!("{WRITTEN_ROW} per payload byte: streaming, flushing every 1000, every 10")];
    for partitions in [1, 8, 200, 1000] {
        let factors = [(1, records), (records / RECORDS_PER_FLUSH, RECORDS_PER_FLUSH), (records / 100, 10)].map(
            |(flushes, size)| {
                let written = run(&directory.path().join("log"), partitions, flushes, size).1;
                written.map_or(f64::NAN, |bytes| bytes as f64 / (flushes * size * RECORD_BYTES) as f64)
            },
        );
        lines.push(format!("  {partitions:>4} partitions: {factors:.2?}"));
    }
    lines.join("\n")
}

/// Writes the same records to `files` plain files and one journal.
pub(crate) fn baseline(directory: &Path, files: usize, flushes: usize) -> Workload {
    let directory = directory.join("raw");
    let mut source = RecordSource::new(RECORD_BYTES);
    Box::new(move || {
        fs::create_dir(&directory).expect("failed to create the directory");
        let create = |name: String| File::create_new(directory.join(name)).expect("failed to create the file");
        let mut handles: Vec<_> = (0..files).map(|index| (create(index.to_string()), Vec::new())).collect();
        let journal = create("journal".to_owned());
        let mut position = 0;
        let mut entries = Vec::new();
        journal.sync_all().expect("failed to sync the journal");
        let started = Instant::now();
        for flush in 0..flushes {
            for index in flush * RECORDS_PER_FLUSH..(flush + 1) * RECORDS_PER_FLUSH {
                handles[scatter(index, files)].1.extend_from_slice(source.next_record());
            }
            for (file, buffer) in &mut handles {
                black_box(crc(buffer));
                file.write_all(buffer).expect("failed to write the file");
                entries.append(buffer);
            }
            journal.write_all_at(&entries, position).expect("failed to write the journal");
            journal.sync_data().expect("failed to sync the journal");
            position += entries.len() as u64;
            entries.clear();
            if position >= JOURNAL_BYTES {
                for (file, _) in &handles {
                    file.sync_data().expect("failed to sync the file");
                }
                position = 0;
            }
        }
        let elapsed = started.elapsed();
        fs::remove_dir_all(&directory).expect("failed to remove the directory");
        elapsed
    })
}
