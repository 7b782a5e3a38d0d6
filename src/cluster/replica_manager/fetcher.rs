//! The follower's side of a fetch session (KIP-227), in which each request lists only the partitions that changed.
//!
//! Workers write the records of each response. The next request should report the results, so the fetcher first waits
//! twice. Each wait ends as soon as its work has finished, or else at a time limit:
//!
//! 1. It waits for the writes ([`PendingWrites`]) for up to 5 ms, or 1 ms for partitions with large batches. If the
//!    latest write of most partitions was slow, the whole disk is slow. The limit is then twice the median duration of
//!    those writes, but no more than `max_fetch_wait`.
//! 2. It waits for the syncs of those writes ([`PendingSyncs`]) for up to 10 ms, unless one of the writes was large.
//!
//! A write or sync that misses its limit keeps running. When it finishes, the replica queues its partition in
//! `changed`. The fetcher then interrupts the current long poll, and reports the new position in the next request.

use std::sync::Arc;

use super::fetch_sessions::MAX_RESPONSE_BYTES;
use super::messages::{decode_response, encode_fetch};
use super::partition_map::PartitionMap;
use super::pending_syncs::PendingSyncs;
use super::pending_writes::PendingWrites;
use super::registry::Registry;
use crate::cluster::replica::{FetchStep, PartitionFetch, WorkQueue};
use crate::cluster::rpc::consumer_sessions::next_epoch;
use crate::cluster::rpc::router::Router;
use crate::config::ClusterConfig;
use crate::error::Result;
use crate::ids::{NodeEpoch, PartitionId};
use crate::protocol::{
    FetchRequest, FetchResponse, FetchTopic, ForgottenTopic, InterruptFetchRequest, ReplicaFetchRequest, ReplicaState,
    check_error_field, group_by_topic,
};
use crate::runtime::executor::race;
use crate::types::NodeId;
use crate::util::trace;

/// While this many received bytes wait to be written, the fetcher asks only for [`SMALL_RESPONSE_BYTES`]. It keeps
/// fetching, because the other partitions may be healthy. Memory stays bounded, because each partition holds at most
/// one response.
const MAX_UNWRITTEN_BYTES: usize = 32 << 20;
const SMALL_RESPONSE_BYTES: u32 = 64 << 10;

/// Fetches all partitions that one other node leads, with one request in flight, like Kafka's `ReplicaFetcherThread`.
pub(super) struct ReplicaFetcher {
    pub(super) node_id: NodeId,
    pub(super) leader: NodeId,
    pub(super) config: ClusterConfig,
    pub(super) router: Arc<Router>,
    pub(super) registry: Arc<Registry>,
    /// The partitions to add, update or remove in the next request.
    pub(super) changed: Arc<WorkQueue>,
    /// The writes that may not have finished. Dropping a queued write would cancel it, so they outlive the session.
    pub(super) writes: PendingWrites,
}

#[derive(Default)]
struct Session {
    id: i32,
    epoch: i32,
    /// This node's epoch (Kafka: broker epoch) when the session started.
    node_epoch: Option<NodeEpoch>,
    /// The latest fetch that was sent for each partition.
    partitions: PartitionMap<PartitionFetch>,
}

impl ReplicaFetcher {
    pub(super) async fn run(mut self) {
        loop {
            self.changed.ready().await;
            let mut session = Session { node_epoch: self.registry.node_epoch(), ..Session::default() };
            let result = self.run_session(&mut session).await;
            // The session has ended. Queue its partitions, so that the next session starts with all of them.
            session.partitions.for_each(|id, _| self.changed.push(id));
            if let Err(error) = result {
                trace::debug!(self.router.env(), error = &error, "the fetch session with leader {} ended", self.leader);
                self.router.executor().sleep(self.config.retry_backoff).await;
            }
        }
    }

