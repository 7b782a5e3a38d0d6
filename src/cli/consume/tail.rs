//! Finds where the last records of some partitions start.
//!
//! Subtracting a count from the end offset does not work, because some offsets belong to transaction markers, aborted
//! records, or records that compaction has removed. This module therefore reads each partition backwards, in windows
//! that double in size.

use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::ops::Range;

use taffrail::record::RecordView;
use taffrail::types::IsolationLevel;
use taffrail::{Offset, Timestamp, TopicPartition};

use crate::Result;
use crate::backend::Backend;

/// The fewest offsets in a window. A read returns whole batches, so a smaller one would save little.
const MIN_WINDOW: u64 = 64;

/// The records that count.
#[derive(Clone, Copy)]
pub(super) struct Filter<'a> {
    pub(super) isolation: IsolationLevel,
    pub(super) key: Option<&'a [u8]>,
}

impl Filter<'_> {
    pub(super) fn matches(&self, record: &RecordView<'_>) -> bool {
        self.key.is_none_or(|key| record.key() == Some(key))
    }
}

/// The offsets and timestamps of a partition's last records, oldest first.
type Tail = VecDeque<(Offset, Option<Timestamp>)>;

/// Returns, for each of `ranges`, the offset from which the last `count` records of all of them follow.
///
/// The timestamps decide which partition has the later record. Within a partition, the offsets decide.
pub(super) fn find_starts(
    log: &mut dyn Backend,
    ranges: &BTreeMap<TopicPartition, Range<Offset>>,
    filter: Filter<'_>,
    count: usize,
) -> Result<BTreeMap<TopicPartition, Offset>> {
    let mut starts = BTreeMap::new();
    let mut candidates = BinaryHeap::new();
    for (partition, range) in ranges {
        starts.insert(partition.clone(), range.end.max(range.start));
        let tail = read_tail(log, partition, range.clone(), filter, count)?;
        if let Some(&(_, timestamp)) = tail.back() {
            candidates.push((timestamp, partition, tail));
        }
    }
    // Merge the tails backwards. Each step takes the latest remaining record, and moves its partition's start to it.
    for _ in 0..count {
        let Some((_, partition, mut tail)) = candidates.pop() else { break };
        if let Some((offset, _)) = tail.pop_back() {
            starts.insert(partition.clone(), offset);
        }
        if let Some(&(_, timestamp)) = tail.back() {
            candidates.push((timestamp, partition, tail));
        }
    }
    Ok(starts)
}

fn read_tail(
    log: &mut dyn Backend,
    partition: &TopicPartition,
    mut unread: Range<Offset>,
    filter: Filter<'_>,
    count: usize,
) -> Result<Tail> {
    let mut tail = Tail::new();
    let mut window_size = MIN_WINDOW.max(count as u64);
    while tail.len() < count && !unread.is_empty() {
        let window = Offset(unread.end.0.saturating_sub(window_size)).max(unread.start)..unread.end;
        unread.end = window.start;
        let mut earlier = read_window(log, partition, window, filter, count - tail.len())?;
        earlier.append(&mut tail);
        tail = earlier;
        window_size = window_size.saturating_mul(2);
    }
    Ok(tail)
}

/// Returns the last `count` records in `window`.
fn read_window(
    log: &mut dyn Backend,
    partition: &TopicPartition,
    window: Range<Offset>,
    filter: Filter<'_>,
    count: usize,
) -> Result<Tail> {
    let mut found = Tail::new();
    let mut position = window.start;
    log.seek(partition, position)?;
    while position < window.end {
        let fetched = log.read(partition, filter.isolation)?;
        for record in fetched.records().filter(|record| record.offset() < window.end && filter.matches(record)) {
            if found.len() == count {
                found.pop_front();
            }
            found.push_back((record.offset(), record.timestamp()));
        }
        if fetched.next_offset() <= position {
            break;
        }
        position = fetched.next_offset();
    }
    Ok(found)
}
