//! Looks up the offsets at which a `poll_to_end` loop stops.
//!
//! Each end is the high watermark, whatever the isolation level. The last stable offset can be below acknowledged
//! records, because a transaction's commit returns before its markers are written (KAFKA-10167).
//!
//! Compaction can move an end. Suppose that the end is 100, and that a record at offset 120 supersedes the one at 50
//! before the loop has read it. The fetch that skips offset 50 tells how far the log has been compacted, and the loop
//! continues to that offset. It finishes as soon as it has read the compacted part, however fast producers write.

use std::sync::Arc;
use std::task::{Poll, Waker};

use crate::consumer::prefetch::background_call::BackgroundCall;
use crate::consumer::subscription_state::{EndOffset, SubscriptionState};
use crate::error::{Error, OtherError, Result};
use crate::ids::PartitionId;
use crate::node::Node;
use crate::node::fetch::read_service::{OffsetSpec, PartitionQuery};
use crate::types::{IsolationLevel, Offset};
use crate::util::collections::SortedMap;

/// The lookups of the current `poll_to_end` loop. Their results are stored in the assignment.
#[derive(Default)]
pub(super) struct EndOffsetLookups {
    in_flight: Option<BackgroundCall<SortedMap<PartitionId, Result<Offset>>>>,
}

impl EndOffsetLookups {
    /// Starts or continues the lookup of the ends that are not known yet. A failed one is repeated by the next call.
    pub(super) fn poll(&mut self, node: &Arc<Node>, assignment: &mut SubscriptionState, waker: &Waker) -> Result<()> {
        loop {
            if self.in_flight.is_none() {
                self.in_flight = start_lookup(node, assignment);
            }
            let Some(lookup) = &self.in_flight else { return Ok(()) };
            let Poll::Ready(results) = lookup.poll(waker) else { return Ok(()) };
            self.in_flight = None;
            store_results(assignment, &results)?;
        }
    }
}

fn start_lookup(
    node: &Arc<Node>,
    assignment: &mut SubscriptionState,
) -> Option<BackgroundCall<SortedMap<PartitionId, Result<Offset>>>> {
    let mut ids = Vec::new();
    let mut queries = Vec::new();
    for index in 0..assignment.len() {
        let state = assignment.state_mut(index);
        if state.end_offset == EndOffset::Unknown && !state.paused && !state.is_deleted() {
            state.end_offset = EndOffset::Requested;
            ids.push(state.partition_id());
            queries.push(PartitionQuery::new(state.topic_id(), state.partition_index, OffsetSpec::Latest));
        }
    }
    if queries.is_empty() {
        return None;
    }
    let node = Arc::clone(node);
    Some(BackgroundCall::new(async move {
        let deadline = node.env().api_deadline();
        let results = node.partitions().list_offsets(&queries, IsolationLevel::ReadUncommitted, deadline).await;
        ids.into_iter().zip(results).collect()
    }))
}

/// Stores the ends of the partitions that have stayed assigned since the request. Returns the first error.
fn store_results(assignment: &mut SubscriptionState, results: &SortedMap<PartitionId, Result<Offset>>) -> Result<()> {
    let mut first_error = None;
    for index in 0..assignment.len() {
        let state = assignment.state_mut(index);
        if state.end_offset != EndOffset::Requested {
            continue;
        }
        state.end_offset = EndOffset::Unknown;
        match results.get(&state.partition_id()) {
            Some(Ok(end)) => state.end_offset = EndOffset::Known(*end),
            // A fetch handles a deletion that this client knows of.
            Some(Err(_)) if state.is_deleted() => {}
            Some(Err(Error::Other(OtherError::UnknownTopicId { .. }))) => {
                first_error.get_or_insert(Error::UnknownTopic { name: state.topic.to_string() });
            }
            Some(Err(error)) => {
                first_error.get_or_insert(error.clone());
            }
            None => {}
        }
    }
    first_error.map_or(Ok(()), Err)
}
