//! Entry points that expose internal parsers to the fuzz targets. Not part of the public API.

mod groups;
mod journal;
mod protocol;
mod sasl;
mod segment;
#[cfg(feature = "tiering")]
mod tiering;
mod wire;
mod wire_nodes;

use bytes::Bytes;

pub use crate::protocol::sampler::FieldValues;
pub use groups::group_state;
pub use journal::journal;
pub use protocol::messages;
pub use sasl::sasl;
pub use segment::segment_recovery;
#[cfg(feature = "tiering")]
pub use tiering::{TieringReport, tiered_objects};
pub use wire::{WireReport, generate_request, wire};

use crate::clock::ClockReading;
use crate::metadata::quorum::raft_log::RaftLogLoader;
use crate::metadata::quorum::record::{RaftRecord, write_checksum};
use crate::metadata::state_machine::MetadataImage;
use crate::record::batches::Batches;
use crate::record::control::{ControlRecord, EndTxnMarker, TransactionResult, marker_batch};
use crate::record::header::BatchHeader;
use crate::state_machine::{CoordinatorShard, EventContext, StateMachine};
use crate::storage::checkpoint::{OffsetCheckpoint, framed, parse_epochs, partition_metadata, render_epochs};
use crate::transaction::state_machine::{Action, Command, TransactionCoordinatorShard};
use crate::types::{Offset, ProducerEpoch, ProducerId, Timestamp};

/// Parses `bytes` as each checkpoint and metadata file format, and checks that accepted input round-trips.
pub fn small_files(bytes: &[u8]) {
    if let Ok(offsets) = OffsetCheckpoint::parse(bytes) {
        assert_eq!(OffsetCheckpoint::parse(OffsetCheckpoint::render(&offsets).as_bytes()), Ok(offsets));
    }
    if let Ok(epochs) = parse_epochs(bytes) {
        assert_eq!(parse_epochs(render_epochs(&epochs).as_bytes()), Ok(epochs));
    }
    if let Ok(topic_id) = partition_metadata::parse(bytes) {
        assert_eq!(partition_metadata::parse(partition_metadata::render(topic_id).as_bytes()), Ok(topic_id));
    }
    if let Ok(content) = framed::unframe(&Bytes::copy_from_slice(bytes), 0) {
        assert_eq!(framed::frame(0, &content), bytes);
    }
}

/// Parses `bytes` as a producer state snapshot.
pub fn producer_snapshot(bytes: &[u8]) {
    crate::partition::fuzz_snapshot(bytes);
}

/// Parses `bytes` as a metadata log record, a controller event, a controller snapshot and a sequence of length-prefixed
/// records. Random bytes rarely have a valid checksum, so records and snapshots are also parsed with one added.
pub fn cluster_metadata(bytes: &[u8]) {
    let checksummed = with_checksum(bytes);
    for record in [bytes, &checksummed] {
        if let Ok(decoded) = RaftRecord::decode(record) {
            assert_eq!(RaftRecord::decode(&decoded.encode()), Ok(decoded));
        }
    }
    check_event(bytes);
    check_snapshot(bytes);
    check_snapshot(&framed::frame(4, bytes));
    check_raft_log(bytes);
}

/// Parses `bytes` as length-prefixed frames from another node.
pub fn frames(bytes: &[u8]) {
    crate::cluster::rpc::router::fuzzing::fuzz_frames(bytes);
}

/// Removes `count` bytes from the start of `input` and returns them. Returns fewer if `input` is shorter.
fn take_up_to<'a>(input: &mut &'a [u8], count: usize) -> &'a [u8] {
    let (taken, rest) = input.split_at(count.min(input.len()));
    *input = rest;
    taken
}

/// Prefixes `payload` with a valid checksum.
fn with_checksum(payload: &[u8]) -> Vec<u8> {
    let mut record = vec![0; 4];
    record.extend_from_slice(payload);
    write_checksum(&mut record);
    record
}

