//! Requests between nodes, over a transport that loses, duplicates and reorders frames.
//!
//! # Guarantees
//!
//! - A call runs at most once.
//! - If call A finished or was abandoned before call B was sent to the same node, A's handler never starts after B's.
//!   The exception is that [control handlers](Router::register_control) have their own task queue, so they are not
//!   ordered relative to other handlers. Concurrent calls may be reordered.
//! - [`Error::TimedOut`] means that the outcome is unknown. It is returned before the deadline if the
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

mod envelope;
mod fragments;
#[cfg(feature = "internals")]
pub(crate) mod frame_kind;
#[cfg(any(all(test, not(loom)), feature = "internals"))]
pub(crate) mod fuzzing;
mod inbound;
mod outbound;
mod rivals;
mod status_schedule;
#[cfg(all(test, not(loom)))]
mod tests;
mod typed;

use std::fmt;
use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use self::envelope::{
    Body, CallId, Decoded, Envelope, MAX_PAYLOAD_BYTES, Query, RawResponse, Reply, VERSIONS, payload_len,
};
use self::fragments::Reassembly;
use self::inbound::{Action, Inbound, Permit};
use self::outbound::{Effects, Outbound, Outcome};
use self::rivals::Rivals;
use self::typed::EncodeResponse;
use crate::clock::MonotonicTime;
use crate::cluster::transport::{ClusterIdentity, Frame, Transport};
use crate::directory::leader::{Leader, LeaderCall};
use crate::directory::local_topics::LocalTopics;
use crate::error::{Error, LogDirProblem, OtherError, Result};
use crate::ids::MetadataLogId;
use crate::protocol::{DecodeError, Encoded, Request, decode_error, encode_error};
use crate::runtime::background_errors::report_error;
use crate::runtime::environment::{Environment, mix_seed};
use crate::runtime::executor::{BoxFuture, Executor};
use crate::runtime::scheduler::NetworkPoller;
use crate::types::{NodeId, TopicId};
use crate::util::backoff::Backoff;
use crate::util::collections::{SortedMap, SortedSet};
use crate::util::sync::{Mutex, MutexGuard, Notify};
use crate::util::trace;

pub(crate) use self::envelope::RawRequest;
pub(crate) use self::outbound::MAX_CALLS_PER_API;
pub(crate) use self::rivals::{Membership, Roster};
pub(crate) use self::typed::{Call, RawCall, ReceivedResponse};

/// The interval at which expired responses and departed peers are removed.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(1);
/// The number of queued frames after which the network thread runs the tasks that they have woken.
const MAX_FRAMES_PER_DISPATCH: usize = 32;
/// A call is logged if it takes this much longer than a long poll may.
const OVERDUE_MARGIN: Duration = Duration::from_millis(500);

/// Sends requests to other nodes, and dispatches their requests to handlers.
pub(crate) struct Router {
    this: Weak<Self>,
    env: Arc<Environment>,
    executor: Arc<Executor>,
    transport: Arc<dyn Transport>,
    /// The identity in this node's frames until `joined_cluster` is set.
    initial_cluster: ClusterIdentity,
    joined_cluster: OnceLock<ClusterIdentity>,
    joined_peer: Mutex<Option<NodeId>>,
    /// A random id for this run of the node. It distinguishes its calls from those made before a restart.
    incarnation: u64,
    /// The handlers by API key and version.
    handlers: Mutex<SortedMap<(i16, i16), Handler>>,
    /// The API keys whose handlers run as control tasks.
    control_apis: Mutex<SortedSet<i16>>,
    /// Odd while [`NetworkPoller::poll_until_idle`] dispatches frames and runs tasks. It increases with each round.
    dispatch_sequence: AtomicU64,
    inbound: Mutex<Inbound>,
    outbound: Mutex<SortedMap<NodeId, Outbound>>,
    /// The first call id of a new entry of `outbound`, under whose lock it changes. A forgotten peer may still have its
    /// session, in which it ignores the ids that were used before.
    first_call_id: AtomicU64,
    /// `None` until the node has metadata.
    registered_nodes: Mutex<Option<SortedSet<NodeId>>>,
    reassembly: Mutex<Reassembly>,
    /// Wakes the calls that wait because too many others are outstanding.
    call_ended: Notify,
    /// The metadata logs of the clusters that this node knows to be superseded. Rejections name them.
    former_log_ids: Mutex<Vec<MetadataLogId>>,
    /// The metadata logs that were most recently found to be superseded, usually through such a rejection.
    superseded_log_ids: Mutex<Vec<MetadataLogId>>,
    superseded: Notify,
    rivals: Mutex<Rivals>,
    is_closed: AtomicBool,
    malformed_frames: AtomicU64,
    rejected_frames: AtomicU64,
}

