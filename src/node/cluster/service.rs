//! Runs the [`QuorumController`] of a voter, and serves the committed metadata to other nodes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;

use super::connection::ControllerConnection;
use crate::clock::MonotonicTime;
use crate::controller::{Command, MetadataImage, MetadataPosition, Reply};
use crate::error::{Error, Result};
use crate::node::completion::Completion;
use crate::node::controller::{Input, Outbound, QuorumController};
use crate::node::environment::Environment;
use crate::node::executor::yield_now;
use crate::node::metadata_feed::{MetadataFeed, Snapshot};
use crate::protocol::{FetchMetadataRequest, FetchMetadataResponse, MetadataEntry, QuorumMessageRequest, SnapshotId};
use crate::sync::{self, Mutex, Notify};
use crate::types::{NodeId, Offset};

const MAX_QUEUED_INPUTS: usize = 4096;
/// The maximum size of the metadata in one response. A larger entry reaches observers as part of a snapshot.
const MAX_RESPONSE_BYTES: usize = 256 << 10;
/// The pause before the metadata log is reloaded after a storage error.
const RECOVERY_BACKOFF: Duration = Duration::from_millis(250);

/// Queues inputs for the controller, which processes them in rounds on the blocking pool.
pub(in crate::node) struct ControllerService {
    env: Arc<Environment>,
    connection: Arc<ControllerConnection>,
    feed: Arc<MetadataFeed>,
    inputs: Mutex<Vec<Input>>,
    input_queued: Notify,
    round_finished: Notify,
    is_leader: AtomicBool,
    /// The snapshot that other nodes download.
    snapshot: Mutex<Option<Snapshot>>,
    /// The start offset of the latest fetch from each registered observer.
    observers: Mutex<BTreeMap<NodeId, Offset>>,
    observer_fetched: Notify,
}

impl ControllerService {
    pub(super) fn start(
        env: Arc<Environment>,
        connection: Arc<ControllerConnection>,
        mut controller: Box<QuorumController>,
    ) -> Arc<Self> {
        // A sole voter is elected here, so that the first requests need no retry.
        let outbound = controller.process(env.now(), []);
        let service = Arc::new(Self {
            env,
            connection,
            feed: Arc::clone(controller.feed()),
            inputs: Mutex::default(),
            input_queued: Notify::default(),
            round_finished: Notify::default(),
            is_leader: AtomicBool::new(controller.is_leader()),
            snapshot: Mutex::default(),
            observers: Mutex::default(),
            observer_fetched: Notify::default(),
        });
        service.send(outbound);
        service.connection.executor().spawn(Arc::clone(&service).run(controller)).detach();
        service
    }

    /// Submits a command, and returns its reply once the command is committed.
    pub(in crate::node) async fn execute(&self, command: Command) -> Result<Reply> {
        let responder = Arc::new(Completion::new());
        self.enqueue(Input::Command(Box::new(command), Arc::clone(&responder)))?;
        self.round_finished.until(|| responder.try_take()).await
    }

    /// Returns the committed entries from `start`, or the id of a snapshot that includes `start`. Waits up to
    /// `max_wait` for new entries. Without `start`, only describes the metadata log.
    pub(in crate::node) async fn fetch(
        &self,
        from: NodeId,
        request: FetchMetadataRequest,
    ) -> Result<FetchMetadataResponse> {
        let executor = self.connection.executor();
        let FetchMetadataRequest { start, max_wait, known_version, known_incarnation_id } = request;
        self.check_leader()?;
        if !self.image().includes(MetadataPosition { version: known_version, incarnation_id: known_incarnation_id }) {
            let log_id = self.image().log_id().unwrap_or_default();
            return Ok(FetchMetadataResponse { log_id, is_rolled_back: true, ..Default::default() });
        }
        if let Some(start) = start.filter(|_| self.image().node(from).is_some()) {
            self.observers.lock().insert(from, start);
            self.observer_fetched.notify();
        }
        let has_entries = self.feed.changed().until(|| start.filter(|start| *start < self.feed.end()));
        let start = executor.timeout_at(executor.now().after(max_wait), has_entries).await;
        let entries = start.map_or_else(Vec::new, |start| self.feed.read(start, MAX_RESPONSE_BYTES));
        let image = self.feed.image();
        Ok(FetchMetadataResponse {
            log_id: image.log_id().unwrap_or_default(),
            metadata_version: image.version(),
            is_rolled_back: false,
            snapshot_id: start.filter(|_| entries.is_empty()).and_then(|start| self.prepare_snapshot(start)),
            entries: entries
                .into_iter()
                .map(|entry| MetadataEntry { epoch: entry.epoch, payload: entry.payload })
                .collect(),
        })
    }