    /// Fetches until a request fails, no partitions are left, or this node registers with the controller again and so
    /// gets a new node epoch.
    async fn run_session(&mut self, session: &mut Session) -> Result<()> {
        loop {
            let request = self.next_request(session);
            if session.partitions.is_empty() || session.node_epoch != self.registry.node_epoch() {
                return Ok(());
            }
            let response = self.send(request).await?;
            session.id = response.session_id;
            session.epoch = next_epoch(session.epoch);
            let now = self.router.executor().running_time();
            let mut syncs = PendingSyncs::default();
            for topic in response.responses {
                for data in topic.partitions {
                    let id = PartitionId::new(topic.topic_id, data.partition_index);
                    if let Some(replica) = self.registry.get(id)
                        && let Some(fetch) = session.partitions.get(id)
                    {
                        let bytes = data.records.len();
                        if let Some(job) = replica.as_follower().on_fetch_response(fetch, decode_response(data), now) {
                            syncs.push(replica, fetch, job.size_class(), bytes);
                            self.writes.push(id, job, bytes, now);
                        }
                    }
                }
            }
            self.writes.wait(now, &session.partitions).await;
            syncs.wait(self.router.executor()).await;
        }
    }

    /// Applies the queued changes to `session`, and returns the request that tells the leader about them.
    fn next_request(&mut self, session: &mut Session) -> FetchRequest {
        let changed = self.changed.take_all();
        let mut updated = Vec::with_capacity(changed.len());
        let mut forgotten = Vec::new();
        let now = self.router.executor().running_time();
        for id in changed {
            let step = match self.registry.get(id) {
                Some(replica) => replica.as_follower().next_fetch(&self.changed, now),
                None => FetchStep::Forget,
            };
            match step {
                FetchStep::Fetch(fetch) => {
                    session.partitions.insert(id, fetch);
                    updated.push((id.topic_id, encode_fetch(id.index, &fetch)));
                    continue;
                }
                FetchStep::Truncate(job) => self.writes.push(id, job, /* bytes */ 0, now),
                FetchStep::Forget => {}
            }
            let was_in_session = session.partitions.remove(id).is_some();
            if was_in_session {
                forgotten.push((id.topic_id, id.index));
            }
        }
        self.writes.remove_finished(now);
        let unwritten_bytes = self.writes.bytes();
        let mut topics = Vec::new();
        for (topic_id, partitions) in group_by_topic(updated) {
            topics.push(FetchTopic { topic_id, partitions, ..Default::default() });
        }
        let mut forgotten_topics_data = Vec::new();
        for (topic_id, partitions) in group_by_topic(forgotten) {
            forgotten_topics_data.push(ForgottenTopic { topic_id, partitions, ..Default::default() });
        }
        FetchRequest {
            max_wait: self.config.max_fetch_wait,
            min_bytes: 1,
            max_bytes: if unwritten_bytes < MAX_UNWRITTEN_BYTES { MAX_RESPONSE_BYTES } else { SMALL_RESPONSE_BYTES },
            session_id: session.id,
            session_epoch: session.epoch,
            topics,
            forgotten_topics_data,
            replica_state: Some(ReplicaState { replica_id: self.node_id, replica_epoch: session.node_epoch }),
            ..FetchRequest::default()
        }
    }

    /// Sends a fetch, and asks the leader to end the long poll as soon as this node has a change to send, such as a new
    /// position. Abandoning the fetch instead would discard records that are already on their way.
    async fn send(&self, fetch: FetchRequest) -> Result<FetchResponse> {
        let deadline = self.router.executor().now().after(self.config.request_timeout);
        let interrupt = InterruptFetchRequest { session_id: fetch.session_id, session_epoch: fetch.session_epoch };
        let interrupt_on_change = async {
            self.changed.ready().await;
            // If the interrupt request fails, the fetch still returns after its maximum wait.
            let _ = self.router.call(self.leader, &interrupt, deadline).await;
            // This future never completes, so the race below always returns the result of the fetch.
            std::future::pending().await
        };
        let request = ReplicaFetchRequest { fetch };
        let mut response = race(self.router.call(self.leader, &request, deadline), interrupt_on_change).await?.fetch;
        check_error_field(response.error.take())?;
        Ok(response)
    }
}
