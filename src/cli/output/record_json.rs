//! The JSON form of a record, which `consume` writes and `produce` reads.
//!
//! A key or value is a string if it is valid UTF-8, `{"hex": "00ff"}` otherwise, or null. Headers are `[name, value]`
//! pairs. The timestamp is in milliseconds since the Unix epoch. In the input, any other JSON as a key or value
//! stands for its own text.

use std::collections::BTreeMap;

use serde_json::error::Category;
use serde_json::value::RawValue;
use serde_json::{Value, json};
use taffrail::record::RecordView;
use taffrail::{Record, Timestamp, TopicPartition};

use crate::Result;
use crate::arguments::selection::check_millis;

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
pub(crate) fn parse(line: &str) -> Result<InputRecord> {
    let fields: Fields<'_> = serde_json::from_str(line).map_err(|error| describe_syntax_error(&error))?;
    let mut record = InputRecord::default();
    for (name, value) in fields.iter().filter(|(_, value)| value.get() != "null") {
        let text = value.get();
        match name.as_str() {
            "key" => record.key = parse_bytes(value)?,
            "value" => record.value = parse_bytes(value)?,
            "headers" => record.headers = parse_headers(value)?,
            "partition" => {
                let index = text.parse().map_err(|_| "the partition must be a number, without quotes or a fraction")?;
                record.partition = Some(index);
            }
            "timestamp" => {
                let millis =
                    text.parse().map_err(|_| "the timestamp must be a number, without quotes or a fraction")?;
                // A line with an offset comes from a log, so its timestamp is not a typing error.
                let is_copy = fields.contains_key("offset");
                record.timestamp = Some(if is_copy { Timestamp(millis) } else { check_millis(millis, "")? });
            }
            "topic" => record.topic = serde_json::from_str(text).ok(),
            "offset" => {}
            _ => return Err(format!("unknown field {name:?}").into()),
        }
    }
    if !fields.contains_key("value") {
        return Err("the value is missing; use null for a tombstone".into());
    }
    Ok(record)
}

/// The fields of a JSON object, each with its exact text.
type Fields<'a> = BTreeMap<String, &'a RawValue>;

fn describe_syntax_error(error: &serde_json::Error) -> String {
    const EXPECTED: &str = "expected a JSON object on each line";
    match error.classify() {
        Category::Syntax => format!("{EXPECTED}, but the JSON is invalid at column {}", error.column()),
        Category::Eof => format!("{EXPECTED}, but this line ends early; `jq -c` prints each object on one line"),
        Category::Data | Category::Io => format!("{EXPECTED}; if this is an array, split it with `jq -c '.[]'`"),
    }
}

fn parse_bytes(value: &RawValue) -> Result<Option<Vec<u8>>> {
    let text = value.get();
    if text == "null" {
        return Ok(None);
    }
    if let Some(content) = text.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')) {
        // Most strings have no escapes, and need not be parsed a second time.
        if !content.contains('\\') {
            return Ok(Some(content.into()));
        }
        let string: String = serde_json::from_str(text).map_err(|_| "a string has an unpaired surrogate escape")?;
        return Ok(Some(string.into_bytes()));
    }
    if text.starts_with('{')
        && let Ok(fields) = serde_json::from_str::<Fields<'_>>(text)
        && let (1, Some(digits)) = (fields.len(), fields.get("hex"))
    {
        return parse_hex(digits).map(Some);
    }
    Ok(Some(text.as_bytes().to_vec()))
}

fn parse_hex(digits: &RawValue) -> Result<Vec<u8>> {
    const ADVICE: &str = "an object with only this field is binary data, so to write its JSON, pass that as a string";
    let invalid = |reason: &dyn std::fmt::Display| format!("invalid \"hex\" field: {reason}; {ADVICE}");
    let digits: String = serde_json::from_str(digits.get()).map_err(|_| invalid(&"expected a string"))?;
    Ok(hex::decode(digits).map_err(|error| invalid(&error))?)
}

fn parse_headers(headers: &RawValue) -> Result<Vec<(String, Option<Vec<u8>>)>> {
    let pairs: Vec<(String, &RawValue)> =
        serde_json::from_str(headers.get()).map_err(|_| "the headers must be a list of [name, value] pairs")?;
    pairs.into_iter().map(|(name, value)| Ok((name, parse_bytes(value)?))).collect()
}
