//! `taffrail configure`: changes the settings of a topic, and applies its retention.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use bytesize::ByteSize;
use serde_json::json;
use taffrail::clock::{Clock as _, SystemClock};
use taffrail::partition::{DeletedSegment, PartitionStatus, ReadOnlyPartition};
use taffrail::tools::ReadOnlyLog;
use taffrail::{Offset, Timestamp, TopicConfig};

use crate::Result;
use crate::arguments::settings::{self, Settings};
use crate::deletion::{self, Deletions};
use crate::directory::{self, PausedLog};
use crate::output::{Output, note_dry_run, plural};
use crate::store::Store;

/// Change the retention or other settings of a topic
///
/// Other settings keep their values. With --write, the topic's retention is applied at once, and deletes whole segments.
///
/// An age counts from the append, and the time since the log was closed does not count yet. The dry run can therefore
/// list more records than --write deletes. To free space now, use delete-records.
#[derive(Debug, clap::Args)]
pub(crate) struct Arguments {
    /// The log's directory
    dir: PathBuf,
    /// The topic to change
    topic: String,
    #[command(flatten)]
    settings: Settings,
    /// Apply the change
    #[arg(long)]
    write: bool,
    #[command(flatten)]
    store: Store,
}

pub(crate) fn run(arguments: &Arguments, out: Output) -> Result<ExitCode> {
    let Arguments { dir, topic, write, .. } = arguments;
    let log = directory::preview_partitions(dir, &arguments.store, *write)?;
    let stored = log.topic(topic)?;
    let old = stored.config.clone();
    if arguments.settings.is_empty() {
        return Err("specify --retention, --retention-size or --set; `taffrail topics` shows the settings".into());
    }
    let new = arguments.settings.apply(old.clone())?;
    if new.get_partitions() != old.get_partitions() || new.get_replication_factor() != old.get_replication_factor() {
        return Err(
            "this command cannot change the partition count or the replication factor; on a running server, use \
                    `kafka-topics.sh --alter` or `taffrail cluster replication-factor`; a compacted topic cannot \
                    grow, and must be copied to a new one"
                .into(),
        );
    }
    let (deletions, estimated_bytes) = estimate_retention(&log, dir, topic, &new)?;
    deletion::warn_about_unread_records(&log, &deletions);
    let (freed_bytes, summary) = if *write {
        let deleted = apply(arguments, &new)?;
        let bytes: u64 = deleted.iter().map(|segment| segment.bytes).sum();
        (bytes, format!("deleted {} ({})", plural(deleted.len(), "segment"), ByteSize(bytes)))
    } else {
        let records: u64 = deletions.values().map(|offsets| offsets.end.0 - offsets.start.0).sum();
        let size = deletion::format_local_size(&stored, estimated_bytes);
        (estimated_bytes, format!("would delete about {} ({size})", plural(records, "record")))
    };
    print_changes(&old, &new, out)?;
    if old.get_remote_storage() && !new.get_remote_storage() {
        deletion::print_remote_deletion(&log, &stored, *write, out)?;
    }
    out.json(&json!({
        "topic": topic,
        "old_settings": settings::to_json(&old),
        "new_settings": settings::to_json(&new),
        "freed_bytes": freed_bytes,
    }))?;
    out.text(format_args!("retention {summary}"))?;
    if new.get_cleanup_policy().compacts() && !old.get_cleanup_policy().compacts() {
        out.text("compaction also deletes each record whose key occurs again later; it keeps records without a key")?;
    }
    if !*write {
        note_dry_run();
    }
    Ok(ExitCode::SUCCESS)
}

/// Stores the topic's new `config`, and applies its retention.
fn apply(arguments: &Arguments, config: &TopicConfig) -> Result<Vec<DeletedSegment>> {
    let Arguments { dir, topic, store, .. } = arguments;
    let paused = PausedLog::open(dir, store)?;
    paused.log.set_topic_config(topic, config.clone())?;
    // Segments leave the disk only once the log has checked the store. Retention applies even if that fails.
    let store_check = paused.upload();
    let mut deleted = Vec::new();
    for index in 0..config.get_partitions() {
        let report = paused.log.partition((topic, index))?.maintain()?;
        deleted.extend(report.deleted_segments);
    }
    if let Err(error) = store_check {
        paused.log.close()?;
        return Err(error);
    }
    paused.close()?;
    Ok(deleted)
}

