//! Requests between nodes, over a transport that loses, duplicates and reorders frames.
//!
//! # Guarantees
//!
//! - A call runs at most once.
//! - If call A finished or was abandoned before call B was sent to the same node, A's handler never starts after B's.
//!   The exception is that [control handlers](Router::register_control) have their own task queue, so they are not
//!   ordered relative to other handlers. Concurrent calls may be reordered.
//! - `Error::TimedOut` means that the outcome is unknown. It is returned before the deadline if the
//!   response can no longer arrive, for example because the peer has restarted.
//! - A node of another cluster runs no call and ends none. To the caller, the peer seems to be down.
//!
//! # Protocol
//!
//! The callee gives each caller a *session*, in which it remembers the state of the caller's outstanding calls. It runs
//! only requests that name a current session, so it never runs a request that was sent before it restarted.
//!
//! Calls have increasing ids, and each request lists the ids that the caller still waits for. The callee forgets all
//! other calls, frees their cached responses, and ignores their frames from then on.
//!
//! If a call is late, the caller sends small status queries, which ask for the states of its calls. They travel in one
//! frame, and so do their replies. The [schedule](status_schedule) limits how often that happens on each link.
//! A large request is sent again only if a status query finds that it has not arrived. A large response is sent again
//! only if the caller learns from a status query that it was sent, but has not received it. This keeps a slow link from
//! being flooded with copies.
//!
//! A large request or response travels in [fragments], so that no frame exceeds 4,000,000 bytes.
//!
//! # Parts
//!
//! [`Router`] passes each received frame to the [`Caller`], the [`Callee`] or [`OtherClusters`]. All three send their
//! frames through the [`Endpoint`]. A call to this node needs no frame, and goes directly to the [`Handlers`].

mod callee;
mod caller;
mod endpoint;
mod envelope;
mod fragments;
#[cfg(feature = "internals")]
pub(crate) mod frame_kind;
#[cfg(any(all(test, not(loom)), feature = "internals"))]
pub(crate) mod fuzzing;
mod handlers;
mod inbound;
mod other_clusters;
mod outbound;
mod rivals;
mod status_schedule;
#[cfg(all(test, not(loom)))]
mod tests;
mod typed;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use self::callee::Callee;
use self::caller::Caller;
use self::endpoint::{Endpoint, check_size};
use self::envelope::{Body, Decoded, Envelope, Query};
use self::fragments::Reassembly;
use self::handlers::Handlers;
use self::other_clusters::OtherClusters;
use self::typed::EncodeResponse;
use crate::clock::MonotonicTime;
use crate::cluster::transport::{Frame, Transport};
use crate::directory::leader::{Leader, LeaderCall};
use crate::directory::local_topics::LocalTopics;
use crate::error::Result;
use crate::protocol::{Encoded, Request};
use crate::runtime::environment::Environment;
use crate::runtime::executor::{BoxFuture, Executor};
use crate::runtime::scheduler::NetworkPoller;
use crate::types::{NodeId, TopicId};
use crate::util::backoff::Backoff;
use crate::util::collections::SortedSet;
use crate::util::sync::Mutex;

pub(crate) use self::envelope::RawRequest;
pub(crate) use self::handlers::RequestContext;
pub(crate) use self::outbound::MAX_CALLS_PER_API;
pub(crate) use self::rivals::{Membership, Roster};
pub(crate) use self::typed::{Call, RawCall, ReceivedResponse};

/// The interval at which expired responses and departed peers are removed.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(1);
/// The number of queued frames after which the network thread runs the tasks that they have woken.
const MAX_FRAMES_PER_DISPATCH: usize = 32;

/// Sends requests to other nodes, and dispatches their requests to handlers.
pub(crate) struct Router {
    endpoint: Arc<Endpoint>,
    handlers: Arc<Handlers>,
    callee: Arc<Callee>,
    caller: Caller,
    other_clusters: OtherClusters,
    reassembly: Mutex<Reassembly>,
    /// `None` until the node has metadata.
    registered_nodes: Mutex<Option<SortedSet<NodeId>>>,
    /// Odd while [`NetworkPoller::poll_until_idle`] dispatches frames and runs tasks. It increases with each round.
    dispatch_sequence: AtomicU64,
    is_closed: AtomicBool,
}

impl Router {
    pub(crate) fn new(env: Arc<Environment>, executor: Arc<Executor>, transport: Arc<dyn Transport>) -> Arc<Self> {
        let endpoint = Arc::new(Endpoint::new(env, executor, transport));
        let handlers = Arc::new(Handlers::new(Arc::clone(&endpoint)));
        let router = Arc::new(Self {
            callee: Arc::new(Callee::new(Arc::clone(&endpoint), Arc::clone(&handlers))),
            caller: Caller::new(Arc::clone(&endpoint)),
            other_clusters: OtherClusters::new(Arc::clone(&endpoint)),
            endpoint,
            handlers,
            reassembly: Mutex::default(),
            registered_nodes: Mutex::default(),
            dispatch_sequence: AtomicU64::new(0),
            is_closed: AtomicBool::new(false),
        });
        router.executor().spawn(Arc::clone(&router).expire_periodically()).detach();
        router
    }

