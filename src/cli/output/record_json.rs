//! The JSON form of a record, which `consume` writes and `produce` reads.
//!
//! A key or value is a string if it is valid UTF-8, `{"hex": "00ff"}` otherwise, or null. Headers are `[name, value]`
//! pairs. The timestamp is in milliseconds since the Unix epoch.

use serde_json::{Value, json};
use taffrail::record::RecordView;
use taffrail::{Record, Timestamp, TopicPartition};

use crate::Result;

/// A record from the input of `produce`.
#[derive(Debug, Default)]
pub(crate) struct InputRecord {
    pub(crate) key: Option<Vec<u8>>,
    pub(crate) value: Option<Vec<u8>>,
    pub(crate) headers: Vec<(String, Option<Vec<u8>>)>,
    /// The topic that the record was read from.
    pub(crate) topic: Option<String>,
    pub(crate) partition: Option<u32>,
    pub(crate) timestamp: Option<Timestamp>,
}

impl InputRecord {
    pub(crate) fn to_record(&self) -> Record<'_> {
        let mut record = match &self.value {
            Some(value) => Record::new(value),
            None => Record::null(),
        };
        if let Some(key) = &self.key {
            record = record.key(key);
        }
        if let Some(index) = self.partition {
            record = record.partition(index);
        }
        if let Some(timestamp) = self.timestamp {
            record = record.timestamp(timestamp);
        }
        for (name, value) in &self.headers {
            record = match value {
                Some(value) => record.header(name, value),
                None => record.null_header(name),
            };
        }
        record
    }

    /// Returns the size of the key, the value and the headers.
    pub(crate) fn content_bytes(&self) -> usize {
        let len = |bytes: &Option<Vec<u8>>| bytes.as_ref().map_or(0, Vec::len);
        let header_bytes: usize = self.headers.iter().map(|(name, value)| name.len() + len(value)).sum();
        len(&self.key) + len(&self.value) + header_bytes
    }
}

pub(crate) fn format(partition: &TopicPartition, record: &RecordView<'_>) -> Value {
    let headers =
        record.headers().map(|header| json!([format_bytes(Some(header.name())), format_bytes(header.value())]));
    json!({
        "topic": partition.topic,
        "partition": partition.partition,
        "offset": record.offset().0,
        "timestamp": record.timestamp().map(|timestamp| timestamp.0),
        "key": format_bytes(record.key()),
        "value": format_bytes(record.value()),
        "headers": headers.collect::<Value>(),
    })
}

fn format_bytes(bytes: Option<&[u8]>) -> Value {
    let Some(bytes) = bytes else { return Value::Null };
    match str::from_utf8(bytes) {
        Ok(text) => Value::from(text),
        Err(_) => json!({"hex": hex::encode(bytes)}),
    }
}

/// Parses a record, and ignores its offset. The `value` field is required even if it is null, so that
/// omitting it by mistake cannot write a tombstone.
pub(crate) fn parse(line: &[u8]) -> Result<InputRecord> {
    let fields: serde_json::Map<_, _> = serde_json::from_slice(line).map_err(|_| "expected a JSON object")?;
    let mut record = InputRecord::default();
    for (name, value) in fields.iter().filter(|(_, value)| !value.is_null()) {
        match name.as_str() {
            "key" => record.key = parse_bytes(value)?,
            "value" => record.value = parse_bytes(value)?,
            "headers" => record.headers = parse_headers(value)?,
            "partition" => {
                let index = value.as_u64().and_then(|index| index.try_into().ok());
                record.partition = Some(index.ok_or("the partition must be a number")?);
            }
            "timestamp" => {
                let millis = value.as_i64().ok_or("the timestamp must be a number")?;
                record.timestamp = Some(Timestamp(millis));
            }
            "topic" => record.topic = value.as_str().map(str::to_owned),
            "offset" => {}
            _ => return Err(format!("unknown field {name:?}").into()),
        }
    }
    if !fields.contains_key("value") {
        return Err("the value is missing; use null for a tombstone".into());
    }
    Ok(record)
}

fn parse_bytes(value: &Value) -> Result<Option<Vec<u8>>> {
    if value.is_null() {
        return Ok(None);
    }
    if let Some(text) = value.as_str() {
        return Ok(Some(text.as_bytes().to_vec()));
    }
    let Some(Value::String(digits)) = value.get("hex") else {
        return Err("a key or value must be a string, null, or an object with the field \"hex\"".into());
    };
    let bytes = hex::decode(digits).map_err(|error| format!("invalid \"hex\" field: {error}"))?;
    Ok(Some(bytes))
}

fn parse_headers(headers: &Value) -> Result<Vec<(String, Option<Vec<u8>>)>> {
    const EXPECTED: &str = "the headers must be a list of [name, value] pairs";
    let mut parsed = Vec::new();
    for header in headers.as_array().ok_or(EXPECTED)? {
        let pair = header.as_array().ok_or(EXPECTED)?;
        let [Value::String(name), value] = pair.as_slice() else { return Err(EXPECTED.into()) };
        parsed.push((name.clone(), parse_bytes(value)?));
    }
    Ok(parsed)
}
