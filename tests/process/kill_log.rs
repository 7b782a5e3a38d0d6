//! Repeatedly kills a process in which several threads produce to a log. The log must reopen with every acknowledged
//! record present exactly once and in order per key.
//!
//! The child prints each record after its `wait` returns.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use taffrail::config::Durability;
use taffrail::producer::Delivery;
use taffrail::types::Compression;
use taffrail::{Log, Record, Result, TopicConfig};

use crate::support::platform::was_killed;
use crate::support::{child, counts};

const TOPICS: [(&str, u32); 3] = [("orders", 4), ("payments", 1), ("visits", 3)];
const THREADS: u64 = 4;
/// The number of keys per thread.
const KEYS: u64 = 5;
/// The maximum number of unacknowledged records per thread.
const MAX_IN_FLIGHT: usize = 20;

fn config(topic: &str, partitions: u32) -> TopicConfig {
    let config = TopicConfig::new().partitions(partitions).segment_bytes(64 << 10);
    match topic {
        "payments" => config.durability(Durability::Sync),
        "visits" => config.compression(Compression::Lz4),
        _ => config,
    }
}

/// Produces records until the process is killed. Keys are unique to the thread, and values increase.
fn produce(log: &Log, round: u64, thread: u64) -> Result<()> {
    let producer = log.producer().linger(Duration::from_millis(thread % 2)).batch_size(2_000).open()?;
    let mut in_flight: Vec<(Delivery, String)> = Vec::new();
    for sequence in 0_u64.. {
        let (topic, _) = TOPICS[usize::try_from((sequence + thread) % TOPICS.len() as u64).unwrap_or(0)];
        let key = format!("{thread}-{}", sequence % KEYS);
        let value = format!("{round}:{sequence}");
        let delivery = producer.send(topic, Record::new(&value).key(&key))?;
        in_flight.push((delivery, format!("{topic} {key} {value}")));
        if in_flight.len() >= MAX_IN_FLIGHT {
            for (delivery, line) in in_flight.drain(..) {
                delivery.wait()?;
                if writeln!(std::io::stdout(), "acknowledged {line}").is_err() {
                    return Ok(());
                }
            }
        }
    }
    Ok(())
}

/// Produces from several threads until the process is killed.
fn run_child(directory: &str, round: u64) -> Result<()> {
    // Exit on a panic in any thread. Otherwise the remaining threads would hide it until the kill.
    std::panic::set_hook(Box::new(|panic| {
        eprintln!("{panic}");
        std::process::exit(1);
    }));
    let log = Log::open(directory)?;
    for (topic, partitions) in TOPICS {
        log.ensure_topic(topic, config(topic, partitions))?;
    }
    std::thread::scope(|scope| {
        for thread in 0..THREADS {
            let log = &log;
            scope.spawn(move || produce(log, round, thread).unwrap());
        }
        // Create and delete topics concurrently. Use `ensure_topic`, because the previous kill may have left a topic
        // behind.
        for index in (0..3).cycle() {
            let name = format!("short-lived-{index}");
            log.ensure_topic(&name, TopicConfig::new()).unwrap();
            std::thread::sleep(Duration::from_millis(5));
            log.delete_topic(&name).unwrap();
        }
    });
    Ok(())
}

/// Topic, key, and `(round, sequence)`.
type SentRecord = (String, String, (u64, u64));

fn parse(line: &str) -> Option<SentRecord> {
    let line = line.strip_prefix("acknowledged ")?;
    let mut fields = line.split(' ');
    let topic = fields.next()?.to_owned();
    let key = fields.next()?.to_owned();
    let (round, sequence) = fields.next()?.split_once(':')?;
    Some((topic, key, (round.parse().ok()?, sequence.parse().ok()?)))
}

/// Kills a child after `kill_after` acknowledged records, and returns every record that it reported.
fn run_and_kill(directory: &Path, round: u64, kill_after: usize) -> Vec<SentRecord> {
    let input = format!("{round} {}", directory.display());
    let mut child = child::spawn(&mut child::command(&child::current_test(), input));
    let lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let mut acknowledged = Vec::new();
    for line in lines.map_while(std::result::Result::ok) {
        acknowledged.extend(parse(&line));
        if acknowledged.len() == kill_after {
            child.kill().unwrap();
        }
    }
    assert!(was_killed(child.wait().unwrap()), "round {round}: the child exited by itself");
    let count = acknowledged.len();
    assert!(count >= kill_after, "round {round}: the child exited early after {count} records");
    acknowledged
}

