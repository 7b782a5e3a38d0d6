//! Encodes and decodes `__transaction_state` records (Kafka: `TransactionLogKey`, `TransactionLogValue`). The number
//! before a field is its size in bytes.
//!
//! ```text
//!  key       2  version: 0
//!            .. transactional id (non-compact string)
//!
//!  value     2  version: reads 0 and 1 (flexible), writes 1
//!            8  producer id
//!            2  producer epoch
//!            4  timeout in milliseconds
//!            1  state: 0 Empty  1 Ongoing  2 PrepareCommit  3 PrepareAbort  4 CompleteCommit  5 CompleteAbort
//!            .. topic array, null if Empty: name, array of 4-byte partition indexes, tagged fields
//!            8  last update timestamp
//!            8  start timestamp, or -1
//!            .. tagged fields (version 1):
//!                 tag 0   8  previous producer id
//!                 tag 1   8  next producer id
//!                 tag 2   2  client transaction version
//! ```
//!
//! A tombstone removes the transactional id. Records with an unknown key version are skipped. A tagged field is omitted
//! if it has its default value: -1 for the producer ids, and 0 for the transaction version.
//!
//! Decoding rejects negative ids, epochs, timeouts and partition indexes. It merges the partitions of a topic that is
//! listed twice, and discards partitions in the `Empty` and `Complete` states.

use super::state::{PartitionsByTopic, TransactionMetadata, TransactionState};
use super::{BumpReason, Event};
use crate::log::state_machine::CoordinatorRecord;
use crate::log::state_machine::kafka_codec::{Encoding, FlexibleWriter, MessageReader, put_non_flexible_string};
use crate::record::control::TransactionResult;
use crate::types::{ProducerEpoch, ProducerId, Timestamp};

type DecodeResult<T> = Result<T, String>;

const KEY_VERSION: i16 = 0;
const LEGACY_VALUE_VERSION: i16 = 0;
const VALUE_VERSION: i16 = 1;
const TAG_PREVIOUS_PRODUCER_ID: u32 = 0;
const TAG_NEXT_PRODUCER_ID: u32 = 1;
const TAG_TRANSACTION_VERSION: u32 = 2;

pub(super) fn encode(event: &Event) -> CoordinatorRecord {
    let (id, value) = match event {
        Event::Updated { id, metadata, .. } => (id, Some(encode_value(metadata))),
        Event::Removed { id } => (id, None),
    };
    let mut key = KEY_VERSION.to_be_bytes().to_vec();
    put_non_flexible_string(id, &mut key);
    CoordinatorRecord { key, value }
}

pub(super) fn decode(key: &[u8], value: Option<&[u8]>) -> DecodeResult<Option<Event>> {
    let mut reader = MessageReader::new(key, Encoding::NonFlexible);
    if reader.i16("key version")? != KEY_VERSION {
        return Ok(None);
    }
    let id = reader.string("transactional id")?.to_owned();
    reader.finish()?;
    let Some(value) = value else { return Ok(Some(Event::Removed { id })) };
    let metadata = decode_value(value)?;
    Ok(Some(Event::Updated { id, metadata, bump_reason: Some(BumpReason::Unknown) }))
}

fn encode_value(metadata: &TransactionMetadata) -> Vec<u8> {
    let mut writer = FlexibleWriter::default();
    writer.put(&VALUE_VERSION.to_be_bytes());
    writer.put(&metadata.producer_id.0.to_be_bytes());
    writer.put(&metadata.producer_epoch.0.to_be_bytes());
    writer.put(&metadata.timeout_ms.to_be_bytes());
    writer.put(&[encode_state(metadata.state)]);
    encode_partitions(metadata, &mut writer);
    writer.put(&metadata.updated_at.0.to_be_bytes());
    writer.put(&Timestamp::to_i64(metadata.started_at).to_be_bytes());
    let previous = metadata.previous_producer_id.map(|id| id.0.to_be_bytes());
    let next = metadata.next_producer_id.map(|id| id.0.to_be_bytes());
    let version = metadata.version.to_be_bytes();
    let mut tags: Vec<(u32, &[u8])> = Vec::new();
    if let Some(previous) = &previous {
        tags.push((TAG_PREVIOUS_PRODUCER_ID, previous));
    }
    if let Some(next) = &next {
        tags.push((TAG_NEXT_PRODUCER_ID, next));
    }
    if metadata.version != 0 {
        tags.push((TAG_TRANSACTION_VERSION, &version));
    }
    writer.tagged_fields(&tags);
    writer.into_bytes()
}

