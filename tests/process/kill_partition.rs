//! Repeatedly kills a process that is appending to a partition, and checks that every acknowledged record survives
//! exactly once and in order.
//!
//! The child prints its offsets after each `wait` returns.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::time::Duration;

use taffrail::config::{Durability, Retention};
use taffrail::types::{IsolationLevel, LeaderEpoch};
use taffrail::{BatchBuilder, Offset, Partition, PartitionConfig, ReadOptions, Record, Result, Timestamp};

use crate::support::platform::was_killed;
use crate::support::{child, counts, oracle};

fn config(durability: Durability) -> PartitionConfig {
    PartitionConfig::new().durability(durability).segment_bytes(64 << 10).retention(Retention::forever().bytes(1 << 20))
}

fn durability_of(round: u64) -> Durability {
    if round.is_multiple_of(2) { Durability::Sync } else { Durability::Os }
}

/// Appends until the process is killed. The value of each record is its offset.
fn run_child(directory: &str, round: u64) -> Result<()> {
    let partition = Partition::open(directory, config(durability_of(round)))?;
    let mut out = std::io::stdout().lock();
    let mut batch = BatchBuilder::new();
    for iteration in 0_u64.. {
        let start = partition.log_end_offset();
        for record in 0..=iteration % 5 {
            let value =
                format!("{:0width$}", start.0 + record, width = 20 + usize::try_from(iteration % 300).unwrap_or(0));
            batch.push(&Record::new(&value).key("k"))?;
        }
        let appended = partition.append(&mut batch)?;
        let end = appended.offsets.end;
        appended.wait()?;
        if iteration % 50 == 49 {
            partition.maintain()?;
        }
        if writeln!(out, "{} {}", partition.log_start_offset(), end).is_err() {
            break;
        }
    }
    Ok(())
}

/// Kills a child after `kill_after` acknowledged appends. Returns the last log start and end offsets that it printed.
fn run_and_kill(directory: &Path, round: u64, kill_after: u64) -> (u64, u64) {
    let input = format!("{round} {}", directory.display());
    let mut child = child::spawn(&mut child::command(&child::current_test(), input));
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let mut reported = (0, 0);
    let mut count = 0;
    let parse = |line: &str| {
        let (start, end) = line.split_once(' ')?;
        Some((start.parse::<u64>().ok()?, end.parse::<u64>().ok()?))
    };
    while let Some(Ok(line)) = lines.next() {
        if let Some(offsets) = parse(&line) {
            reported = offsets;
            count += 1;
        }
        if count == kill_after {
            child.kill().unwrap();
        }
    }
    assert!(was_killed(child.wait().unwrap()), "round {round}: the child exited by itself");
    assert!(count >= kill_after, "round {round}: the child exited early after {count} appends");
    reported
}

/// Verifies all records. Runs in a child process, which can exit without closing the partition.
fn check(directory: &Path, round: u64, (reported_start, reported_end): (u64, u64)) {
    let partition = Partition::open(directory, config(durability_of(round))).unwrap();
    assert!(
        partition.log_end_offset().0 >= reported_end,
        "round {round}: log end offset {} is below acknowledged offset {reported_end}",
        partition.log_end_offset()
    );
    let options = ReadOptions::new().isolation_level(IsolationLevel::ReadUncommitted);
    let mut offset = partition.log_start_offset();
    assert!(offset.0 >= reported_start, "round {round}: deleted records reappeared");
    let mut expected = offset.0;
    while offset < partition.log_end_offset() {
        let fetched = partition.read(offset, options).unwrap();
        for record in &fetched {
            assert_eq!(record.offset(), Offset(expected), "round {round}");
            let value: u64 = record.value_str().unwrap().parse().unwrap();
            assert_eq!(value, expected, "round {round}");
            expected += 1;
        }
        offset = fetched.next_offset();
    }
    assert_eq!(expected, partition.log_end_offset().0);
    // Two out of three checks skip the close, so that the next round also starts after an unclean shutdown. The
    // partition is leaked because dropping it would close it.
    if round.is_multiple_of(3) {
        partition.close().unwrap();
    } else {
        std::mem::forget(partition);
    }
}

#[test]
fn partition_keeps_acknowledged_records_after_sigkill() {
    if let Some(args) = child::enter() {
        if let ["check", round, start, end, directory] = args.splitn(5, ' ').collect::<Vec<_>>()[..] {
            check(Path::new(directory), round.parse().unwrap(), (start.parse().unwrap(), end.parse().unwrap()));
            return;
        }
        let (round, directory) = args.split_once(' ').unwrap();
        run_child(directory, round.parse().unwrap()).unwrap();
        return;
    }
    let rounds = counts::PARTITION_KILLS.get();
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("wal-0");
    let mut random = 0x9e37_79b9_u64;
    for round in 0..rounds {
        // A linear congruential generator picks the point of the kill.
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        let (start, end) = run_and_kill(&path, round, 1 + (random >> 33) % 300);
        child::run(&format!("check {round} {start} {end} {}", path.display()));
    }
}

/// Returns about 1 MB of valid batches that could follow the record at `offset`.
fn batches_after(offset: u64) -> Vec<u8> {
    let mut value = Vec::new();
    for next in offset + 1..offset + 100 {
        let mut batch = BatchBuilder::new();
        batch.set_base_offset(Offset(next));
        batch.set_leader_epoch(LeaderEpoch(0));
        batch.push(&Record::new(&[1; 10_000]).timestamp(Timestamp(1))).unwrap();
        value.extend_from_slice(batch.encode().unwrap());
    }
    value
}

#[test]
fn batches_inside_a_value_are_not_recovered_after_sigkill() {
    const RECORDS: u64 = 20;
    let config = || PartitionConfig::new().durability(Durability::Os);
    if let Some(directory) = child::enter() {
        let partition = Partition::open(directory, config()).unwrap();
        for offset in 0..RECORDS {
            let mut batch = BatchBuilder::new();
            batch.push(&Record::new(&batches_after(offset))).unwrap();
            partition.append(&mut batch).unwrap().wait().unwrap();
        }
        std::mem::forget(partition);
        return;
    }
    for round in 0..counts::PARTITION_KILLS.get() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("wal-0");
        let segment = path.join("00000000000000000000.log");
        let mut child = child::spawn(&mut child::command(&child::current_test(), path.display().to_string()));
        // The file grows while a write is in progress, so this aims the kill at the second write.
        while child.try_wait().unwrap().is_none() && !segment.metadata().is_ok_and(|file| file.len() > 1_100_000) {
            std::thread::sleep(Duration::from_micros(20));
        }
        child.kill().unwrap();
        child.wait().unwrap();

        let partition = Partition::open(&path, config()).unwrap();
        assert!(partition.recovery().is_intact(), "round {round}: {:?}", partition.recovery());
        let records = oracle::records(&oracle::read_content(&partition));
        assert!(!records.is_empty(), "round {round}");
        assert!(records.iter().all(|(offset, value)| *value == batches_after(*offset)), "round {round}");
    }
}
