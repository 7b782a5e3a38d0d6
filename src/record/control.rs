//! Control records, such as transaction markers. They are stored in control batches, which consumers skip.
//!
//! ```text
//! key     version i16 (0), type i16
//! value   for ABORT and COMMIT: version i16 (0), coordinator epoch i32
//! ```
//!
//! Higher versions and trailing bytes are accepted. Record types other than ABORT and COMMIT belong to Kafka's metadata
//! log. They are recognized, but their values are not parsed.

use crate::record::encode::{BatchEncoder, RecordParts};
use crate::record::header::{Attributes, BatchHeader};
use crate::types::{ProducerEpoch, ProducerId, Timestamp, named_variants};

const ABORT: i16 = 0;
const COMMIT: i16 = 1;

/// The content of a control batch (Kafka: `ControlRecordType`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ControlRecord {
    /// The producer's open transaction was aborted.
    #[non_exhaustive]
    Abort {
        /// The epoch of the transaction coordinator that wrote the marker.
        coordinator_epoch: i32,
    },
    /// The producer's open transaction was committed.
    #[non_exhaustive]
    Commit {
        /// The epoch of the transaction coordinator that wrote the marker.
        coordinator_epoch: i32,
    },
    /// A leader of Kafka's metadata quorum was elected.
    LeaderChange,
    /// The first record of a metadata snapshot.
    SnapshotHeader,
    /// The last record of a metadata snapshot.
    SnapshotFooter,
    /// The version of the metadata quorum's protocol.
    KraftVersion,
    /// The voters of the metadata quorum.
    KraftVoters,
    /// An unrecognized control record, with its type id.
    #[non_exhaustive]
    Unknown {
        /// The type in the record's key.
        type_id: i16,
    },
}

impl ControlRecord {
    /// Returns the transaction result if this is a transaction marker.
    pub(crate) const fn transaction_result(self) -> Option<TransactionResult> {
        match self {
            Self::Abort { .. } => Some(TransactionResult::Aborted),
            Self::Commit { .. } => Some(TransactionResult::Committed),
            _ => None,
        }
    }

    /// Parses a control record, or returns the reason that it is malformed.
    pub(crate) fn parse(key: Option<&[u8]>, value: Option<&[u8]>) -> Result<Self, &'static str> {
        let key = key.ok_or("control record key is null")?;
        let [v0, v1, t0, t1, ..] = *key else { return Err("control record key is shorter than 4 bytes") };
        if i16::from_be_bytes([v0, v1]) < 0 {
            return Err("control record key has a negative version");
        }
        Ok(match i16::from_be_bytes([t0, t1]) {
            ABORT => Self::Abort { coordinator_epoch: parse_coordinator_epoch(value)? },
            COMMIT => Self::Commit { coordinator_epoch: parse_coordinator_epoch(value)? },
            2 => Self::LeaderChange,
            3 => Self::SnapshotHeader,
            4 => Self::SnapshotFooter,
            5 => Self::KraftVersion,
            6 => Self::KraftVoters,
            other => Self::Unknown { type_id: other },
        })
    }
}

fn parse_coordinator_epoch(value: Option<&[u8]>) -> Result<i32, &'static str> {
    let value = value.ok_or("transaction marker value is null")?;
    let [v0, v1, e0, e1, e2, e3, ..] = *value else { return Err("transaction marker value is shorter than 6 bytes") };
    if i16::from_be_bytes([v0, v1]) < 0 {
        return Err("transaction marker has a negative version");
    }
    Ok(i32::from_be_bytes([e0, e1, e2, e3]))
}

/// The result of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum TransactionResult {
    /// The transaction committed. Its records are visible to `read_committed` consumers.
    Committed,
    /// The transaction aborted. `read_committed` consumers skip its records.
    Aborted,
}

named_variants!(TransactionResult { Committed = "committed", Aborted = "aborted" });

/// The protocol version by which a partition validates a transaction marker (Kafka: `transaction.version`).
///
/// The marker's encoding is the same in both versions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum TransactionVersion {
    /// The marker carries the producer's current epoch, or a higher epoch that fences the producer.
    V1,
    /// The marker carries a higher epoch than the transaction's records, so late writes cannot become part of the next
    /// transaction (KIP-890). A duplicate marker is acknowledged without being appended.
    #[default]
    V2,
}

