//! Test records. Each has a unique serial number from which its contents are derived.

use taffrail::clock::MonotonicTime;
use taffrail::record::RecordView;
use taffrail::types::TopicId;
use taffrail::{Record, Timestamp};

/// The model's entry for a record passed to `send`.
#[derive(Clone, Debug)]
pub(super) struct SentRecord {
    /// The id of the actor that sent the record.
    pub(super) producer: usize,
    pub(super) topic: TopicId,
    pub(super) partition: u32,
    pub(super) key: Option<String>,
    /// The approximate value length in bytes, or `None` for a tombstone.
    pub(super) value_len: Option<usize>,
    pub(super) timestamp: Timestamp,
    pub(super) sent_at: MonotonicTime,
    /// The record's offset, once observed.
    pub(super) offset: Option<u64>,
    /// Whether `send` rejected the record.
    pub(super) rejected: bool,
    /// The index of the record's transaction in the model.
    pub(super) transaction: Option<usize>,
}

/// Owns the data that a [`Record`] borrows.
#[derive(Debug)]
pub(super) struct OutgoingRecord {
    pub(super) topic: &'static str,
    serial: String,
    key: Option<String>,
    value: Option<Vec<u8>>,
    partition: Option<u32>,
    timestamp: Option<Timestamp>,
    has_extra_header: bool,
}

impl OutgoingRecord {
    pub(super) fn new(
        topic: &'static str,
        serial: u64,
        sent: &SentRecord,
        partition: Option<u32>,
        timestamp: Option<i64>,
    ) -> Self {
        Self {
            topic,
            serial: serial.to_string(),
            key: sent.key.clone(),
            value: sent.value_len.map(|len| generate_value(serial, len)),
            partition,
            timestamp: timestamp.map(Timestamp),
            has_extra_header: has_extra_header(serial),
        }
    }

    pub(super) fn record(&self) -> Record<'_> {
        let mut record = match &self.value {
            Some(value) => Record::new(value),
            None => Record::null().header(SERIAL_HEADER, &self.serial),
        };
        if let Some(key) = &self.key {
            record = record.key(key);
        }
        if let Some(partition) = self.partition {
            record = record.partition(partition);
        }
        if let Some(timestamp) = self.timestamp {
            record = record.timestamp(timestamp);
        }
        if self.has_extra_header { record.header("of", "sim") } else { record }
    }
}

/// The header that carries a tombstone's serial number. Other records have it at the start of their value.
const SERIAL_HEADER: &str = "serial";

const fn has_extra_header(serial: u64) -> bool {
    serial.is_multiple_of(5)
}

/// Returns the value of record `serial`: the serial number, padded to `len` bytes.
pub(super) fn generate_value(serial: u64, len: usize) -> Vec<u8> {
    let mut value = format!("{serial}:").into_bytes();
    let mut state = serial.wrapping_mul(0x2545_f491_4f6c_dd1d) | 1;
    while value.len() < len {
        // Every other byte is constant, so that the value is compressible.
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        let byte = if value.len().is_multiple_of(2) { b'-' } else { b'a' + u8::try_from(state % 26).unwrap_or(0) };
        value.push(byte);
    }
    value
}

pub(super) fn parse_serial(record: &RecordView<'_>) -> Option<u64> {
    let in_header =
        || record.headers().find(|header| header.name_str() == Some(SERIAL_HEADER)).and_then(|header| header.value());
    let text = record.value().or_else(in_header)?;
    let digits = text.split(|byte| *byte == b':').next()?;
    std::str::from_utf8(digits).ok()?.parse().ok()
}

impl SentRecord {
    /// Describes the first difference between `record` and the record that was sent, if any.
    pub(super) fn find_mismatch(&self, serial: u64, record: &RecordView<'_>) -> Option<String> {
        if record.value() != self.value_len.map(|len| generate_value(serial, len)).as_deref() {
            return Some(format!("its value is {:?}", record.value_str()));
        }
        if record.key() != self.key.as_deref().map(str::as_bytes) {
            return Some(format!("its key is {:?}, not {:?}", record.key(), self.key));
        }
        let headers: Vec<_> = record.headers().map(|header| (header.name_str(), header.value())).collect();
        let text = serial.to_string();
        let mut expected = Vec::new();
        if self.value_len.is_none() {
            expected.push((Some(SERIAL_HEADER), Some(text.as_bytes())));
        }
        if has_extra_header(serial) {
            expected.push((Some("of"), Some(&b"sim"[..])));
        }
        if headers != expected {
            return Some(format!("its headers are {headers:?}"));
        }
        None
    }
}
