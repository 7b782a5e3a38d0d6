//! Looks up start positions in the object store without blocking a poll of a standalone log. In a cluster, the
//! prefetcher does this.

use std::sync::Arc;
use std::task::{Context, Poll};

use crate::consumer::subscription_state::{SubscriptionState, TopicPartitionState};
use crate::directory::local_topics::Target;
use crate::error::Result;
use crate::ids::PartitionId;
use crate::node::Node;
use crate::node::fetch::prefetcher::{AssignedPartition as _, Lookup};
use crate::node::fetch::read_service::{OffsetSpec, PartitionQuery};
use crate::runtime::executor::BoxFuture;
use crate::types::{IsolationLevel, Offset};
use crate::util::collections::SortedMap;
use crate::util::sync::{self, Mutex, Signal, signal_waker};

/// The lookups of one consumer. They advance on the thread that polls it.
#[derive(Default)]
pub(in crate::consumer) struct RemoteLookups {
    pending: SortedMap<PartitionId, PendingLookup>,
    /// The latest revision of the assignment in which no position needed a lookup.
    resolved_revision: Option<u64>,
}

struct PendingLookup {
    query: PartitionQuery<Lookup>,
    /// The mutex only makes the consumer `Sync`.
    future: Mutex<BoxFuture<'static, Result<Offset>>>,
}

impl RemoteLookups {
    /// Returns whether a lookup may have to wait for the object store.
    pub(in crate::consumer) fn is_needed(state: &TopicPartitionState, spec: OffsetSpec) -> bool {
        let (OffsetSpec::Time(_), Target::Local(replica)) = (spec, state.fetch_target()) else { return false };
        replica.partition().tier().config().is_some()
    }

    /// Advances the lookups that `assignment` needs, and cancels the others. A pending lookup raises `signal` when it
    /// can continue.
    pub(in crate::consumer) fn poll(
        &mut self,
        node: &Arc<Node>,
        assignment: &mut SubscriptionState,
        isolation: IsolationLevel,
        signal: &sync::Arc<Signal>,
    ) {
        if self.resolved_revision == Some(assignment.revision()) {
            return;
        }
        let waker = signal_waker(signal);
        let mut previous = std::mem::take(&mut self.pending);
        for index in 0..assignment.len() {
            let state = &assignment.states()[index];
            let Some(query) = state.lookup_query() else { continue };
            let lookup = match previous.remove(&state.id()) {
                Some(lookup) if lookup.query == query => lookup,
                _ => PendingLookup::new(Arc::clone(node), query, isolation),
            };
            let poll = lookup.future.lock().as_mut().poll(&mut Context::from_waker(&waker));
            if let Poll::Ready(result) = poll {
                assignment.state_mut(index).accept_lookup(result);
                assignment.bump_revision();
            } else {
                self.pending.insert(state.id(), lookup);
            }
        }
        if !assignment.states().iter().any(|state| state.fetch_position.is_awaiting_lookup()) {
            self.resolved_revision = Some(assignment.revision());
        }
    }
}

impl PendingLookup {
    fn new(node: Arc<Node>, query: PartitionQuery<Lookup>, isolation: IsolationLevel) -> Self {
        let future = async move {
            let queries = [PartitionQuery::new(query.topic_id, query.partition, query.spec.spec)];
            let mut results = node.partitions().list_offsets(&queries, isolation, node.env().api_deadline()).await;
            results.remove(0)
        };
        Self { query, future: Mutex::new(Box::pin(future)) }
    }
}
