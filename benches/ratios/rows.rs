//! Defines the benchmarks, each of which is a row in the output table: their names, sizes, workloads and baselines.
//!
//! If `noise` is set, a row compares its baseline with itself, which shows the measurement noise.

use std::fs;
use std::path::{Path, PathBuf};

use taffrail::storage::ReadMode;
use tempfile::TempDir;

use crate::appender::{self, Writer};
use crate::arguments::Arguments;
use crate::cluster::{self, ProducerNode};
use crate::contention::{self, Background, Foreground};
use crate::data::{AppendParams, SyncParams};
use crate::measure::{Comparison, Row, Unit, Workload};
use crate::{compaction, durable, groups, partition, producer, raw, raw_sync, scrubbing, tasks, transactions};

/// Returns all rows in output order.
pub(crate) fn all(arguments: &Arguments) -> Vec<Row> {
    let noise = arguments.noise;
    let append_bytes = arguments.full_or_quick(256 << 20, 64 << 20);
    let append = |name, record_bytes, batch_records, bytes: usize| {
        let params = AppendParams { record_bytes, batch_records, batches: bytes / (record_bytes * batch_records) };
        append_row(name, params, noise)
    };
    let sync_operations = arguments.full_or_quick(4096, 512);
    let sync = |name, threads, files, operations| {
        let preallocation = (threads > 1 && !arguments.filled).then_some(PREALLOCATION_BYTES);
        sync_row(name, SyncParams { record_bytes: 1024, threads, files, operations, preallocation }, noise)
    };
    let log_bytes = arguments.full_or_quick(256 << 20, 64 << 20);
    let read = |name, record_bytes, read_mode, access| {
        read_row(name, ReadParams { record_bytes, log_bytes, read_mode, access }, noise)
    };
    let batches = arguments.full_or_quick(2000, 500);
    let flushes = arguments.full_or_quick(300, 70);
    let mut rows = vec![
        append("append 1 KiB batch 100", 1024, 100, append_bytes),
        append("append 1 KiB batch 1", 1024, 1, append_bytes),
        append("append 100 B batch 100", 100, 100, append_bytes),
        append("append 100 B batch 1", 100, 1, append_bytes / 8),
        sync("sync 1 thread", 1, 1, sync_operations),
        sync("sync 8 threads 1 partition", 8, 1, sync_operations * 2),
        sync("sync 32 threads 1 partition", 32, 1, sync_operations * 8),
        sync("sync 8 threads 8 partitions", 8, 8, sync_operations * 2),
        sync("sync 32 threads 8 partitions", 32, 8, sync_operations * 4),
        read("read 1 KiB", 1024, ReadMode::Mapped, RecordAccess::AllBytes),
        read("read 1 KiB buffered", 1024, ReadMode::Buffered, RecordAccess::AllBytes),
        read("iterate 1 KiB", 1024, ReadMode::Mapped, RecordAccess::SlicesOnly),
        read("iterate 100 B", 100, ReadMode::Mapped, RecordAccess::SlicesOnly),
        open_row("open after crash", log_bytes, noise),
        verify_row(log_bytes, noise),
        producer_row("producer 1 KiB batch 1", 1, arguments.full_or_quick(256 << 10, 64 << 10), noise),
        producer_row("producer 1 KiB 200 partitions", 200, arguments.full_or_quick(1 << 20, 256 << 10), noise),
        tasks_row(arguments.full_or_quick(40, 10), noise),
        durable_row("durable 200 partitions", 200, flushes, noise),
        durable_row("durable 1000 partitions", 1000, flushes, noise),
        durable_scaling_row(flushes, noise),
        transactions_row(arguments.full_or_quick(200, 50), noise),
        synced_transactions_row(arguments.full_or_quick(512, 128), noise),
        idempotent_row("append idempotent vs plain 1 KiB batch 100", 1024, 100, append_bytes, noise),
        idempotent_row("append idempotent vs plain 100 B batch 1", 100, 1, append_bytes / 8, noise),
        idempotent_producer_row("producer idempotent vs plain", 1, arguments.full_or_quick(256 << 10, 64 << 10), noise),
        idempotent_producer_row(
            "producer idempotent vs plain 200 partitions",
            200,
            arguments.full_or_quick(1 << 20, 256 << 10),
            noise,
        ),
        compaction_row(arguments.full_or_quick(256 << 10, 64 << 10), noise),
        group_read_row(log_bytes / 1024, noise),
        commit_row("commit 1 member, synced", 1, sync_operations, noise),
        commit_row("commit 32 threads, synced", 32, sync_operations * 8, noise),
        commit_async_row(sync_operations * 4, noise),
        contention_row(
            "append during scan",
            batches,
            Foreground::Append,
            [Background::Scan, Background::RawScan],
            noise,
        ),
        contention_row("tail during scan", batches, Foreground::Tail, [Background::Scan, Background::RawScan], noise),
        contention_row(
            "append with held batch",
            batches,
            Foreground::Append,
            [Background::HeldBatch, Background::Idle],
            noise,
        ),
        replicated_row("replicated 1 KiB", ProducerNode::Leader, log_bytes / 1024, noise),
        replicated_row("replicated 1 KiB remote", ProducerNode::Follower, log_bytes / 1024, noise),
        replicated_latency_row(arguments.full_or_quick(4000, 2000), noise),
    ];
    rows.extend(appender_rows(arguments));
    rows
}

