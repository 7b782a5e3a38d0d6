//! Encodes and decodes `__transaction_state` records in Kafka's format. Keys and values start with their version.
//!
//! A tombstone removes the transactional id. Records with an unknown key version are skipped. A tagged field is omitted
//! if it has its default value: -1 for the producer ids, and 0 for the transaction version. The tags from 10000 up are
//! taffrail's own, and Kafka skips them.
//!
//! Decoding rejects negative ids, epochs, timeouts and partition indexes. It merges the partitions of a topic that is
//! listed twice, and discards partitions in the `Empty` and `Complete` states.

use std::time::Duration;

use super::lease::Lease;
use super::state::{PartitionsByTopic, TransactionMetadata, TransactionState};
use super::{BumpReason, Event};
use crate::error::Unreadable;
use crate::protocol::{Format, record_structs, split_version, structs};
use crate::record::control::TransactionResult;
use crate::state_machine::CoordinatorRecord;
use crate::types::{ProducerEpoch, ProducerId, Timestamp};

type DecodeResult<T> = Result<T, Unreadable>;

const KEY_VERSION: i16 = 0;
const VALUE_VERSION: i16 = 1;
const KEY_FORMAT: Format = Format { versions: 0..=KEY_VERSION, flexible_since: None };
const VALUE_FORMAT: Format = Format { versions: 0..=VALUE_VERSION, flexible_since: Some(1) };

record_structs! {
    struct TransactionLogKey {
        transactional_id: String,
    }

    struct TransactionLogValue {
        producer_id: ProducerId,
        producer_epoch: ProducerEpoch,
        timeout_ms: u32,
        state: i8,
        /// `None` in the `Empty` state.
        topics: Option<Vec<TransactionLogTopic>>,
        last_update_timestamp: Timestamp,
        start_timestamp: i64,
        previous_producer_id: Option<ProducerId> [tag 0],
        next_producer_id: Option<ProducerId> [tag 1],
        client_transaction_version: i16 [tag 2],
        lease_period: Option<Duration> [tag 10000],
        lease_silence: Option<Duration> [tag 10001],
    }

    struct TransactionLogTopic {
        name: String,
        partitions: Vec<u32>,
    }
}

pub(super) fn encode(event: &Event) -> CoordinatorRecord {
    let (id, value) = match event {
        Event::Updated { id, metadata, .. } => (id, Some(encode_value(metadata))),
        Event::Removed { id } => (id, None),
    };
    let key = KEY_FORMAT.encode_record(&TransactionLogKey { transactional_id: id.clone() }, KEY_VERSION);
    CoordinatorRecord { key, value }
}

pub(super) fn decode(key: &[u8], value: Option<&[u8]>) -> DecodeResult<Option<Event>> {
    let (key_version, _) = split_version(key)?;
    if key_version != KEY_VERSION {
        return Ok(None);
    }
    let stored: TransactionLogKey = KEY_FORMAT.decode_record(key)?;
    let id = stored.transactional_id;
    let Some(value) = value else { return Ok(Some(Event::Removed { id })) };
    let metadata = decode_value(value)?;
    Ok(Some(Event::Updated { id, metadata, bump_reason: Some(BumpReason::Unknown) }))
}

fn encode_value(metadata: &TransactionMetadata) -> Vec<u8> {
    let mut topics = Vec::new();
    for (name, indexes) in &metadata.partitions {
        topics.push(TransactionLogTopic { name: name.clone(), partitions: indexes.iter().copied().collect() });
    }
    let stored = TransactionLogValue {
        producer_id: metadata.producer_id,
        producer_epoch: metadata.producer_epoch,
        timeout_ms: metadata.timeout_ms,
        state: encode_state(metadata.state),
        topics: if metadata.state == TransactionState::Empty { None } else { Some(topics) },
        last_update_timestamp: metadata.updated_at,
        start_timestamp: Timestamp::to_i64(metadata.started_at),
        previous_producer_id: metadata.previous_producer_id,
        next_producer_id: metadata.next_producer_id,
        client_transaction_version: metadata.version,
        lease_period: metadata.lease.map(|lease| lease.period),
        lease_silence: metadata.lease.map(|lease| lease.silence).filter(|silence| !silence.is_zero()),
    };
    VALUE_FORMAT.encode_record(&stored, VALUE_VERSION)
}

fn decode_value(value: &[u8]) -> DecodeResult<TransactionMetadata> {
    let stored: TransactionLogValue = VALUE_FORMAT.decode_record(value)?;
    let state = decode_state(stored.state)?;
    let mut partitions = PartitionsByTopic::new();
    if matches!(state, TransactionState::Ongoing | TransactionState::Prepared(_)) {
        for topic in stored.topics.unwrap_or_default() {
            partitions.entry(topic.name).or_default().extend(topic.partitions);
        }
    }
    Ok(TransactionMetadata {
        producer_id: stored.producer_id,
        producer_epoch: stored.producer_epoch,
        previous_producer_id: stored.previous_producer_id,
        next_producer_id: stored.next_producer_id,
        timeout_ms: stored.timeout_ms,
        lease: stored.lease_period.map(|period| Lease { period, silence: stored.lease_silence.unwrap_or_default() }),
        state,
        partitions,
        updated_at: stored.last_update_timestamp,
        started_at: Timestamp::from_i64(stored.start_timestamp),
        version: stored.client_transaction_version,
    })
}

const fn encode_state(state: TransactionState) -> i8 {
    match state {
        TransactionState::Empty => 0,
        TransactionState::Ongoing => 1,
        TransactionState::Prepared(TransactionResult::Committed) => 2,
        TransactionState::Prepared(TransactionResult::Aborted) => 3,
        TransactionState::Complete(TransactionResult::Committed) => 4,
        TransactionState::Complete(TransactionResult::Aborted) => 5,
    }
}

fn decode_state(code: i8) -> DecodeResult<TransactionState> {
    match code {
        0 => Ok(TransactionState::Empty),
        1 => Ok(TransactionState::Ongoing),
        2 => Ok(TransactionState::Prepared(TransactionResult::Committed)),
        3 => Ok(TransactionState::Prepared(TransactionResult::Aborted)),
        4 => Ok(TransactionState::Complete(TransactionResult::Committed)),
        5 => Ok(TransactionState::Complete(TransactionResult::Aborted)),
        other => Err(format!("invalid transaction state {other}").into()),
    }
}