/// Opens the log and verifies all records. Returns the time that the open took.
fn check(directory: &Path, round: u64, acknowledged: &BTreeSet<SentRecord>) -> Duration {
    let started = Instant::now();
    let log = Log::open(directory).unwrap_or_else(|error| panic!("round {round}: {error}"));
    let open_time = started.elapsed();
    for (name, partitions) in TOPICS {
        assert_eq!(log.describe_topic(name).unwrap().partitions.len(), partitions as usize);
    }
    let mut reader = log.reader().topics(TOPICS.map(|(name, _)| name)).open().unwrap();
    let mut missing = acknowledged.clone();
    let mut seen = BTreeSet::new();
    let mut last: BTreeMap<(String, String), (u64, u64)> = BTreeMap::new();
    loop {
        let records = reader.try_poll().unwrap();
        if records.is_empty() {
            break;
        }
        for record in &records {
            let key = record.key().map(|key| String::from_utf8_lossy(key).into_owned()).unwrap();
            let (sent_round, sequence) = record.value_str().and_then(|value| value.split_once(':')).unwrap();
            let order = (sent_round.parse().unwrap(), sequence.parse().unwrap());
            let entry = (record.topic().to_owned(), key, order);
            missing.remove(&entry);
            let previous = last.insert((entry.0.clone(), entry.1.clone()), order);
            assert!(previous.is_none_or(|previous| previous < order), "round {round}: {entry:?} follows {previous:?}");
            assert!(seen.insert(entry.clone()), "round {round}: duplicate record {entry:?}");
        }
    }
    assert!(missing.is_empty(), "round {round}: {} acknowledged records were lost: {missing:?}", missing.len());
    // Two out of three checks skip the close, so that the next round also starts after an unclean shutdown.
    if round.is_multiple_of(3) {
        log.close().unwrap();
    } else {
        std::mem::forget(log);
    }
    open_time
}

/// Runs [`check`] in a child process, which can exit without closing the log.
fn check_in_child(directory: &Path, round: u64, acknowledged: &BTreeSet<SentRecord>) {
    let file = directory.with_extension("acknowledged");
    let line =
        |(topic, key, (round, sequence)): &SentRecord| format!("acknowledged {topic} {key} {round}:{sequence}\n");
    std::fs::write(&file, acknowledged.iter().map(line).collect::<String>()).unwrap();
    child::run(&format!("check {round} {}", directory.display()));
}

#[test]
fn log_keeps_acknowledged_records_after_sigkill() {
    if let Some(args) = child::enter() {
        if let Some((round, directory)) = args.strip_prefix("check ").and_then(|args| args.split_once(' ')) {
            let contents = std::fs::read_to_string(Path::new(directory).with_extension("acknowledged")).unwrap();
            let acknowledged: BTreeSet<SentRecord> = contents.lines().filter_map(parse).collect();
            let open_time = check(Path::new(directory), round.parse().unwrap(), &acknowledged);
            println!("round {round}: {} records acknowledged so far, opened in {open_time:?}", acknowledged.len());
            return;
        }
        let (round, directory) = args.split_once(' ').unwrap();
        run_child(directory, round.parse().unwrap()).unwrap();
        return;
    }
    let rounds = counts::LOG_KILLS.get();
    let temp_dir = tempfile::tempdir().unwrap();
    let path = temp_dir.path().join("data");
    let mut acknowledged = BTreeSet::new();
    let mut random = 0x9e37_79b9_u64;
    for round in 0..rounds {
        // A linear congruential generator picks the point of the kill.
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        let kill_after = 1 + usize::try_from((random >> 33) % 1_500).unwrap();
        acknowledged.extend(run_and_kill(&path, round, kill_after));
        check_in_child(&path, round, &acknowledged);
    }
}