/// Compares conditional appends with plain sends. In a latency row, a ratio of 0.83 means 1.2 times the latency.
fn appender_rows(arguments: &Arguments) -> [Row; 6] {
    let row = |name, on, [conditional, plain]: [Writer; 2], records: usize| {
        let subject = if arguments.noise { plain } else { conditional };
        let workload = move |write| in_temp_dir(move |path: PathBuf| appender::run(&path, on, write, records));
        let prepare =
            move || Comparison { units: records as u64, subject: workload(subject), baseline: workload(plain) };
        Row { name, unit: Unit::Operations, rounds: (9, 5), prepare: Box::new(prepare) }
    };
    let one_by_one: [Writer; 2] = [appender::append_and_wait, producer::send_and_wait];
    let pipelined: [Writer; 2] = [appender::append_pipelined, appender::send_pipelined];
    let round_trips = arguments.full_or_quick(4000, 2000);
    let records = arguments.full_or_quick(240_000, 60_000);
    [
        row("appender latency", None, one_by_one, records),
        row("appender latency replicated", Some(ProducerNode::Leader), one_by_one, round_trips),
        row("appender latency remote", Some(ProducerNode::Follower), one_by_one, round_trips),
        row("appender pipelined", None, pipelined, records),
        row("appender pipelined replicated", Some(ProducerNode::Leader), pipelined, records),
        row("appender pipelined remote", Some(ProducerNode::Follower), pipelined, records),
    ]
}

pub(crate) fn names(arguments: &Arguments) -> Vec<&'static str> {
    all(arguments).iter().map(|row| row.name).chain([cluster::IDLE_ROW, durable::WRITTEN_ROW, scrubbing::ROW]).collect()
}

/// The work done for each record read.
#[derive(Clone, Copy)]
enum RecordAccess {
    /// Touches every byte of the key and value.
    AllBytes,
    /// Obtains the key and value slices without reading them.
    SlicesOnly,
}

/// The parameters of a read benchmark.
#[derive(Clone, Copy)]
struct ReadParams {
    record_bytes: usize,
    log_bytes: usize,
    read_mode: ReadMode,
    access: RecordAccess,
}

/// The space that a synced partition preallocates ahead of its data.
const PREALLOCATION_BYTES: u64 = 512 << 10;
/// Returns the fetch size. Mapped reads are small enough to still be in the CPU cache when their records are visited.
pub(crate) const fn read_bytes(read_mode: ReadMode) -> usize {
    if matches!(read_mode, ReadMode::Buffered) { 1 << 20 } else { 256 << 10 }
}

fn temp_dir() -> TempDir {
    TempDir::new().expect("failed to create a temporary directory")
}

fn file_size(path: &Path) -> u64 {
    fs::metadata(path).expect("failed to read the file size").len()
}

/// Keeps `directory` alive for as long as `workload`.
fn with_directory(directory: TempDir, mut workload: Workload) -> Workload {
    Box::new(move || {
        let _directory = &directory;
        workload()
    })
}

/// Creates a workload in its own temporary directory.
fn in_temp_dir(make: impl FnOnce(PathBuf) -> Workload) -> Workload {
    let directory = temp_dir();
    let workload = make(directory.path().to_owned());
    with_directory(directory, workload)
}

