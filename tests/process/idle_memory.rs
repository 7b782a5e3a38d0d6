//! Measures the memory that an idle unmanaged partition uses, and the time to open many partitions.
//!
//! Pass `--nocapture` to see the measurements. Times are only printed, because they mostly depend on the disk.
//!
//! An unmanaged partition has no background threads, so the test thread makes all of its allocations.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use taffrail::clock::{Clock, ManualClock};
use taffrail::config::Durability;
use taffrail::storage::{FileStorage, MemoryStorage, Operation, OperationKind, Storage as _};
use taffrail::{BatchBuilder, Offset, Partition, PartitionConfig, ReadOptions, Record, Timestamp};

use crate::heap;
use crate::support::child::isolated;

/// The limit on heap usage per idle partition.
const MAX_IDLE_BYTES: usize = 16 << 10;
/// The number of partitions that are open at once. It is limited so that the test does not run out of file descriptors.
const MAX_OPEN_PARTITIONS: usize = 100;

/// Returns the process's resident memory excluding file-backed pages, if the platform reports it.
fn resident_bytes() -> Option<usize> {
    let text = fs::read_to_string("/proc/self/statm").ok()?;
    let pages = |field: usize| text.split(' ').nth(field)?.parse::<usize>().ok();
    // Field 1 counts all resident pages, and field 2 the file-backed ones.
    Some(4096 * (pages(1)? - pages(2)?))
}

fn config() -> PartitionConfig {
    PartitionConfig::new().durability(Durability::Os)
}

fn open(path: &Path, clock: &Arc<ManualClock>) -> Partition {
    let builder = Partition::builder(path).config(config()).clock(Arc::clone(clock) as Arc<dyn Clock>);
    builder.open().unwrap()
}

fn append(partition: &Partition, batch: &mut BatchBuilder, value: &[u8]) {
    batch.push(&Record::new(&value).key("k").timestamp(Timestamp(1))).unwrap();
    partition.append(batch).unwrap().wait().unwrap();
}

/// Advances the clock until the partition unloads its indexes.
fn make_idle(partition: &Partition, clock: &Arc<ManualClock>) {
    partition.maintain().unwrap();
    clock.advance(Duration::from_secs(60));
    assert!(partition.maintain().unwrap().index_unloaded);
}

/// Writes at least `bytes` to a new partition in 16 KiB batches and closes it. Returns its heap usage while idle.
fn create_partition(path: &Path, bytes: u64) -> usize {
    let clock = Arc::new(ManualClock::at(Timestamp(1)));
    let mut batch = BatchBuilder::new();
    let value = vec![b'x'; 20_000];
    // Grow the batch buffer before the measurement starts.
    batch.push(&Record::new(&value)).unwrap();
    batch.clear();
    heap::reset_thread();
    let partition = open(path, &clock);
    let value = &value[..1000];
    while partition.stats().bytes < bytes {
        for _ in 0..15 {
            batch.push(&Record::new(value).key("k").timestamp(Timestamp(1))).unwrap();
        }
        append(&partition, &mut batch, value);
    }
    make_idle(&partition, &clock);
    let idle = heap::thread_bytes();
    partition.close().unwrap();
    idle
}

/// Copies a closed partition under a new name, which avoids the syncs of creating a partition. The checkpoint files
/// contain the partition's name in the form `topic index`, so the name is replaced in those files too.
fn copy_partition(from: &Path, to: &Path) {
    let name = |path: &Path| path.file_name().unwrap().to_string_lossy().replace('-', " ");
    fs::create_dir(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let file = entry.unwrap().path();
        let mut bytes = fs::read(&file).unwrap();
        if file.to_string_lossy().ends_with("-offset-checkpoint") {
            let text = String::from_utf8(bytes).unwrap();
            bytes = text.replace(&format!("{} ", name(from)), &format!("{} ", name(to))).into_bytes();
        }
        fs::write(to.join(file.file_name().unwrap()), bytes).unwrap();
    }
}

/// Returns a partition's heap usage after opening it, after one append, and once it is idle.
fn measure_reopened(path: &Path) -> [usize; 3] {
    let clock = Arc::new(ManualClock::at(Timestamp(1_000_000)));
    let mut batch = BatchBuilder::new();
    let value = [b'y'; 1000];
    // Grow the batch buffer before the measurement starts.
    batch.push(&Record::new(&value)).unwrap();
    batch.clear();
    heap::reset_thread();
    let partition = open(path, &clock);
    let opened = heap::thread_bytes();
    append(&partition, &mut batch, &value);
    let appended = heap::thread_bytes();
    let fetched = partition.read(Offset(partition.log_end_offset().0 - 1), ReadOptions::new()).unwrap();
    assert_eq!(fetched.records().count(), 1);
    drop(fetched);
    make_idle(&partition, &clock);
    let idle = heap::thread_bytes();
    partition.close().unwrap();
    [opened, appended, idle]
}

