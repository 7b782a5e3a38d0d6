//! [`Endpoint`], this node's end of the transport.
//!
//! Each frame carries its sender's cluster id. A node has *joined* its cluster once it also knows the random id of the
//! cluster's metadata log. Its frames then carry that id too, which tells apart clusters with the same cluster id.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use super::envelope::{self, Envelope, MAX_PAYLOAD_BYTES, payload_len};
use super::fragments;
use crate::cluster::transport::{ClusterIdentity, Transport};
use crate::error::{Error, OtherError, Result};
use crate::ids::MetadataLogId;
use crate::protocol::Encoded;
use crate::runtime::environment::{Environment, mix_seed};
use crate::runtime::executor::Executor;
use crate::types::NodeId;
use crate::util::sync::Mutex;

/// Sends frames under this node's identity, and counts the received frames that were unusable. All parts of the router
/// share it.
pub(crate) struct Endpoint {
    pub(super) env: Arc<Environment>,
    pub(super) executor: Arc<Executor>,
    pub(super) transport: Arc<dyn Transport>,
    /// The identity in this node's frames until `joined_cluster` is set.
    initial_cluster: ClusterIdentity,
    joined_cluster: OnceLock<ClusterIdentity>,
    joined_peer: Mutex<Option<NodeId>>,
    /// A random id for this run of the node. It distinguishes its calls from those made before a restart.
    pub(super) incarnation: u64,
    malformed_frames: AtomicU64,
    rejected_frames: AtomicU64,
}

impl Endpoint {
    pub(super) fn new(env: Arc<Environment>, executor: Arc<Executor>, transport: Arc<dyn Transport>) -> Self {
        let incarnation = new_incarnation(&env);
        let cluster_id = env.cluster().map_or_default(|cluster| cluster.id.clone());
        Self {
            env,
            executor,
            transport,
            initial_cluster: ClusterIdentity { cluster_id, log_id: None },
            joined_cluster: OnceLock::new(),
            joined_peer: Mutex::default(),
            incarnation,
            malformed_frames: AtomicU64::new(0),
            rejected_frames: AtomicU64::new(0),
        }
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

    /// Returns the latest node whose frame has shown that it has joined the cluster. The latest is kept because an
    /// earlier one may have lost its disk since. The result no longer changes once this node has joined too.
    pub(crate) fn joined_peer(&self) -> Option<NodeId> {
        *self.joined_peer.lock()
    }

    /// Records that a frame of `peer` names a metadata log.
    pub(super) fn on_joined_peer(&self, peer: NodeId) {
        if self.joined_cluster.get().is_none() {
            *self.joined_peer.lock() = Some(peer);
        }
    }

    /// Returns the identity in this node's frames.
    pub(super) fn cluster(&self) -> &ClusterIdentity {
        self.joined_cluster.get().unwrap_or(&self.initial_cluster)
    }

    /// Sends an envelope in one frame, or in fragments if it is large.
    pub(super) fn send(&self, to: NodeId, envelope: Envelope) {
        let call = envelope.call;
        let frame = envelope.encode(self.cluster());
        if !fragments::needs_split(&frame) {
            self.transport.send(to, frame);
            return;
        }
        let mut fragments = fragments::split(frame);
        // If the transport's queue cannot hold all fragments, it drops the last ones of every transmission. Start at a
        // random fragment, so that retransmissions eventually deliver them all.
        let first = self.env.next_seed() % fragments.len() as u64;
        fragments.rotate_left(usize::try_from(first).unwrap_or_default());
        for fragment in fragments {
            self.transport.send(to, fragment.encode(call, self.cluster()));
        }
    }

    pub(super) fn send_bundled(&self, to: NodeId, envelopes: Vec<Envelope>) {
        for frame in envelope::encode_bundles(envelopes, self.cluster()) {
            self.transport.send(to, frame);
        }
    }

    /// Returns the number of received frames that could not be decoded.
    pub(crate) fn malformed_frames(&self) -> u64 {
        self.malformed_frames.load(Ordering::Relaxed)
    }

    /// Returns the number of received frames from another cluster, or with an unknown protocol version or API.
    pub(crate) fn rejected_frames(&self) -> u64 {
        self.rejected_frames.load(Ordering::Relaxed)
    }

    pub(super) fn count_rejected(&self) {
        self.rejected_frames.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn count_malformed(&self) {
        self.malformed_frames.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a message that could not be decoded, and returns `error`.
    pub(super) fn malformed(&self, error: Error) -> Error {
        self.count_malformed();
        error
    }
}

/// Returns a random id for this run of the node. It includes the wall-clock and monotonic times, because an application
/// may open the log with the same seed every time.
fn new_incarnation(env: &Environment) -> u64 {
    let now = env.now();
    let seed = mix_seed(env.next_seed(), now.wall.0.cast_unsigned());
    mix_seed(seed.rotate_left(32), now.monotonic.0)
}

/// Fails if a request or response is too large to send.
pub(super) fn check_size(payload: &Encoded) -> Result<()> {
    let size = payload_len(payload);
    if size > MAX_PAYLOAD_BYTES {
        return Err(Error::Other(OtherError::RequestTooLarge { size, limit: MAX_PAYLOAD_BYTES }));
    }
    Ok(())
}