/// The sender and deadline of a request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RequestContext {
    pub(crate) from: NodeId,
    /// The time at which the handler's future is dropped. By then the caller has stopped waiting.
    pub(crate) deadline: MonotonicTime,
}

/// Decodes a request and starts to handle it. Fails if the request is malformed.
type HandlerFn = dyn Fn(RequestContext, &Encoded) -> std::result::Result<Handling, DecodeError> + Send + Sync;
type Handler = Arc<HandlerFn>;
type Handling = BoxFuture<'static, Result<Encoded>>;

impl Router {
    pub(crate) fn new(env: Arc<Environment>, executor: Arc<Executor>, transport: Arc<dyn Transport>) -> Arc<Self> {
        let incarnation = new_incarnation(&env);
        let cluster_id = env.cluster().map_or_default(|cluster| cluster.id.clone());
        let router = Arc::new_cyclic(|this| Self {
            this: Weak::clone(this),
            env,
            executor,
            transport,
            initial_cluster: ClusterIdentity { cluster_id, log_id: None },
            joined_cluster: OnceLock::new(),
            joined_peer: Mutex::default(),
            incarnation,
            handlers: Mutex::default(),
            control_apis: Mutex::default(),
            dispatch_sequence: AtomicU64::new(0),
            inbound: Mutex::new(Inbound::new(incarnation)),
            outbound: Mutex::default(),
            first_call_id: AtomicU64::new(0),
            registered_nodes: Mutex::default(),
            reassembly: Mutex::default(),
            call_ended: Notify::default(),
            former_log_ids: Mutex::default(),
            superseded_log_ids: Mutex::default(),
            superseded: Notify::default(),
            rivals: Mutex::default(),
            is_closed: AtomicBool::new(false),
            malformed_frames: AtomicU64::new(0),
            rejected_frames: AtomicU64::new(0),
        });
        router.executor.spawn(Arc::clone(&router).expire_periodically()).detach();
        router
    }

    /// Sets the handler for requests of type `R`. Call this before the scheduler starts. The handler is dropped at
    /// shutdown.
    pub(crate) fn register<R: Request, F>(&self, handler: impl Fn(RequestContext, R) -> F + Send + Sync + 'static)
    where
        F: Future<Output = Result<R::Response>> + Send + 'static,
    {
        self.insert_handler(
            R::API_KEY,
            R::VERSION,
            Box::new(move |context, payload| {
                let request = R::decode(context.from, &payload.body, &payload.error_details)?;
                let handling: BoxFuture<'static, _> = Box::pin(handler(context, request));
                Ok(Box::pin(EncodeResponse(handling)))
            }),
        );
    }

    fn insert_handler(&self, api_key: i16, version: i16, handler: Box<HandlerFn>) {
        let previous = self.handlers.lock().insert((api_key, version), Arc::from(handler));
        debug_assert!(previous.is_none(), "API key {api_key} has two handlers");
    }

    /// Like [`Self::register`], for a handler that must keep running while other tasks wait for the disk. It runs as a
    /// [control task](Executor::spawn_control).
    pub(crate) fn register_control<R: Request, F>(
        &self,
        handler: impl Fn(RequestContext, R) -> F + Send + Sync + 'static,
    ) where
        F: Future<Output = Result<R::Response>> + Send + 'static,
    {
        self.control_apis.lock().insert(R::API_KEY);
        self.register(handler);
    }

    /// Sends `request` to a node, which may be this one, and returns the response. Dropping the future abandons the
    /// call.
    pub(crate) fn call<R: Request>(&self, to: NodeId, request: &R, deadline: MonotonicTime) -> Call<'_, R::Response> {
        Call::new(self, self.call_raw(to, RawRequest::new(request), deadline))
    }