fn assert_idle_memory_is_bounded(bytes: u64) {
    let temp_dir = tempfile::tempdir().unwrap();
    let path = temp_dir.path().join("wal-0");
    let written = create_partition(&path, bytes);
    let [opened, appended, idle] = measure_reopened(&path);
    println!("heap usage of an idle partition after writing {bytes} bytes: {written}");
    println!("reopened: {opened}, after an append: {appended}, idle again: {idle}");
    for (stage, memory) in [("written", written), ("opened", opened), ("idle again", idle)] {
        assert!(memory < MAX_IDLE_BYTES, "{stage}: a partition of {bytes} bytes uses {memory} bytes of heap");
    }
}

#[test]
fn small_idle_partition_uses_little_memory() {
    isolated(|| assert_idle_memory_is_bounded(1));
}

#[test]
fn large_idle_partition_uses_little_memory() {
    isolated(|| assert_idle_memory_is_bounded(32 << 20));
}

#[derive(Debug, Default)]
struct OpenCost {
    time: Duration,
    /// Heap bytes per partition, in the chunk that used the most.
    memory: usize,
    /// Resident bytes per partition in the first chunk, including memory outside the heap.
    resident: Option<usize>,
}

/// Opens and closes the partitions in chunks of [`MAX_OPEN_PARTITIONS`].
fn open_all(paths: &[PathBuf]) -> OpenCost {
    let clock = Arc::new(ManualClock::at(Timestamp(1_000_000)));
    let mut cost = OpenCost::default();
    for chunk in paths.chunks(MAX_OPEN_PARTITIONS) {
        let mut partitions = Vec::with_capacity(MAX_OPEN_PARTITIONS);
        let resident_before = resident_bytes();
        let started = Instant::now();
        heap::reset_thread();
        partitions.extend(chunk.iter().map(|path| open(path, &clock)));
        cost.time += started.elapsed();
        cost.memory = cost.memory.max(heap::thread_bytes() / chunk.len());
        let growth = || Some(resident_bytes()?.saturating_sub(resident_before?) / chunk.len());
        cost.resident = cost.resident.or_else(growth);
        assert!(
            partitions
                .iter()
                .all(|partition| partition.recovery().clean_shutdown && partition.log_end_offset() > Offset(0))
        );
        std::thread::scope(|scope| {
            for partition in partitions {
                scope.spawn(|| partition.close().unwrap());
            }
        });
    }
    cost
}

/// Returns the time to durably remove a file from each directory, as an open does with the clean shutdown marker.
fn time_marker_removal(paths: &[PathBuf]) -> Duration {
    let storage = FileStorage::new();
    let mut elapsed = Duration::ZERO;
    for path in paths {
        let name = path.join("raw");
        fs::write(&name, "marker").unwrap();
        storage.sync_directory(path).unwrap();
        let started = Instant::now();
        fs::remove_file(&name).unwrap();
        storage.sync_directory(path).unwrap();
        elapsed += started.elapsed();
    }
    elapsed
}

#[test]
fn many_open_partitions_use_little_memory() {
    isolated(|| {
        let count: usize = 200;
        let temp_dir = tempfile::tempdir().unwrap();
        let paths: Vec<_> = (0..count).map(|number| temp_dir.path().join(format!("wal-{number}"))).collect();
        create_partition(&paths[0], 1);
        paths[1..].iter().for_each(|path| copy_partition(&paths[0], path));
        let baseline = time_marker_removal(&paths);
        let OpenCost { time, memory, resident } = open_all(&paths);
        println!("{count} partitions opened in {time:?}; removing the markers alone takes {baseline:?}");
        println!("bytes per partition: {memory} heap, {resident:?} resident");
        assert!(memory < MAX_IDLE_BYTES, "an open partition uses {memory} bytes");
    });
}

/// If each open listed the parent directory, opening all of its partitions would take quadratic time.
#[test]
fn open_does_not_list_parent_directory() {
    let storage = MemoryStorage::new(1);
    storage.record_history();
    for _ in 0..2 {
        let partition = Partition::builder("data/deep/wal-0").storage(storage.shared()).open().unwrap();
        partition.close().unwrap();
    }
    let is_list = |operation: &&Operation| operation.kind == OperationKind::List;
    let listed: BTreeSet<_> = storage.history().iter().filter(is_list).map(|listing| listing.path.clone()).collect();
    assert_eq!(listed, BTreeSet::from([PathBuf::from("data/deep/wal-0")]));
}
