//! Shows what an unsynced append of one record pays for, by adding its steps to a plain write one at a time.
//!
//! A step costs less than the difference between two runs of a program. All writers therefore share one process, and
//! take turns of a few milliseconds. Set TMPDIR to choose the file system.

use std::fs::File;
use std::io::IoSlice;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use anyhow::Result;
use support::{cpu_seconds, process_counter, quantile};
use taffrail::config::Durability;
use taffrail::storage::{FileStorage, Storage as _};
use taffrail::{BatchBuilder, Partition, PartitionConfig, Record, Timestamp};
use wal_db::Wal;

/// Each round starts with new files.
const ROUNDS: usize = 15;
const TURNS_PER_ROUND: usize = 20;
const APPENDS_PER_TURN: usize = 1000;
const SEGMENT_BYTES: u64 = 1 << 30;

/// Appends one record with the given value.
type Writer = Box<dyn FnMut(&[u8]) -> Result<()>>;
type OpenWriter = fn(&Path) -> Result<Writer>;

/// The first writer is the baseline of the ratios.
const WRITERS: [(&str, OpenWriter); 8] = [
    ("wal-db", wal_db),
    ("Write only the value", plain_writes),
    ("Encode a Kafka batch", |path| batches(path, Some(Timestamp(1_700_000_000_000)))),
    ("Read the clock", |path| batches(path, /* timestamp */ None)),
    ("Write through `FileStorage`", |path| storage_file(path, /* preallocates */ false)),
    ("Extend the file with zeros", |path| storage_file(path, /* preallocates */ true)),
    ("`Partition::append`", |path| partition(path, FileStorage::new())),
    ("The same with mapped writes", |path| partition(path, FileStorage::new().mapped_writes(true))),
];

/// What one writer has used in one round. The byte counts are NaN on systems without Linux's `/proc`.
#[derive(Clone, Copy, Default)]
struct Cost {
    cpu_seconds: f64,
    wall_seconds: f64,
    /// The bytes passed to write system calls.
    written_bytes: f64,
    /// The size of the cached pages that became dirty, which is what the disk will receive.
    dirtied_bytes: f64,
}

type Round = [Cost; WRITERS.len()];

fn main() -> Result<()> {
    println!("# The cost of one unsynced append\n");
    println!("Medians of {ROUNDS} rounds. Speeds are relative to wal-db, and bytes are per payload byte.");
    for value_bytes in [100, 1024] {
        let value = vec![1; value_bytes];
        let rounds = (0..ROUNDS).map(|_| run_round(&value)).collect::<Result<Vec<_>>>()?;
        print_table(value_bytes, &rounds);
    }
    Ok(())
}

fn run_round(value: &[u8]) -> Result<Round> {
    let directory = tempfile::tempdir()?;
    let mut writers = Vec::new();
    for (index, (_, open)) in WRITERS.iter().enumerate() {
        writers.push(open(&directory.path().join(format!("log-{index}")))?);
    }
    let mut round = Round::default();
    for turn in 0..TURNS_PER_ROUND {
        for index in (0..WRITERS.len()).map(|place| (turn + place) % WRITERS.len()) {
            run_turn(&mut writers[index], value, &mut round[index])?;
        }
    }
    Ok(round)
}

fn run_turn(writer: &mut Writer, value: &[u8], cost: &mut Cost) -> Result<()> {
    let written_before = process_counter("self", "io", "wchar:");
    let dirtied_before = process_counter("self", "io", "write_bytes:");
    let cpu_before = cpu_seconds();
    let started = Instant::now();
    for _ in 0..APPENDS_PER_TURN {
        writer(value)?;
    }
    cost.wall_seconds += started.elapsed().as_secs_f64();
    cost.cpu_seconds += cpu_seconds() - cpu_before;
    cost.written_bytes += process_counter("self", "io", "wchar:") - written_before;
    cost.dirtied_bytes += process_counter("self", "io", "write_bytes:") - dirtied_before;
    Ok(())
}

