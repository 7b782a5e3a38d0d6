//! Measures how other readers affect appending and tailing.
//!
//! A benchmark and its baseline run the same workload and differ only in the background load. A scan of the partition's
//! oldest segments is compared with a scan of a plain file. An idle reader that keeps a fetched batch alive is compared
//! with no reader.

use std::hint::black_box;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use taffrail::config::Durability;
use taffrail::partition::TruncateMode;
use taffrail::{BatchBuilder, Offset, Partition, PartitionConfig, ReadOptions, Record};

use crate::data::{RecordSource, touch};
use crate::measure::Workload;
use crate::partition::write_log;

const RECORD_BYTES: usize = 1024;
const BATCH_RECORDS: usize = 100;
const SEGMENT_BYTES: u32 = 16 << 20;

/// The timed operation.
#[derive(Clone, Copy)]
pub(crate) enum Foreground {
    Append,
    /// Appends each batch and reads it back.
    Tail,
}

/// The concurrent load.
#[derive(Clone, Copy)]
pub(crate) enum Background {
    /// A thread that scans the oldest segments at full speed.
    Scan,
    /// The same scan over a raw file.
    RawScan,
    /// An idle reader that holds a batch from the oldest segment.
    HeldBatch,
    /// No reader.
    Idle,
}

/// Creates a partition with `old_bytes` in sealed segments. Each run appends `batches` batches, and truncates them
/// after the timer stops.
pub(crate) fn workload(
    directory: &Path,
    old_bytes: usize,
    batches: usize,
    foreground: Foreground,
    background: Background,
) -> Workload {
    let config = PartitionConfig::new().durability(Durability::Os).segment_bytes(SEGMENT_BYTES);
    let partition = Partition::open(directory.join("contention-0"), config).expect("failed to open the partition");
    write_log(&partition, RECORD_BYTES, old_bytes);
    partition.roll().expect("failed to roll the segment");
    let old_end = partition.log_end_offset();
    let raw_path = directory.join("raw");
    std::fs::write(&raw_path, vec![7; old_bytes]).expect("failed to write the file");
    Box::new(move || {
        let held = partition.read(Offset(0), ReadOptions::default()).expect("failed to read the partition");
        let held = matches!(background, Background::HeldBatch).then_some(held);
        let scanner = Scanner::start(&partition, old_end, &raw_path, background);
        let started = Instant::now();
        run(&partition, batches, foreground);
        let elapsed = started.elapsed();
        drop((scanner, held));
        partition.truncate_to(old_end, TruncateMode::Force).expect("failed to truncate the partition");
        elapsed
    })
}

fn run(partition: &Partition, batches: usize, foreground: Foreground) {
    let mut source = RecordSource::new(RECORD_BYTES);
    let mut batch = BatchBuilder::new();
    for _ in 0..batches {
        for _ in 0..BATCH_RECORDS {
            batch.push(&Record::new(source.next_record())).expect("failed to add a record");
        }
        let base_offset = partition.append(&mut batch).expect("failed to append a batch").offsets.start;
        if matches!(foreground, Foreground::Tail) {
            let fetched = partition.read(base_offset, ReadOptions::default()).expect("failed to read the partition");
            black_box(fetched.iter().map(|record| record.value().map_or(0, touch)).sum::<u64>());
        }
    }
}

/// A thread that scans until this is dropped.
struct Scanner {
    stop: Arc<AtomicBool>,
    thread: Option<std::thread::JoinHandle<()>>,
}

impl Scanner {
    fn start(partition: &Partition, end: Offset, raw_path: &Path, background: Background) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let partition = partition.clone();
        let raw_path = raw_path.to_owned();
        let thread = match background {
            Background::Scan => Some(std::thread::spawn(move || scan(&partition, end, &stopped))),
            Background::RawScan => Some(std::thread::spawn(move || scan_raw(&raw_path, &stopped))),
            Background::HeldBatch | Background::Idle => None,
        };
        if thread.is_some() {
            std::thread::sleep(Duration::from_millis(5)); // Let the scan reach full speed before timing.
        }
        Self { stop, thread }
    }
}

impl Drop for Scanner {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            thread.join().expect("failed to join the scanner thread");
        }
    }
}

fn scan(partition: &Partition, end: Offset, stop: &AtomicBool) {
    while !stop.load(Ordering::Relaxed) {
        let mut offset = Offset(0);
        while offset < end && !stop.load(Ordering::Relaxed) {
            let fetched = partition.read(offset, ReadOptions::default()).expect("failed to read the partition");
            black_box(fetched.iter().map(|record| record.value().map_or(0, touch)).sum::<u64>());
            offset = fetched.next_offset();
        }
    }
}

fn scan_raw(path: &PathBuf, stop: &AtomicBool) {
    let file = std::fs::File::open(path).expect("failed to open the file");
    // SAFETY: the file is in a directory private to this run, and is not modified while it is mapped.
    let map = unsafe { memmap2::Mmap::map(&file) }.expect("failed to map the file");
    while !stop.load(Ordering::Relaxed) {
        for block in map.chunks(256 << 10).take_while(|_| !stop.load(Ordering::Relaxed)) {
            black_box(touch(block));
        }
    }
}