    /// Runs a [`LeaderCall`] on this node.
    pub(crate) fn call_leader<'a, T: Send + 'a, F: Future<Output = Result<T>> + Send + 'a>(
        &'a self,
        topics: &'a LocalTopics,
        topic: TopicId,
        partition: u32,
        deadline: MonotonicTime,
        attempt: impl FnMut(Leader) -> F + Send + 'a,
    ) -> BoxFuture<'a, Result<T>> {
        let call = LeaderCall { env: &self.env, executor: &self.executor, topics, topic, partition, deadline };
        call.run(attempt)
    }

    /// Asks another node for a reply, which needs none of its tasks.
    pub(crate) fn ping(&self, node: NodeId) {
        let ping = self.with_peer(node, |peer| peer.ping());
        self.send(node, ping);
    }

    /// Returns the number of replies from `node`. If it grows, frames pass in both directions.
    pub(crate) fn reply_count(&self, node: NodeId) -> u64 {
        self.with_peer(node, |peer| peer.reply_count)
    }

    /// Returns a random id for this run of the node.
    pub(crate) const fn incarnation(&self) -> u64 {
        self.incarnation
    }

    pub(crate) const fn env(&self) -> &Arc<Environment> {
        &self.env
    }

    pub(crate) const fn executor(&self) -> &Arc<Executor> {
        &self.executor
    }

    pub(crate) fn transport(&self) -> &Arc<dyn Transport> {
        &self.transport
    }

    /// Rejects the nodes that follow another metadata log from now on. Only the first call has an effect.
    pub(crate) fn join_cluster(&self, log_id: MetadataLogId) {
        let cluster_id = &self.initial_cluster.cluster_id;
        let is_first =
            self.joined_cluster.set(ClusterIdentity { cluster_id: cluster_id.clone(), log_id: Some(log_id) }).is_ok();
        if is_first {
            self.transport.learn_cluster(cluster_id, Some(log_id.0));
        }
    }

    /// Sets the nodes of the cluster. The router forgets any other node once the calls to and from it have ended.
    pub(crate) fn set_registered_nodes(&self, nodes: SortedSet<NodeId>) {
        *self.registered_nodes.lock() = Some(nodes);
    }

    /// Returns the latest node whose frame has shown that it has joined the cluster. An earlier one may have lost its
    /// disk since. The result no longer changes once this node has joined too.
    pub(crate) fn joined_peer(&self) -> Option<NodeId> {
        *self.joined_peer.lock()
    }

    /// Fails if the latest answer from `node` has shown that it belongs to another cluster.
    pub(crate) fn check_same_cluster(&self, node: NodeId) -> Result<()> {
        let Some(foreign) = self.with_peer(node, |peer| peer.foreign_cluster.clone()) else { return Ok(()) };
        let path = self.env.directory().to_owned();
        let own_id = &self.cluster().cluster_id;
        if foreign.cluster_id == *own_id {
            return Err(Error::InvalidLogDir { path, reason: LogDirProblem::MetadataLogReplaced });
        }
        let found = format!("cluster {own_id}");
        let expected = format!("cluster {} (from node {node})", foreign.cluster_id);
        Err(Error::InconsistentClusterId { path, found, expected })
    }

    /// Makes rejections tell the nodes that still follow one of these logs that their cluster was superseded.
    pub(crate) fn set_former_log_ids(&self, former_log_ids: Vec<MetadataLogId>) {
        *self.former_log_ids.lock() = former_log_ids;
    }

    /// Sends a rejection that belongs to no call, so that `to` learns of the superseded logs.
    pub(crate) fn announce_superseded(&self, to: NodeId) {
        if to != self.env.node_id() {
            self.reject(to, CallId::default());
        }
    }

    fn reject(&self, to: NodeId, call: CallId) {
        let rejection = envelope::encode_rejection(call, self.cluster(), &self.former_log_ids.lock());
        self.transport.send(to, rejection);
    }

    /// Records that the clusters of these metadata logs are superseded.
    pub(crate) fn set_superseded(&self, log_ids: Vec<MetadataLogId>) {
        *self.superseded_log_ids.lock() = log_ids;
        self.superseded.notify();
    }

    /// Returns `true` if this metadata log was reported to be [superseded](Self::set_former_log_ids).
    pub(crate) fn is_superseded(&self, log_id: MetadataLogId) -> bool {
        self.superseded_log_ids.lock().contains(&log_id)
    }

    /// Returns the notification that fires after each such report.
    pub(crate) const fn superseded_logs_changed(&self) -> &Notify {
        &self.superseded
    }

    pub(crate) fn rivals(&self) -> MutexGuard<'_, Rivals> {
        self.rivals.lock()
    }

    /// Returns a backoff that starts at the cluster's `retry_backoff`.
    pub(crate) fn backoff(&self) -> Backoff {
        self.env.backoff()
    }

    /// Returns the number of received frames that could not be decoded.
    pub(crate) fn malformed_frames(&self) -> u64 {
        self.malformed_frames.load(Ordering::Relaxed)
    }

    /// Returns the number of received frames from another cluster, or with an unknown protocol version or API.
    pub(crate) fn rejected_frames(&self) -> u64 {
        self.rejected_frames.load(Ordering::Relaxed)
    }

    /// Drops the handlers and cached responses, fails the outstanding calls and closes the transport.
    pub(crate) fn shut_down(&self) {
        let was_closed = self.is_closed.swap(true, Ordering::AcqRel);
        if was_closed {
            return;
        }
        let _dropped_after_unlock = std::mem::take(&mut *self.handlers.lock());
        self.inbound.lock().expire(MonotonicTime(u64::MAX));
        self.reassembly.lock().expire(MonotonicTime(u64::MAX));
        let wakers: Vec<_> = self.outbound.lock().values_mut().flat_map(Outbound::fail_all).collect();
        for waker in wakers {
            waker.wake();
        }
        self.transport.close();
    }

    /// Like [`Self::call`], for an encoded request and response.
    pub(crate) fn call_raw(&self, to: NodeId, request: RawRequest, deadline: MonotonicTime) -> RawCall<'_> {
        Box::pin(async move {
            let payload = self.response_payload(to, request, deadline).await?;
            Ok(ReceivedResponse { from: to, payload })
        })
    }

    async fn response_payload(&self, to: NodeId, request: RawRequest, deadline: MonotonicTime) -> Result<Encoded> {
        self.env.check_open()?;
        check_size(&request.payload)?;
        if to == self.env.node_id() {
            let handler = self.handler(&request)?;
            return self.run_handler(&handler, RequestContext { from: to, deadline }, request.payload).await;
        }
        match self.exchange(to, &request, deadline).await {
            Outcome::Response(Ok(response)) => Ok(response),
            Outcome::Response(Err(bytes)) => match decode_error(to, &bytes) {
                Ok(remote_error) => Err(remote_error),
                Err(error) => Err(self.malformed(error.into())),
            },
            Outcome::Unknown => {
                self.env.check_open()?;
                Err(Error::request_timed_out(to))
            }
            Outcome::Rejected { version } => {
                // Most callers are background tasks that retry without reporting anything.
                let error = unsupported_version(to, version);
                report_error!(self.env, &error, "failed to reach another node");
                Err(error)
            }
        }
    }

    /// Sends a request once the limit on outstanding calls allows it, then queries its status until it has an outcome.
    async fn exchange(&self, to: NodeId, request: &RawRequest, deadline: MonotonicTime) -> Outcome {
        let mut first = self.with_peer(to, |peer| peer.start_unless_queued(request, self.executor.now(), deadline));
        if first.is_none() {
            first = self.executor.timeout_at(deadline, self.start_in_turn(to, request, deadline)).await;
        }
        let Some(first) = first else { return Outcome::Unknown };
        let id = first.call.correlation_id;
        let _guard = CallGuard { router: self, to, id };
        self.send(to, first);
        let first_delay = self.with_peer(to, |peer| peer.first_status_query_delay(request, self.executor.now()));
        let mut backoff = Backoff::starting_at(first_delay);
        loop {
            let wake_at = self.executor.now().after(backoff.next_delay()).min(deadline);
            let outcome = poll_fn(|context| self.with_peer(to, |peer| peer.poll(id, context.waker())));
            if let Some(outcome) = self.executor.timeout_at(wake_at, outcome).await {
                return outcome;
            }
            self.log_if_overdue(to, id, request);
            if wake_at == deadline {
                return Outcome::Unknown;
            }
            let queries = self.with_peer(to, |peer| peer.status_queries(request, self.executor.now()));
            self.send_bundled(to, queries);
        }
    }

    /// Starts a call after those that are waiting for the limit, and returns its first envelope.
    async fn start_in_turn(&self, to: NodeId, request: &RawRequest, deadline: MonotonicTime) -> Envelope {
        let queue = self.with_peer(to, |peer| peer.queue(request));
        let _turn = queue.acquire().await;
        self.call_ended.until(|| self.with_peer(to, |peer| peer.start(request, self.executor.now(), deadline))).await
    }

    fn log_if_overdue(&self, to: NodeId, id: u64, request: &RawRequest) {
        let Some(cluster) = self.env.cluster() else { return };
        let limit = cluster.max_fetch_wait.saturating_add(OVERDUE_MARGIN);
        let now = self.executor.now();
        let Some(silence) = self.with_peer(to, |peer| peer.mark_overdue(id, limit, now)) else { return };
        trace::debug!(
            self.env,
            "{} to node {to} has taken over {limit:?}; the node has been silent for {silence:.1?}",
            request.name()
        );
    }

    fn with_peer<T>(&self, node: NodeId, operation: impl FnOnce(&mut Outbound) -> T) -> T {
        let mut outbound = self.outbound.lock();
        let peer = outbound
            .entry(node)
            .or_insert_with(|| Outbound::new(self.incarnation, self.first_call_id.load(Ordering::Relaxed)));
        operation(peer)
    }

    fn on_frame(&self, from: NodeId, frame: Frame) {
        let decoded = match envelope::decode(frame, self.cluster()) {
            Some(Decoded::Fragment(call, fragment)) => {
                let joined = self.reassembly.lock().add(from, call, fragment, self.executor.now());
                let Some(frame) = joined else { return };
                envelope::decode(frame, self.cluster())
            }
            whole => whole,
        };
        match decoded {
            Some(Decoded::Envelope(Envelope { call, body }, log_id)) => {
                if log_id.is_some() && self.joined_cluster.get().is_none() {
                    *self.joined_peer.lock() = Some(from);
                }
                match body {
                    Body::Query(query) => {
                        if let Some(reply) = self.on_query(from, call, query) {
                            self.send(from, reply);
                        }
                    }
                    Body::Reply(reply) => self.on_reply(from, |peer, now| peer.on_reply(call, reply, now)),
                }
            }
            Some(Decoded::Bundle(frames)) => self.on_bundle(from, frames),
            Some(Decoded::Incompatible(call, cluster)) => {
                self.rejected_frames.fetch_add(1, Ordering::Relaxed);
                self.reject(from, call);
                if self.cluster().is_rival(&cluster) {
                    self.answer_rival(from, call);
                }
            }
            Some(Decoded::Membership(call, membership)) => {
                // Only the answer to a call of this process shows that the two nodes reach each other.
                if call.incarnation == self.incarnation {
                    self.rivals().on_answer(from, membership);
                }
            }
            Some(Decoded::Rejection { call, cluster, former_log_ids }) => {
                if !former_log_ids.is_empty() {
                    self.set_superseded(former_log_ids);
                }
                if self.cluster().is_rival(&cluster) {
                    self.rivals().on_contact(from, self.executor.now());
                }
                self.on_rejection(from, call, cluster);
            }
            None | Some(Decoded::Fragment(..)) => {
                self.malformed_frames.fetch_add(1, Ordering::Relaxed);
            }
        }
    }

    fn answer_rival(&self, rival: NodeId, call: CallId) {
        self.rivals().on_contact(rival, self.executor.now());
        let Some(membership) = self.rivals().own_membership.clone() else { return };
        // A node that has stopped acknowledges nothing, so no cluster has to stop for it.
        if self.env.check_open().is_ok() {
            self.transport.send(rival, envelope::encode_membership(call, self.cluster(), &membership));
        }
    }

    fn on_bundle(&self, from: NodeId, frames: Vec<Frame>) {
        let mut replies = Vec::new();
        for frame in frames {
            match envelope::decode(frame, self.cluster()) {
                Some(Decoded::Envelope(Envelope { call, body: Body::Query(query @ Query::Status { .. }) }, _)) => {
                    replies.extend(self.on_query(from, call, query));
                }
                Some(Decoded::Envelope(Envelope { call, body: Body::Reply(reply) }, _)) => {
                    self.on_reply(from, |peer, now| peer.on_status_reply(call, reply, now));
                }
                _ => {
                    self.malformed_frames.fetch_add(1, Ordering::Relaxed);
                }
            }
        }
        self.send_bundled(from, replies);
    }

    fn on_rejection(&self, from: NodeId, call: CallId, cluster: ClusterIdentity) {
        if call.incarnation != self.incarnation {
            return;
        }
        let mut outbound = self.outbound.lock();
        let Some(peer) = outbound.get_mut(&from) else { return };
        if self.cluster().is_foreign(&cluster) {
            peer.foreign_cluster = Some(cluster);
            return;
        }
        if VERSIONS.contains(&call.version) {
            peer.set_version(call.version);
            return;
        }
        let outcome = Outcome::Rejected { version: call.version };
        if let Some(waker) = peer.finish(call.correlation_id, outcome) {
            waker.wake();
        }
    }

    fn on_reply(&self, from: NodeId, apply: impl FnOnce(&mut Outbound, MonotonicTime) -> Effects) {
        let now = self.executor.now();
        let effects = {
            let mut outbound = self.outbound.lock();
            let Some(peer) = outbound.get_mut(&from) else { return };
            apply(peer, now)
        };
        for waker in effects.wake {
            waker.wake();
        }
        for envelope in effects.send {
            self.send(from, envelope);
        }
    }

    /// Starts the handler of a request, or returns the reply to send, if there is one.
    fn on_query(&self, from: NodeId, call: CallId, query: Query) -> Option<Envelope> {
        let now = self.executor.now();
        let mut inbound = self.inbound.lock();
        match inbound.on_query(from, call, query, now)? {
            Action::Reply(reply) => Some(Envelope { call, body: Body::Reply(reply) }),
            Action::Run { request, timeout, permit } => {
                let router = self.this.upgrade()?;
                // Spawning under the lock starts the handlers in the order in which their requests were accepted.
                let context = RequestContext { from, deadline: now.after(timeout) };
                let is_control = self.control_apis.lock().contains(&request.api_key);
                let serve = router.serve(context, call, request, permit);
                if is_control {
                    self.executor.spawn_control(serve).detach();
                } else {
                    self.executor.spawn_detached(Box::pin(serve));
                }
                None
            }
        }
    }

    async fn serve(self: Arc<Self>, context: RequestContext, call: CallId, request: RawRequest, permit: Permit) {
        // A node that has failed runs no call. A new node could otherwise join a cluster that was superseded.
        let handler = match self.env.failure() {
            Some(failure) => Err(failure.clone()),
            None => self.handler(&request),
        };
        let result = match handler {
            Ok(handler) => self.run_handler(&handler, context, request.payload).await,
            Err(error) => Err(error),
        };
        let response: RawResponse = match result {
            Ok(payload) => Ok(payload),
            Err(error) if self.env.check_open().is_ok() => Err(encode_error(&error).into()),
            Err(_) => {
                // During shutdown, replace the error with a retriable one. An error such as a missing handler would
                // stop the caller from retrying.
                let unavailable = Error::Other(OtherError::NodeUnavailable { node: self.env.node_id() });
                Err(encode_error(&unavailable).into())
            }
        };
        // Send first, so that the reply to a concurrent status query cannot overtake the response.
        self.send(context.from, Envelope { call, body: Body::Reply(Reply::Response(response.clone())) });
        self.inbound.lock().complete(context.from, call, permit, response, self.executor.now());
    }

    fn handler(&self, request: &RawRequest) -> Result<Handler> {
        let key = request.api_key;
        let version = request.api_version;
        let handlers = self.handlers.lock();
        if let Some(handler) = handlers.get(&(key, version)) {
            return Ok(Arc::clone(handler));
        }
        self.rejected_frames.fetch_add(1, Ordering::Relaxed);
        Err(Error::UnsupportedProtocol {
            node: self.env.node_id(),
            feature: format!("version {version} of API key {key}"),
        })
    }

    async fn run_handler(&self, handler: &Handler, context: RequestContext, payload: Encoded) -> Result<Encoded> {
        let handling = handler(context, &payload).map_err(|error| self.malformed(error.into()))?;
        drop(payload);
        let Some(result) = self.executor.timeout_at(context.deadline, handling).await else {
            return Err(Error::request_timed_out(self.env.node_id()));
        };
        let response = result?;
        check_size(&response)?;
        Ok(response)
    }

    async fn expire_periodically(self: Arc<Self>) {
        loop {
            self.executor.sleep(EXPIRY_INTERVAL).await;
            self.inbound.lock().expire(self.executor.now());
            self.reassembly.lock().expire(self.executor.now());
            self.forget_unregistered();
        }
    }

    fn forget_unregistered(&self) {
        let Some(registered) = &*self.registered_nodes.lock() else { return };
        self.inbound.lock().forget_unregistered(registered, self.executor.now());
        let mut outbound = self.outbound.lock();
        for peer in outbound.values() {
            self.first_call_id.fetch_max(peer.next_id(), Ordering::Relaxed);
        }
        outbound.retain(|node, peer| registered.contains(node) || peer.has_calls());
    }

    fn send(&self, to: NodeId, envelope: Envelope) {
        let call = envelope.call;
        let frame = envelope.encode(self.cluster());
        if !fragments::needs_split(&frame) {
            self.transport.send(to, frame);
            return;
        }
        let mut fragments = fragments::split(frame);
        // A short queue drops the last fragments of every transmission, so vary which those are.
        let first = self.env.next_seed() % fragments.len() as u64;
        fragments.rotate_left(usize::try_from(first).unwrap_or_default());
        for fragment in fragments {
            self.transport.send(to, fragment.encode(call, self.cluster()));
        }
    }

    fn send_bundled(&self, to: NodeId, envelopes: Vec<Envelope>) {
        for frame in envelope::encode_bundles(envelopes, self.cluster()) {
            self.transport.send(to, frame);
        }
    }

    fn cluster(&self) -> &ClusterIdentity {
        self.joined_cluster.get().unwrap_or(&self.initial_cluster)
    }

    /// Counts a message that could not be decoded, and returns `error`.
    fn malformed(&self, error: Error) -> Error {
        self.malformed_frames.fetch_add(1, Ordering::Relaxed);
        error
    }
}

