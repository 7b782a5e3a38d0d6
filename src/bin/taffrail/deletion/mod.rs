//! The commands that delete records and topics, and predictions of their effect.

pub(crate) mod records;
pub(crate) mod topic;

use std::collections::BTreeMap;
use std::ops::Range;

use taffrail::partition::ReadOnlyPartition;
use taffrail::tools::ReadOnlyLog;
use taffrail::{Offset, TopicPartition};

use crate::Result;
use crate::output::{describe_error, note};

/// The offsets to delete from each partition.
pub(crate) type Deletions = BTreeMap<TopicPartition, Range<Offset>>;

/// Returns the size of the segments that end at or before `offset`. Deleting part of a segment frees no space.
pub(crate) fn freed_bytes(partition: &mut ReadOnlyPartition, offset: Offset) -> Result<u64> {
    let segments = partition.segments()?;
    Ok(segments.iter().filter(|segment| segment.end_offset <= offset).map(|segment| segment.bytes).sum())
}

/// Prints a warning for each group that has not read some of the offsets in `deletions`.
pub(crate) fn warn_about_unread_records(log: &ReadOnlyLog, deletions: &Deletions) {
    // Only warn if the committed offsets cannot be read, so that the operator can still free space.
    if let Err(error) = check_groups(log, deletions) {
        note(format_args!("warning: cannot check for unread records: {}", describe_error(&error)));
    }
}

fn check_groups(log: &ReadOnlyLog, deletions: &Deletions) -> taffrail::Result<()> {
    for group in log.list_groups()? {
        let name = &group.name;
        for position in log.describe_group(name)?.offsets {
            let partition = &position.partition;
            let Some(deleted) = deletions.get(partition) else { continue };
            let start = position.committed.offset.max(deleted.start);
            let end = deleted.end;
            if start < end {
                note(format_args!("warning: group {name:?} has not read offsets {start}..{end} of {partition}"));
            }
        }
    }
    Ok(())
}
