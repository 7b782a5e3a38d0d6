//! Makes this node's calls to other nodes. For each peer, an [`Outbound`] holds the state of the calls and decides what
//! to send. The [`Caller`] sends those frames, and does the waiting.
//!
//! Frames can be lost. While a call is late, the caller therefore sends *status queries*, which ask the peer whether it
//! has received the request, and whether it has responded.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::endpoint::Endpoint;
use super::envelope::{CallId, Envelope, RawRequest, Reply, VERSIONS};
use super::outbound::{Effects, Outbound, Outcome};
use crate::clock::MonotonicTime;
use crate::cluster::transport::ClusterIdentity;
use crate::error::{Error, LogDirProblem, Result};
use crate::protocol::{Encoded, decode_error};
use crate::runtime::background_errors::report_error;
use crate::types::NodeId;
use crate::util::backoff::Backoff;
use crate::util::collections::{SortedMap, SortedSet};
use crate::util::sync::{Mutex, Notify};
use crate::util::trace;

/// A call is logged if it takes this much longer than a long poll may.
const OVERDUE_MARGIN: Duration = Duration::from_millis(500);

/// Sends requests and status queries, and matches the replies to the outstanding calls.
pub(super) struct Caller {
    endpoint: Arc<Endpoint>,
    outbound: Mutex<SortedMap<NodeId, Outbound>>,
    /// The first call id for a peer that is added to `outbound`. It changes only under that lock.
    ///
    /// It is above all ids of the peers that were removed. Suppose that this node makes calls 0 to 99 to a peer,
    /// removes the peer, and later adds it again. The peer may still remember those ids, and would ignore a new call 0.
    first_call_id: AtomicU64,
    /// Wakes the calls that wait because too many others are outstanding.
    call_ended: Notify,
}

impl Caller {
    pub(super) fn new(endpoint: Arc<Endpoint>) -> Self {
        Self { endpoint, outbound: Mutex::default(), first_call_id: AtomicU64::new(0), call_ended: Notify::default() }
    }

    /// Sends `request` to another node, and returns the payload of its response.
    pub(super) async fn call(&self, to: NodeId, request: &RawRequest, deadline: MonotonicTime) -> Result<Encoded> {
        match self.exchange(to, request, deadline).await {
            Outcome::Response(Ok(response)) => Ok(response),
            Outcome::Response(Err(bytes)) => match decode_error(to, &bytes) {
                Ok(remote_error) => Err(remote_error),
                Err(error) => Err(self.endpoint.malformed(error.into())),
            },
            Outcome::Unknown => {
                self.endpoint.env.check_open()?;
                Err(Error::request_timed_out(to))
            }
            Outcome::Rejected { version } => {
                // Most callers are background tasks that retry without reporting anything.
                let error = unsupported_version(to, version);
                report_error!(self.endpoint.env, &error, "failed to reach another node");
                Err(error)
            }
        }
    }

    /// Sends a request once the limit on outstanding calls allows it, then queries its status until it has an outcome.
    async fn exchange(&self, to: NodeId, request: &RawRequest, deadline: MonotonicTime) -> Outcome {
        let Some(first) = self.start(to, request, deadline).await else { return Outcome::Unknown };
        let id = first.call.correlation_id;
        let _guard = CallGuard { caller: self, to, id };
        self.endpoint.send(to, first);
        let first_delay =
            self.with_peer(to, |peer| peer.first_status_query_delay(request, self.endpoint.executor.now()));
        let mut backoff = Backoff::starting_at(first_delay);
        loop {
            let wake_at = self.endpoint.executor.now().after(backoff.next_delay()).min(deadline);
            let outcome = poll_fn(|context| self.with_peer(to, |peer| peer.poll(id, context.waker())));
            if let Some(outcome) = self.endpoint.executor.timeout_at(wake_at, outcome).await {
                return outcome;
            }
            self.log_if_overdue(to, id, request);
            if wake_at == deadline {
                return Outcome::Unknown;
            }
            let queries = self.with_peer(to, |peer| peer.status_queries(request, self.endpoint.executor.now()));
            self.endpoint.send_bundled(to, queries);
        }
    }

    /// Starts a call, and returns its first envelope. Returns `None` if the limit on outstanding calls does not allow
    /// that before `deadline`.
    async fn start(&self, to: NodeId, request: &RawRequest, deadline: MonotonicTime) -> Option<Envelope> {
        let executor = &self.endpoint.executor;
        match self.with_peer(to, |peer| peer.start_unless_queued(request, executor.now(), deadline)) {
            Some(first) => Some(first),
            None => executor.timeout_at(deadline, self.start_in_turn(to, request, deadline)).await,
        }
    }

    /// Starts a call after those that are waiting for the limit, and returns its first envelope.
    async fn start_in_turn(&self, to: NodeId, request: &RawRequest, deadline: MonotonicTime) -> Envelope {
        let queue = self.with_peer(to, |peer| peer.queue(request));
        let _turn = queue.acquire().await;
        self.call_ended
            .until(|| self.with_peer(to, |peer| peer.start(request, self.endpoint.executor.now(), deadline)))
            .await
    }