impl NetworkPoller for Router {
    fn poll(&self, timeout: Duration) -> bool {
        let Some((from, frame)) = self.transport.recv(timeout) else { return false };
        self.executor.call_then_poll_tasks(|| self.on_frame(from, frame));
        true
    }

    fn poll_until_idle(&self, timeout: Duration, on_first_frame: &mut dyn FnMut()) {
        let mut first_frame = self.transport.recv(timeout);
        if first_frame.is_none() {
            return;
        }
        on_first_frame();
        // Another thread watches `dispatch_sequence` through `current_dispatch`, to detect that this thread is stuck.
        // Adding 1 makes the value odd until the end of this call. Adding 2 in each round shows progress and keeps it
        // odd.
        self.dispatch_sequence.fetch_add(1, Ordering::Relaxed);
        self.executor.poll_tasks_until_idle(&mut || {
            self.dispatch_sequence.fetch_add(2, Ordering::Relaxed);
            if let Some((from, frame)) = first_frame.take() {
                self.on_frame(from, frame);
            }
            for _ in 0..MAX_FRAMES_PER_DISPATCH {
                let Some((from, frame)) = self.transport.recv(Duration::ZERO) else { break };
                self.on_frame(from, frame);
            }
        });
        self.dispatch_sequence.fetch_add(1, Ordering::Relaxed);
    }

