//! Stores a partition's *findings*: the corruption and data loss that have been neither repaired nor acknowledged.
//!
//! `findings.taffrail` exists only while there are findings. Version 1 is a 4-byte count followed by entries, each of
//! which starts with a 1-byte type. Offsets, positions and sizes have 8 bytes. A *location* is a file name, a byte
//! position, and the reason as text, which is empty for missing data.
//!
//! ```text
//!  0  corrupt range   location, start offset, end offset, 1 byte that is 1 if the data was durable
//!  1  truncated tail  location, number of bytes, name of the saved copy
//!  2  lost offsets    start offset, end offset
//!  3  restart         log start offset
//!  4  pending replay  base offset of the first segment to replay
//!  5  discarding      no content
//! ```
//!
//! A partition flag records that the file exists, so that a lost file is not mistaken for a partition without findings.

use std::ops::Range;
use std::path::{Path, PathBuf};

use crate::error::{Corruption, Error, Result};
use crate::partition::recovery::report::{CorruptRange, RecoveryReport, TruncatedTail};
use crate::storage::Storage;
use crate::storage::checkpoint::framed;
use crate::storage::formats;
use crate::types::Offset;
use crate::util::field_reader::{FieldReader, put_string};

pub(crate) const FINDINGS_FILE: &str = formats::FINDINGS.name;
const VERSION: u16 = formats::FINDINGS.version;
const MAX_FILE_BYTES: u64 = 64 << 20;
/// Beyond this many ranges in one segment, a new range is merged into an existing range.
const MAX_RANGES_PER_SEGMENT: usize = 64;
/// The stored reason for a read error. It is part of the format, so it must not change with the error's message.
const UNREADABLE_REASON: &str = "the disk cannot read the data";

// The entry types of the file.
const CORRUPT_RANGE: u8 = 0;
const TRUNCATED_TAIL: u8 = 1;
const LOST_OFFSETS: u8 = 2;
const RESTART: u8 = 3;
const PENDING_REPLAY: u8 = 4;
const DISCARDING: u8 = 5;

/// The content of `findings.taffrail`. Most fields have a counterpart in the recovery report.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Findings {
    /// In ascending order of their start offsets.
    pub(crate) ranges: Vec<CorruptRange>,
    pub(crate) truncated_tail: Option<TruncatedTail>,
    pub(crate) lost_offsets: Option<Range<Offset>>,
    /// The log start offset, if recovery found that the log ended below it and started an empty log there.
    pub(crate) restarted_at: Option<Offset>,
    /// From this offset on, the producer state and the transaction indexes may have been derived from corrupt data.
    pub(crate) replay_from: Option<Offset>,
    /// Set while a replica deletes its whole log. If that is interrupted, the remaining segments must not be used.
    pub(crate) is_discarding: bool,
}

impl Findings {
    /// Reads the file in a partition directory, or returns `None` if it is missing.
    pub(crate) fn read_file(storage: &dyn Storage, directory: &Path) -> Result<Option<Self>> {
        let path = directory.join(FINDINGS_FILE);
        let Some(bytes) = framed::read_correcting(storage, &path, VERSION, MAX_FILE_BYTES)? else { return Ok(None) };
        let findings = Self::decode(&bytes, directory).map_err(|reason| Error::malformed_file(path, reason))?;
        Ok(Some(findings))
    }

    /// Returns the finding that stands in for the content of a corrupt or missing file. It has no offsets, because it
    /// is unknown which records were affected.
    pub(crate) fn stand_in(path: PathBuf, cause: &Corruption) -> CorruptRange {
        let text =
            format!("the record of earlier data loss is unreadable, so records may be missing anywhere: {cause}");
        let reason = Corruption::Malformed { reason: text };
        CorruptRange { path, position: 0, offsets: Offset::ZERO..Offset::ZERO, reason, was_durable: true }
    }

    /// Fails if there is a [stand-in](Self::stand_in), which means that earlier findings may have been lost.
    pub(crate) fn check_complete(&self) -> Result<()> {
        match self.ranges.iter().find(|range| range.is_stand_in()) {
            Some(range) => Err(Error::CorruptFile { path: range.path.clone(), reason: range.reason.clone() }),
            None => Ok(()),
        }
    }

    /// Describes one of the losses, or returns `None` if there is none.
    pub(crate) fn describe_loss(&self) -> Option<String> {
        if let Some(lost) = &self.lost_offsets {
            return Some(format!("offsets {}..{} were lost from its end", lost.start, lost.end));
        }
        if let Some(range) = self.ranges.iter().find(|range| range.was_durable) {
            return Some(range.to_error().to_string());
        }
        let log_start = self.restarted_at?;
        Some(format!("it ended below its log start offset {log_start}, and was restarted there"))
    }

