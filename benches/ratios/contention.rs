//! Measures how other readers affect appending and tailing.
//!
//! A benchmark and its baseline run the same workload and differ only in the background load. A scan of the partition's
//! oldest segments is compared with a scan of a plain file. An idle reader that keeps a fetched batch alive is compared
//! with no reader.

use std::hint::black_box;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use taffrail::config::Durability;
use taffrail::partition::TruncateMode;
use taffrail::{BatchBuilder, Offset, Partition, PartitionConfig, ReadOptions};

use crate::data::{RECORD_BYTES, RecordSource, touch};
use crate::measure::Workload;
use crate::partition::{fill, write_log};

const OLD_BYTES: usize = 128 << 20;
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

/// Creates a partition with `OLD_BYTES` in sealed segments. Each run appends `batches` batches, and truncates them
/// after the timer stops.
pub(crate) fn workload(
    path: &Path,
    batches: usize,
    foreground: Foreground,
    background: Background,
) -> Result<Workload> {
    let config = PartitionConfig::new().durability(Durability::Os).segment_bytes(SEGMENT_BYTES);
    let partition = Partition::open(path, config)?;
    write_log(&partition, RECORD_BYTES, OLD_BYTES)?;
    partition.roll()?;
    let old_end = partition.log_end_offset();
    let raw_path = path.with_extension("raw");
    std::fs::write(&raw_path, vec![7; OLD_BYTES])?;
    Ok(Box::new(move || {
        let held = partition.read(Offset(0), ReadOptions::default())?;
        let held = matches!(background, Background::HeldBatch).then_some(held);
        let run = || run(&partition, batches, foreground);
        let elapsed = match background {
            Background::Scan => during(|stop| scan(&partition, old_end, stop), run)?,
            Background::RawScan => during(|stop| scan_raw(&raw_path, stop), run)?,
            Background::HeldBatch | Background::Idle => run()?,
        };
        drop(held);
        partition.truncate_to(old_end, TruncateMode::Force)?;
        Ok(elapsed)
    }))
}

fn run(partition: &Partition, batches: usize, foreground: Foreground) -> Result<Duration> {
    let started = Instant::now();
    let mut source = RecordSource::new(RECORD_BYTES);
    let mut batch = BatchBuilder::new();
    for _ in 0..batches {
        fill(&mut batch, &mut source, BATCH_RECORDS)?;
        let base_offset = partition.append(&mut batch)?.offsets.start;
        if matches!(foreground, Foreground::Tail) {
            let fetched = partition.read(base_offset, ReadOptions::default())?;
            black_box(fetched.iter().map(|record| record.value().map_or(0, touch)).fold(0, u64::wrapping_add));
        }
    }
    Ok(started.elapsed())
}

/// Calls `run` while another thread runs `scan`, which must return once its flag is set.
fn during(scan: impl Fn(&AtomicBool) -> Result<()> + Sync, run: impl Fn() -> Result<Duration>) -> Result<Duration> {
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let scanner = scope.spawn(|| scan(&stop));
        thread::sleep(Duration::from_millis(5)); // Let the scan reach full speed before timing.
        let result = run();
        stop.store(true, Ordering::Relaxed);
        scanner.join().expect("the scanner panicked")?;
        result
    })
}

fn scan(partition: &Partition, end: Offset, stop: &AtomicBool) -> Result<()> {
    while !stop.load(Ordering::Relaxed) {
        let mut offset = Offset(0);
        while offset < end && !stop.load(Ordering::Relaxed) {
            let fetched = partition.read(offset, ReadOptions::default())?;
            black_box(fetched.iter().map(|record| record.value().map_or(0, touch)).fold(0, u64::wrapping_add));
            offset = fetched.next_offset();
        }
    }
    Ok(())
}

fn scan_raw(path: &Path, stop: &AtomicBool) -> Result<()> {
    let file = std::fs::File::open(path)?;
    // SAFETY: the file is in a directory private to this run, and is not modified while it is mapped.
    let map = unsafe { memmap2::Mmap::map(&file) }?;
    while !stop.load(Ordering::Relaxed) {
        for block in map.chunks(256 << 10).take_while(|_| !stop.load(Ordering::Relaxed)) {
            black_box(touch(block));
        }
    }
    Ok(())
}
