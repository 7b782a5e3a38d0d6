//! Decodes segments and objects without the library.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Range;

use bytes::Buf as _;

use super::plan::Topic;
use crate::damage::batch_ranges;

/// A record of a user topic, or a committed offset. No two have the same timestamp.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Record {
    pub(super) offset: u64,
    pub(super) timestamp: i64,
    /// The key, or the name of the group.
    pub(super) key: char,
    /// The number in the value, or the committed offset.
    pub(super) value: Option<u64>,
}

pub(super) type Records = BTreeSet<Record>;

impl Record {
    /// Returns `None` for the internal records that are not committed offsets.
    pub(super) fn new(offset: u64, timestamp: i64, key: &[u8], value: Option<&[u8]>) -> Option<Self> {
        let (key, value) = match key {
            [key] => (key, value),
            [0, 1, 0, 1, group, ..] => (group, value.map(|value| &value[2..])),
            _ => return None,
        };
        Some(Self { offset, timestamp, key: char::from(*key), value: value.map(|mut value| value.get_u64()) })
    }
}

impl fmt::Debug for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.offset, self.key)?;
        self.value.map_or(Ok(()), |value| write!(f, "{value}"))
    }
}

/// Returns the records of the intact batches in a segment or a data object.
pub(super) fn records_in(bytes: &[u8]) -> Vec<Record> {
    let mut records = Vec::new();
    for range in batch_ranges(bytes) {
        let batch = &bytes[range];
        if (&batch[17..]).get_u32() != crc_fast::crc32_iscsi(&batch[21..]) {
            continue;
        }
        let base_offset = (&batch[..8]).get_u64();
        let base_timestamp = (&batch[27..]).get_i64();
        let mut rest = &batch[61..];
        while !rest.is_empty() {
            let fields = &mut &read_bytes(&mut rest).unwrap()[1..];
            let timestamp = base_timestamp + read_varint(fields);
            let offset = base_offset + read_varint(fields).cast_unsigned();
            let key = read_bytes(fields).unwrap();
            records.extend(Record::new(offset, timestamp, key, read_bytes(fields)));
        }
    }
    records
}

fn read_varint(bytes: &mut &[u8]) -> i64 {
    let len = bytes.iter().position(|byte| *byte < 0x80).unwrap() + 1;
    let zigzag = bytes[..len].iter().rfold(0, |value, byte| value << 7 | i64::from(byte & 0x7f));
    bytes.advance(len);
    (zigzag >> 1) ^ -(zigzag & 1)
}

fn read_bytes<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = usize::try_from(read_varint(bytes)).ok()?;
    bytes.split_off(..len)
}

/// Returns the fields of an object, if it is intact and belongs at `key`.
pub(super) fn unframe<'a>(key: &str, object: &'a [u8]) -> Option<&'a [u8]> {
    let mut rest = object.strip_prefix(b"TAFF")?;
    let checksum = rest.try_get_u32().ok()?;
    if checksum != crc32fast::hash(rest) {
        return None;
    }
    rest.get(4..)?.strip_prefix(key.as_bytes())
}

/// Returns the prefix that the fields of `metadata` give for the partition of a topic.
pub(super) fn prefix_of(topic: Topic, metadata: &[u8]) -> Option<String> {
    let name = [&[0, topic.name().len() as u8], topic.name().as_bytes()].concat();
    let position = metadata.windows(name.len()).position(|window| window == name)?;
    let mut tier = metadata[position + name.len() + 16..].strip_prefix(&[1])?;
    Some(format!("{:032x}/0/", tier.get_u128()))
}

pub(super) struct Manifest {
    pub(super) offsets: Range<u64>,
    pub(super) pages: Vec<String>,
    pub(super) objects: Vec<String>,
}

impl Manifest {
    pub(super) fn parse(prefix: &str, mut fields: &[u8]) -> Self {
        fields.advance(36);
        let offsets = fields.get_u64()..fields.get_u64();
        let checksums = usize::from(fields.get_u8() & 1);
        fields.advance(4 * checksums);
        let epochs = fields.get_u32() as usize;
        fields.advance(12 * epochs);
        let pages = read_keys(&mut fields, 48, prefix, "page");
        Self { offsets, pages, objects: objects_in_page(prefix, fields) }
    }
}

pub(super) fn objects_in_page(prefix: &str, mut fields: &[u8]) -> Vec<String> {
    read_keys(&mut fields, 56, prefix, "data")
}

fn read_keys(fields: &mut &[u8], entry_bytes: usize, prefix: &str, extension: &str) -> Vec<String> {
    let mut keys = Vec::new();
    for _ in 0..fields.get_u32() {
        let mut entry = fields.split_off(..entry_bytes).unwrap();
        keys.push(format!("{prefix}{:020}-{}-{}.{extension}", entry.get_u64(), entry.get_u64(), entry.get_u64()));
    }
    keys
}