fn tasks_row(records_per_task: usize, noise: bool) -> Row {
    let prepare = move || {
        let baseline = || in_temp_dir(|directory| tasks::baseline(&directory, records_per_task));
        let subject = || in_temp_dir(|directory| tasks::subject(&directory, records_per_task));
        let subject = if noise { baseline() } else { subject() };
        Comparison { units: (tasks::TASKS * records_per_task) as u64, subject, baseline: baseline() }
    };
    Row { name: tasks::ROW, unit: Unit::Operations, prepare: Box::new(prepare), rounds: (11, 5) }
}

fn compaction_row(records: usize, noise: bool) -> Row {
    let prepare = move || {
        let directory = temp_dir();
        let (units, subject) = compaction::subject(directory.path(), records);
        let baseline = || in_temp_dir(move |directory| compaction::baseline(&directory, units));
        let subject = if noise { baseline() } else { subject };
        Comparison { units, subject: with_directory(directory, subject), baseline: baseline() }
    };
    Row { name: compaction::NAME, unit: Unit::Bytes, rounds: (11, 5), prepare: Box::new(prepare) }
}

fn append_row(name: &'static str, params: AppendParams, noise: bool) -> Row {
    let baseline = move |directory: PathBuf| raw::append(directory, params);
    let subject =
        move |directory: PathBuf| if noise { baseline(directory) } else { partition::append(&directory, params) };
    Row {
        name,
        unit: Unit::Bytes,
        rounds: (21, 7),
        prepare: Box::new(move || Comparison {
            units: params.payload_bytes(),
            subject: in_temp_dir(subject),
            baseline: in_temp_dir(baseline),
        }),
    }
}

fn sync_row(name: &'static str, params: SyncParams, noise: bool) -> Row {
    let baseline = move |directory| raw_sync::synced_appends(directory, params);
    let subject =
        move |directory| if noise { baseline(directory) } else { partition::synced_appends(directory, params) };
    let units = params.operations as u64;
    Row {
        name,
        unit: Unit::Operations,
        rounds: (15, 5),
        prepare: Box::new(move || Comparison { units, subject: in_temp_dir(subject), baseline: in_temp_dir(baseline) }),
    }
}

/// Compares a producer with raw writes. With one partition, the baseline writes each record separately. With several,
/// it buffers the records of each file.
fn producer_row(name: &'static str, partitions: u32, records: usize, noise: bool) -> Row {
    let params = AppendParams { record_bytes: 1024, batch_records: 1, batches: records };
    let baseline = move |directory: PathBuf| match partitions {
        1 => raw::append(directory, params),
        files => producer::baseline(&directory, files as usize, records),
    };
    let subject = move |path: PathBuf| {
        if noise {
            baseline(path)
        } else {
            producer::send(&path, partitions, records, /* idempotent */ true)
        }
    };
    Row {
        name,
        unit: Unit::Operations,
        rounds: (15, 5),
        prepare: Box::new(move || Comparison {
            units: records as u64,
            subject: in_temp_dir(subject),
            baseline: in_temp_dir(baseline),
        }),
    }
}

/// Compares a producer that flushes regularly with raw writes to as many files and one synced journal.
fn durable_row(name: &'static str, partitions: u32, flushes: usize, noise: bool) -> Row {
    let baseline = move |path: PathBuf| durable::baseline(&path, partitions as usize, flushes);
    let subject = move |path: PathBuf| if noise { baseline(path) } else { durable::send(&path, partitions, flushes) };
    let units = (flushes * durable::RECORDS_PER_FLUSH) as u64;
    let prepare = move || Comparison { units, subject: in_temp_dir(subject), baseline: in_temp_dir(baseline) };
    Row { name, unit: Unit::Operations, rounds: (7, 3), prepare: Box::new(prepare) }
}

/// Compares a producer that flushes regularly on 200 partitions with the same producer on one.
fn durable_scaling_row(flushes: usize, noise: bool) -> Row {
    let baseline = move |path: PathBuf| durable::send(&path, 1, flushes);
    let subject = move |path: PathBuf| if noise { baseline(path) } else { durable::send(&path, 200, flushes) };
    let units = (flushes * durable::RECORDS_PER_FLUSH) as u64;
    let prepare = move || Comparison { units, subject: in_temp_dir(subject), baseline: in_temp_dir(baseline) };
    Row { name: "durable 200 partitions vs 1", unit: Unit::Operations, rounds: (7, 3), prepare: Box::new(prepare) }
}