fn print_table(value_bytes: usize, rounds: &[Round]) {
    let appends = (TURNS_PER_ROUND * APPENDS_PER_TURN) as f64;
    let payload_bytes = appends * value_bytes as f64;
    let median = |figure: &dyn Fn(&Round) -> f64| quantile(rounds.iter().map(figure), 0.5);
    println!("\n## Values of {value_bytes} bytes\n");
    println!(
        "| Writer | CPU ns | Speed by CPU time | Speed by wall time | Bytes in write calls | Bytes for the disk |"
    );
    println!("|---|--:|--:|--:|--:|--:|");
    for (index, (name, _)) in WRITERS.iter().enumerate() {
        let cpu_speed = median(&|round| round[0].cpu_seconds / round[index].cpu_seconds);
        let wall_speed = median(&|round| round[0].wall_seconds / round[index].wall_seconds);
        // Scaling the baseline cancels changes in the machine's speed between rounds.
        let nanos = median(&|round| round[0].cpu_seconds) / cpu_speed / appends * 1e9;
        let written = median(&|round| round[index].written_bytes) / payload_bytes;
        let dirtied = median(&|round| round[index].dirtied_bytes) / payload_bytes;
        println!("| {name} | {nanos:.0} | {cpu_speed:.2} | {wall_speed:.2} | {written:.2} | {dirtied:.2} |");
    }
}

fn wal_db(path: &Path) -> Result<Writer> {
    let wal = Wal::open(path)?;
    Ok(Box::new(move |value| {
        let _position = wal.append(value)?;
        Ok(())
    }))
}

fn plain_writes(path: &Path) -> Result<Writer> {
    let file = File::create(path)?;
    let mut position = 0;
    Ok(Box::new(move |value| {
        file.write_all_at(value, position)?;
        position += value.len() as u64;
        Ok(())
    }))
}

/// Writes batches to a plain file. Without a `timestamp`, the builder reads the clock.
fn batches(path: &Path, timestamp: Option<Timestamp>) -> Result<Writer> {
    let file = File::create(path)?;
    Ok(encoding_writer(timestamp, move |position, bytes| Ok(file.write_all_at(bytes, position)?)))
}

fn storage_file(path: &Path, preallocates: bool) -> Result<Writer> {
    let file = FileStorage::new().create(path, SEGMENT_BYTES)?;
    let mut file_len = 0;
    Ok(encoding_writer(/* timestamp */ None, move |position, bytes| {
        let end = position + bytes.len() as u64;
        if preallocates && end > file_len {
            file_len = file.prepare_append(position..end).unwrap_or(end);
        }
        Ok(file.write(position, &[IoSlice::new(bytes)])?)
    }))
}

/// Encodes each value as a batch, and passes its position and bytes to `write`.
fn encoding_writer(timestamp: Option<Timestamp>, mut write: impl FnMut(u64, &[u8]) -> Result<()> + 'static) -> Writer {
    let mut batch = BatchBuilder::new();
    let mut position = 0;
    Box::new(move |value| {
        let record = match timestamp {
            Some(timestamp) => Record::new(value).timestamp(timestamp),
            None => Record::new(value),
        };
        batch.clear();
        batch.push(&record)?;
        let bytes = batch.encode()?;
        write(position, bytes)?;
        position += bytes.len() as u64;
        Ok(())
    })
}

fn partition(path: &Path, storage: FileStorage) -> Result<Writer> {
    let config = PartitionConfig::new().durability(Durability::Os);
    let partition = Partition::builder(path).config(config).storage(Arc::new(storage)).open()?;
    let mut batch = BatchBuilder::new();
    Ok(Box::new(move |value| {
        batch.push(&Record::new(value))?;
        Ok(partition.append(&mut batch)?.wait()?)
    }))
}
