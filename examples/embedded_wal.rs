//! A key-value store that survives `kill -9`: an in-memory `BTreeMap` with a partition as its write-ahead log.
//!
//! ```text
//! cargo run --release --example embedded_wal
//! ```
//!
//! Each round spawns a child process that updates the store and prints every acknowledged change. The parent sends
//! SIGKILL at a random time and reopens the store. The store must contain all acknowledged changes, plus at most the
//! one that was in flight.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

use taffrail::{BatchBuilder, Partition, PartitionConfig, Record, Retention};

type AppResult<T> = Result<T, Box<dyn std::error::Error>>;
type Map = BTreeMap<String, String>;

const ROUNDS: u32 = 20;

/// A map backed by a write-ahead log. A change is durable once `put` or `remove` returns.
struct Store {
    map: Map,
    log: Partition,
    batch: BatchBuilder,
}

impl Store {
    /// Opens the log and replays it. Segments are small so that checkpoints can delete some.
    fn open(directory: &Path) -> taffrail::Result<Self> {
        let config = PartitionConfig::new().segment_bytes(64 << 10).retention(Retention::forever());
        let log = Partition::open(directory, config)?;
        let mut map = Map::new();
        for record in log.range(..) {
            let record = record?;
            let key = record.key_str().unwrap_or_default();
            apply(&mut map, key, record.value_str());
        }
        Ok(Self { map, log, batch: BatchBuilder::new() })
    }

    fn put(&mut self, key: &str, value: &str) -> taffrail::Result<()> {
        self.write(key, Some(value))
    }

    fn remove(&mut self, key: &str) -> taffrail::Result<()> {
        self.write(key, None)
    }

    /// Makes a change durable in the log, then applies it to the map.
    fn write(&mut self, key: &str, value: Option<&str>) -> taffrail::Result<()> {
        let record = match value {
            Some(value) => Record::new(value).key(key),
            None => Record::tombstone(key),
        };
        self.batch.push(&record)?;
        self.log.append(&mut self.batch)?.wait()?;
        apply(&mut self.map, key, value);
        Ok(())
    }

    /// Appends a snapshot of the map and deletes everything before it. A crash midway is harmless, because the snapshot
    /// only repeats current values.
    fn checkpoint(&mut self) -> taffrail::Result<()> {
        let checkpoint_offset = self.log.log_end_offset();
        for (key, value) in &self.map {
            self.batch.push(&Record::new(value).key(key))?;
        }
        if self.batch.is_empty() {
            return Ok(());
        }
        self.log.append(&mut self.batch)?.wait()?;
        self.log.delete_records(checkpoint_offset)?;
        Ok(())
    }
}

fn apply(map: &mut Map, key: &str, value: Option<&str>) {
    match value {
        Some(value) => map.insert(key.to_owned(), value.to_owned()),
        None => map.remove(key),
    };
}

// The rest of this file is the demonstration. A real store does not need it.

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let result = match arguments.as_slice() {
        [] => run(),
        [command, directory, first] if command == "write" => write_until_killed(Path::new(directory), first),
        _ => Err("this example takes no arguments".into()),
    };
    if let Err(error) = result {
        eprintln!("error: {error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

fn run() -> AppResult<()> {
    let root = tempfile::tempdir()?;
    let directory = root.path().join("wal");
    let mut changes = 0;
    let mut in_flight = 0;
    for round in 1..=ROUNDS {
        let last_acknowledged = run_and_kill(&directory, changes)?;
        changes = last_acknowledged + 1;

        let store = Store::open(&directory)?;
        if store.map != map_after(changes) {
            // The change in flight may have become durable before the kill.
            changes += 1;
            in_flight += 1;
        }
        if store.map != map_after(changes) {
            return Err(format!("the recovered map does not match the changes up to {last_acknowledged}").into());
        }
        println!(
            "round {round}: killed after change {last_acknowledged}, {} keys, offsets {} to {}",
            store.map.len(),
            store.log.log_start_offset(),
            store.log.log_end_offset()
        );
    }
    let acknowledged = changes - in_flight;
    println!(
        "killed {ROUNDS} times, recovered all {acknowledged} acknowledged changes and {in_flight} in-flight changes"
    );
    Ok(())
}

/// Spawns a child and kills it at a random time after its first change. Returns the last acknowledged sequence number.
fn run_and_kill(directory: &Path, first: u64) -> AppResult<u64> {
    let mut child = Command::new(std::env::current_exe()?)
        .arg("write")
        .arg(directory)
        .arg(first.to_string())
        .stdout(Stdio::piped())
        .spawn()?;
    let output = child.stdout.take().ok_or("the child has no output")?;
    let mut lines = BufReader::new(output).lines();
    let mut last_line = lines.next().ok_or("the child exited before its first change")??;
    std::thread::sleep(Duration::from_millis(fastrand::u64(0..150)));
    child.kill()?;
    child.wait()?;
    for line in lines {
        last_line = line?;
    }
    Ok(last_line.parse()?)
}

/// Runs in the child: writes changes until killed, printing each sequence number once it is acknowledged.
fn write_until_killed(directory: &Path, first: &str) -> AppResult<()> {
    let first: u64 = first.parse()?;
    let mut store = Store::open(directory)?;
    for sequence in first.. {
        match nth_change(sequence) {
            (key, Some(value)) => store.put(&key, &value)?,
            (key, None) => store.remove(&key)?,
        }
        println!("{sequence}");
        if sequence % 100 == 99 {
            store.checkpoint()?;
        }
    }
    Ok(())
}

/// Returns the key and value of a change. The keys repeat in a scattered order. Every seventh change is a removal.
fn nth_change(sequence: u64) -> (String, Option<String>) {
    let key = format!("key-{}", sequence * sequence % 83);
    let value = if sequence % 7 == 6 { None } else { Some(format!("value {sequence}")) };
    (key, value)
}

/// Returns what the store should contain after the first `count` changes.
fn map_after(count: u64) -> Map {
    let mut map = Map::new();
    for sequence in 0..count {
        let (key, value) = nth_change(sequence);
        apply(&mut map, &key, value.as_deref());
    }
    map
}