impl TransactionVersion {
    /// Returns the highest producer epoch whose transaction is ended by a marker with `marker_epoch`.
    pub(crate) const fn max_ended_epoch(self, marker_epoch: ProducerEpoch) -> ProducerEpoch {
        match self {
            Self::V1 => marker_epoch,
            Self::V2 => ProducerEpoch(marker_epoch.0.saturating_sub(1)),
        }
    }
}

/// A marker that commits or aborts a transaction in a partition (Kafka: `EndTransactionMarker`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct EndTxnMarker {
    /// Whether the transaction committed or aborted.
    pub result: TransactionResult,
    /// The producer that owns the transaction.
    pub producer_id: ProducerId,
    /// The producer's epoch.
    pub producer_epoch: ProducerEpoch,
    /// The epoch of the transaction coordinator that ended the transaction.
    pub coordinator_epoch: i32,
    /// The time at which the coordinator ended the transaction.
    pub timestamp: Timestamp,
}

impl EndTxnMarker {
    /// Creates a marker from the values of its fields.
    #[must_use]
    pub const fn new(
        result: TransactionResult,
        producer_id: ProducerId,
        producer_epoch: ProducerEpoch,
        coordinator_epoch: i32,
        timestamp: Timestamp,
    ) -> Self {
        Self { result, producer_id, producer_epoch, coordinator_epoch, timestamp }
    }
}

/// Encodes a transaction marker as a 78-byte control batch.
///
/// The batch has base offset 0 and no leader epoch. The partition assigns both on append.
///
/// ```
/// use taffrail::record::{BatchHeader, EndTxnMarker, TransactionResult, marker_batch};
/// use taffrail::types::{ProducerEpoch, ProducerId};
/// use taffrail::Timestamp;
/// let timestamp = Timestamp(1_700_000_000_100);
/// let marker = EndTxnMarker::new(TransactionResult::Committed, ProducerId(1000), ProducerEpoch(5), 9, timestamp);
/// let bytes = marker_batch(&marker);
/// assert!(BatchHeader::parse(&bytes)?.is_control());
/// # Ok::<(), taffrail::error::Corruption>(())
/// ```
#[must_use]
pub fn marker_batch(marker: &EndTxnMarker) -> Vec<u8> {
    let kind = if marker.result == TransactionResult::Committed { COMMIT } else { ABORT };
    let [k0, k1] = kind.to_be_bytes();
    let [e0, e1, e2, e3] = marker.coordinator_epoch.to_be_bytes();
    let attributes = Attributes { transactional: true, control: true, ..Attributes::default() };
    let header = BatchHeader {
        base_timestamp: marker.timestamp.0,
        max_timestamp: marker.timestamp.0,
        producer_id: marker.producer_id.0,
        producer_epoch: marker.producer_epoch.0,
        record_count: 1,
        attributes: attributes.bits(),
        ..BatchHeader::EMPTY
    };
    let mut encoder = BatchEncoder::default();
    let key = [0, 0, k0, k1];
    let value = [0, 0, e0, e1, e2, e3];
    let parts = RecordParts { timestamp_delta: 0, offset_delta: 0, key: Some(&key), value: Some(&value) };
    let pushed = encoder.push(parts, [].into_iter());
    debug_assert!(pushed.is_ok(), "encoding one uncompressed 17-byte record cannot fail");
    let sealed = encoder.seal(header);
    debug_assert!(sealed.is_ok(), "encoding one uncompressed 17-byte record cannot fail");
    encoder.into_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_valid_and_rejects_malformed_control_records() {
        let parse = |key: &[u8], value: &[u8]| ControlRecord::parse(Some(key), Some(value));
        assert_eq!(parse(&[0, 0, 0, 1], &[0, 0, 0, 0, 0, 9]), Ok(ControlRecord::Commit { coordinator_epoch: 9 }));
        assert_eq!(parse(&[0, 7, 0, 0, 1], &[0, 1, 0, 0, 0, 9, 4]), Ok(ControlRecord::Abort { coordinator_epoch: 9 }));
        assert_eq!(parse(&[0, 0, 0, 77], &[]), Ok(ControlRecord::Unknown { type_id: 77 }));
        assert!(parse(&[0, 0, 0], &[]).is_err());
        assert!(parse(&[0xff, 0, 0, 1], &[0; 6]).is_err());
        assert!(parse(&[0, 0, 0, 1], &[0; 5]).is_err());
        assert!(ControlRecord::parse(None, None).is_err());
    }
}
