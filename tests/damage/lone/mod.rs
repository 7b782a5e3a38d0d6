//! Damages a partition outside a log, which has its own checkpoints and which an application can truncate.
//!
//! A seed generates a `history`. Each of its files is then damaged in turn. The partition must return its records or
//! report a problem, and must return all of them once the damage is undone. The directory is also copied over each of
//! its older copies, as `rsync` does without `--delete`.

mod history;

use std::panic::catch_unwind;
use std::path::Path;

use fastrand::Rng;
use history::{DIRECTORY, History, Records, read};
use taffrail::storage::{MemoryStorage, Storage as _};
use taffrail::tools::verify::{Problem, ProblemKind, Verifier};
use taffrail::{Partition, Result};

use crate::damage::{batch_ranges, is_segment};
use crate::support::counts::LONE_DAMAGE_SEEDS;
use crate::support::trees::copy_over;
use crate::trace;

const CHANGES_PER_FILE: usize = 3;
const BASE_OFFSET_BYTES: usize = 8;

#[derive(Clone, Copy, Debug)]
enum Change {
    Delete,
    Shorten { len: usize },
    Flip { position: usize, bit: u8 },
}

/// What the verifier and then the open partition say about a directory.
struct Observation {
    problems: Result<Vec<Problem>>,
    partition: Partition,
    records: Result<Records>,
}

impl Observation {
    fn new(history: &History, storage: &MemoryStorage, context: &str) -> Self {
        trace(format_args!("{context}: {:?}", storage.list(DIRECTORY.as_ref()).unwrap()));
        let problems = Verifier::new(DIRECTORY).storage(storage.shared()).verify().map(|report| report.problems);
        let partition = history.open(storage).unwrap_or_else(|error| panic!("opening fails: {context}: {error}"));
        let records = read(&partition);
        trace(format_args!("    {problems:?}\n    {:?}\n    {records:?}", partition.recovery()));
        let observation = Self { problems, partition, records };
        if observation.problems.as_ref().is_ok_and(Vec::is_empty) {
            assert!(!observation.partition_objects(), "only the open partition objects: {context}");
        }
        observation
    }

    fn partition_objects(&self) -> bool {
        self.records.is_err() || !self.partition.recovery().is_intact()
    }

    fn has(&self, records: &Records) -> bool {
        self.records.as_ref().ok() == Some(records)
    }
}

fn choose_change(history: &History, path: &Path, bytes: &[u8], rng: &mut Rng) -> Change {
    if bytes.is_empty() {
        return Change::Delete;
    }
    // Small files have their fields at the start, followed by a checksum or by padding.
    let mut positions = 0..bytes.len();
    let mut reach = 16;
    if is_segment(path)
        && let Some(batch) = rng.choice(batch_ranges(bytes))
    {
        positions = batch;
        reach = 61;
        if history.is_compacted() {
            // See `exemptions::may_move`.
            positions.start += BASE_OFFSET_BYTES;
        }
    }
    if rng.bool() {
        positions.end = positions.end.min(positions.start + reach);
    }
    match rng.u8(..8) {
        0 => Change::Delete,
        1 => Change::Shorten { len: rng.usize(positions) },
        _ => Change::Flip { position: rng.usize(positions), bit: rng.u8(..8) },
    }
}

/// If the last segment is missing after a crash, the log reports that it may have had unsynced records. If the file
/// returns with only deleted records, it cannot show that it is the latest version, so that report stays.
fn hides_unsynced_records(history: &History, path: &Path, change: Change) -> bool {
    let last_segment = history.storage.paths().into_iter().filter(|path| is_segment(path)).max();
    history.has_crashed_while_empty && matches!(change, Change::Delete) && last_segment.as_deref() == Some(path)
}

fn damage_and_undo(history: &History, path: &Path, rng: &mut Rng) {
    let storage = history.storage.snapshot();
    let original = storage.contents(path).unwrap().to_vec();
    let change = choose_change(history, path, &original, rng);
    storage.set_time(crate::machine::START);
    match change {
        Change::Delete => storage.remove(path).unwrap(),
        Change::Shorten { len } => storage.set_contents(path, &original[..len]).unwrap(),
        Change::Flip { position, bit } => storage.flip_bit(path, position as u64, bit).unwrap(),
    }
    let context = format!("{} {change:?}", path.display());
    let damaged = Observation::new(history, &storage, &context);
    let is_reported_loss = is_segment(path) && damaged.partition_objects();
    assert!(damaged.has(&history.records) || is_reported_loss, "the records have changed: {context}");
    if !history.is_compacted() {
        // No record has expired, so this must delete none, whether or not the damage makes it fail.
        let _outcome = damaged.partition.maintain();
    }
    // The partition rebuilds its other files, and a segment without batches has nothing to restore.
    let has_records_to_restore =
        is_reported_loss && !batch_ranges(&original).is_empty() && !hides_unsynced_records(history, path, change);
    if is_reported_loss && !has_records_to_restore {
        damaged.partition.acknowledge_corruption().unwrap();
    }
    damaged.partition.close().unwrap();

    if has_records_to_restore {
        storage.set_contents(path, &original).unwrap();
    }
    let partition = history.open(&storage).unwrap();
    let records =
        read(&partition).unwrap_or_else(|error| panic!("the damage outlasts its undoing: {context}: {error}"));
    assert!(records == history.records, "undoing the damage does not restore the records: {context}");
}

fn copy_over_older_copy(history: &History, index: usize) {
    let storage = history.copies[index].snapshot();
    copy_over(&history.storage, &storage, DIRECTORY);
    let context = format!("over copy {index}");
    let mixed = Observation::new(history, &storage, &context);
    if mixed.partition_objects() {
        return;
    }
    let lacks_records = mixed.problems.unwrap().iter().any(|problem| problem.kind == ProblemKind::Records);
    assert!(!lacks_records, "only the verifier objects: {context}");
    assert!(mixed.records.unwrap() == history.records, "the records have changed: {context}");
}

fn check_histories(check: fn(&History, &mut Rng)) {
    crate::check_seeds(LONE_DAMAGE_SEEDS.seeds(), |seed| {
        let run = || {
            let rng = &mut Rng::with_seed(seed);
            check(&History::generate(rng), rng);
        };
        catch_unwind(run).map_err(|panic| panic.downcast_ref::<String>().cloned().unwrap_or_default())
    });
}

#[test]
fn damage_to_any_file_is_harmless_or_reported_and_can_be_undone() {
    check_histories(|history, rng| {
        for entry in history.storage.list(DIRECTORY.as_ref()).unwrap() {
            for _ in 0..CHANGES_PER_FILE {
                damage_and_undo(history, &Path::new(DIRECTORY).join(&entry.name), rng);
            }
        }
    });
}

#[test]
fn copy_over_an_older_copy_is_harmless_or_reported() {
    check_histories(|history, _| {
        for index in 0..history.copies.len() {
            copy_over_older_copy(history, index);
        }
    });
}