    /// Sets the handler for requests of type `R`. Call this before the scheduler starts. The handler is dropped at
    /// shutdown.
    pub(crate) fn register<R: Request, F>(&self, handler: impl Fn(RequestContext, R) -> F + Send + Sync + 'static)
    where
        F: Future<Output = Result<R::Response>> + Send + 'static,
    {
        self.handlers.insert(
            R::API_KEY,
            R::VERSION,
            Box::new(move |context, payload| {
                let request = R::decode(context.from, &payload.body, &payload.error_details)?;
                let handling: BoxFuture<'static, _> = Box::pin(handler(context, request));
                Ok(Box::pin(EncodeResponse(handling)))
            }),
        );
    }

    /// Like [`Self::register`], for a handler that must keep running while other tasks wait for the disk. It runs as a
    /// [control task](Executor::spawn_control).
    pub(crate) fn register_control<R: Request, F>(
        &self,
        handler: impl Fn(RequestContext, R) -> F + Send + Sync + 'static,
    ) where
        F: Future<Output = Result<R::Response>> + Send + 'static,
    {
        self.handlers.mark_as_control(R::API_KEY);
        self.register(handler);
    }

    /// Sends `request` to a node, which may be this one, and returns the response. Dropping the future abandons the
    /// call.
    pub(crate) fn call<R: Request>(&self, to: NodeId, request: &R, deadline: MonotonicTime) -> Call<'_, R::Response> {
        Call::new(self, self.call_raw(to, RawRequest::new(request), deadline))
    }

    /// Calls `attempt` with the leader of a partition, and retries as described at [`LeaderCall::run`].
    pub(crate) fn call_leader<'a, T: Send + 'a, F: Future<Output = Result<T>> + Send + 'a>(
        &'a self,
        topics: &'a LocalTopics,
        topic: TopicId,
        partition: u32,
        deadline: MonotonicTime,
        attempt: impl FnMut(Leader) -> F + Send + 'a,
    ) -> BoxFuture<'a, Result<T>> {
        let call = LeaderCall { env: self.env(), executor: self.executor(), topics, topic, partition, deadline };
        call.run(attempt)
    }

    /// Like [`Self::call`], for an encoded request and response.
    pub(crate) fn call_raw(&self, to: NodeId, request: RawRequest, deadline: MonotonicTime) -> RawCall<'_> {
        Box::pin(async move {
            let payload = self.response_payload(to, request, deadline).await?;
            Ok(ReceivedResponse { from: to, payload })
        })
    }

    async fn response_payload(&self, to: NodeId, request: RawRequest, deadline: MonotonicTime) -> Result<Encoded> {
        self.endpoint.env.check_open()?;
        check_size(&request.payload)?;
        if to == self.endpoint.env.node_id() {
            let handler = self.handlers.find(&request)?;
            return self.handlers.run(&handler, RequestContext { from: to, deadline }, request.payload).await;
        }
        self.caller.call(to, &request, deadline).await
    }

    /// Asks another node for a reply. Its router answers directly, so the reply arrives even if its tasks are blocked.
    pub(crate) fn ping(&self, node: NodeId) {
        self.caller.ping(node);
    }

    /// Returns the number of replies from `node`. If it grows, frames pass in both directions.
    pub(crate) fn reply_count(&self, node: NodeId) -> u64 {
        self.caller.reply_count(node)
    }

    /// Fails if the latest answer from `node` has shown that it belongs to another cluster.
    pub(crate) fn check_same_cluster(&self, node: NodeId) -> Result<()> {
        self.caller.check_same_cluster(node)
    }

    /// Returns a random id for this run of the node.
    pub(crate) fn incarnation(&self) -> u64 {
        self.endpoint.incarnation
    }

    pub(crate) fn env(&self) -> &Arc<Environment> {
        &self.endpoint.env
    }

    pub(crate) fn executor(&self) -> &Arc<Executor> {
        &self.endpoint.executor
    }

    pub(crate) fn transport(&self) -> &Arc<dyn Transport> {
        &self.endpoint.transport
    }

    /// Returns a backoff that starts at the cluster's `retry_backoff`.
    pub(crate) fn backoff(&self) -> Backoff {
        self.endpoint.env.backoff()
    }

    pub(crate) fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    pub(crate) const fn other_clusters(&self) -> &OtherClusters {
        &self.other_clusters
    }

    /// Sets the nodes of the cluster. The router forgets any other node once the calls to and from it have ended.
    pub(crate) fn set_registered_nodes(&self, nodes: SortedSet<NodeId>) {
        *self.registered_nodes.lock() = Some(nodes);
    }

    /// Drops the handlers and cached responses, fails the outstanding calls and closes the transport.
    pub(crate) fn shut_down(&self) {
        let was_closed = self.is_closed.swap(true, Ordering::AcqRel);
        if was_closed {
            return;
        }
        let _dropped_after_unlock = self.handlers.take_all();
        self.callee.drop_all_responses();
        self.reassembly.lock().expire(MonotonicTime(u64::MAX));
        self.caller.fail_all();
        self.endpoint.transport.close();
    }

    fn on_frame(&self, from: NodeId, frame: Frame) {
        let decoded = match envelope::decode(frame, self.endpoint.cluster()) {
            Some(Decoded::Fragment(call, fragment)) => {
                let joined = self.reassembly.lock().add(from, call, fragment, self.endpoint.executor.now());
                let Some(frame) = joined else { return };
                envelope::decode(frame, self.endpoint.cluster())
            }
            whole => whole,
        };
        match decoded {
            Some(Decoded::Envelope(Envelope { call, body }, log_id)) => {
                let sender_has_joined_cluster = log_id.is_some();
                if sender_has_joined_cluster {
                    self.endpoint.on_joined_peer(from);
                }
                match body {
                    Body::Query(query) => {
                        if let Some(reply) = self.callee.on_query(from, call, query) {
                            self.endpoint.send(from, reply);
                        }
                    }
                    Body::Reply(reply) => self.caller.on_reply(from, call, reply),
                }
            }
            Some(Decoded::Bundle(frames)) => self.on_bundle(from, frames),
            Some(Decoded::Incompatible(call, cluster)) => self.other_clusters.on_incompatible(from, call, &cluster),
            Some(Decoded::Membership(call, membership)) => self.other_clusters.on_membership(from, call, membership),
            Some(Decoded::Rejection { call, cluster, former_log_ids }) => {
                self.other_clusters.on_rejection(from, &cluster, former_log_ids);
                self.caller.on_rejection(from, call, cluster);
            }
            // A frame that was joined from fragments must not be a fragment itself.
            None | Some(Decoded::Fragment(..)) => self.endpoint.count_malformed(),
        }
    }

    /// Handles a frame that carries status queries, or their replies.
    fn on_bundle(&self, from: NodeId, frames: Vec<Frame>) {
        let mut replies = Vec::new();
        for frame in frames {
            match envelope::decode(frame, self.endpoint.cluster()) {
                Some(Decoded::Envelope(Envelope { call, body: Body::Query(query @ Query::Status { .. }) }, _)) => {
                    replies.extend(self.callee.on_query(from, call, query));
                }
                Some(Decoded::Envelope(Envelope { call, body: Body::Reply(reply) }, _)) => {
                    self.caller.on_status_reply(from, call, reply);
                }
                _ => self.endpoint.count_malformed(),
            }
        }
        self.endpoint.send_bundled(from, replies);
    }

    async fn expire_periodically(self: Arc<Self>) {
        loop {
            self.endpoint.executor.sleep(EXPIRY_INTERVAL).await;
            self.callee.drop_expired_responses();
            self.reassembly.lock().expire(self.endpoint.executor.now());
            self.forget_unregistered();
        }
    }

    fn forget_unregistered(&self) {
        let Some(registered) = &*self.registered_nodes.lock() else { return };
        self.callee.forget_unregistered(registered);
        self.caller.forget_unregistered(registered);
    }
}