/// Returns the offsets and the bytes that the retention of `config` would delete now. The estimate ignores
/// `Retention::hold_for_groups`, which can keep records that a group has not read.
fn estimate_retention(log: &ReadOnlyLog, dir: &Path, topic: &str, config: &TopicConfig) -> Result<(Deletions, u64)> {
    let mut deletions = Deletions::new();
    let mut freed_bytes = 0;
    if !config.get_cleanup_policy().deletes() {
        return Ok((deletions, freed_bytes));
    }
    let effective = config.partition_config();
    let retention = effective.get_retention();
    for index in 0..config.get_partitions() {
        let mut partition = log.partition((topic, index))?;
        let status = partition.status()?;
        let first_unexpired = match retention.get_age() {
            Some(age) => first_unexpired_offset(&mut partition, &status, age),
            None => Offset::ZERO,
        };
        let mut remaining_bytes = status.size_bytes;
        let segments = partition.segments()?;
        let local_start = segments.first().map_or(status.log_start_offset, |first| first.base_offset);
        let mut new_start = status.log_start_offset;
        let has_remote_only_records = status.log_start_offset < local_start;
        if has_remote_only_records {
            let first_kept = first_remote_offset_kept(&mut partition, &status, config).unwrap_or(local_start);
            new_start = first_kept.max(first_unexpired).clamp(status.log_start_offset, local_start);
        }
        for segment in segments {
            remaining_bytes = remaining_bytes.saturating_sub(segment.bytes);
            let file = dir.join(partition.name().to_string()).join(format!("{:020}.log", segment.base_offset.0));
            let is_expired = segment.end_offset <= first_unexpired
                || retention.get_age().is_some_and(|age| is_unchanged_for(&file, age));
            let is_beyond_size_limit = retention.get_bytes().is_some_and(|limit| remaining_bytes >= limit);
            if !is_expired && !is_beyond_size_limit {
                break;
            }
            new_start = new_start.max(segment.end_offset);
            freed_bytes += segment.bytes;
        }
        deletions.insert(partition.name().clone(), status.log_start_offset..new_start);
    }
    Ok((deletions, freed_bytes))
}

/// Estimates where the size limit of `config` would make a tiered partition start, as if all records had one size.
/// Returns `None` if it could delete all remote records.
fn first_remote_offset_kept(
    partition: &mut ReadOnlyPartition,
    status: &PartitionStatus,
    config: &TopicConfig,
) -> Option<Offset> {
    if !config.get_remote_storage() {
        return None;
    }
    let Some(limit) = config.partition_config().get_retention().get_bytes() else { return Some(Offset::ZERO) };
    // An unreachable store must not prevent the change.
    let tier = partition.tier_status().ok()??;
    let uploaded_records = tier.tiered_offset.0.saturating_sub(status.log_start_offset.0);
    let record_bytes = tier.size_bytes?.checked_div(uploaded_records)?;
    Some(Offset(status.log_end_offset.0.saturating_sub(limit / record_bytes.max(1))))
}

/// Returns whether `file` was last written at least `age` ago. Its records are then that old, whatever their timestamps.
fn is_unchanged_for(file: &Path, age: Duration) -> bool {
    let modified = file.metadata().and_then(|metadata| metadata.modified());
    modified.is_ok_and(|time| time.elapsed().is_ok_and(|elapsed| elapsed >= age))
}

/// Returns the offset of the first record whose timestamp is not older than `age`.
fn first_unexpired_offset(partition: &mut ReadOnlyPartition, status: &PartitionStatus, age: Duration) -> Offset {
    let age_millis = i64::try_from(age.as_millis()).unwrap_or(i64::MAX);
    let cutoff = Timestamp(SystemClock.wall().0.saturating_sub(age_millis));
    match partition.offset_for_timestamp(cutoff) {
        Ok(Some(offset)) => offset,
        // If the search finds nothing, all committed records have expired. Assume the same if corruption stops the
        // search, so that the estimate errs toward more deletion.
        Ok(None) | Err(_) => status.high_watermark,
    }
}

fn print_changes(old: &TopicConfig, new: &TopicConfig, out: Output) -> Result<()> {
    let old: BTreeMap<&str, String> = old.settings().into_iter().collect();
    let new: BTreeMap<&str, String> = new.settings().into_iter().collect();
    let names: BTreeSet<&str> = old.keys().chain(new.keys()).copied().collect();
    for name in names {
        if old.get(name) == new.get(name) {
            continue;
        }
        let old_value = old.get(name).map_or("default", String::as_str);
        let new_value = new.get(name).map_or("default", String::as_str);
        out.text(format_args!("{name}: {old_value} -> {new_value}"))?;
    }
    if old == new {
        out.text("the topic already has these settings")?;
    }
    Ok(())
}