/// Compares a producer in a three-node cluster with one on a standalone log with `Durability::Os`.
fn replicated_row(name: &'static str, on: ProducerNode, records: usize, noise: bool) -> Row {
    let baseline = move |path: PathBuf| producer::send(&path, 1, records, /* idempotent */ true);
    let subject = move |path: PathBuf| if noise { baseline(path) } else { cluster::send(&path, on, records) };
    let units = records as u64;
    let prepare = move || Comparison { units, subject: in_temp_dir(subject), baseline: in_temp_dir(baseline) };
    Row { name, unit: Unit::Operations, rounds: (9, 5), prepare: Box::new(prepare) }
}

/// Compares committing one record at a time with raw round trips. A ratio of 0.25 means four times the latency.
fn replicated_latency_row(records: usize, noise: bool) -> Row {
    let baseline = move |path: PathBuf| cluster::raw_round_trips(&path, records);
    let subject = move |path: PathBuf| if noise { baseline(path) } else { cluster::send_and_wait(&path, records) };
    let units = records as u64;
    let prepare = move || Comparison { units, subject: in_temp_dir(subject), baseline: in_temp_dir(baseline) };
    Row { name: "replicated latency", unit: Unit::Operations, rounds: (15, 5), prepare: Box::new(prepare) }
}

/// Compares transactions of 1,000 records with non-transactional sends.
fn transactions_row(count: usize, noise: bool) -> Row {
    let plain = move |directory: PathBuf| transactions::plain(&directory, count);
    let subject = move |path: PathBuf| if noise { plain(path) } else { transactions::transactions(&path, count) };
    Row {
        name: "transactions of 1000 records",
        unit: Unit::Operations,
        rounds: (15, 5),
        prepare: Box::new(move || Comparison {
            units: count as u64,
            subject: in_temp_dir(subject),
            baseline: in_temp_dir(plain),
        }),
    }
}

/// Compares single-record transactions with single synced writes.
fn synced_transactions_row(operations: usize, noise: bool) -> Row {
    let params = SyncParams { record_bytes: 1024, threads: 1, files: 1, operations, preallocation: None };
    let baseline = move |directory: PathBuf| raw_sync::synced_appends(directory, params);
    let subject = move |path: PathBuf| if noise { baseline(path) } else { transactions::synced(&path, operations) };
    Row {
        name: transactions::SYNCED_ROW,
        unit: Unit::Operations,
        rounds: (9, 3),
        prepare: Box::new(move || Comparison {
            units: operations as u64,
            subject: in_temp_dir(subject),
            baseline: in_temp_dir(baseline),
        }),
    }
}

/// Compares appends with and without a producer id.
fn idempotent_row(name: &'static str, record_bytes: usize, batch_records: usize, bytes: usize, noise: bool) -> Row {
    let params = AppendParams { record_bytes, batch_records, batches: bytes / (record_bytes * batch_records) };
    let plain = move |directory: PathBuf| partition::append(&directory, params);
    let idempotent = move |path: PathBuf| if noise { plain(path) } else { partition::append_idempotent(&path, params) };
    Row {
        name,
        unit: Unit::Bytes,
        rounds: (21, 7),
        prepare: Box::new(move || Comparison {
            units: params.payload_bytes(),
            subject: in_temp_dir(idempotent),
            baseline: in_temp_dir(plain),
        }),
    }
}

/// Compares an idempotent producer with a non-idempotent one.
fn idempotent_producer_row(name: &'static str, partitions: u32, records: usize, noise: bool) -> Row {
    let workload = move |idempotent| move |path: PathBuf| producer::send(&path, partitions, records, idempotent);
    Row {
        name,
        unit: Unit::Operations,
        rounds: (21, 7),
        prepare: Box::new(move || Comparison {
            units: records as u64,
            subject: in_temp_dir(workload(!noise)),
            baseline: in_temp_dir(workload(/* idempotent */ false)),
        }),
    }
}

/// Compares a group consumer with a plain reader.
fn group_read_row(records: usize, noise: bool) -> Row {
    let prepare = move || {
        let directory = temp_dir();
        let log = groups::create_filled_log(directory.path(), records);
        let client = if noise { groups::ClientKind::Reader } else { groups::ClientKind::Consumer };
        let subject = groups::read(log.clone(), records, client);
        let baseline = groups::read(log, records, groups::ClientKind::Reader);
        Comparison { units: (records * 1024) as u64, subject: with_directory(directory, subject), baseline }
    };
    Row { name: "group consumer read 1 KiB", unit: Unit::Bytes, rounds: (15, 7), prepare: Box::new(prepare) }
}

