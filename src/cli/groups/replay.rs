//! Tells the operator which records a reset repeats or skips, and which it cannot reach.

use std::collections::BTreeMap;

use taffrail::admin::GroupOffset;
use taffrail::{Offset, Timestamp, TopicPartition};

use crate::Result;
use crate::backend::Backend;
use crate::output::{format_time, note, plural};

/// Warns if a reset to `planned` makes an exactly-once group process records a second time.
pub(super) fn warn_about_repeated_output(group: &str, committed: &[GroupOffset], planned: &[(TopicPartition, Offset)]) {
    let moves_back = |(partition, offset): &(TopicPartition, Offset)| {
        let found = committed.binary_search_by(|current| current.partition.cmp(partition));
        found.is_ok_and(|index| *offset < committed[index].committed.offset)
    };
    if committed.iter().any(|offset| offset.is_transactional) && planned.iter().any(moves_back) {
        note(format_args!(
            "warning: group {group:?} commits its offsets in transactions, so its output will count the replayed \
             records again; a reset does not undo what the group has written"
        ));
    }
}

/// Warns if a reset to `planned` moves a group past records that it has not processed.
pub(super) fn warn_about_skipped_records(
    log: &mut dyn Backend,
    group: &str,
    committed: &BTreeMap<TopicPartition, Offset>,
    planned: &[(TopicPartition, Offset)],
) -> Result<()> {
    for (partition, end) in planned {
        let Some(current) = committed.get(partition).filter(|current| *current < end) else { continue };
        let start = log.status(partition)?.log_start_offset.max(*current);
        if start < *end {
            note(format_args!(
                "warning: group {group:?} has not read offsets {start}..{end} of {partition}, and the reset skips them"
            ));
        }
    }
    Ok(())
}

/// Names the partitions in `planned` that start after `time`.
pub(super) fn note_time_before_start(
    log: &mut dyn Backend,
    time: Timestamp,
    planned: &[(TopicPartition, Offset)],
) -> Result<()> {
    let mut complete = Vec::new();
    let mut trimmed = Vec::new();
    for (partition, _) in planned {
        let status = log.status(partition)?;
        if status.last_stable_offset == Offset::ZERO || !starts_after(log, partition, time)? {
            continue;
        }
        if status.log_start_offset == Offset::ZERO {
            complete.push(partition);
        } else {
            trimmed.push(partition);
        }
    }
    let time = format_time(time);
    if let Some(names) = abbreviate(&complete) {
        let verb = if complete.len() == 1 { "has" } else { "have" };
        note(format_args!("note: {time} is before the start of {names}, which {verb} no earlier records"));
    }
    if let Some(names) = abbreviate(&trimmed) {
        note(format_args!(
            "warning: {time} is before the start of {names}, whose earlier records were deleted and cannot be replayed"
        ));
    }
    Ok(())
}

/// Returns whether the first record of `partition` is later than `time`, or there is none.
fn starts_after(log: &mut dyn Backend, partition: &TopicPartition, time: Timestamp) -> Result<bool> {
    let first_later = log.offset_for_timestamp(partition, Timestamp(time.0.saturating_add(1)))?;
    // This fails if the first record is in an object store that cannot be reached. The previous search has not needed
    // that record, which is therefore not the later one.
    let first = log.offset_for_timestamp(partition, Timestamp(0));
    Ok(first.is_ok_and(|first| first == first_later))
}

/// Names the first of `partitions`, and counts the others.
fn abbreviate(partitions: &[&TopicPartition]) -> Option<String> {
    match partitions {
        [] => None,
        [only] => Some(only.to_string()),
        [first, others @ ..] => Some(format!("{first} and {}", plural(others.len(), "other partition"))),
    }
}
