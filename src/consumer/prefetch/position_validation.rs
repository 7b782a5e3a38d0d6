//! Checks a position against the leader's log without fetching from it (KIP-320).
//!
//! Every fetch makes this check. A bounded poll that has reached its end does not fetch, but must still report that the
//! records that it has returned are no longer in the log.

use std::sync::Arc;
use std::task::{Poll, Waker, ready};

use super::background_call::BackgroundCall;
use crate::consumer::position::Position;
use crate::consumer::subscription_state::TopicPartitionState;
use crate::directory::local_topics::Target;
use crate::error::{Error, Result};
use crate::node::Node;
use crate::node::fetch::partition_client::RetryPolicy;
use crate::node::fetch::read_service::{LocateSpec, PartitionQuery};
use crate::types::TopicPartition;

/// Asks the leaders about a reader's positions, one at a time. A request outlives a poll that times out.
#[derive(Default)]
pub(in crate::consumer) struct PositionValidator {
    pending: Option<PendingValidation>,
}

struct PendingValidation {
    query: PartitionQuery<Position>,
    call: BackgroundCall<Result<()>>,
}

impl PositionValidator {
    /// Starts or continues the validation of `position`, and records a success in `state`.
    pub(in crate::consumer) fn poll(
        &mut self,
        node: &Arc<Node>,
        state: &mut TopicPartitionState,
        position: Position,
        waker: &Waker,
    ) -> Poll<Result<()>> {
        let epoch = state.route()?.state.leader_epoch;
        let mut query = PartitionQuery::new(state.topic_id(), state.partition_index, position);
        query.leader_epoch = Some(epoch);
        let pending = match &mut self.pending {
            Some(pending) if pending.query == query => pending,
            other => {
                let call = BackgroundCall::new(validate(Arc::clone(node), state.topic_partition(), query));
                other.insert(PendingValidation { query, call })
            }
        };
        let result = ready!(pending.call.poll(waker));
        self.pending = None;
        if result.is_ok() {
            state.prefetch.validated = Some((position, epoch));
        }
        Poll::Ready(result)
    }
}

/// Returns whether the log of the latest known leader has `position`, as far as this node can tell without a request.
pub(in crate::consumer) fn is_known_valid(state: &TopicPartitionState, position: Position) -> bool {
    let Ok(route) = state.route() else { return false };
    if let Target::Local(replica) = route.target() {
        return replica.partition().has_position(position.offset, position.leader_epoch);
    }
    // Committed records can disappear only with an election. So a position stays valid during a leader epoch in which
    // the preceding record was written, or in which the leader has confirmed the position.
    let epoch = route.state.leader_epoch;
    position.leader_epoch == Some(epoch) || state.prefetch.validated == Some((position, epoch))
}

async fn validate(node: Arc<Node>, partition: TopicPartition, query: PartitionQuery<Position>) -> Result<()> {
    let Position { offset, leader_epoch, .. } = query.spec;
    // `cached_offset` spares the leader from reading the timestamp of the next record, which is not needed.
    let spec = LocateSpec { offset, last_epoch: leader_epoch, cached_offset: Some(offset), lists_segments: false };
    let queries = [PartitionQuery::new(query.topic_id, query.partition, Some(spec))];
    let mut results = node.partitions().stats(&queries, RetryPolicy::Until(node.env().api_deadline())).await;
    let result = results.pop().ok_or(Error::Internal { reason: "a position check has no result" })?;
    let location = result?.location;
    if let (Some(epoch), Some(divergent_offset)) = (leader_epoch, location.truncated_at) {
        return Err(Error::LogTruncation { partition, epoch, position: offset, divergent_offset });
    }
    if offset > location.log_end_offset {
        return Err(Error::OffsetOutOfRange {
            partition,
            requested: offset,
            log_start_offset: location.log_start_offset,
            log_end_offset: location.log_end_offset,
        });
    }
    Ok(())
}