    fn log_if_overdue(&self, to: NodeId, id: u64, request: &RawRequest) {
        let Some(cluster) = self.endpoint.env.cluster() else { return };
        let limit = cluster.max_fetch_wait.saturating_add(OVERDUE_MARGIN);
        let now = self.endpoint.executor.now();
        let Some(silence) = self.with_peer(to, |peer| peer.mark_overdue(id, limit, now)) else { return };
        trace::debug!(
            self.endpoint.env,
            "{} to node {to} has taken over {limit:?}; the node has been silent for {silence:.1?}",
            request.name()
        );
    }

    /// Asks another node for a reply. Its router answers directly, so the reply arrives even if its tasks are blocked.
    pub(super) fn ping(&self, node: NodeId) {
        let ping = self.with_peer(node, |peer| peer.ping());
        self.endpoint.send(node, ping);
    }

    /// Returns the number of replies from `node`. If it grows, frames pass in both directions.
    pub(super) fn reply_count(&self, node: NodeId) -> u64 {
        self.with_peer(node, |peer| peer.reply_count)
    }

    /// Fails if the latest answer from `node` has shown that it belongs to another cluster.
    pub(super) fn check_same_cluster(&self, node: NodeId) -> Result<()> {
        let Some(foreign) = self.with_peer(node, |peer| peer.foreign_cluster.clone()) else { return Ok(()) };
        let path = self.endpoint.env.directory().to_owned();
        let own_id = &self.endpoint.cluster().cluster_id;
        // Two clusters with the same cluster id differ in their metadata logs.
        if foreign.cluster_id == *own_id {
            return Err(Error::InvalidLogDir { path, reason: LogDirProblem::MetadataLogReplaced });
        }
        let found = format!("cluster {own_id}");
        let expected = format!("cluster {} (from node {node})", foreign.cluster_id);
        Err(Error::InconsistentClusterId { path, found, expected })
    }

    /// Handles the answer of a node that belongs to another cluster, or has another protocol version.
    pub(super) fn on_rejection(&self, from: NodeId, call: CallId, cluster: ClusterIdentity) {
        // The rejection does not answer a call of this process.
        if call.incarnation != self.endpoint.incarnation {
            return;
        }
        let mut outbound = self.outbound.lock();
        let Some(peer) = outbound.get_mut(&from) else { return };
        // A node of another cluster must not end the call. The call times out, as if the peer were down.
        if self.endpoint.cluster().is_foreign(&cluster) {
            peer.foreign_cluster = Some(cluster);
            return;
        }
        // The rejection names the peer's closest protocol version. Continue with that version if this build has it.
        if VERSIONS.contains(&call.version) {
            peer.set_version(call.version);
            return;
        }
        let outcome = Outcome::Rejected { version: call.version };
        if let Some(waker) = peer.finish(call.correlation_id, outcome) {
            waker.wake();
        }
    }

    pub(super) fn on_reply(&self, from: NodeId, call: CallId, reply: Reply) {
        self.apply_reply(from, |peer, now| peer.on_reply(call, reply, now));
    }

    /// Like [`Self::on_reply`], for a reply that is known to answer a status query.
    pub(super) fn on_status_reply(&self, from: NodeId, call: CallId, reply: Reply) {
        self.apply_reply(from, |peer, now| peer.on_status_reply(call, reply, now));
    }

    fn apply_reply(&self, from: NodeId, apply: impl FnOnce(&mut Outbound, MonotonicTime) -> Effects) {
        let now = self.endpoint.executor.now();
        let effects = {
            let mut outbound = self.outbound.lock();
            let Some(peer) = outbound.get_mut(&from) else { return };
            apply(peer, now)
        };
        for waker in effects.wake {
            waker.wake();
        }
        for envelope in effects.send {
            self.endpoint.send(from, envelope);
        }
    }

    /// Forgets the peers that are not `registered` and have no outstanding calls.
    pub(super) fn forget_unregistered(&self, registered: &SortedSet<NodeId>) {
        let mut outbound = self.outbound.lock();
        for peer in outbound.values() {
            self.first_call_id.fetch_max(peer.next_id(), Ordering::Relaxed);
        }
        outbound.retain(|node, peer| registered.contains(node) || peer.has_calls());
    }

    /// Ends all outstanding calls with an unknown outcome.
    pub(super) fn fail_all(&self) {
        let wakers: Vec<_> = self.outbound.lock().values_mut().flat_map(Outbound::fail_all).collect();
        for waker in wakers {
            waker.wake();
        }
    }

    #[cfg(all(test, not(loom)))]
    pub(super) fn has_peers(&self) -> bool {
        !self.outbound.lock().is_empty()
    }

    pub(super) fn with_peer<T>(&self, node: NodeId, operation: impl FnOnce(&mut Outbound) -> T) -> T {
        let mut outbound = self.outbound.lock();
        let peer = outbound
            .entry(node)
            .or_insert_with(|| Outbound::new(self.endpoint.incarnation, self.first_call_id.load(Ordering::Relaxed)));
        operation(peer)
    }
}

/// Ends an outstanding call when its future completes or is dropped.
struct CallGuard<'a> {
    caller: &'a Caller,
    to: NodeId,
    id: u64,
}

impl Drop for CallGuard<'_> {
    fn drop(&mut self) {
        self.caller.with_peer(self.to, |peer| peer.abandon(self.id));
        self.caller.call_ended.notify();
    }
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
