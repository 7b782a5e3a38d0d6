//! Fails the node if the application's [`Replication`] panics.

use std::sync::Arc;

use super::{
    Fetch, FetchDecision, FetchPosition, FetchResponse, FollowerAction, IsrChange, IsrOutcome, LeaderOutput, LogView,
    PartitionMetadata, Replication,
};
use crate::clock::MonotonicTime;
use crate::panic_guard::PanicGuard;
use crate::types::NodeId;

/// Forwards all calls to the application's replication, which can also run on the application's own threads.
#[derive(Debug)]
pub(crate) struct GuardedReplication {
    inner: Box<dyn Replication>,
    panics: Arc<PanicGuard>,
}

impl GuardedReplication {
    pub(crate) fn wrap(inner: Box<dyn Replication>, panics: &Arc<PanicGuard>) -> Box<dyn Replication> {
        Box::new(Self { inner, panics: Arc::clone(panics) })
    }
}

#[warn(clippy::missing_trait_methods, reason = "a default method would hide the application's")]
impl Replication for GuardedReplication {
    fn on_metadata(&mut self, metadata: &PartitionMetadata<'_>, log: &LogView<'_>, now: MonotonicTime) {
        self.panics.watch(|| self.inner.on_metadata(metadata, log, now));
    }

    fn on_fetch(&mut self, fetch: &Fetch, log: &LogView<'_>, now: MonotonicTime) -> FetchDecision {
        self.panics.watch(|| self.inner.on_fetch(fetch, log, now))
    }

    fn on_isr_outcome(&mut self, change: &IsrChange, outcome: IsrOutcome, now: MonotonicTime) {
        self.panics.watch(|| self.inner.on_isr_outcome(change, outcome, now));
    }

    fn poll(&mut self, log: &LogView<'_>, now: MonotonicTime) -> LeaderOutput {
        self.panics.watch(|| self.inner.poll(log, now))
    }

    fn waits_for(&self, follower: NodeId, now: MonotonicTime) -> bool {
        self.panics.watch(|| self.inner.waits_for(follower, now))
    }

    fn fetch_position(&mut self, log: &LogView<'_>) -> FetchPosition {
        self.panics.watch(|| self.inner.fetch_position(log))
    }

    fn on_fetch_response(&mut self, response: &FetchResponse, log: &LogView<'_>) -> FollowerAction {
        self.panics.watch(|| self.inner.on_fetch_response(response, log))
    }
}
