//! Fetches the committed metadata log on every node other than the active controller.
//!
//! An *observer*, a node outside the metadata quorum, has no other source of metadata and stores none. Voters and
//! learners (members of the quorum that do not vote yet) fetch too, so that they stay up to date while their own
//! metadata log is catching up or has failed.
//!
//! The node must never apply metadata from the wrong log, which could delete its replicas. The controller's log was
//! *replaced* if it has another id, for example after a new format. It was *rolled back* if it lacks changes that this
//! node has seen, for example after a restore from a backup.

use std::sync::Arc;

use bytes::Bytes;

use super::connection::{ControllerConnection, invalid_response, is_unavailable, single_result};
use super::directory::check_log_id;
use super::quorum_host::KnownHistory;
use crate::error::{Error, LogDirProblem, OtherError, Result, Unreadable};
use crate::metadata::feed::{MetadataFeed, Snapshot};
use crate::metadata::metadata_log::MAX_SNAPSHOT_BYTES;
use crate::metadata::quorum::{Entry, EntryId};
use crate::metadata::state_machine::MetadataImage;
use crate::protocol::{
    FetchMetadataRequest, FetchSnapshotPartition, FetchSnapshotRequest, FetchSnapshotTopic, QuorumState, SnapshotId,
    check_error_field,
};
use crate::storage::directory::METADATA_DIR;
use crate::types::{NodeId, Offset};
use crate::util::trace;

/// Long-polls the controller and writes the results to the [`MetadataFeed`].
pub(super) struct MetadataFetcher {
    pub(super) connection: Arc<ControllerConnection>,
    pub(super) feed: Arc<MetadataFeed>,
    /// If the controller's log does not include this history, the log was rolled back.
    pub(super) history: KnownHistory,
}

impl MetadataFetcher {
    /// Fetches metadata continuously. Returns only if the controller's metadata log was replaced or rolled back, or
    /// needs a newer release or a feature that this build lacks.
    pub(super) async fn run(self) -> Error {
        let executor = self.connection.executor();
        let locator = self.connection.locator();
        loop {
            // Pause while this node is the active controller.
            locator.until(&|quorum| !quorum.is_active || quorum.controller != self.connection.env().node_id()).await;
            let controller = locator.controller();
            let Err(error) = self.fetch(controller).await else { continue };
            if matches!(error, Error::InvalidLogDir { .. } | Error::Tier { .. } | Error::UnsupportedVersion { .. }) {
                return error;
            }
            if !is_unavailable(&error) {
                let directory = self.connection.env().directory();
                trace::warn!(directory, error = &error, "failed to fetch metadata, will retry");
            }
            let retry_at = executor.now().after(self.connection.config().retry_backoff);
            executor.timeout_at(retry_at, locator.until_replaced(controller)).await;
        }
    }

    /// Sends one fetch, and adds the entries or the snapshot in its response to the feed.
    async fn fetch(&self, controller: NodeId) -> Result<()> {
        let connection = &self.connection;
        let start = self.feed.end();
        // Send the latest position that this node has ever seen, so that the controller can detect a rollback.
        let known = self.history.position();
        let request = FetchMetadataRequest {
            start: Some(start),
            known_version: known.version,
            known_incarnation_id: known.incarnation_id,
            // Stay below the election timeout, because a controller that is silent for that long counts as failed.
            max_wait: connection.config().max_fetch_wait.min(connection.config().election_timeout / 2),
        };
        let response = connection.call_controller(controller, &request, connection.request_deadline()).await?;
        if let Some(quorum) = response.quorum {
            self.observe_quorum(controller, quorum, response.is_rolled_back)?;
        }
        check_log_id(self.connection.env().directory(), connection.locator().log_id(), Some(response.log_id))?;
        // `observe_quorum` has already returned for a rollback that another controller may not share.
        if response.is_rolled_back {
            let path = self.connection.env().directory().to_owned();
            return Err(Error::InvalidLogDir { path, reason: LogDirProblem::MetadataLogRolledBack });
        }
        if let Some(id) = response.snapshot_id {
            let (last_included, bytes) = download_snapshot(connection, controller, id).await?;
            let image = connection.executor().run_blocking(move || MetadataImage::restore(&bytes)).await;
            let image = image.map_err(|reason| self.decoding_error(reason))?;
            check_log_id(self.connection.env().directory(), Some(response.log_id), image.log_id())?;
            self.feed.restore(last_included, image);
        } else {
            // Copy the payloads, because the feed retains them and would otherwise keep the transport's buffers alive.
            let mut entries = Vec::with_capacity(response.entries.len());
            for entry in &response.entries {
                let index = start.plus(entries.len() as u64);
                let payload = Bytes::copy_from_slice(&entry.payload);
                entries.push(Entry { index, epoch: entry.epoch, payload, voter_set: None });
            }
            self.feed.append(&entries).map_err(|(_, reason)| self.decoding_error(reason))?;
        }
        connection.update_identity();
        Ok(())
    }

    fn decoding_error(&self, reason: Unreadable) -> Error {
        reason.into_error(&self.connection.env().directory().join(METADATA_DIR), invalid_response)
    }

    /// Passes the quorum state from a response to the locator, which tracks the active controller. Fails if the
    /// response must be ignored, in which case the fetch is retried.
    ///
    /// The *confirmed voters* are the voters of the latest controller that had all of this node's metadata. A rollback
    /// stops the node only if the responding quorum includes all of them. Otherwise, the others may still have the
    /// metadata, so the node searches for the controller among the confirmed voters.
    fn observe_quorum(&self, controller: NodeId, quorum: QuorumState, is_rolled_back: bool) -> Result<()> {
        let locator = self.connection.locator();
        // Ignore a voter that was formatted as a new cluster by mistake. The other voters may still have the right log.
        if locator.is_unrelated(&quorum) {
            locator.mark_unavailable(controller);
            return Err(Error::Other(OtherError::NotController { node: controller }));
        }
        if !is_rolled_back {
            locator.confirm(&quorum);
        } else if locator.has_confirmed_voters_outside(&quorum) {
            // The responding node runs on an old copy of its directory, from when it was the only voter.
            locator.restart_search();
            return Err(Error::Other(OtherError::NotController { node: controller }));
        }
        locator.observe(controller, quorum);
        Ok(())
    }
}

/// Downloads a snapshot from a voter in chunks (KIP-630).
async fn download_snapshot(connection: &ControllerConnection, from: NodeId, id: SnapshotId) -> Result<Snapshot> {
    let index = id.end_offset.0.checked_sub(1).ok_or_else(|| invalid_response("the snapshot includes no entries"))?;
    let mut bytes = Vec::new();
    loop {
        let partition = FetchSnapshotPartition { snapshot_id: id.clone(), position: bytes.len(), ..Default::default() };
        let topic = FetchSnapshotTopic { partitions: vec![partition], ..Default::default() };
        let request = FetchSnapshotRequest { topics: vec![topic], ..Default::default() };
        let response = connection.call_controller(from, &request, connection.request_deadline()).await?;
        let topic_response = single_result(response.topics)?;
        let chunk = single_result(topic_response.partitions)?;
        check_error_field(chunk.error)?;
        if chunk.unaligned_records.is_empty() || chunk.size as u64 > MAX_SNAPSHOT_BYTES {
            return Err(invalid_response("the snapshot is truncated or too large"));
        }
        bytes.extend_from_slice(&chunk.unaligned_records);
        if bytes.len() >= chunk.size {
            return Ok((EntryId { index: Offset(index), epoch: id.epoch }, bytes.into()));
        }
    }
}
