//! Handles the requests that administer the cluster as a whole. A standalone log answers as a cluster of one node.

pub(super) mod disabled;
pub(super) mod log_dirs;
pub(super) mod nodes;
pub(super) mod quotas;
pub(super) mod reassignments;
pub(super) mod users;

use super::admin::latest_image;
use crate::util::collections::{SortedMap, SortedSet};

/// The partitions that a request names, or `None` for all partitions.
struct PartitionFilter(Option<SortedMap<String, SortedSet<u32>>>);

impl PartitionFilter {
    fn matches(&self, topic: &str, index: u32) -> bool {
        let Some(topics) = &self.0 else { return true };
        topics.get(topic).is_some_and(|indexes| indexes.contains(&index))
    }
}
