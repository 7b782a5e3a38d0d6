//! Human-readable output: a table of batches for each segment, followed by its index entries.

use std::io::{self, Write};

use taffrail::record::{Batch, BatchHeader, ControlRecord};
use taffrail::types::LeaderEpoch;

use super::directory::{PartitionFiles, ProducerEntry, Tier};
use super::{Event, Summary};
use crate::output::{Output, format_time, plural};

/// Prints the totals and all problems.
pub(super) fn print_summary(summary: &Summary, out: Output) -> io::Result<()> {
    let segments = plural(summary.segments, "segment");
    let batches = plural(summary.batches, "batch");
    let records = plural(summary.records, "record");
    let offsets = match &summary.offsets {
        Some(range) => format!("first offset {}, next offset {}", range.start, range.end),
        None => "no offsets".to_owned(),
    };
    out.text(format_args!("\n{segments}, {batches}, {records}, {offsets}"))?;
    for problem in &summary.problems {
        out.text_or_note(format_args!("problem: {problem}"))?;
    }
    match summary.problems.len() {
        0 => out.text("no problems found"),
        count => out.text(format_args!("problems found: {count}")),
    }
}

pub(super) fn write_event(out: &mut impl Write, event: &Event<'_>) -> io::Result<()> {
    match event {
        Event::Directory(files) => write_directory(out, files),
        Event::Segment(segment) => {
            writeln!(out, "\n{}  base offset {}, {} bytes", segment.name, segment.base, segment.len)?;
            writeln!(
                out,
                "  {:>10} {:>9}  {:<21} {:>5} {:<7} {:>7}  max timestamp",
                "position", "size", "offsets", "epoch", "codec", "records"
            )
        }
        Event::Batch { position, batch, .. } => {
            let notes = describe_attributes(batch);
            write_batch_row(out, *position, batch.header(), &notes)
        }
        Event::Undecodable { position, header, reason } => write_batch_row(out, *position, header, reason),
        Event::Corrupt { bytes, reason } => {
            writeln!(out, "  {:>10} {:>9}  CORRUPT: {reason}", bytes.start, bytes.end - bytes.start)
        }
        Event::Legacy { bytes } => {
            writeln!(out, "  {:>10} {:>9}  {}", bytes.start, bytes.end - bytes.start, super::LEGACY_FORMAT)
        }
        Event::Zeros { bytes } => {
            let label = "zeros, usually preallocated space";
            writeln!(out, "  {:>10} {:>9}  {label}", bytes.start, bytes.end - bytes.start)
        }
        Event::Indexes { offsets, times, aborted } => {
            for entry in offsets {
                writeln!(out, "  index      offset {} at byte {}", entry.offset, entry.position)?;
            }
            for entry in times {
                writeln!(out, "  timeindex  timestamp {} up to offset {}", format_time(entry.timestamp), entry.offset)?;
            }
            for entry in aborted {
                let id = entry.producer_id.0;
                let first = entry.first_offset;
                let last = entry.last_offset;
                let stable = entry.last_stable_offset;
                writeln!(out, "  txnindex   producer {id} aborted {first} to {last}, last stable offset {stable}")?;
            }
            Ok(())
        }
    }
}

fn write_directory(out: &mut impl Write, files: &PartitionFiles) -> io::Result<()> {
    writeln!(out, "{}", files.path.display())?;
    let closed = if files.is_clean { "closed cleanly" } else { "open, or not closed cleanly" };
    writeln!(out, "topic {}, partition {}, {closed}", files.name.topic, files.name.partition)?;
    if let Some(id) = &files.topic_id {
        writeln!(out, "topic id {id}")?;
    }
    if let Some(Tier { id, log_start, tiered_offset }) = &files.tier {
        writeln!(out, "tier {id}, log start {log_start}, tiered offset {tiered_offset}; only the local log follows")?;
    }
    for checkpoint in &files.checkpoints {
        let source = if checkpoint.in_partition_dir { "" } else { " (from the parent directory)" };
        writeln!(out, "{} {}{source}", checkpoint.label, checkpoint.offset)?;
    }
    for (epoch, start) in &files.epochs {
        writeln!(out, "leader epoch {epoch} from offset {start}")?;
    }
    for snapshot in &files.snapshots {
        writeln!(out, "{}  {} producers", snapshot.name, snapshot.producers.len())?;
        for producer in &snapshot.producers {
            let ProducerEntry { id, epoch, last_sequence, last_offset, txn_first_offset } = producer;
            write!(out, "  producer {id} epoch {epoch}, last sequence {last_sequence} at offset {last_offset}")?;
            if let Some(first) = txn_first_offset {
                write!(out, ", open transaction from offset {first}")?;
            }
            writeln!(out)?;
        }
    }
    for name in &files.unknown_files {
        writeln!(out, "{name}: leftover or unrecognized file")?;
    }
    Ok(())
}

fn write_batch_row(out: &mut impl Write, position: u64, header: &BatchHeader, notes: &str) -> io::Result<()> {
    let offsets = format!("{} to {}", header.base_offset(), header.last_offset());
    let size = header.size();
    let codec = header.compression().name();
    let records = header.record_count();
    let epoch = match header.leader_epoch() {
        Some(LeaderEpoch(epoch)) => epoch.to_string(),
        None => "-".to_owned(),
    };
    let timestamp = match header.max_timestamp() {
        Some(timestamp) => format_time(timestamp),
        None => "-".to_owned(),
    };
    let text = format!(
        "  {position:>10} {size:>9}  {offsets:<21} {epoch:>5} {codec:<7} {records:>7}  {timestamp:<24}  {notes}"
    );
    writeln!(out, "{}", text.trim_end())
}

/// Describes a batch's producer, transaction and timestamp attributes.
fn describe_attributes(batch: &Batch<'_>) -> String {
    let header = batch.header();
    let mut notes = Vec::new();
    if let Some(id) = header.producer_id() {
        match header.base_sequence() {
            Some(sequence) => notes.push(format!("producer {} sequence {}", id.0, sequence.0)),
            None => notes.push(format!("producer {}", id.0)),
        }
    }
    match batch.control() {
        Some(ControlRecord::Abort { coordinator_epoch, .. }) => {
            notes.push(format!("ABORT, coordinator epoch {coordinator_epoch}"));
        }
        Some(ControlRecord::Commit { coordinator_epoch, .. }) => {
            notes.push(format!("COMMIT, coordinator epoch {coordinator_epoch}"));
        }
        Some(other) => notes.push(format!("{other:?}")),
        None if header.is_control() => notes.push("control".to_owned()),
        None if header.is_transactional() => notes.push("transactional".to_owned()),
        None => {}
    }
    if header.timestamp_type() == taffrail::config::TimestampType::LogAppendTime {
        notes.push("append time".to_owned());
    }
    if let Some(horizon) = header.delete_horizon() {
        notes.push(format!("delete horizon {}", format_time(horizon)));
    }
    notes.join(", ")
}
