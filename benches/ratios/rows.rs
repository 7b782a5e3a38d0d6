//! Defines the benchmarks, each of which is a row in the output table: their names, sizes, workloads and baselines.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use support::raw::crc;
use taffrail::Durability;
use taffrail::storage::ReadMode;
use taffrail::types::ProducerId;

use crate::cluster::{self, ProducerNode, Writer};
use crate::contention::{self, Background, Foreground};
use crate::data::{AppendParams, SyncParams, touch};
use crate::measure::Work::{self, Bytes, Operations};
use crate::measure::{Row, Workload};
use crate::{
    Arguments, appender, compaction, durable, groups, partition, producer, raw, raw_sync, tasks, transactions,
};

/// The space that a synced partition preallocates ahead of its data.
const PREALLOCATION_BYTES: u64 = 512 << 10;

/// Returns all rows in output order.
pub(crate) fn all(arguments: &Arguments) -> Vec<Row> {
    let bytes = arguments.full_or_quick(256 << 20, 64 << 20);
    let records = bytes / 1024;
    let sync_operations = arguments.full_or_quick(4096, 512);
    let sync = |name, threads, files, operations| {
        let preallocation = (threads > 1 && !arguments.filled).then_some(PREALLOCATION_BYTES);
        sync_row(name, SyncParams { record_bytes: 1024, threads, files, operations, preallocation })
    };
    let batches = arguments.full_or_quick(2000, 500);
    let flushes = arguments.full_or_quick(300, 70);
    let round_trips = arguments.full_or_quick(4000, 2000);
    let appends = arguments.full_or_quick(240_000, 60_000);
    let one_by_one: [Writer; 2] = [appender::append_and_wait, producer::send_and_wait];
    let pipelined: [Writer; 2] = [appender::append_pipelined, appender::send_pipelined];
    vec![
        append_row("append 1 KiB batch 100", AppendParams::new(1024, 100, bytes)),
        append_row("append 1 KiB batch 1", AppendParams::new(1024, 1, bytes)),
        append_row("append 100 B batch 100", AppendParams::new(100, 100, bytes)),
        append_row("append 100 B batch 1", AppendParams::new(100, 1, bytes / 8)),
        sync("sync 1 thread", 1, 1, sync_operations),
        sync("sync 8 threads 1 partition", 8, 1, sync_operations * 2),
        sync("sync 32 threads 1 partition", 32, 1, sync_operations * 8),
        sync("sync 8 threads 8 partitions", 8, 8, sync_operations * 2),
        sync("sync 32 threads 8 partitions", 32, 8, sync_operations * 4),
        read_row("read 1 KiB", 1024, bytes, ReadMode::Mapped, partition::read),
        read_row("read 1 KiB buffered", 1024, bytes, ReadMode::Buffered, partition::read),
        read_row("iterate 1 KiB", 1024, bytes, ReadMode::Mapped, partition::iterate),
        read_row("iterate 100 B", 100, bytes, ReadMode::Mapped, partition::iterate),
        open_row(bytes),
        verify_row(bytes),
        producer_row("producer 1 KiB batch 1", 1, records),
        producer_row("producer 1 KiB 200 partitions", 200, 4 * records),
        tasks_row(arguments.full_or_quick(40, 10)),
        durable_row("durable 200 partitions", 200, flushes),
        durable_row("durable 1000 partitions", 1000, flushes),
        durable_scaling_row(flushes),
        transactions_row(arguments.full_or_quick(200, 50)),
        synced_transactions_row(arguments.full_or_quick(512, 128)),
        idempotent_row("append idempotent vs plain 1 KiB batch 100", AppendParams::new(1024, 100, bytes)),
        idempotent_row("append idempotent vs plain 100 B batch 1", AppendParams::new(100, 1, bytes / 8)),
        idempotent_producer_row("producer idempotent vs plain", 1, records),
        idempotent_producer_row("producer idempotent vs plain 200 partitions", 200, 4 * records),
        compaction_row(records),
        group_read_row(records),
        commit_row("commit 1 member, synced", 1, sync_operations),
        commit_row("commit 32 threads, synced", 32, sync_operations * 8),
        commit_with_callback_row(sync_operations * 4),
        contention_row("append during scan", batches, Foreground::Append, [Background::Scan, Background::RawScan]),
        contention_row("tail during scan", batches, Foreground::Tail, [Background::Scan, Background::RawScan]),
        contention_row(
            "append with held batch",
            batches,
            Foreground::Append,
            [Background::HeldBatch, Background::Idle],
        ),
        replicated_row("replicated 1 KiB", ProducerNode::Leader, records),
        replicated_row("replicated 1 KiB remote", ProducerNode::Follower, records),
        replicated_latency_row(round_trips),
        appender_row("appender latency", ProducerNode::Standalone, one_by_one, appends),
        appender_row("appender latency replicated", ProducerNode::Leader, one_by_one, round_trips),
        appender_row("appender latency remote", ProducerNode::Follower, one_by_one, round_trips),
        appender_row("appender pipelined", ProducerNode::Standalone, pipelined, appends),
        appender_row("appender pipelined replicated", ProducerNode::Leader, pipelined, appends),
        appender_row("appender pipelined remote", ProducerNode::Follower, pipelined, appends),
    ]
}

