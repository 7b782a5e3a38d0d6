//! Compares a process that has rolled thousands of segments with a new process on the same real files.
//!
//! Each process is a standalone log with its own pool of descriptors. It is idle for a minute of virtual time before
//! its resources are counted.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Result;
use support::nodes::{TOPIC, read_values, send_to_each};
use taffrail::storage::FileStorage;
use taffrail::{Log, Record, TopicConfig};

use super::simulation::VirtualTime;
use super::{MINUTE, PARTITIONS, SECOND, SMALL_VALUE, with_cpu_seconds};
use crate::resources;

/// The default if the process may open 20,000 files. It is set so that the results do not depend on that limit.
const MAX_OPEN_FILES: usize = 10_000;
/// What one of 20 nodes rolls under the target workload, in half a day and in a week.
const SEGMENT_COUNTS: [u32; 2] = [6_000, 93_000];
/// A segment gets just enough batches and bytes to have an entry in its indexes.
const BATCHES_PER_SEGMENT: u32 = 2;
const BATCH_VALUE: [u8; 5000] = [7; 5000];
const SENDS: u32 = 2000;

pub(super) fn run() -> Result<()> {
    println!("## Segments\n");
    println!("A standalone log with {PARTITIONS} partitions, on real files.\n");
    println!(
        "| Segments | Process | Descriptors | Maps | Memory MiB | CPU µs/synced send | CPU µs/segment read \
         | Descriptors after |"
    );
    println!("|--:|---|--:|--:|--:|--:|--:|--:|");
    resources::raise_descriptor_limit()?;
    for segments in SEGMENT_COUNTS {
        let directory = tempfile::tempdir()?;
        let time = VirtualTime::new();
        let old = Process::start(directory.path(), &time)?;
        old.roll_segments(segments)?;
        old.print_row(segments, "has rolled them")?;
        Process::start(directory.path(), &time)?.print_row(segments, "new")?;
    }
    Ok(())
}

struct Process<'a> {
    log: Log,
    directory: PathBuf,
    time: &'a VirtualTime,
    heap_mib_at_start: f64,
}

impl<'a> Process<'a> {
    fn start(directory: &Path, time: &'a VirtualTime) -> Result<Self> {
        let heap_mib_at_start = resources::heap_mib();
        let storage = FileStorage::new().max_open_files(MAX_OPEN_FILES);
        let log = time.open(Log::builder(directory).storage(Arc::new(storage)))?;
        Ok(Self { log, directory: directory.canonicalize()?, time, heap_mib_at_start })
    }

    fn roll_segments(&self, segments: u32) -> Result<()> {
        self.log.create_topic(TOPIC, TopicConfig::new().partitions(PARTITIONS))?;
        let producer = self.log.producer().open()?;
        for _ in 0..segments / PARTITIONS {
            for _ in 0..BATCHES_PER_SEGMENT {
                send_to_each(&producer, PARTITIONS, &BATCH_VALUE)?;
            }
            for partition in 0..PARTITIONS {
                self.log.partition((TOPIC, partition))?.roll()?;
            }
            self.time.run_for(&self.log, SECOND, SECOND);
        }
        Ok(producer.close()?)
    }

    /// Measures the process, and closes its log.
    fn print_row(self, segments: u32, name: &str) -> Result<()> {
        self.time.run_for(&self.log, MINUTE, SECOND);
        let descriptors = resources::descriptors(&self.directory);
        let maps = resources::maps(&self.directory);
        let memory = resources::heap_mib() - self.heap_mib_at_start;

        self.fill_page_cache()?;
        let old_records = u64::from(segments * BATCHES_PER_SEGMENT);
        let (_, read_seconds) = with_cpu_seconds(|| read_values(&self.log, TOPIC, old_records))?;
        let read_cpu = 1e6 * read_seconds / f64::from(segments);
        let ((), send_seconds) = with_cpu_seconds(|| self.send_and_wait())?;
        let send_cpu = 1e6 * send_seconds / f64::from(SENDS);

        self.time.run_for(&self.log, MINUTE, SECOND);
        let descriptors_after = resources::descriptors(&self.directory);
        println!(
            "| {segments} | {name} | {descriptors} | {maps} | {memory:.1} | {send_cpu:.0} | {read_cpu:.0} \
             | {descriptors_after} |"
        );
        Ok(self.log.close()?)
    }

    /// Reads every file, so that neither process profits from the reads of the other one.
    fn fill_page_cache(&self) -> Result<()> {
        for partition in 0..PARTITIONS {
            for entry in fs::read_dir(self.directory.join(format!("{TOPIC}-{partition}")))? {
                fs::read(entry?.path())?;
            }
        }
        Ok(())
    }

    fn send_and_wait(&self) -> Result<()> {
        let producer = self.log.producer().open()?;
        for key in 0..SENDS {
            producer.send(TOPIC, Record::new(&SMALL_VALUE).key(&key.to_be_bytes()))?.wait()?;
        }
        Ok(producer.close()?)
    }
}
