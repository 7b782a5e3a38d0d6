//! Formats a batch as one line of JSON.
//!
//! - Offsets are absolute, positions and sizes are in bytes, and timestamps are in milliseconds.
//! - Keys, values and header values are complete hex strings, or null. The checksum is also in hex.
//! - Headers are `[name, value]` pairs.
//! - An absent leader epoch, timestamp, producer or sequence is -1.
//! - `control_record` is present only for non-empty control batches.

use std::io::{self, Write};

use taffrail::Timestamp;
use taffrail::config::TimestampType;
use taffrail::record::{Batch, ControlRecord, Header, RecordView};

use super::Event;
use super::directory::SegmentFile;

/// Writes a line for a batch, and nothing for other events.
pub(super) fn write_event(out: &mut impl Write, event: &Event<'_>) -> io::Result<()> {
    if let Event::Batch { segment, position, batch } = event {
        writeln!(out, "{}", batch_as_json(segment, *position, batch))?;
    }
    Ok(())
}

/// Formats `batch` without a trailing newline.
fn batch_as_json(segment: &SegmentFile, position: u64, batch: &Batch<'_>) -> String {
    let header = batch.header();
    let timestamp_type = match header.timestamp_type() {
        TimestampType::LogAppendTime => "LogAppendTime",
        _ => "CreateTime",
    };
    let delete_horizon = match header.delete_horizon() {
        Some(horizon) => horizon.to_string(),
        None => "null".to_owned(),
    };
    let mut fields = vec![
        ("segment", string(&segment.name)),
        ("position", position.to_string()),
        ("size", header.size().to_string()),
        ("base_offset", header.base_offset().to_string()),
        ("last_offset", header.last_offset().to_string()),
        ("leader_epoch", header.leader_epoch().map_or(-1, |epoch| epoch.0).to_string()),
        ("crc", string(&format!("{:08x}", header.checksum()))),
        ("codec", string(header.compression().name())),
        ("timestamp_type", string(timestamp_type)),
        ("max_timestamp", Timestamp::to_i64(header.max_timestamp()).to_string()),
        ("delete_horizon_ms", delete_horizon),
        ("producer_id", header.producer_id().map_or(-1, |id| id.0).to_string()),
        ("producer_epoch", header.producer_epoch().map_or(-1, |epoch| epoch.0).to_string()),
        ("base_sequence", header.base_sequence().map_or(-1, |sequence| sequence.0).to_string()),
        ("last_sequence", header.last_sequence().map_or(-1, |sequence| sequence.0).to_string()),
        ("transactional", header.is_transactional().to_string()),
        ("control", header.is_control().to_string()),
        ("record_count", header.record_count().to_string()),
    ];
    if let Some(control) = batch.control() {
        fields.push(("control_record", control_record(control)));
    }
    fields.push(("records", array(batch.records().map(|record| record_as_json(&record)))));
    object(&fields)
}

fn record_as_json(record: &RecordView<'_>) -> String {
    object(&[
        ("offset", record.offset().to_string()),
        ("timestamp", Timestamp::to_i64(record.timestamp()).to_string()),
        ("sequence", record.sequence().map_or(-1, |sequence| sequence.0).to_string()),
        ("key", hex_or_null(record.key())),
        ("value", hex_or_null(record.value())),
        ("headers", array(record.headers().map(|header| header_as_json(&header)))),
    ])
}

fn header_as_json(header: &Header<'_>) -> String {
    array([string(&String::from_utf8_lossy(header.name())), hex_or_null(header.value())])
}

fn control_record(control: ControlRecord) -> String {
    let name = match control {
        ControlRecord::Abort { .. } => "ABORT",
        ControlRecord::Commit { .. } => "COMMIT",
        ControlRecord::LeaderChange => "LEADER_CHANGE",
        ControlRecord::SnapshotHeader => "SNAPSHOT_HEADER",
        ControlRecord::SnapshotFooter => "SNAPSHOT_FOOTER",
        ControlRecord::KraftVersion => "KRAFT_VERSION",
        ControlRecord::KraftVoters => "KRAFT_VOTERS",
        _ => "UNKNOWN",
    };
    let mut fields = vec![("type", string(name))];
    if let ControlRecord::Abort { coordinator_epoch, .. } | ControlRecord::Commit { coordinator_epoch, .. } = control {
        fields.push(("coordinator_epoch", coordinator_epoch.to_string()));
    }
    object(&fields)
}

fn hex_or_null(bytes: Option<&[u8]>) -> String {
    let Some(bytes) = bytes else { return "null".to_owned() };
    format!("\"{}\"", hex::encode(bytes))
}

fn string(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

fn array(items: impl IntoIterator<Item = String>) -> String {
    format!("[{}]", items.into_iter().collect::<Vec<_>>().join(","))
}

/// Formats an object, preserving field order. The values must already be JSON.
fn object(fields: &[(&str, String)]) -> String {
    let fields: Vec<String> = fields.iter().map(|(name, value)| format!("\"{name}\":{value}")).collect();
    format!("{{{}}}", fields.join(","))
}