    /// Adds `range`. Returns `false` if it was already known.
    pub(crate) fn add(&mut self, range: CorruptRange) -> bool {
        // The known ranges of the same file that could be widened to cover `range`.
        let mut comparable = Vec::new();
        for known in &mut self.ranges {
            if known.path != range.path {
                continue;
            }
            // Reads detect missing data only through a `Corruption::Missing` entry, so no other entry can cover it.
            if range.is_missing() && !known.is_missing() {
                continue;
            }
            if known.offsets == range.offsets || known.offsets.contains(&range.offsets.start) {
                return false;
            }
            comparable.push(known);
        }
        if comparable.len() >= MAX_RANGES_PER_SEGMENT {
            // The segment has reached its limit, so widen an existing range instead.
            let widened = &mut comparable[MAX_RANGES_PER_SEGMENT - 1].offsets;
            widened.start = widened.start.min(range.offsets.start);
            widened.end = widened.end.max(range.offsets.end);
        } else {
            self.ranges.push(range);
        }
        self.ranges.sort_by_key(|range| range.offsets.start);
        true
    }

    /// Removes a range whose records are readable again. The producer state and the transaction indexes were derived
    /// without those records, so this also requires them to be rebuilt.
    pub(crate) fn remove_restored(&mut self, range: &CorruptRange) {
        self.ranges.retain(|other| other != range);
        if self.lost_offsets.as_ref() == Some(&range.offsets) {
            self.lost_offsets = None;
            self.truncated_tail = None;
        }
        self.require_replay(range.segment().unwrap_or_default());
    }

    /// Adds the losses in `report`. The lost offsets are combined, and the other losses replace earlier ones.
    pub(crate) fn add_losses(&mut self, report: &RecoveryReport) {
        self.restarted_at = report.restarted_at.or(self.restarted_at);
        let Some(lost) = &report.lost_offsets else { return };
        let earlier = self.lost_offsets.as_ref().unwrap_or(lost);
        self.lost_offsets = Some(earlier.start.min(lost.start)..earlier.end.max(lost.end));
        if report.truncated_tail.is_some() {
            self.truncated_tail.clone_from(&report.truncated_tail);
        }
    }

    /// Adds the findings to `report`. A loss that is only in `report` stays there.
    pub(crate) fn add_to_report(self, report: &mut RecoveryReport) {
        report.corrupt_ranges = self.ranges;
        report.truncated_tail = self.truncated_tail.or(report.truncated_tail.clone());
        report.lost_offsets = self.lost_offsets.or(report.lost_offsets.clone());
        report.restarted_at = self.restarted_at.or(report.restarted_at);
    }

    /// Records that the producer state and the transaction indexes must be rebuilt, starting at or before `offset`.
    pub(crate) fn require_replay(&mut self, offset: Offset) {
        self.replay_from = Some(self.replay_from.unwrap_or(offset).min(offset));
    }

    /// Returns the bytes of the file, or `None` if there should be no file.
    pub(crate) fn encode(&self) -> Option<Vec<u8>> {
        let entries = self.encode_entries();
        if entries.is_empty() {
            return None;
        }
        let count = u32::try_from(entries.len()).unwrap_or(u32::MAX);
        let mut payload = count.to_be_bytes().to_vec();
        payload.extend(entries.concat());
        Some(framed::frame(VERSION, &payload))
    }

    fn encode_entries(&self) -> Vec<Vec<u8>> {
        let mut entries = Vec::new();
        for range in &self.ranges {
            let mut entry = vec![CORRUPT_RANGE];
            put_location(&range.path, range.position, &range.reason, &mut entry);
            put_offsets(&range.offsets, &mut entry);
            entry.push(u8::from(range.was_durable));
            entries.push(entry);
        }
        if let Some(tail) = &self.truncated_tail {
            let mut entry = vec![TRUNCATED_TAIL];
            put_location(&tail.path, tail.position, &tail.reason, &mut entry);
            entry.extend(tail.bytes.to_be_bytes());
            put_file_name(tail.saved_to.as_deref().unwrap_or(Path::new("")), &mut entry);
            entries.push(entry);
        }
        if let Some(lost) = &self.lost_offsets {
            let mut entry = vec![LOST_OFFSETS];
            put_offsets(lost, &mut entry);
            entries.push(entry);
        }
        if let Some(offset) = self.restarted_at {
            let mut entry = vec![RESTART];
            entry.extend(offset.0.to_be_bytes());
            entries.push(entry);
        }
        if let Some(offset) = self.replay_from {
            let mut entry = vec![PENDING_REPLAY];
            entry.extend(offset.0.to_be_bytes());
            entries.push(entry);
        }
        if self.is_discarding {
            entries.push(vec![DISCARDING]);
        }
        entries
    }

