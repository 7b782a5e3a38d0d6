//! Serves the requests for the active controller. On any other node, they fail with `OtherError::NotController`.
//!
//! The RPC handlers call [`ControllerService`], which passes commands to the [`QuorumHost`] and reads committed entries
//! from the [`MetadataFeed`]. An *observer* here is any other node that fetches those entries.

use std::sync::Arc;

use bytes::Bytes;

use super::connection::{ControllerConnection, is_unavailable};
use super::quorum_host::QuorumHost;
use super::voter_changes;
use crate::clock::{ClockReading, MonotonicTime, WallBounds};
use crate::cluster::clocks::NodeClocks;
use crate::error::{Error, Result};
use crate::metadata::feed::{MetadataFeed, Snapshot};
use crate::metadata::state_machine::{Command, MetadataImage, MetadataPosition, Reply};
use crate::protocol::{
    ChangeVotersRequest, ChangeVotersResponse, FetchMetadataRequest, FetchMetadataResponse, MetadataEntry, SnapshotId,
};
use crate::runtime::executor::race;
use crate::types::{NodeId, Offset, Timestamp};
use crate::util::collections::SortedMap;
use crate::util::sync::{self, Mutex, Notify};

/// The maximum size of the metadata in one response. A larger entry reaches other nodes as part of a snapshot.
const MAX_RESPONSE_BYTES: usize = 256 << 10;

/// Executes commands, and serves the committed metadata to other nodes.
pub(crate) struct ControllerService {
    node_id: NodeId,
    connection: Arc<ControllerConnection>,
    host: Arc<QuorumHost>,
    feed: Arc<MetadataFeed>,
    /// The snapshot that other nodes download.
    snapshot: Mutex<Option<Snapshot>>,
    /// The start offset of the latest fetch from each registered node.
    observers: Mutex<SortedMap<NodeId, Offset>>,
    observer_fetched: Notify,
    clocks: NodeClocks,
}

impl ControllerService {
    pub(super) fn new(
        node_id: NodeId,
        connection: Arc<ControllerConnection>,
        host: Arc<QuorumHost>,
        feed: Arc<MetadataFeed>,
    ) -> Self {
        Self {
            node_id,
            connection,
            host,
            feed,
            snapshot: Mutex::default(),
            observers: Mutex::default(),
            observer_fetched: Notify::default(),
            clocks: NodeClocks::default(),
        }
    }

    pub(crate) const fn host(&self) -> &Arc<QuorumHost> {
        &self.host
    }

    pub(crate) fn voters(&self) -> Vec<NodeId> {
        self.connection.locator().voters()
    }

    /// Records the time in a heartbeat of `node`, and returns the time on which the nodes agree, if that is known.
    pub(crate) fn compare_clock(&self, node: NodeId, time: Timestamp) -> Option<WallBounds> {
        let reading = ClockReading::new(time, self.connection.env().clock().monotonic());
        self.clocks.compare(node, reading, &self.image(), self.voters().len())
    }

    /// Returns the voters and the learners, or `None` unless this node is the active controller.
    pub(crate) fn quorum_members(&self) -> Option<Vec<NodeId>> {
        let quorum = self.host.leadership().ok()?;
        Some(quorum.voters.iter().chain(&quorum.learners).map(|member| member.node_id).collect())
    }

    pub(super) fn metadata_changed(&self) -> &Notify {
        self.feed.changed()
    }

    /// Submits a command, and returns its reply once the command is committed.
    pub(crate) async fn execute(&self, command: Command) -> Result<Reply> {
        if let Command::UnregisterNode { node } = command
            && voter_changes::is_member(&self.host.leadership()?, node)
        {
            let reason = format!("cannot unregister node {node}: it is a voter; remove it from the voters first");
            return self.confirmed(Err(Error::InvalidReassignment { reason })).await;
        }
        #[cfg(feature = "tiering")]
        let command = match self.prepare_for_store(command).await {
            Ok(command) => command,
            Err(error) => return self.confirmed(Err(error)).await,
        };
        // Skip the leadership confirmation for heartbeats. They are frequent, and an outdated reply is harmless.
        let is_heartbeat = matches!(command, Command::Heartbeat(_));
        let reply = self.host.execute(command).await;
        if is_heartbeat { reply } else { self.confirmed(reply).await }
    }

    /// Checks `command` against tiered storage, and returns the command to execute.
    ///
    /// Fails if the command needs an object store that this node lacks. A cluster that has just started may be an old
    /// copy, so its leaders compare their logs with the uploads in the store. A command that deletes a topic's uploads
    /// waits for those comparisons.
    ///
    /// Only one kind of command is rewritten: one that records a *conflict*, an object in the store that contradicts a
    /// partition. Until the comparisons have finished, it records a conflict of the whole log instead, because the
    /// other disks may be old copies too.
    #[cfg(feature = "tiering")]
    async fn prepare_for_store(&self, command: Command) -> Result<Command> {
        use crate::node::tier::catalog::retirement::{wait_for_leaders, widen_conflicts};

        let log_manager = self.host.log_manager();
        let image = self.feed.image();
        log_manager.check_store_for_command(&command, &image)?;
        let Some(tier) = log_manager.tier() else { return Ok(command) };
        // Fail early unless this node is the active controller.
        self.host.leadership()?;
        wait_for_leaders(tier.gate(), &command, &image).await?;
        Ok(widen_conflicts(tier.gate(), command))
    }

    pub(crate) async fn change_voters(&self, request: ChangeVotersRequest) -> Result<ChangeVotersResponse> {
        // Fail early unless this node is the active controller.
        self.host.leadership()?;
        let result = voter_changes::handle(&self.connection, &self.host, &self.image(), request).await;
        self.confirmed(result).await
    }