fn check_event(bytes: &[u8]) {
    let Ok(event) = MetadataImage::decode(bytes) else { return };
    let mut encoded = Vec::new();
    MetadataImage::encode(&event, &mut encoded);
    assert_eq!(MetadataImage::decode(&encoded), Ok(event));
}

fn check_snapshot(bytes: &[u8]) {
    let Ok(state) = MetadataImage::restore(bytes) else { return };
    assert_eq!(MetadataImage::restore(&state.snapshot()), Ok(state));
}

/// Replays records and checks that the resulting log round-trips. Skips rejected records so that later ones are
/// reached.
fn check_raft_log(mut bytes: &[u8]) {
    let mut replay = RaftLogLoader::default();
    while let Some((length, rest)) = bytes.split_first() {
        bytes = rest;
        let payload = take_up_to(&mut bytes, usize::from(*length));
        let _ = replay.replay_record(&with_checksum(payload));
    }
    let Ok(raft_log) = replay.finish() else { return };
    let mut second_replay = RaftLogLoader::default();
    for record in raft_log.records() {
        assert_eq!(second_replay.replay_record(&record.encode()), Ok(()));
    }
    assert_eq!(second_replay.finish(), Ok(raft_log));
}

/// Parses `bytes` as transaction coordinator records, each prefixed with its key and value lengths.
///
/// Checks that accepted records round-trip, and that a coordinator loaded from them can run its pending actions.
pub fn transaction_state(mut bytes: &[u8]) {
    let mut coordinator = TransactionCoordinatorShard::default();
    while let Some((&[key_len, value_len], rest)) = bytes.split_first_chunk() {
        bytes = rest;
        let key = take_up_to(&mut bytes, key_len.into());
        let value = take_up_to(&mut bytes, value_len.into());
        let value = if value.is_empty() { None } else { Some(value) };
        let Ok(Some(event)) = TransactionCoordinatorShard::decode(key, value) else { continue };
        let encoded = TransactionCoordinatorShard::encode(&event);
        assert_eq!(
            TransactionCoordinatorShard::decode(&encoded.key, encoded.value.as_deref()),
            Ok(Some(event.clone()))
        );
        coordinator.apply(EventContext { offset: Offset::ZERO, timestamp: None, producer: None }, &event);
    }
    coordinator.on_loaded(ClockReading::default());
    for action in coordinator.actions(ClockReading::default()) {
        let command = match action {
            Action::WriteMarkers { id, producer, .. } => Command::Complete { id, producer },
            Action::AbortTimedOut { id, producer } => Command::AbortTimedOut { id, producer },
            Action::CheckLease { id } => Command::CheckLease { id },
            Action::Expire { ids } => Command::Expire { ids },
        };
        let decision = coordinator.decide(ClockReading::default(), command);
        assert!(decision.reply.is_ok());
    }
}

/// Parses `bytes` as the length-prefixed key and the value of a control record, and checks that transaction markers
/// round-trip.
pub fn control(bytes: &[u8]) {
    let Some((length, rest)) = bytes.split_first() else { return };
    let (key, value) = rest.split_at(rest.len().min(usize::from(*length)));
    let (result, coordinator_epoch) = match ControlRecord::parse(Some(key), Some(value)) {
        Ok(ControlRecord::Commit { coordinator_epoch }) => (TransactionResult::Committed, coordinator_epoch),
        Ok(ControlRecord::Abort { coordinator_epoch }) => (TransactionResult::Aborted, coordinator_epoch),
        _ => return,
    };
    let marker = EndTxnMarker {
        result,
        producer_id: ProducerId(1),
        producer_epoch: ProducerEpoch(0),
        coordinator_epoch,
        timestamp: Timestamp(0),
    };
    let batch = marker_batch(&marker);
    let header = BatchHeader::parse(&batch).expect("a marker batch should have a valid header");
    let mut batches = Batches::new(batch.into());
    let pushed = batches.push(0, header, 0);
    assert!(pushed.is_ok());
    let decoded = batches.iter().next().and_then(|batch| batch.control());
    assert_eq!(decoded, ControlRecord::parse(Some(key), Some(value)).ok());
}
