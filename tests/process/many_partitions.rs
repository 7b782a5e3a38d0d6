//! Measures a log with many mostly idle partitions: the time to create, close and open it, peak open files, and memory
//! and storage operations per partition.
//!
//! Pass `--nocapture` to see the measurements. Times are only printed, because they mostly depend on the disk.
//! The cost of opening is bounded by counting storage operations instead.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use taffrail::storage::{MemoryStorage, OperationKind};
use taffrail::testkit::LogTestExt as _;
use taffrail::{BatchBuilder, Log, Offset, ReadOptions, Record, TopicConfig};

use crate::heap;
use crate::support::child::isolated;
use crate::support::counts;

const MAX_OPEN_FILES: usize = 1024;
/// The limit on heap usage per idle partition.
const MAX_IDLE_BYTES: usize = 16 << 10;
/// One in this many partitions receives a record.
const WRITE_STRIDE: usize = 97;

fn timed<T>(label: &str, run: impl FnOnce() -> T) -> T {
    let started = Instant::now();
    let result = run();
    println!("{label}: {:?}", started.elapsed());
    result
}

#[expect(unsafe_code, reason = "setrlimit has no safe wrapper")]
#[cfg(unix)]
fn limit_open_files() {
    let limit = libc::rlim_t::try_from(MAX_OPEN_FILES).unwrap();
    let limits = libc::rlimit { rlim_cur: limit, rlim_max: limit };
    // SAFETY: The pointer is valid for the duration of the call.
    assert_eq!(unsafe { libc::setrlimit(libc::RLIMIT_NOFILE, &raw const limits) }, 0);
}

/// Samples the number of open descriptors during `run`, and returns the peak.
fn peak_open_files(run: impl FnOnce() + Send) -> usize {
    std::thread::scope(|scope| {
        let thread = scope.spawn(run);
        let mut peak = 0;
        while !thread.is_finished() {
            peak = peak.max(std::fs::read_dir("/proc/self/fd").map_or(0, Iterator::count));
            std::thread::sleep(Duration::from_millis(2));
        }
        peak
    })
}

fn assert_records(log: &Log, count: usize, label: &str) {
    for index in (0..count).step_by(WRITE_STRIDE) {
        let partition = log.partition(("orders", u32::try_from(index).unwrap())).unwrap();
        let fetched = partition.read(Offset(0), ReadOptions::new()).unwrap();
        let values: Vec<_> = fetched.records().map(|record| record.value_str().unwrap().to_owned()).collect();
        assert_eq!(values, [index.to_string()], "{label}");
    }
}

/// Creates a topic with `count` partitions, reopens the log several times, and checks the memory per partition.
/// Measures the whole process's heap, because a log opens its partitions on several threads.
fn run_workload(path: &Path, count: usize) {
    let partitions = u32::try_from(count).unwrap();
    let log = timed("opened empty", || Log::open(path).unwrap());
    let before = heap::process_bytes();
    timed("created", || log.create_topic("orders", TopicConfig::new().partitions(partitions)).unwrap());
    println!("memory per partition after creation: {} bytes", (heap::process_bytes() - before) / count);
    for index in (0..count).step_by(WRITE_STRIDE) {
        let partition = log.raw_partition("orders", u32::try_from(index).unwrap()).unwrap();
        let mut batch = BatchBuilder::new();
        batch.push(&Record::new(&index.to_string())).unwrap();
        partition.append(&mut batch).unwrap().wait().unwrap();
    }
    assert_records(&log, count, "written");
    timed("closed", || log.close().unwrap());

    for round in ["opened", "opened again"] {
        let before = heap::process_bytes();
        let log = timed(round, || Log::open(path).unwrap());
        let memory = heap::process_bytes().saturating_sub(before) / count;
        println!("memory per partition: {memory} bytes");
        assert!(memory < MAX_IDLE_BYTES, "an idle partition uses {memory} bytes");
        for index in 0..partitions {
            assert!(log.partition(("orders", index)).unwrap().recovery().clean_shutdown);
        }
        assert_records(&log, count, round);
        timed("closed untouched", || log.close().unwrap());
    }
    std::fs::remove_file(path.join(".kafka_cleanshutdown")).unwrap();
    let log = timed("opened after unclean shutdown", || Log::open(path).unwrap());
    assert_records(&log, count, "recovered");
    timed("deleted", || log.delete_topic("orders").unwrap());
    log.close().unwrap();
}