    /// Returns `result` after confirming that this node is still the controller, so that the result cannot be based on
    /// outdated metadata. An error that reports the controller as unavailable is returned at once.
    async fn confirmed<T>(&self, result: Result<T>) -> Result<T> {
        if !result.as_ref().is_err_and(is_unavailable) {
            self.host.confirm_leadership().await?;
        }
        result
    }

    /// Returns the committed entries from `start`, or the id of a snapshot that includes `start`. Waits up to
    /// `max_wait` for new entries. Without `start`, only describes the metadata log. If the sender has applied metadata
    /// that this log lacks, returns only `is_rolled_back` and the description.
    pub(crate) async fn fetch(&self, from: NodeId, request: FetchMetadataRequest) -> Result<FetchMetadataResponse> {
        let executor = self.connection.executor();
        let FetchMetadataRequest { start, max_wait, known_version, known_incarnation_id } = request;
        let locator = self.connection.locator();
        let known = MetadataPosition { version: known_version, incarnation_id: known_incarnation_id };
        let quorum = Some(self.host.leadership()?);
        // Confirm the leadership before reporting the latest version or a rollback, because another controller may have
        // been elected without this node's knowledge.
        let asks_for_latest_version = start.is_none();
        if asks_for_latest_version || !self.image().includes(known) {
            self.host.confirm_leadership().await?;
        }
        // Check again, because the image may have advanced during the confirmation.
        if !self.image().includes(known) {
            let log_id = self.image().log_id().unwrap_or_default();
            return Ok(FetchMetadataResponse { log_id, is_rolled_back: true, quorum, ..Default::default() });
        }
        if let Some(start) = start {
            self.record_fetch(from, start);
        }

        // Wait until the entry at `start` is committed. A request for the latest version never has entries to return,
        // and its sender sets `max_wait` to zero.
        let first_to_return = || start.filter(|start| *start < self.feed.end());
        let has_entries = self.feed.changed().until_true(|| first_to_return().is_some());
        let deadline = executor.now().after(max_wait);
        executor.timeout_at(deadline, race(has_entries, locator.until_replaced(self.node_id))).await;

        Ok(self.read_metadata(first_to_return()))
    }

    fn record_fetch(&self, from: NodeId, start: Offset) {
        let image = self.image();
        let mut observers = self.observers.lock();
        observers.insert(from, start);
        observers.retain(|node, _| image.node(*node).is_some());
        drop(observers);
        self.observer_fetched.notify();
    }

    /// Builds the response to a fetch. Without `first_to_return`, the response only describes the metadata log.
    fn read_metadata(&self, first_to_return: Option<Offset>) -> FetchMetadataResponse {
        let mut entries = Vec::new();
        if let Some(start) = first_to_return {
            for entry in self.feed.read(start, MAX_RESPONSE_BYTES) {
                entries.push(MetadataEntry { epoch: entry.epoch, payload: entry.payload });
            }
        }
        let image = self.feed.image();
        let quorum = self.connection.locator().quorum();
        let snapshot_id = match first_to_return {
            // The feed has discarded the entry at `start`, or that entry is too large for a response.
            Some(start) if entries.is_empty() => self.prepare_snapshot(start),
            _ => None,
        };
        FetchMetadataResponse {
            log_id: image.log_id().unwrap_or_default(),
            metadata_version: image.version(),
            is_rolled_back: false,
            quorum: Some(quorum),
            snapshot_id,
            entries,
        }
    }

    /// Returns the latest committed image.
    pub(crate) fn image(&self) -> sync::Arc<MetadataImage> {
        self.feed.image()
    }

    /// Waits until the other unfenced nodes have fetched everything that is committed now, or until `deadline`.
    pub(super) async fn wait_for_observers(&self, deadline: MonotonicTime) {
        let end = self.feed.end();
        let image = self.image();
        // A fetch that starts at `end` shows that its sender has all earlier entries.
        let is_current = |id| id == self.node_id || self.observers.lock().get(&id).is_some_and(|start| *start >= end);
        let all_current = || image.nodes().all(|node| !node.is_active() || is_current(node.registration.id));
        let fetched = self.observer_fetched.until_true(all_current);
        self.connection.executor().timeout_at(deadline, fetched).await;
    }

    /// Returns the size of a snapshot, and up to `max_bytes` of it from `position`.
    pub(crate) fn read_snapshot(&self, id: &SnapshotId, position: usize, max_bytes: usize) -> Result<(usize, Bytes)> {
        let snapshot = self.snapshot.lock().clone();
        let bytes = match snapshot {
            Some((last, bytes)) if last.index.plus(1) == id.end_offset && position < bytes.len() => bytes,
            _ => {
                return Err(Error::invalid_request("the snapshot or position does not exist"));
            }
        };
        let end = bytes.len().min(position + max_bytes.min(MAX_RESPONSE_BYTES));
        Ok((bytes.len(), bytes.slice(position..end)))
    }

    /// Returns the id of a snapshot that includes the entry at `index`. The previous snapshot is reused if it includes
    /// that entry and the feed still has all entries after the snapshot. Downloads can therefore finish although the
    /// metadata changes.
    ///
    /// For example, a snapshot that ends with entry 99 serves a fetch from entry 50 for as long as the feed starts at
    /// or before entry 100.
    fn prepare_snapshot(&self, index: Offset) -> Option<SnapshotId> {
        let mut snapshot = self.snapshot.lock();
        let is_reusable = match &*snapshot {
            Some((last, _)) => last.index >= index && last.index.plus(1) >= self.feed.start(),
            None => false,
        };
        if !is_reusable {
            *snapshot = self.feed.snapshot();
        }
        snapshot.as_ref().map(|(last, _)| SnapshotId { end_offset: last.index.plus(1), epoch: last.epoch })
    }
}