fn encode_partitions(metadata: &TransactionMetadata, writer: &mut FlexibleWriter) {
    if metadata.state == TransactionState::Empty {
        writer.array_len(None);
        return;
    }
    writer.array_len(Some(metadata.partitions.len()));
    for (topic, indexes) in &metadata.partitions {
        writer.string(topic);
        writer.array_len(Some(indexes.len()));
        for index in indexes {
            writer.put(&index.to_be_bytes());
        }
        writer.tagged_fields(&[]);
    }
}

fn decode_value(value: &[u8]) -> DecodeResult<TransactionMetadata> {
    let mut reader = MessageReader::new(value, Encoding::NonFlexible);
    let encoding = match reader.i16("value version")? {
        LEGACY_VALUE_VERSION => Encoding::NonFlexible,
        VALUE_VERSION => Encoding::Flexible,
        other => {
            return Err(format!(
                "unsupported record version {other}, expected {LEGACY_VALUE_VERSION} or {VALUE_VERSION}"
            ));
        }
    };
    let mut reader = MessageReader::new(value.get(2..).unwrap_or_default(), encoding);
    let mut metadata = TransactionMetadata {
        producer_id: decode_producer_id(reader.i64("producer id")?)?,
        producer_epoch: decode_epoch(reader.i16("producer epoch")?)?,
        previous_producer_id: None,
        next_producer_id: None,
        timeout_ms: non_negative(reader.i32("transaction timeout")?, "transaction timeout")?,
        state: decode_state(reader.i8("transaction state")?)?,
        partitions: decode_partitions(&mut reader)?,
        updated_at: Timestamp(reader.i64("last update timestamp")?),
        started_at: Timestamp::from_i64(reader.i64("start timestamp")?),
        version: 0,
    };
    reader.tagged_fields(|tag, field| {
        match tag {
            TAG_PREVIOUS_PRODUCER_ID => {
                metadata.previous_producer_id = decode_optional_producer_id(field.i64("previous producer id")?)?;
            }
            TAG_NEXT_PRODUCER_ID => {
                metadata.next_producer_id = decode_optional_producer_id(field.i64("next producer id")?)?;
            }
            TAG_TRANSACTION_VERSION => metadata.version = field.i16("transaction version")?,
            _ => return Ok(false),
        }
        Ok(true)
    })?;
    reader.finish()?;
    if matches!(metadata.state, TransactionState::Empty | TransactionState::Complete(_)) {
        metadata.partitions.clear();
    }
    Ok(metadata)
}

fn decode_partitions(reader: &mut MessageReader<'_>) -> DecodeResult<PartitionsByTopic> {
    let mut partitions = PartitionsByTopic::new();
    for _ in 0..reader.array_len("topic count")?.unwrap_or(0) {
        let topic = reader.string("topic name")?.to_owned();
        let indexes = partitions.entry(topic).or_default();
        for _ in 0..reader.array_len("partition count")?.unwrap_or(0) {
            let index = non_negative(reader.i32("partition index")?, "partition index")?;
            indexes.insert(index);
        }
        reader.tagged_fields(|_, _| Ok(false))?;
    }
    Ok(partitions)
}

const fn encode_state(state: TransactionState) -> u8 {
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
        other => Err(format!("invalid transaction state {other}")),
    }
}

fn decode_producer_id(id: i64) -> DecodeResult<ProducerId> {
    if id < 0 { Err(format!("invalid producer id {id}")) } else { Ok(ProducerId(id)) }
}

/// Kafka encodes a missing producer id as -1.
fn decode_optional_producer_id(id: i64) -> DecodeResult<Option<ProducerId>> {
    if id == -1 { Ok(None) } else { decode_producer_id(id).map(Some) }
}

fn decode_epoch(epoch: i16) -> DecodeResult<ProducerEpoch> {
    if epoch < 0 { Err(format!("invalid producer epoch {epoch}")) } else { Ok(ProducerEpoch(epoch)) }
}

fn non_negative(value: i32, field: &str) -> DecodeResult<u32> {
    u32::try_from(value).map_err(|_| format!("invalid {field} {value}"))
}
