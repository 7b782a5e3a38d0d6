//! Handles the requests that administer the cluster as a whole. A standalone log answers as a cluster of one node.

pub(super) mod disabled;
pub(super) mod log_dirs;
pub(super) mod nodes;
pub(super) mod reassignments;

use super::codes;
use super::context::RequestContext;
use crate::cluster::membership::ClusterMember;
use crate::error::Result;
use crate::log::metadata::state_machine::MetadataImage;
use crate::util::collections::{SortedMap, SortedSet};
use crate::util::sync::Arc;

/// Returns metadata that includes everything committed before the call.
async fn latest_image(context: &RequestContext) -> Result<Arc<MetadataImage>> {
    let Some(member) = ClusterMember::of(context.node().controller()) else {
        return Ok(context.node().metadata().image());
    };
    let image = member.latest_image(context.deadline()).await;
    image.map_err(|_| codes::with_message(&codes::REQUEST_TIMED_OUT, "the controller does not respond"))
}

/// The partitions that a request names, or `None` for all partitions.
struct PartitionFilter(Option<SortedMap<String, SortedSet<u32>>>);

impl PartitionFilter {
    fn matches(&self, topic: &str, index: u32) -> bool {
        let Some(topics) = &self.0 else { return true };
        topics.get(topic).is_some_and(|indexes| indexes.contains(&index))
    }
}