/// Compares synchronous offset commits with synced writes from the same number of threads.
fn commit_row(name: &'static str, threads: usize, operations: usize, noise: bool) -> Row {
    let preallocation = (threads > 1).then_some(PREALLOCATION_BYTES);
    let params = SyncParams { record_bytes: groups::COMMIT_BYTES, threads, files: 1, operations, preallocation };
    let baseline = move |directory: PathBuf| raw_sync::synced_appends(directory, params);
    let subject = move |path: PathBuf| match threads {
        _ if noise => baseline(path),
        1 => groups::commits(&path, operations),
        threads => groups::concurrent_commits(&path, threads, operations),
    };
    let units = operations as u64;
    let prepare = move || Comparison { units, subject: in_temp_dir(subject), baseline: in_temp_dir(baseline) };
    Row { name, unit: Unit::Operations, rounds: (15, 5), prepare: Box::new(prepare) }
}

/// Compares an asynchronous commit after each poll with single synced writes.
fn commit_async_row(operations: usize, noise: bool) -> Row {
    let preallocation = None;
    let params = SyncParams { record_bytes: groups::COMMIT_BYTES, threads: 1, files: 1, operations, preallocation };
    let baseline = move |directory: PathBuf| raw_sync::synced_appends(directory, params);
    let subject = move |path: PathBuf| if noise { baseline(path) } else { groups::commits_async(&path, operations) };
    let units = operations as u64;
    let prepare = move || Comparison { units, subject: in_temp_dir(subject), baseline: in_temp_dir(baseline) };
    Row { name: "commit async, synced", unit: Unit::Operations, rounds: (9, 3), prepare: Box::new(prepare) }
}

/// Compares the same workload under two background loads.
fn contention_row(
    name: &'static str,
    batches: usize,
    foreground: Foreground,
    backgrounds: [Background; 2],
    noise: bool,
) -> Row {
    const OLD_BYTES: usize = 128 << 20;
    let [subject, baseline] = backgrounds;
    let workload =
        move |background| move |path: PathBuf| contention::workload(&path, OLD_BYTES, batches, foreground, background);
    let subject = if noise { baseline } else { subject };
    Row {
        name,
        unit: Unit::Operations,
        rounds: (15, 5),
        prepare: Box::new(move || Comparison {
            units: batches as u64,
            subject: in_temp_dir(workload(subject)),
            baseline: in_temp_dir(workload(baseline)),
        }),
    }
}

/// Compares reading a partition with a raw scan of its log file.
fn read_row(name: &'static str, params: ReadParams, noise: bool) -> Row {
    let prepare = move || {
        let directory = temp_dir();
        let log = partition::create_filled_log(directory.path(), params.record_bytes, params.log_bytes);
        let baseline = || match params.read_mode {
            ReadMode::Buffered => raw::scan_buffered(&log, read_bytes(ReadMode::Buffered)),
            _ => raw::scan_mapped(&log),
        };
        let subject = match params.access {
            _ if noise => baseline(),
            RecordAccess::AllBytes => partition::read(&log, params.read_mode),
            RecordAccess::SlicesOnly => partition::iterate(&log, params.read_mode),
        };
        Comparison { units: file_size(&log), subject, baseline: with_directory(directory, baseline()) }
    };
    Row { name, unit: Unit::Bytes, rounds: (15, 7), prepare: Box::new(prepare) }
}

/// Compares crash recovery with checksumming the log file after the recovery point.
fn open_row(name: &'static str, tail_bytes: usize, noise: bool) -> Row {
    let prepare = move || {
        let directory = temp_dir();
        let crashed = partition::CrashedPartition::new(directory.path(), tail_bytes);
        let tail = crashed.tail_log();
        let subject = if noise { raw::checksum_file(&tail) } else { crashed.into_workload() };
        Comparison { units: file_size(&tail), subject, baseline: with_directory(directory, raw::checksum_file(&tail)) }
    };
    Row { name, unit: Unit::Bytes, rounds: (15, 5), prepare: Box::new(prepare) }
}

/// Compares verifying a closed partition with checksumming its log file.
fn verify_row(log_bytes: usize, noise: bool) -> Row {
    let prepare = move || {
        let directory = temp_dir();
        let log = partition::create_filled_log(directory.path(), 1024, log_bytes);
        let subject = if noise { raw::checksum_file(&log) } else { partition::verify(&log) };
        Comparison { units: file_size(&log), subject, baseline: with_directory(directory, raw::checksum_file(&log)) }
    };
    Row { name: "verify", unit: Unit::Bytes, rounds: (15, 7), prepare: Box::new(prepare) }
}