/// Compares conditional appends with plain sends. In a latency row, a ratio of 0.83 means 1.2 times the latency.
fn appender_row(name: &'static str, on: ProducerNode, writers: [Writer; 2], records: usize) -> Row {
    let [conditional, plain] = writers.map(|write| move || on.run(write, records));
    Row::new(name, (9, 5), Operations(records), conditional, plain)
}

fn tasks_row(rounds: usize) -> Row {
    let work = Operations(tasks::TASKS * rounds);
    Row::prepared(tasks::ROW, (11, 5), move |_| Ok((work, tasks::subject(rounds)?, tasks::baseline(rounds)?)))
}

fn compaction_row(records: usize) -> Row {
    Row::prepared(compaction::NAME, (11, 5), move |directory| {
        let (bytes, subject) = compaction::subject(directory, records)?;
        Ok((Bytes(bytes), subject, compaction::baseline(directory, bytes)?))
    })
}

fn append_row(name: &'static str, params: AppendParams) -> Row {
    let subject = move || partition::append(params, None);
    Row::new(name, (21, 7), Bytes(params.payload_bytes()), subject, move || raw::append(params))
}

fn sync_row(name: &'static str, params: SyncParams) -> Row {
    let subject = move || partition::synced_appends(params);
    Row::new(name, (15, 5), Operations(params.operations), subject, move || raw_sync::synced_appends(params))
}

fn producer_row(name: &'static str, partitions: u32, records: usize) -> Row {
    let subject = move || producer::send(partitions, records, /* idempotent */ true);
    let baseline = move || match partitions {
        1 => raw::append(AppendParams { record_bytes: 1024, batch_records: 1, batches: records }),
        files => producer::baseline(files as usize, records),
    };
    Row::new(name, (15, 5), Operations(records), subject, baseline)
}

/// Compares a producer that flushes regularly with raw writes to as many files and one synced journal.
fn durable_row(name: &'static str, partitions: u32, flushes: usize) -> Row {
    let subject = move || durable::send(partitions, flushes);
    let baseline = move || durable::baseline(partitions as usize, flushes);
    Row::new(name, (7, 3), Operations(flushes * durable::RECORDS_PER_FLUSH), subject, baseline)
}

/// Compares a producer that flushes regularly on 200 partitions with the same producer on one.
fn durable_scaling_row(flushes: usize) -> Row {
    let [many, one] = [200, 1].map(|partitions| move || durable::send(partitions, flushes));
    Row::new("durable 200 partitions vs 1", (7, 3), Operations(flushes * durable::RECORDS_PER_FLUSH), many, one)
}

/// Compares a producer in a three-node cluster with one on a standalone log with `Durability::Os`.
fn replicated_row(name: &'static str, on: ProducerNode, records: usize) -> Row {
    let baseline = move || producer::send(1, records, /* idempotent */ true);
    Row::new(name, (9, 5), Operations(records), move || on.run(cluster::send, records), baseline)
}

/// Compares committing one record at a time with raw round trips. A ratio of 0.25 means four times the latency.
fn replicated_latency_row(records: usize) -> Row {
    let subject = move || ProducerNode::Leader.run(producer::send_and_wait, records);
    Row::new("replicated latency", (15, 5), Operations(records), subject, move || cluster::raw_round_trips(records))
}

/// Compares transactions of 1,000 records with non-transactional sends.
fn transactions_row(count: usize) -> Row {
    let subject = move || transactions::commits(Durability::Os, count, 1000);
    let baseline = move || transactions::plain(count, 1000);
    Row::new("transactions of 1000 records", (15, 5), Operations(count), subject, baseline)
}

