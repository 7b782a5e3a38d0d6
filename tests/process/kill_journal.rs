//! Kills a process that produces to many partitions, and then truncates each segment to its last synced length, as a
//! power loss could. The log's write-ahead journal, which is synced instead of the segments, must restore every
//! acknowledged record.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use taffrail::storage::FileStorage;
use taffrail::{Log, Offset, Record, TopicConfig};

use crate::support::child;
use crate::support::hooked_storage::{HookPoint, HookedStorage};
use crate::support::pipeline::values_below;

const PARTITIONS: u32 = 16;
/// The number of rounds before the kill. Each round writes one record to every partition. The journal alternates
/// between two files, and this many rounds make it reuse both.
const ROUNDS: usize = 150;

fn value(round: usize) -> String {
    format!("{round:04}").repeat(1_000)
}

/// Prints the number of each acknowledged round, and the length of each segment when it is about to be synced.
fn run_child(directory: &str) {
    let storage = HookedStorage::new(Arc::new(FileStorage::new()));
    storage.set_hook(HookPoint::BeforeSync, |path| {
        let is_segment = path.extension().is_some_and(|extension| extension == "log");
        if is_segment {
            writeln!(std::io::stdout(), "synced {} {}", fs::metadata(path)?.len(), path.display())
        } else {
            Ok(())
        }
    });
    // Without background threads, nothing is appended between the hook and the sync, so the printed length is exactly
    // the synced length.
    let log = Log::builder(directory).storage(storage.shared()).background_threads(false).open().unwrap();
    log.create_topic("t", TopicConfig::new().partitions(PARTITIONS)).unwrap();
    let mut producer = log.producer().open().unwrap();
    for round in 0..=usize::MAX {
        for partition in 0..PARTITIONS {
            let _delivery = producer.send("t", Record::new(&value(round)).partition(partition)).unwrap();
        }
        producer.flush().unwrap();
        println!("acknowledged {round}");
        log.tick();
    }
}

fn segment(directory: &Path, partition: u32) -> PathBuf {
    directory.join(format!("t-{partition}/00000000000000000000.log"))
}

#[test]
fn journal_restores_segment_tails_after_sigkill() {
    if let Some(directory) = child::enter() {
        return run_child(&directory);
    }
    let temp_dir = tempfile::tempdir().unwrap();
    let directory = temp_dir.path().join("data");
    let mut child = child::spawn(&mut child::command(&child::current_test(), &directory));
    let mut acknowledged = 0;
    let mut synced = std::collections::BTreeMap::new();
    for line in BufReader::new(child.stdout.take().unwrap()).lines().map_while(Result::ok) {
        if let Some((len, path)) = line.strip_prefix("synced ").and_then(|rest| rest.split_once(' ')) {
            synced.insert(PathBuf::from(path), len.parse::<u64>().unwrap());
        } else if line.contains("acknowledged ") {
            acknowledged += 1;
            if acknowledged == ROUNDS {
                child.kill().unwrap();
            }
        }
    }
    child.wait().unwrap();
    assert!(acknowledged >= ROUNDS && directory.join("journal-1.taffrail").metadata().unwrap().len() > 0);

    for path in (0..PARTITIONS).map(|partition| segment(&directory, partition)) {
        File::options().write(true).open(&path).unwrap().set_len(synced[&path]).unwrap();
    }
    let log = Log::open(&directory).unwrap();
    assert!(log.recovery_problems().is_empty(), "{:?}", log.recovery_problems());
    let expected: Vec<_> = (0..acknowledged).map(value).collect();
    for partition in 0..PARTITIONS {
        assert!(values_below(&log, "t", partition, Offset::MAX).starts_with(&expected), "partition {partition}");
    }
}