impl NetworkPoller for Router {
    fn poll(&self, timeout: Duration) -> bool {
        let Some((from, frame)) = self.endpoint.transport.recv(timeout) else { return false };
        self.endpoint.executor.call_then_poll_tasks(|| self.on_frame(from, frame));
        true
    }

    fn poll_until_idle(&self, timeout: Duration, on_first_frame: &mut dyn FnMut()) {
        let mut first_frame = self.endpoint.transport.recv(timeout);
        if first_frame.is_none() {
            return;
        }
        on_first_frame();
        // Another thread watches `dispatch_sequence` through `current_dispatch`, to detect that this thread is stuck.
        // Adding 1 makes the value odd until the end of this call. Adding 2 in each round shows progress and keeps it
        // odd.
        self.dispatch_sequence.fetch_add(1, Ordering::Relaxed);
        self.endpoint.executor.poll_tasks_until_idle(&mut || {
            self.dispatch_sequence.fetch_add(2, Ordering::Relaxed);
            if let Some((from, frame)) = first_frame.take() {
                self.on_frame(from, frame);
            }
            for _ in 0..MAX_FRAMES_PER_DISPATCH {
                let Some((from, frame)) = self.endpoint.transport.recv(Duration::ZERO) else { break };
                self.on_frame(from, frame);
            }
        });
        self.dispatch_sequence.fetch_add(1, Ordering::Relaxed);
    }

    fn receive(&self, timeout: Duration) {
        if let Some((from, frame)) = self.endpoint.transport.recv(timeout) {
            self.on_frame(from, frame);
        }
    }

    fn current_dispatch(&self) -> Option<u64> {
        let sequence = self.dispatch_sequence.load(Ordering::Relaxed);
        let is_dispatching = sequence % 2 == 1;
        if is_dispatching { Some(sequence) } else { None }
    }

    fn close(&self) {
        self.shut_down();
    }
}

impl fmt::Debug for Router {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Router").finish_non_exhaustive()
    }
}
