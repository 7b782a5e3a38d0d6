//! `taffrail configure`: changes the settings of a topic, and applies its retention.

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;
use std::time::Duration;

use bytesize::ByteSize;
use serde_json::json;
use taffrail::clock::{Clock as _, SystemClock};
use taffrail::{Offset, Timestamp, TopicConfig, TopicPartition};

use crate::Result;
use crate::arguments::settings::{self, Settings};
use crate::backend::{Access, Backend, Location, Status, Tier, Topic};
use crate::deletion::{self, Deletions};
use crate::output::{Output, note_dry_run, plural, time_since};

/// Change the retention or other settings of a topic
///
/// Other settings keep their values. With --write, the topic's retention deletes whole segments: at once in a
/// directory, and in the background on a server.
///
/// An age counts from the append, and the time since the log was closed does not count yet. The dry run can therefore
/// list more records than --write deletes. To free space now, use delete-records.
#[derive(Debug, clap::Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    location: Location,
    /// The topic to change
    topic: String,
    #[command(flatten)]
    settings: Settings,
    /// Apply the change
    #[arg(long)]
    write: bool,
}

pub(crate) fn run(arguments: &Arguments, out: Output) -> Result<ExitCode> {
    let Arguments { location, topic, settings, write } = arguments;
    let log = &mut *location.open(Access::Plan { write: *write })?;
    let stored = log.topic(topic)?;
    let old = stored
        .config
        .clone()
        .ok_or_else(|| format!("the user lacks the permission DescribeConfigs on topic {topic:?}"))?;
    if settings.is_empty() {
        return Err("specify --retention, --retention-size or --set; `taffrail topics` shows the settings".into());
    }
    let new = settings.apply(old.clone())?;
    if new.get_partitions() != old.get_partitions() || new.get_replication_factor() != old.get_replication_factor() {
        return Err(
            "this command cannot change the partition count or the replication factor; on a running server, use \
                    `kafka-topics.sh --alter` or `taffrail cluster replication-factor`; a compacted topic cannot \
                    grow, and must be copied to a new one"
                .into(),
        );
    }
    log.check_settings(topic, settings)?;
    let Estimate { deletions, waiting_records, bytes: estimated_bytes } = estimate_retention(log, &stored, &new)?;
    deletion::warn_about_unread_records(log, &deletions);
    let records = deletions.values().map(|offsets| offsets.end.0 - offsets.start.0).sum::<u64>() - waiting_records;
    let estimate =
        format!("about {} ({})", plural(records, "record"), deletion::format_local_size(&stored, estimated_bytes));
    let (freed_bytes, summary) = if !*write {
        (estimated_bytes, format!("would delete {estimate}"))
    } else if let Some(deleted) = log.configure(topic, settings)? {
        let bytes: u64 = deleted.iter().map(|segment| segment.bytes).sum();
        (bytes, format!("deleted {} ({})", plural(deleted.len(), "segment"), ByteSize(bytes)))
    } else {
        (estimated_bytes, format!("deletes {estimate} in the background"))
    };
    print_changes(&old, &new, out)?;
    if old.get_remote_storage() && !new.get_remote_storage() {
        let owns_records = log.owns_remote_records(topic)?;
        deletion::print_remote_deletion(log, &stored, owns_records, *write, out)?;
    }
    out.json(&json!({
        "topic": topic,
        "old_settings": settings::to_json(&old),
        "new_settings": settings::to_json(&new),
        "freed_bytes": freed_bytes,
    }))?;
    out.text(format_args!("retention {summary}"))?;
    if waiting_records > 0 {
        let records = plural(waiting_records, "older record");
        out.text(format_args!("it also deletes {records} once the rest of their segment has expired"))?;
    }
    if new.get_cleanup_policy().compacts() && !old.get_cleanup_policy().compacts() {
        out.text("compaction also deletes each record whose key occurs again later; it keeps records without a key")?;
    }
    if !*write {
        note_dry_run();
    }
    Ok(ExitCode::SUCCESS)
}

/// What a retention would delete.
#[derive(Default)]
struct Estimate {
    /// The offsets that are beyond the limit on age or size.
    deletions: Deletions,
    /// How many of those records stay for now, because they share a segment with newer records.
    waiting_records: u64,
    /// The size of the local segments that can be deleted now.
    bytes: u64,
}