    /// Returns the latest committed image.
    pub(in crate::node) fn image(&self) -> sync::Arc<MetadataImage> {
        self.feed.image()
    }

    /// Waits until the unfenced observers have fetched everything that is committed now, or until `deadline`.
    pub(super) async fn wait_for_observers(&self, deadline: MonotonicTime) {
        let (end, image) = (self.feed.end(), self.image());
        let is_current = |(node, start): (&NodeId, &Offset)| *start >= end || image.active_node_epoch(*node).is_none();
        let fetched = self.observer_fetched.until(|| self.observers.lock().iter().all(is_current).then_some(()));
        self.connection.executor().timeout_at(deadline, fetched).await;
    }

    /// Returns the size of a snapshot, and up to `max_bytes` of it from `position`.
    pub(in crate::node) fn read_snapshot(
        &self,
        id: &SnapshotId,
        position: usize,
        max_bytes: usize,
    ) -> Result<(usize, Bytes)> {
        let snapshot = self.snapshot.lock().clone().filter(|(last, _)| last.index.plus(1) == id.end_offset);
        let Some((_, bytes)) = snapshot.filter(|(_, bytes)| position < bytes.len()) else {
            return Err(Error::InvalidRequest { reason: "the snapshot or position does not exist".to_owned() });
        };
        let end = bytes.len().min(position + max_bytes.min(MAX_RESPONSE_BYTES));
        Ok((bytes.len(), bytes.slice(position..end)))
    }

    /// Passes another voter's message to the quorum.
    pub(in crate::node) async fn receive(&self, from: NodeId, request: QuorumMessageRequest) -> Result<()> {
        if !self.connection.config().voters.contains(&from) {
            return Err(Error::InvalidRequest { reason: format!("node {from} is not a voter") });
        }
        self.enqueue(Input::Message(from, request.message))
    }

    fn check_leader(&self) -> Result<()> {
        if self.is_leader.load(Ordering::Acquire) {
            Ok(())
        } else {
            Err(Error::NotController { node: self.env.node_id() })
        }
    }

    fn enqueue(&self, input: Input) -> Result<()> {
        let mut inputs = self.inputs.lock();
        if inputs.len() >= MAX_QUEUED_INPUTS {
            return Err(Error::NodeUnavailable { node: self.env.node_id() });
        }
        inputs.push(input);
        drop(inputs);
        self.input_queued.notify();
        Ok(())
    }

    /// Returns the id of a snapshot that includes the entry at `index`. The previous snapshot is kept while it is
    /// useful, so that downloads can finish although the metadata changes.
    fn prepare_snapshot(&self, index: Offset) -> Option<SnapshotId> {
        let mut snapshot = self.snapshot.lock();
        if snapshot.as_ref().is_none_or(|(last, _)| last.index < index || last.index.plus(1) < self.feed.start()) {
            *snapshot = self.feed.snapshot();
        }
        snapshot.as_ref().map(|(last, _)| SnapshotId { end_offset: last.index.plus(1), epoch: last.epoch })
    }

    async fn run(self: Arc<Self>, mut controller: Box<QuorumController>) {
        let executor = self.connection.executor();
        loop {
            if controller.has_failed() {
                executor.sleep(RECOVERY_BACKOFF).await;
            } else {
                let has_input = self.input_queued.until(|| (!self.inputs.lock().is_empty()).then_some(()));
                executor.timeout_at(controller.deadline().unwrap_or(MonotonicTime(u64::MAX)), has_input).await;
            }
            let service = Arc::clone(&self);
            let round = move || {
                service.run_round(&mut controller);
                controller
            };
            controller = executor.run_blocking(round).await;
            yield_now().await;
        }
    }

    fn run_round(&self, controller: &mut QuorumController) {
        controller.recover();
        let inputs = std::mem::take(&mut *self.inputs.lock());
        self.send(controller.process(self.env.now(), inputs));
        self.is_leader.store(controller.is_leader(), Ordering::Release);
        self.round_finished.notify();
    }

    fn send(&self, outbound: Vec<Outbound>) {
        let config = self.connection.config();
        let timeout = config.heartbeat_interval;
        for Outbound::Message(to, message) in outbound {
            let (connection, request) = (Arc::clone(&self.connection), QuorumMessageRequest { message });
            // Errors are ignored, because the quorum resends lost messages.
            let send = async move { drop(connection.call_voter(to, &request, timeout).await) };
            self.connection.executor().spawn(send).detach();
        }
    }
}
