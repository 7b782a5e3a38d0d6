//! Producers with default settings that flush regularly, and their baseline.
//!
//! The baseline buffers the records of one flush per file. It checksums each buffer and writes it to its file, writes
//! all buffers to one journal, and syncs only the journal. Whenever the journal has reached [`JOURNAL_BYTES`], it syncs
//! the files and starts the journal over.

use std::fs::File;
use std::hint::black_box;
use std::io::Write as _;
use std::time::{Duration, Instant};

use anyhow::Result;
use support::nodes::{Nodes, TOPIC, send_to_each};
use support::process_counter;
use support::raw::{buffered_files, crc};
use taffrail::{Record, TopicConfig};

use crate::data::{RECORD_BYTES, RecordSource};
use crate::positional::FileExt as _;
use crate::producer::scatter;

pub(crate) const WRITTEN_ROW: &str = "bytes written";
pub(crate) const RECORDS_PER_FLUSH: usize = 1000;
const JOURNAL_BYTES: u64 = 64 << 20;
const KEYS: usize = 10_000;

/// Sends keyed 1 KiB records, and flushes after every [`RECORDS_PER_FLUSH`].
pub(crate) fn send(partitions: u32, flushes: usize) -> Result<Duration> {
    Ok(run(partitions, flushes, RECORDS_PER_FLUSH)?.0)
}

/// Returns the time that the sends and flushes took, and the number of bytes that the process wrote meanwhile.
fn run(partitions: u32, flushes: usize, records_per_flush: usize) -> Result<(Duration, f64)> {
    let mut source = RecordSource::new(RECORD_BYTES);
    let keys: Vec<_> = (0..KEYS).map(|index| format!("customer-{index}")).collect();
    let nodes = Nodes::with_topic(1, TopicConfig::new().partitions(partitions))?;
    let mut producer = nodes.logs[0].producer().open()?;
    // The first appends to a partition create some of its files.
    for _ in 0..3 {
        send_to_each(&producer, partitions, b"")?;
    }
    let written_before = process_counter("self", "io", "wchar:");
    let started = Instant::now();
    for flush in 0..flushes {
        for index in flush * records_per_flush..(flush + 1) * records_per_flush {
            let record = Record::new(source.next_record()).key(&keys[scatter(index, KEYS)]);
            let _delivery = producer.send(TOPIC, record)?;
        }
        producer.flush()?;
    }
    Ok((started.elapsed(), process_counter("self", "io", "wchar:") - written_before))
}

/// Formats a table of the bytes written per byte of payload, for several partition counts and flush sizes.
pub(crate) fn written_summary(records: usize) -> Result<String> {
    let mut lines = vec![format!("{WRITTEN_ROW} per payload byte: streaming, flushing every 1000, every 10")];
    for partitions in [1, 8, 200, 1000] {
        let mut factors = Vec::new();
        for (flushes, size) in [(1, records), (records / RECORDS_PER_FLUSH, RECORDS_PER_FLUSH), (records / 100, 10)] {
            let (_, written) = run(partitions, flushes, size)?;
            factors.push(written / (flushes * size * RECORD_BYTES) as f64);
        }
        lines.push(format!("  {partitions:>4} partitions: {factors:.2?}"));
    }
    Ok(lines.join("\n"))
}

/// Writes the same records to `files` plain files and one journal.
pub(crate) fn baseline(files: usize, flushes: usize) -> Result<Duration> {
    let directory = tempfile::tempdir()?;
    let mut source = RecordSource::new(RECORD_BYTES);
    let mut handles = buffered_files(directory.path(), files, 0)?;
    let journal = File::create_new(directory.path().join("journal"))?;
    let mut position = 0;
    let mut entries = Vec::new();
    journal.sync_all()?;
    let started = Instant::now();
    for flush in 0..flushes {
        for index in flush * RECORDS_PER_FLUSH..(flush + 1) * RECORDS_PER_FLUSH {
            handles[scatter(index, files)].1.extend_from_slice(source.next_record());
        }
        for (file, buffer) in &mut handles {
            black_box(crc(buffer));
            file.write_all(buffer)?;
            entries.append(buffer);
        }
        journal.write_all_at(&entries, position)?;
        journal.sync_data()?;
        position += entries.len() as u64;
        entries.clear();
        if position >= JOURNAL_BYTES {
            for (file, _) in &handles {
                file.sync_data()?;
            }
            position = 0;
        }
    }
    Ok(started.elapsed())
}
