//! The commands that delete records and topics, and predictions of their effect.

pub(crate) mod records;
pub(crate) mod topic;

use std::collections::BTreeMap;
use std::ops::Range;

use bytesize::ByteSize;
use taffrail::{Offset, TopicPartition};

use crate::Result;
use crate::backend::{Backend, Segment, Topic};
use crate::output::{Output, describe_error, note};

/// The offsets to delete from each partition.
pub(crate) type Deletions = BTreeMap<TopicPartition, Range<Offset>>;

/// Returns the size of the segments that end at or before `offset`. Deleting part of a segment frees no space.
pub(crate) fn freed_bytes(segments: &[Segment], offset: Offset) -> u64 {
    segments.iter().filter(|segment| segment.end_offset <= offset).map(|segment| segment.bytes).sum()
}

/// Formats a size on the disk, which is only a part of a tiered topic's size.
pub(crate) fn format_local_size(topic: &Topic, bytes: u64) -> String {
    let place = if topic.is_tiered() { " on the disk" } else { "" };
    format!("{}{place}", ByteSize(bytes))
}

/// Prints what happens to the uploaded records of a topic that is deleted, or stops being tiered.
pub(crate) fn print_remote_deletion(
    log: &mut dyn Backend,
    topic: &Topic,
    owns_records: bool,
    write: bool,
    out: Output,
) -> Result<()> {
    if !owns_records {
        note("note: the records in the object store are kept, because this log does not own them");
    } else if write {
        note("note: the records in the object store are deleted too; a running log removes them in the background");
    } else if let Some(bytes) = remote_bytes(log, topic) {
        out.text(format_args!("would delete {} from the object store", ByteSize(bytes)))?;
    } else {
        out.text("would delete all of the topic's records from the object store")?;
    }
    Ok(())
}

/// Returns the size of a topic's uploaded batches, or `None` if there is no store or it cannot be read.
fn remote_bytes(log: &mut dyn Backend, topic: &Topic) -> Option<u64> {
    let mut bytes = 0;
    for details in log.details(topic).ok()? {
        if let Some(tier) = details.ok()?.tier {
            bytes += tier.size_bytes?;
        }
    }
    Some(bytes)
}

/// Prints a warning for each group that has not read some of the offsets in `deletions`.
pub(crate) fn warn_about_unread_records(log: &mut dyn Backend, deletions: &Deletions) {
    // Only warn if the committed offsets cannot be read, so that the operator can still free space.
    if let Err(error) = check_groups(log, deletions) {
        note(format_args!("warning: cannot check for unread records: {}", describe_error(&*error)));
    }
}

fn check_groups(log: &mut dyn Backend, deletions: &Deletions) -> Result<()> {
    for name in &log.group_names()? {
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