/// Compares single-record transactions with single synced writes.
fn synced_transactions_row(count: usize) -> Row {
    let subject = move || transactions::commits(Durability::Sync, count, 1);
    Row::new(transactions::SYNCED_ROW, (9, 3), Operations(count), subject, synced_writes(1024, 1, count))
}

/// Compares appends with and without a producer id.
fn idempotent_row(name: &'static str, params: AppendParams) -> Row {
    let [idempotent, plain] = [Some(ProducerId(1000)), None].map(|id| move || partition::append(params, id));
    Row::new(name, (21, 7), Bytes(params.payload_bytes()), idempotent, plain)
}

/// Compares an idempotent producer with a non-idempotent one.
fn idempotent_producer_row(name: &'static str, partitions: u32, records: usize) -> Row {
    let [subject, baseline] = [true, false].map(|idempotent| move || producer::send(partitions, records, idempotent));
    Row::new(name, (21, 7), Operations(records), subject, baseline)
}

/// Compares a group consumer with a plain reader.
fn group_read_row(records: usize) -> Row {
    Row::prepared("group consumer read 1 KiB", (15, 7), move |directory| {
        let log = groups::create_filled_log(directory, records)?;
        Ok((Bytes(records * 1024), groups::consume(log.clone(), records), groups::read(log, records)))
    })
}

/// Compares synchronous offset commits with synced writes from the same number of threads.
fn commit_row(name: &'static str, threads: usize, operations: usize) -> Row {
    let subject = move || match threads {
        1 => groups::commits(operations),
        threads => groups::concurrent_commits(threads, operations),
    };
    Row::new(name, (15, 5), Operations(operations), subject, synced_writes(groups::COMMIT_BYTES, threads, operations))
}

/// Compares an asynchronous commit after each poll with single synced writes.
fn commit_with_callback_row(count: usize) -> Row {
    let baseline = synced_writes(groups::COMMIT_BYTES, 1, count);
    Row::new("commit async, synced", (9, 3), Operations(count), move || groups::commits_async(count), baseline)
}

fn synced_writes(record_bytes: usize, threads: usize, operations: usize) -> impl Fn() -> Result<Duration> {
    let preallocation = (threads > 1).then_some(PREALLOCATION_BYTES);
    move || raw_sync::synced_appends(SyncParams { record_bytes, threads, files: 1, operations, preallocation })
}

/// Compares the same workload under two background loads.
fn contention_row(name: &'static str, batches: usize, foreground: Foreground, backgrounds: [Background; 2]) -> Row {
    Row::prepared(name, (15, 5), move |directory| {
        let subject = contention::workload(&directory.join("subject-0"), batches, foreground, backgrounds[0])?;
        let baseline = contention::workload(&directory.join("baseline-0"), batches, foreground, backgrounds[1])?;
        Ok((Operations(batches), subject, baseline))
    })
}

type Scan = fn(&Path, ReadMode) -> Result<Workload>;

/// Compares reading a partition with a raw scan of its log file.
fn read_row(name: &'static str, record_bytes: usize, log_bytes: usize, read_mode: ReadMode, scan: Scan) -> Row {
    Row::prepared(name, (15, 7), move |directory| {
        let directory = directory.join("read-0");
        let log = partition::create_filled_log(&directory, record_bytes, log_bytes)?;
        let baseline = match read_mode {
            ReadMode::Buffered => raw::read_blocks(&log, touch),
            _ => raw::scan_mapped(&log)?,
        };
        Ok((file_size(&log)?, scan(&directory, read_mode)?, baseline))
    })
}

/// Compares crash recovery with checksumming the log file after the recovery point.
fn open_row(tail_bytes: usize) -> Row {
    Row::prepared("open after crash", (15, 5), move |directory| {
        let (tail, subject) = partition::recover(directory, tail_bytes)?;
        Ok((file_size(&tail)?, subject, raw::read_blocks(&tail, crc)))
    })
}

/// Compares verifying a closed partition with checksumming its log file.
fn verify_row(log_bytes: usize) -> Row {
    Row::prepared("verify", (15, 7), move |directory| {
        let directory = directory.join("read-0");
        let log = partition::create_filled_log(&directory, 1024, log_bytes)?;
        Ok((file_size(&log)?, Box::new(move || partition::verify(&directory)), raw::read_blocks(&log, crc)))
    })
}

fn file_size(path: &Path) -> Result<Work> {
    Ok(Bytes(path.metadata()?.len().try_into()?))
}
