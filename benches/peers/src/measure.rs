//! Runs one row with one library, and checks that reads return the right records in the right order.

use std::fmt;
use std::fs;
use std::path::Path;
use std::str::FromStr;
use std::sync::Barrier;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use support::process_counter;

use crate::rows::{Operation, Row};
use crate::stores::Store;

/// The result of one run. Memory and bytes written are NaN on systems without Linux's `/proc`.
#[derive(Clone, Copy)]
pub struct Sample {
    pub records_per_second: f64,
    /// The peak resident size of the process, which includes the pages of mapped files.
    pub peak_memory_mib: f64,
    /// The bytes passed to write system calls from the first append until the log is closed, per byte of payload.
    pub write_amplification: f64,
}

impl fmt::Display for Sample {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.records_per_second, self.peak_memory_mib, self.write_amplification)
    }
}

impl FromStr for Sample {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let mut numbers = text.split_whitespace().map(str::parse);
        let mut next = || anyhow::Ok(numbers.next().context("incomplete sample")??);
        Ok(Self { records_per_second: next()?, peak_memory_mib: next()?, write_amplification: next()? })
    }
}

/// Returns the position of `record` in its log, which is stored in its first eight bytes.
#[inline]
pub fn record_number(record: &[u8]) -> u64 {
    record.first_chunk().map_or(u64::MAX, |bytes| u64::from_le_bytes(*bytes))
}

/// A digest of the numbers, order and sizes of the records that were read.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Tally {
    numbers: u64,
    bytes: usize,
}

impl Tally {
    #[inline]
    pub fn add(&mut self, record: &[u8]) {
        self.add_parts(record_number(record), record.len());
    }

    #[inline]
    fn add_parts(&mut self, number: u64, bytes: usize) {
        self.numbers = self.numbers.wrapping_mul(3).wrapping_add(number);
        self.bytes += bytes;
    }
}

/// Runs `row` in a new store. Opening and closing it are not timed.
pub fn measure<S: Store>(directory: &Path, row: &Row) -> Result<Sample> {
    let mut store = S::open(directory, row)?;
    // Reset the peak resident size, so that it excludes memory that was needed only while opening the store.
    let _ = fs::write("/proc/self/clear_refs", "5");
    let written_before = process_counter("self", "io", "wchar:");
    let mut elapsed = if row.threads > 1 { write_concurrently(&store, row)? } else { write(&mut store, row, || ())? };
    if !row.is_write() {
        store.settle()?;
        if row.reopens {
            store = store.reopen(directory, row)?;
            store.settle()?;
        }
        elapsed = read(&store, row)?;
    }
    drop(store);
    Ok(Sample {
        records_per_second: row.records as f64 / elapsed.as_secs_f64(),
        peak_memory_mib: process_counter("self", "status", "VmHWM:") / 1024.0,
        write_amplification: (process_counter("self", "io", "wchar:") - written_before) / row.payload_bytes() as f64,
    })
}

/// Appends one thread's share of the records, starting when `wait_for_start` returns.
fn write(store: &mut impl Store, row: &Row, wait_for_start: impl FnOnce()) -> Result<Duration> {
    let mut random = fastrand::Rng::with_seed(7);
    let mut records = vec![vec![0; row.record_bytes]; row.batch_records];
    records.iter_mut().for_each(|record| random.fill(record));
    let records_per_log = row.batch_records / row.logs;
    wait_for_start();
    let started = Instant::now();
    for first in (0..(row.records / row.threads / row.logs) as u64).step_by(records_per_log) {
        for records in records.chunks_mut(records_per_log) {
            for (record, number) in records.iter_mut().zip(first..) {
                record[..8].copy_from_slice(&number.to_le_bytes());
            }
        }
        store.append(&mut records)?;
    }
    Ok(started.elapsed())
}

/// Returns the time from the start of the first thread to the end of the last.
fn write_concurrently(store: &impl Store, row: &Row) -> Result<Duration> {
    let mut handles = (0..row.threads).map(|thread| store.share(thread)).collect::<Result<Vec<_>>>()?;
    let barrier = Barrier::new(row.threads);
    let write_share = |handle| {
        let elapsed = write(handle, row, || _ = barrier.wait())?;
        let finished = Instant::now();
        Ok([finished - elapsed, finished])
    };
    let spans = thread::scope(|scope| {
        let threads: Vec<_> = handles.iter_mut().map(|handle| scope.spawn(|| write_share(handle))).collect();
        threads.into_iter().map(|thread| thread.join().expect("a writer panicked")).collect::<Result<Vec<_>>>()
    })?;
    let times = spans.as_flattened().iter();
    let (first, last) = times.clone().min().zip(times.max()).context("no threads")?;
    Ok(*last - *first)
}

/// Times the first pass over the log, so that a library pays for filling its own caches and memory maps.
fn read(store: &impl Store, row: &Row) -> Result<Duration> {
    let mut order: Vec<usize> = (0..row.records).collect();
    match row.operation {
        Operation::Get => fastrand::Rng::with_seed(7).shuffle(&mut order),
        Operation::Reverse => order.reverse(),
        _ => {}
    }
    let mut tally = Tally::default();
    let started = Instant::now();
    match row.operation {
        Operation::Get => order.iter().try_for_each(|number| store.get(*number, &mut tally))?,
        Operation::Reverse => store.reverse(&mut tally)?,
        _ => store.iterate(&mut tally)?,
    }
    let elapsed = started.elapsed();
    let mut expected = Tally::default();
    order.iter().for_each(|number| expected.add_parts(*number as u64, row.record_bytes));
    ensure!(tally == expected, "read the wrong records: {tally:?}, expected {expected:?}");
    Ok(elapsed)
}