#[test]
fn many_partitions_stay_within_resource_limits() {
    isolated(|| {
        let count = usize::try_from(counts::MANY_PARTITIONS.get()).unwrap();
        #[cfg(unix)]
        limit_open_files();
        let temp_dir = tempfile::tempdir().unwrap();
        let peak = peak_open_files(|| run_workload(&temp_dir.path().join("data"), count));
        println!("peak open files: {peak} (limit {MAX_OPEN_FILES})");
        #[cfg(unix)] // Windows has no such limit
        assert!(peak < MAX_OPEN_FILES);
    });
}

/// Calls `run` and returns its result, with the number of storage operations of each kind per partition.
fn count_operations<T>(
    storage: &MemoryStorage,
    partitions: u64,
    run: impl FnOnce() -> T,
) -> (T, BTreeMap<OperationKind, u64>) {
    let before = storage.history().len();
    let result = run();
    let is_partition_path = |path: &PathBuf| path.starts_with("data") && path.to_string_lossy().contains("orders-");
    let mut counts = BTreeMap::new();
    for operation in storage.history()[before..].iter().filter(|operation| is_partition_path(&operation.path)) {
        *counts.entry(operation.kind).or_insert(0) += 1;
    }
    for (kind, count) in &mut counts {
        assert!(*count % partitions == 0, "the count of {kind:?} differs between partitions");
        *count /= partitions;
    }
    (result, counts)
}

fn open(storage: &MemoryStorage) -> Log {
    Log::builder("data").storage(storage.shared()).background_threads(false).open().unwrap()
}

/// Each storage operation costs at least one system call per partition, which adds up in a log with many partitions.
#[test]
fn idle_partition_needs_few_storage_operations() {
    const PARTITIONS: u32 = 10;
    let syncs = |counts: &BTreeMap<OperationKind, u64>| {
        let count_of = |kind| counts.get(&kind).copied().unwrap_or(0);
        count_of(OperationKind::Sync) + count_of(OperationKind::SyncDirectory)
    };
    let storage = MemoryStorage::new(1);
    let log = open(&storage);
    storage.record_history();
    let count = PARTITIONS.into();
    let config = TopicConfig::new().partitions(PARTITIONS);
    let (_, created) = count_operations(&storage, count, || log.create_topic("orders", config).unwrap());
    println!("create: {created:?}");
    let ((), closed) = count_operations(&storage, count, || log.close().unwrap());
    println!("close after create: {closed:?}");
    let (log, opened) = count_operations(&storage, count, || open(&storage));
    println!("open: {opened:?}");
    let ((), untouched) = count_operations(&storage, count, || log.close().unwrap());
    println!("close after open: {untouched:?}");
    assert!(untouched.is_empty(), "closing an unused partition must do no I/O: {untouched:?}");
    assert!(
        syncs(&opened) == 0 && !opened.keys().any(|kind| kind.is_mutating()),
        "a clean open must not write or sync: {opened:?}"
    );
    assert!(opened.values().sum::<u64>() <= MAX_OPERATIONS_TO_OPEN, "{opened:?}");
    assert!(syncs(&created) <= MAX_CREATE_SYNCS, "{created:?}");
    assert!(closed.is_empty(), "closing a new partition must do no I/O: {closed:?}");
}

/// The limit on storage operations per partition for an open after a clean shutdown, including the checks for missing
/// segments and for corruption that an earlier run recorded. Five of them check the versions of the partition's files
/// before anything in the log changes.
const MAX_OPERATIONS_TO_OPEN: u64 = 23;
/// The limit on file and directory syncs for creating one partition.
const MAX_CREATE_SYNCS: u64 = 4;