    fn receive(&self, timeout: Duration) {
        if let Some((from, frame)) = self.transport.recv(timeout) {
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

/// Ends an outstanding call when its future completes or is dropped.
struct CallGuard<'a> {
    router: &'a Router,
    to: NodeId,
    id: u64,
}

impl Drop for CallGuard<'_> {
    fn drop(&mut self) {
        self.router.with_peer(self.to, |peer| peer.abandon(self.id));
        self.router.call_ended.notify();
    }
}

/// Returns a random id for this run of the node. It includes the wall-clock and monotonic times, because an application
/// may open the log with the same seed every time.
fn new_incarnation(env: &Environment) -> u64 {
    let now = env.now();
    let seed = mix_seed(env.next_seed(), now.wall.0.cast_unsigned());
    mix_seed(seed.rotate_left(32), now.monotonic.0)
}

/// Returns the error for a node whose `closest` protocol version is outside [`VERSIONS`].
fn unsupported_version(node: NodeId, closest: u16) -> Error {
    let feature = if closest < *VERSIONS.start() {
        format!("protocol version {} (it is older, and supports up to version {closest})", VERSIONS.start())
    } else {
        format!("protocol version {} (it is newer, and needs at least version {closest})", VERSIONS.end())
    };
    Error::UnsupportedProtocol { node, feature }
}

fn check_size(payload: &Encoded) -> Result<()> {
    let size = payload_len(payload);
    if size > MAX_PAYLOAD_BYTES {
        return Err(Error::Other(OtherError::RequestTooLarge { size, limit: MAX_PAYLOAD_BYTES }));
    }
    Ok(())
}