/// Estimates what the retention of `config` would delete. This ignores `Retention::hold_for_groups`, which can keep
/// records that a group has not read.
fn estimate_retention(log: &mut dyn Backend, topic: &Topic, config: &TopicConfig) -> Result<Estimate> {
    let mut estimate = Estimate::default();
    if !config.get_cleanup_policy().deletes() {
        return Ok(estimate);
    }
    // An unreachable store must not prevent the change.
    let details = if topic.is_tiered() { log.details(topic).unwrap_or_default() } else { Vec::new() };
    for index in 0..config.get_partitions() {
        let tier = details.get(index as usize).and_then(|details| details.as_ref().ok()?.tier);
        estimate.add_partition(log, TopicPartition::from((&topic.name, index)), tier, config)?;
    }
    Ok(estimate)
}

impl Estimate {
    /// Adds what the retention of `config` would delete from one partition.
    ///
    /// Suppose that the segments are 0..100 and 100..200, and that the records below 150 have expired. The partition
    /// then starts at 100. Its deletions are 0..150, of which 50 records wait for the rest of their segment to expire.
    fn add_partition(
        &mut self,
        log: &mut dyn Backend,
        partition: TopicPartition,
        tier: Option<Tier>,
        config: &TopicConfig,
    ) -> Result<()> {
        let effective = config.partition_config();
        let retention = effective.get_retention();
        let status = log.status(&partition)?;
        let old_start = status.log_start_offset;
        let first_unexpired = match retention.get_age() {
            Some(age) => first_unexpired_offset(log, &partition, &status, age),
            None => Offset::ZERO,
        };
        let segments = log.segments(&partition)?;
        let local_start = segments.first().map_or(old_start, |first| first.base_offset);

        // The records below `local_start` are only in the object store, so there are no segments to inspect.
        let mut new_start = old_start;
        if old_start < local_start {
            let first_kept = first_remote_offset_kept(tier, &status, config, local_start);
            new_start = first_kept.max(first_unexpired).clamp(old_start, local_start);
        }

        let mut remaining_bytes = status.size_bytes;
        for segment in segments {
            remaining_bytes = remaining_bytes.saturating_sub(segment.bytes);
            // Records are at least as old as the last write to their segment, whatever their timestamps.
            let is_unchanged_for = |age| segment.modified.is_some_and(|time| time_since(time) >= age);
            let is_expired = segment.end_offset <= first_unexpired || retention.get_age().is_some_and(is_unchanged_for);
            // As in Kafka, a segment is deleted only if the partition still has at least the limit without it.
            let is_beyond_size_limit = retention.get_bytes().is_some_and(|limit| remaining_bytes >= limit);
            if !is_expired && !is_beyond_size_limit {
                break;
            }
            new_start = new_start.max(segment.end_offset);
            self.bytes += segment.bytes;
        }

        let deletion_end = new_start.max(first_unexpired);
        self.waiting_records += deletion_end.0 - new_start.0;
        self.deletions.insert(partition, old_start..deletion_end);
        Ok(())
    }
}

/// Estimates where the size limit of `config` would make a tiered partition start, as if all records had one size. With
/// a limit of 1000 bytes, records of 10 bytes and a log end offset of 500, the partition would start at 400.
///
/// `local_start` is the offset of the first local segment.
fn first_remote_offset_kept(tier: Option<Tier>, status: &Status, config: &TopicConfig, local_start: Offset) -> Offset {
    // Disabling remote storage deletes all records that are only in the store.
    if !config.get_remote_storage() {
        return local_start;
    }
    let Some(limit) = config.partition_config().get_retention().get_bytes() else { return status.log_start_offset };
    // If the size of those records is unknown, assume that the limit deletes them all.
    let Some(record_bytes) = tier.and_then(|tier| average_record_bytes(tier, status)) else { return local_start };
    let kept_records = limit / record_bytes.max(1);
    Offset(status.log_end_offset.0.saturating_sub(kept_records))
}

/// Returns the average size of the uploaded records, or `None` if there are none or their size is unknown.
fn average_record_bytes(tier: Tier, status: &Status) -> Option<u64> {
    let uploaded_records = tier.tiered_offset.0.saturating_sub(status.log_start_offset.0);
    tier.size_bytes?.checked_div(uploaded_records)
}

/// Returns the offset of the first record whose timestamp is not older than `age`.
fn first_unexpired_offset(log: &mut dyn Backend, partition: &TopicPartition, status: &Status, age: Duration) -> Offset {
    let age_millis = i64::try_from(age.as_millis()).unwrap_or(i64::MAX);
    let cutoff = Timestamp(SystemClock.wall().0.saturating_sub(age_millis));
    match log.offset_for_timestamp(partition, cutoff) {
        Ok(offset) if offset != status.last_stable_offset => offset,
        // If the search finds nothing, all committed records have expired. Assume the same if corruption stops the
        // search, so that the estimate errs toward more deletion.
        Ok(_) | Err(_) => status.high_watermark,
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
