//! Removes uploaded segments from the disk ahead of their local retention when the log is short of space.

use super::local_topics::Topics;
use crate::error::Error;
use crate::log::runtime::environment::Environment;
use crate::types::Timestamp;
use crate::util::collections::SortedMap;
use crate::util::sort::sort_by_key;

/// Evicts the oldest uploaded segments of the whole log to free `bytes`. If there are too few, asks for uploads.
pub(super) fn evict_oldest(env: &Environment, topics: &Topics, mut bytes: u64, now: Timestamp) {
    if bytes == 0 {
        return;
    }
    let report = |error: Error| {
        if !matches!(error, Error::Closed { .. }) {
            env.background_errors().report("remove uploaded segments from the disk", &error);
        }
    };
    let partitions: Vec<_> = topics.values().flat_map(|topic| topic.local_partitions()).collect();
    let mut candidates = Vec::new();
    for (index, partition) in partitions.iter().enumerate() {
        match partition.eviction_candidates(now) {
            Ok(segments) => candidates.extend(segments.into_iter().map(|(time, segment)| (time, index, segment))),
            Err(error) => report(error),
        }
    }
    // The sort is stable, so the segments of each partition stay in order.
    sort_by_key(&mut candidates, |(time, ..)| *time);
    let mut end_by_partition = SortedMap::new();
    for (_, index, segment) in candidates {
        if bytes == 0 {
            break;
        }
        bytes = bytes.saturating_sub(segment.bytes);
        end_by_partition.insert(index, segment.end_offset);
    }
    for (index, end) in end_by_partition {
        if let Err(error) = partitions[index].evict(end) {
            report(error);
        }
    }
    if bytes > 0 {
        for partition in partitions {
            partition.request_upload();
        }
    }
}
