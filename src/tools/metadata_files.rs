//! Reads and creates the files of a metadata log without opening it.
//!
//! The metadata log is the partition in which the controller stores topics and their settings, like Kafka's
//! `__cluster_metadata`. It holds a Raft log, and a snapshot file for the entries before that log's start. Applying the
//! entries to the snapshot gives the current state, the [`MetadataImage`]. A read-only log reads the image with
//! [`read_image`], and a backup stores it with [`files_for_image`].

use std::ops::ControlFlow;

use bytes::Bytes;

use crate::error::{Error, Result};
use crate::metadata::feed::{MetadataFeed, encode_snapshot, parse_snapshot};
use crate::metadata::metadata_log::{
    MAX_SNAPSHOT_BYTES, METADATA_TOPIC_ID, RECEIVED_SNAPSHOT_FILE, SEGMENT_BYTES, SNAPSHOT_FILE, SNAPSHOT_VERSION,
    unreadable_log_error,
};
use crate::metadata::quorum::record::RaftRecord;
use crate::metadata::quorum::{EntryId, HardState, RaftLog, RaftLogLoader};
use crate::metadata::state_machine::MetadataImage;
use crate::partition::PartitionSource;
use crate::record::batches::Batches;
use crate::record::builder::{BatchBuilder, Record};
use crate::record::header::set_leader_epoch;
use crate::storage::checkpoint::{framed, partition_metadata, read_framed};
use crate::types::{LeaderEpoch, NodeId, Offset, Timestamp};
use crate::util::sync;

/// Replays a metadata log that another process may be writing, including any entries that are not committed yet.
pub(crate) fn read_image(source: &PartitionSource) -> Result<sync::Arc<MetadataImage>> {
    let path = source.directory();
    let corrupt = |offset, reason| corrupt_log(source, offset, reason);
    let raft_log = read_raft_log(source)?;
    // The feed builds the image from the latest snapshot and the entries after it.
    let feed = MetadataFeed::default();
    let start = raft_log.start_index();
    // The writer removes `RECEIVED_SNAPSHOT_FILE` only after it has updated `SNAPSHOT_FILE`. Reading them in this order
    // therefore cannot miss the latest snapshot.
    for name in [RECEIVED_SNAPSHOT_FILE, SNAPSHOT_FILE] {
        let content = read_framed(&*source.log.storage, &path.join(name), SNAPSHOT_VERSION, MAX_SNAPSHOT_BYTES)?;
        let Some(content) = content else { continue };
        let (last_included, bytes) = parse_snapshot(&content).map_err(|reason| corrupt(start, reason))?;
        let image = MetadataImage::restore(&bytes).map_err(|reason| unreadable_log_error(&path, start, reason))?;
        feed.restore(last_included, image);
    }
    if feed.end() < start {
        return Err(corrupt(start, "the snapshot is missing".to_owned()));
    }
    feed.append(raft_log.entries()).map_err(|(index, reason)| unreadable_log_error(&path, index, reason))?;
    Ok(feed.image())
}

/// Returns the latest voters in a metadata log, or `None` if its node has always been the only one.
pub(crate) fn read_voters(source: &PartitionSource) -> Result<Option<Vec<NodeId>>> {
    let raft_log = read_raft_log(source)?;
    Ok(raft_log.voter_set().map(|set| set.voters.iter().map(|voter| voter.node_id).collect()))
}

fn read_raft_log(source: &PartitionSource) -> Result<RaftLog> {
    let corrupt = |offset, reason| corrupt_log(source, offset, reason);
    source.with_files(|files| {
        let mut replay = RaftLogLoader::default();
        let end = files.scan(files.local_log_start, &mut None, &mut |_, bytes| {
            let batches = Batches::parse(Bytes::copy_from_slice(bytes), SEGMENT_BYTES as usize)?;
            for record in batches.iter().flat_map(|batch| batch.records()) {
                let result = replay.replay(record.value().unwrap_or_default());
                result.map_err(|reason| unreadable_log_error(&source.directory(), record.offset(), reason))?;
            }
            Ok(ControlFlow::Continue(()))
        })?;
        replay.finish().map_err(|reason| corrupt(end.unwrap_or_default(), reason))
    })
}

fn corrupt_log(source: &PartitionSource, offset: Offset, reason: String) -> Error {
    unreadable_log_error(&source.directory(), offset, reason.into())
}

/// Returns the names and contents of the files of a new metadata log that holds only a snapshot of `image`.
pub(crate) fn files_for_image(image: &MetadataImage) -> Result<[(&'static str, Vec<u8>); 3]> {
    let last_included = EntryId { index: Offset::ZERO, epoch: LeaderEpoch(1) };
    let hard_state = HardState { epoch: last_included.epoch, vote: None, quorum_id: None };
    let mut builder = BatchBuilder::new();
    builder.default_timestamp(Timestamp(0));
    for record in [RaftRecord::HardState(hard_state), RaftRecord::Snapshot(last_included, None)] {
        builder.push(&Record::new(&record.encode()))?;
    }
    let mut batch = builder.encode()?.to_vec();
    set_leader_epoch(&mut batch, LeaderEpoch(0));
    let snapshot = encode_snapshot(last_included, &image.snapshot());
    Ok([
        ("00000000000000000000.log", batch),
        (SNAPSHOT_FILE, framed::frame(SNAPSHOT_VERSION, &snapshot)),
        (partition_metadata::NAME, partition_metadata::render(METADATA_TOPIC_ID).into_bytes()),
    ])
}
