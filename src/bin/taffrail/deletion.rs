//! Predicts the effect of deleting the oldest records of a topic.

use std::collections::BTreeMap;
use std::ops::Range;

use taffrail::admin::ReadOnlyLog;
use taffrail::partition::ReadOnlyPartition;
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
    let warn = || {
        for group in log.list_groups()? {
            for position in log.describe_group(&group.name)?.offsets {
                let Some(deleted) = deletions.get(&position.partition) else { continue };
                let unread = position.committed.offset.max(deleted.start)..deleted.end;
                if !unread.is_empty() {
                    let (name, partition) = (&group.name, &position.partition);
                    let Range { start, end } = unread;
                    note(format_args!("warning: group {name:?} has not read offsets {start}..{end} of {partition}"));
                }
            }
        }
        taffrail::Result::Ok(())
    };
    // Only warn if the committed offsets cannot be read, so that the operator can still free space.
    if let Err(error) = warn() {
        note(format_args!("warning: cannot check for unread records: {}", describe_error(&error)));
    }
}
