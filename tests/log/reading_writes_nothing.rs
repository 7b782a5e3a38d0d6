//! Points every reader at generated files that are in use, copied, padded, damaged or missing. No reader may change
//! them, and a segment must return its records or report an error.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use fastrand::Rng;
use taffrail::clock::ManualClock;
use taffrail::config::Durability;
use taffrail::segment::{ReadBounds, SegmentFileName, TimeIndex, TxnIndex};
use taffrail::tools::verify::Verifier;
use taffrail::{Error, Log, Offset, OffsetIndex, ReadOptions, Record, Segment, Timestamp, TopicConfig};

use crate::support::seeds;
use crate::support::trees::{copy_tree, snapshot_directory};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Source {
    Running,
    CopyOfRunning,
    Closed,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Change {
    None,
    Pad,
    FlipBit,
    CutLastByte,
    Garbage,
    Remove,
}

/// A `.log` file, and what was written to it.
struct Written {
    path: PathBuf,
    base: u64,
    values: Vec<Vec<u8>>,
    change: Change,
}

/// Writes to the topic `t`. Returns the running log and the values, some of which look like preallocated space.
fn write_log(directory: &Path, rng: &mut Rng) -> (Log, Vec<Vec<u8>>) {
    let clock = Arc::new(ManualClock::at(Timestamp(1_700_000_000_000)));
    let log = Log::builder(directory).clock(clock).background_threads(false).disk_reserve_bytes(0).open().unwrap();
    let config = TopicConfig::new()
        .segment_bytes(rng.u32(10_000..60_000))
        .index_interval_bytes(rng.choice([0, 4096, 20_000]).unwrap())
        .durability(rng.choice([Durability::Sync, Durability::Os]).unwrap());
    log.create_topic("t", config).unwrap();
    let producer = log.producer().open().unwrap();
    let values: Vec<_> = (0..rng.usize(1..40)).map(|_| vec![rng.u8(..3); rng.usize(..4000)]).collect();
    for value in &values {
        producer.send("t", Record::new(value)).unwrap().wait().unwrap();
    }
    (log, values)
}

fn list_segments(directory: &Path, mut values: Vec<Vec<u8>>) -> Vec<Written> {
    let mut segments = Vec::new();
    for path in snapshot_directory(directory).into_keys().rev() {
        let name = SegmentFileName::parse(path.file_name().unwrap().to_str().unwrap());
        let Some(SegmentFileName { offset: Offset(base), suffix: ".log", .. }) = name else { continue };
        let values = values.split_off(usize::try_from(base).unwrap());
        segments.push(Written { path, base, values, change: Change::None });
    }
    segments
}

fn change_file(path: &Path, rng: &mut Rng) -> Change {
    let mut bytes = fs::read(path).unwrap_or_default();
    let last_nonzero = bytes.iter().rposition(|byte| *byte != 0);
    let changes = [Change::None, Change::Pad, Change::FlipBit, Change::CutLastByte, Change::Garbage, Change::Remove];
    let change = rng.choice(changes).unwrap();
    match (change, last_nonzero) {
        (Change::Pad, _) => bytes.resize(bytes.len() + rng.choice([1, 24, 60, 24_000]).unwrap(), 0),
        (Change::FlipBit, Some(last)) => bytes[rng.usize(..=last)] ^= 1 << rng.u8(..8),
        (Change::CutLastByte, Some(last)) => bytes.truncate(last),
        (Change::Garbage, _) => bytes = (0..24 * rng.usize(1..9)).map(|_| rng.u8(..)).collect(),
        (Change::Remove, Some(_)) => {
            fs::remove_file(path).unwrap();
            return change;
        }
        _ => return Change::None,
    }
    fs::write(path, bytes).unwrap();
    change
}

fn read_segment(written: &Written, rng: &mut Rng) {
    let Written { path, base, values, change } = written;
    // Whether these fail depends on the damage.
    drop(OffsetIndex::open(path.with_extension("index")));
    drop(TimeIndex::open(path.with_extension("timeindex")));
    drop(TxnIndex::open(path.with_extension("txnindex")));
    if *change == Change::Remove {
        assert!(matches!(Segment::open_file(path), Err(Error::Io { .. })));
        return;
    }

    let mut segment = Segment::open_file(path).unwrap();
    let is_intact = matches!(change, Change::None | Change::Pad);
    let skipped = if is_intact { rng.usize(..=values.len()) } else { 0 };
    let records: Result<Vec<_>, _> = segment.read(Offset(base + skipped as u64)).collect();
    match records {
        Ok(records) => assert!(records.iter().map(|record| record.value().unwrap()).eq(&values[skipped..])),
        Err(error) => assert!(!is_intact, "{error}"),
    }
    let end_offset = segment.end_offset();
    let later_record = segment.reader().offset_for_timestamp(Timestamp(i64::MAX), Offset(0), &ReadBounds::default());
    if is_intact {
        assert_eq!(end_offset.unwrap(), Offset(base + values.len() as u64));
        assert_eq!(later_record.unwrap(), None);
    }
    segment.reader().largest_timestamp().unwrap();
    segment.offset_index().unwrap();
    segment.time_index().unwrap();
    match rng.u8(..4) {
        0 => segment.seal().unwrap(),
        1 => segment.sync().unwrap(),
        2 => segment.close().unwrap(),
        _ => drop(segment),
    }
}

/// Uses the readers of whole directories. Other tests check what they return.
fn read_log(directory: &Path, segments: &[Written]) {
    drop(Verifier::new(directory).decode_records(true).verify());
    drop(Verifier::new(directory.join("t-0")).verify());
    let log = Log::open_read_only(directory).unwrap();
    drop(log.list_groups());
    let Ok(mut partition) = log.partition(("t", 0)) else { return };
    for segment in segments {
        partition.seek(Offset(segment.base + 1));
        drop(partition.read(ReadOptions::new()));
    }
}

/// The modification times also reveal a temporary file, and a file that was rewritten with the same bytes.
fn snapshot(directory: &Path) -> BTreeMap<PathBuf, (SystemTime, Option<Vec<u8>>)> {
    let mut entries = BTreeMap::new();
    for (path, bytes) in snapshot_directory(directory) {
        let modified = path.metadata().unwrap().modified().unwrap();
        entries.insert(path, (modified, bytes));
    }
    entries
}

fn check(source: Source) {
    for seed in seeds() {
        println!("seed {seed}");
        let rng = &mut Rng::with_seed(seed);
        let root = tempfile::tempdir().unwrap();
        let mut directory = root.path().join("log");
        let (log, values) = write_log(&directory, rng);
        match source {
            Source::Running => {}
            Source::CopyOfRunning => {
                let copy = root.path().join("copy");
                copy_tree(&directory, &copy);
                directory = copy;
            }
            Source::Closed => log.close().unwrap(),
        }
        let mut segments = list_segments(&directory.join("t-0"), values);
        if source != Source::Running {
            for segment in &mut segments {
                for extension in ["index", "timeindex", "txnindex"] {
                    change_file(&segment.path.with_extension(extension), rng);
                }
                if rng.bool() {
                    segment.change = change_file(&segment.path, rng);
                }
            }
        }

        let before = snapshot(root.path());
        for segment in &segments {
            read_segment(segment, rng);
        }
        read_log(&directory, &segments);
        let after = snapshot(root.path());
        for path in before.keys().chain(after.keys()) {
            assert!(before.get(path) == after.get(path), "reading changed {}", path.display());
        }
    }
}

#[test]
fn reading_a_running_log_changes_nothing() {
    check(Source::Running);
}

#[test]
fn reading_a_damaged_copy_of_a_running_log_changes_nothing() {
    check(Source::CopyOfRunning);
}

#[test]
fn reading_a_damaged_log_changes_nothing() {
    check(Source::Closed);
}
