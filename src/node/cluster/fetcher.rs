//! Follows the committed metadata log on a node that is not a voter. Such an observer stores no metadata.

use std::sync::Arc;

use bytes::Bytes;

use super::connection::{ControllerConnection, check, invalid_response, is_unavailable, only};
use super::directory::check_log_id;
use crate::controller::{MetadataImage, MetadataPosition};
use crate::error::{Error, LogDirProblem, Result};
use crate::node::environment::Environment;
use crate::node::metadata_feed::{MetadataFeed, Snapshot};
use crate::node::metadata_log::MAX_SNAPSHOT_BYTES;
use crate::protocol::{
    FetchMetadataRequest, FetchSnapshotPartition, FetchSnapshotRequest, FetchSnapshotTopic, SnapshotId,
};
use crate::quorum::{Entry, EntryId};
use crate::state_machine::RaftStateMachine;
use crate::trace;
use crate::types::{NodeId, Offset};

/// Long-polls the controller and writes the results to the [`MetadataFeed`].
pub(super) struct MetadataFetcher {
    pub(super) env: Arc<Environment>,
    pub(super) connection: Arc<ControllerConnection>,
    pub(super) feed: Arc<MetadataFeed>,
    /// The id of the metadata log that this node follows, once it is known.
    pub(super) log_id: Option<[u8; 16]>,
    /// The position of the last image that this node applied in its previous run.
    pub(super) applied: MetadataPosition,
}

impl MetadataFetcher {
    /// Fetches metadata continuously. Returns only if the controller's metadata log was replaced or rolled back.
    pub(super) async fn run(mut self) -> Error {
        loop {
            let Err(error) = self.fetch().await else { continue };
            if matches!(error, Error::InvalidLogDir { .. }) {
                return error;
            }
            if !is_unavailable(&error) {
                trace::warn(self.env.directory(), || format!("failed to fetch metadata, will retry: {error}"));
            }
            self.connection.executor().sleep(self.connection.config().retry_backoff).await;
        }
    }

    async fn fetch(&mut self) -> Result<()> {
        let (connection, start) = (&self.connection, self.feed.end());
        let known = std::cmp::max_by_key(self.feed.image().position(), self.applied, |position| position.version);
        let request = FetchMetadataRequest {
            start: Some(start),
            known_version: known.version,
            known_incarnation_id: known.incarnation_id,
            max_wait: connection.config().max_fetch_wait,
        };
        let response = connection.call(&request, connection.request_deadline()).await?;
        check_log_id(self.env.directory(), self.log_id, Some(response.log_id))?;
        if response.is_rolled_back {
            let path = self.env.directory().to_owned();
            return Err(Error::InvalidLogDir { path, reason: LogDirProblem::MetadataLogRolledBack });
        }
        if let Some(id) = response.snapshot_id {
            let (last_included, bytes) = download_snapshot(connection, connection.controller(), id).await?;
            let image = connection.executor().run_blocking(move || MetadataImage::restore(&bytes)).await;
            let image = image.map_err(invalid_response)?;
            check_log_id(self.env.directory(), Some(response.log_id), image.log_id())?;
            self.feed.restore(last_included, image);
        } else {
            // Copy the payloads, because the feed retains them and would otherwise keep the transport's buffers alive.
            let entries = (0..).zip(response.entries).map(|(position, entry)| Entry {
                index: start.plus(position),
                epoch: entry.epoch,
                payload: Bytes::copy_from_slice(&entry.payload),
                voter_set: None,
            });
            self.feed.append(&entries.collect::<Vec<_>>()).map_err(|(_, reason)| invalid_response(reason))?;
        }
        self.log_id = Some(response.log_id);
        Ok(())
    }
}

/// Downloads a snapshot from a voter in chunks (KIP-630).
pub(super) async fn download_snapshot(
    connection: &ControllerConnection,
    from: NodeId,
    id: SnapshotId,
) -> Result<Snapshot> {
    let index = id.end_offset.0.checked_sub(1).ok_or_else(|| invalid_response("the snapshot includes no entries"))?;
    let mut bytes = Vec::new();
    loop {
        let partition = FetchSnapshotPartition { snapshot_id: id.clone(), position: bytes.len(), ..Default::default() };
        let topic = FetchSnapshotTopic { partitions: vec![partition], ..Default::default() };
        let request = FetchSnapshotRequest { topics: vec![topic], ..Default::default() };
        let response = connection.call_voter(from, &request, connection.config().request_timeout).await?;
        let chunk = only(only(response.topics)?.partitions)?;
        check(chunk.error)?;
        if chunk.unaligned_records.is_empty() || chunk.size as u64 > MAX_SNAPSHOT_BYTES {
            return Err(invalid_response("the snapshot is truncated or too large"));
        }
        bytes.extend_from_slice(&chunk.unaligned_records);
        if bytes.len() >= chunk.size {
            return Ok((EntryId { index: Offset(index), epoch: id.epoch }, bytes.into()));
        }
    }
}