    fn decode(bytes: &[u8], directory: &Path) -> std::result::Result<Self, String> {
        let reader = &mut FieldReader::new(bytes);
        let mut findings = Self::default();
        let count = reader.u32("the entry count")?;
        for _ in 0..count {
            match reader.u8("the entry type")? {
                CORRUPT_RANGE => {
                    let (path, position, reason) = decode_location(reader, directory)?;
                    let offsets = read_offset(reader)?..read_offset(reader)?;
                    let was_durable = reader.flag("the durability flag")?;
                    findings.ranges.push(CorruptRange { path, position, offsets, reason, was_durable });
                }
                TRUNCATED_TAIL => {
                    let (path, position, reason) = decode_location(reader, directory)?;
                    let bytes = reader.u64("the number of bytes")?;
                    let name = reader.string("the file name")?;
                    let saved_to = if name.is_empty() { None } else { Some(directory.join(name)) };
                    findings.truncated_tail = Some(TruncatedTail { path, position, bytes, reason, saved_to });
                }
                LOST_OFFSETS => findings.lost_offsets = Some(read_offset(reader)?..read_offset(reader)?),
                RESTART => findings.restarted_at = Some(read_offset(reader)?),
                PENDING_REPLAY => findings.replay_from = Some(read_offset(reader)?),
                DISCARDING => findings.is_discarding = true,
                other => return Err(format!("unknown entry type {other}")),
            }
        }
        Ok(findings)
    }
}

impl CorruptRange {
    /// Returns whether this is the result of [`Findings::stand_in`].
    pub(crate) fn is_stand_in(&self) -> bool {
        self.path.ends_with(FINDINGS_FILE)
    }
}

fn put_offsets(offsets: &Range<Offset>, bytes: &mut Vec<u8>) {
    bytes.extend(offsets.start.0.to_be_bytes());
    bytes.extend(offsets.end.0.to_be_bytes());
}

fn put_file_name(path: &Path, bytes: &mut Vec<u8>) {
    let name = path.file_name().unwrap_or_default();
    put_string(&name.to_string_lossy(), bytes);
}

fn put_location(path: &Path, position: u64, reason: &Corruption, bytes: &mut Vec<u8>) {
    put_file_name(path, bytes);
    bytes.extend(position.to_be_bytes());
    match reason {
        Corruption::Missing => put_string("", bytes),
        Corruption::Unreadable => put_string(UNREADABLE_REASON, bytes),
        other => put_string(&other.to_string(), bytes),
    }
}

fn decode_location(
    reader: &mut FieldReader<'_>,
    directory: &Path,
) -> std::result::Result<(PathBuf, u64, Corruption), String> {
    let path = directory.join(reader.string("the file name")?);
    let position = reader.u64("the position")?;
    let reason = match reader.string("the reason")? {
        "" => Corruption::Missing,
        UNREADABLE_REASON => Corruption::Unreadable,
        text => Corruption::Malformed { reason: text.to_owned() },
    };
    Ok((path, position, reason))
}

pub(crate) fn read_offset(reader: &mut FieldReader<'_>) -> std::result::Result<Offset, String> {
    Offset::from_i64(reader.i64("an offset")?).ok_or_else(|| "negative offset".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::util::pinned_bytes::{frame, hex};

    #[test]
    fn findings_are_pinned() {
        let content = "00000006 00 000161 0000000000000001 0000 0000000000000002 0000000000000003 01 01 000162 \
             0000000000000004 000172 0000000000000005 000163 02 0000000000000006 0000000000000007 03 \
             0000000000000008 04 0000000000000009 05";
        let path = |name| Path::new("p").join(name);
        let findings = Findings::decode(&hex(content), Path::new("p")).unwrap();
        let reason = Corruption::Missing;
        let range =
            CorruptRange { path: path("a"), position: 1, offsets: Offset(2)..Offset(3), reason, was_durable: true };
        assert_eq!(findings.ranges, [range]);
        let tail = findings.truncated_tail.clone().unwrap();
        assert_eq!((tail.path, tail.position, tail.bytes, tail.saved_to), (path("b"), 4, 5, Some(path("c"))));
        assert_eq!(findings.lost_offsets, Some(Offset(6)..Offset(7)));
        assert_eq!((findings.restarted_at, findings.replay_from), (Some(Offset(8)), Some(Offset(9))));
        assert!(findings.is_discarding);
        assert_eq!(findings.encode(), Some(frame(1, content)));
    }
}
