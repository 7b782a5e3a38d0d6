//! A key-value store that survives `kill -9`: an in-memory `BTreeMap` with a partition as its write-ahead log.
//!
//! ```text
//! cargo run --release --example embedded_wal                    # 20 rounds
//! cargo run --release --example embedded_wal -- --rounds 200
//! ```
//!
//! Each round spawns a child process that updates the store and prints every acknowledged change. The parent sends
//! SIGKILL at a random time and reopens the store. The store must contain all acknowledged changes, plus at most the
//! one that was in flight.

#[path = "shared/program.rs"]
mod program;

use std::collections::BTreeMap;
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

use program::AppResult;
use taffrail::config::Retention;
use taffrail::{BatchBuilder, Partition, PartitionConfig, Record};

const USAGE: &str = "\
usage: embedded_wal [--rounds N]

Kills a process that writes to a key-value store N times (default 20), and checks that no acknowledged change is lost.";

type Map = BTreeMap<String, String>;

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
        let (log, mut map) = (Partition::open(directory, config)?, Map::new());
        for record in log.range(..) {
            let record = record?;
            let key = String::from_utf8_lossy(record.key().unwrap_or_default());
            apply(&mut map, &key, record.value_str().map(str::to_owned));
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
        self.batch.push(&value.map_or(Record::tombstone(key), |value| Record::new(value).key(key)))?;
        self.log.append(&mut self.batch)?.wait()?;
        apply(&mut self.map, key, value.map(str::to_owned));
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
        self.log.advance_log_start_offset(checkpoint_offset)?;
        Ok(())
    }
}

fn apply(map: &mut Map, key: &str, value: Option<String>) {
    match value {
        Some(value) => map.insert(key.to_owned(), value),
        None => map.remove(key),
    };
}

// The rest of this file is the crash test.

/// Returns the key and value of a change. The keys repeat in a scattered order. Every seventh change is a removal.
fn nth_change(sequence: u64) -> (String, Option<String>) {
    let key = format!("key-{}", sequence * sequence % 83);
    (key, (sequence % 7 != 6).then(|| format!("value {sequence}")))
}

/// Runs in the child: writes changes until killed, printing each sequence number once it is acknowledged.
fn write_until_killed(directory: &Path, first: u64) -> AppResult<()> {
    let mut store = Store::open(directory)?;
    let mut out = std::io::stdout().lock();
    for sequence in first.. {
        match nth_change(sequence) {
            (key, Some(value)) => store.put(&key, &value)?,
            (key, None) => store.remove(&key)?,
        }
        writeln!(out, "{sequence}")?;
        if sequence % 100 == 99 {
            store.checkpoint()?;
        }
    }
    Ok(())
}

/// Spawns a child and kills it at a random time after its first change. Returns the last acknowledged sequence number.
fn run_and_kill(directory: &Path, first: u64) -> AppResult<u64> {
    let mut child = Command::new(std::env::current_exe()?)
        .args(["--child", &first.to_string()])
        .arg(directory)
        .stdout(Stdio::piped())
        .spawn()?;
    let mut lines = BufReader::new(child.stdout.take().ok_or("the child's stdout is not piped")?).lines();
    let first_line = lines.next().ok_or("the child exited before its first change")??;
    std::thread::sleep(Duration::from_millis(fastrand::u64(0..150)));
    child.kill()?;
    child.wait()?;
    let last = lines.last().transpose()?.unwrap_or(first_line);
    Ok(last.parse()?)
}

fn run_crash_test(rounds: u32) -> AppResult<()> {
    let temp_dir = tempfile::tempdir()?;
    let directory = temp_dir.path().join("wal");
    let (mut expected, mut next) = (Map::new(), 0);
    let (mut recovered_in_flight, mut out) = (0, io::stdout());
    for round in 1..=rounds {
        let last = run_and_kill(&directory, next)?;
        for sequence in next..=last {
            let (key, value) = nth_change(sequence);
            apply(&mut expected, &key, value);
        }
        next = last + 1;
        let store = Store::open(&directory)?;
        // The change in flight may have become durable before the kill.
        if store.map != expected {
            let (key, value) = nth_change(next);
            apply(&mut expected, &key, value);
            (next, recovered_in_flight) = (next + 1, recovered_in_flight + 1);
        }
        if store.map != expected {
            return Err(format!(
                "round {round}: the recovered map does not match the changes acknowledged up to {last}"
            )
            .into());
        }
        let (keys, start, end) = (store.map.len(), store.log.log_start_offset(), store.log.log_end_offset());
        writeln!(out, "round {round}: killed after change {last}, {keys} keys, offsets {start} to {end}")?;
    }
    writeln!(
        out,
        "killed {rounds} times, recovered all {} acknowledged changes and {recovered_in_flight} in-flight changes",
        next - recovered_in_flight
    )?;
    Ok(())
}

fn main() -> ExitCode {
    program::run(USAGE, std::env::args().skip(1), |arguments| try_main(&arguments))
}

fn try_main(arguments: &[String]) -> AppResult<()> {
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["--child", first, directory] => write_until_killed(Path::new(directory), first.parse()?),
        ["--rounds", rounds] => run_crash_test(rounds.parse()?),
        [] => run_crash_test(20),
        _ => Err("unexpected arguments; see --help".into()),
    }
}
