//! Kafka's `meta.properties`, which identifies the cluster and node that own a log directory.
//!
//! ```text
//! #
//! #taffrail crc32 <8 hex digits>         checksum of the lines below; Kafka writes a date here
//! cluster.id=ASNFZ4mrze_-3LqYdlQyEA
//! version=1
//! directory.id=...                       optional
//! node.id=0
//! ```
//!
//! Only a subset of the Java properties syntax is supported: `key=value` or `key:value` lines with surrounding
//! whitespace trimmed, and comments that start with `#` or `!`. Keys may appear in any order, and unknown keys are
//! ignored.

use std::path::Path;

use super::super::Storage;
use super::{ParseResult, malformed, parse_number, read_all, write_atomically};
use crate::error::{Error, Result};
use crate::ids::DirectoryId;
use crate::types::NodeId;
use crate::util::trace;

const HEADER_PREFIX: &str = "#\n#taffrail crc32 ";
const MAX_FILE_BYTES: u64 = 64 << 10;

/// The cluster and node that own a log directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct MetaProperties {
    /// The cluster id, which is absent from files written by old brokers.
    pub(crate) cluster_id: Option<String>,
    pub(crate) node_id: NodeId,
}

/// Reads the file, or returns `None` if it does not exist.
pub(crate) fn read(storage: &dyn Storage, path: &Path) -> Result<Option<MetaProperties>> {
    let Some(bytes) = read_all(storage, path, MAX_FILE_BYTES)? else { return Ok(None) };
    let properties = parse(&bytes).map_err(|error| error.with_path(path))?;
    Ok(Some(properties))
}

/// Atomically writes a version 1 file.
pub(crate) fn write(
    storage: &dyn Storage,
    path: &Path,
    cluster_id: &str,
    node_id: NodeId,
    directory_id: DirectoryId,
) -> Result<()> {
    let entries = format!("cluster.id={cluster_id}\nversion=1\ndirectory.id={directory_id}\nnode.id={node_id}\n");
    let text = header(entries.as_bytes()) + &entries;
    write_atomically(storage, path, text.as_bytes())
}

/// Like [`read`], but verifies the checksum if there is one, and returns `None` if the file is corrupt. This is for a
/// caller that can recreate the file.
pub(crate) fn read_if_intact(storage: &dyn Storage, path: &Path) -> Result<Option<MetaProperties>> {
    let bytes = match read_all(storage, path, MAX_FILE_BYTES) {
        Ok(Some(bytes)) => bytes,
        Ok(None) => return Ok(None),
        Err(error @ Error::CorruptFile { .. }) => {
            trace::warn!(path, error = &error, "ignoring the file");
            return Ok(None);
        }
        Err(error) => return Err(error),
    };
    let parsed = if is_checksum_valid(&bytes) { parse(&bytes) } else { Err(malformed("checksum mismatch")) };
    match parsed {
        Ok(properties) => Ok(Some(properties)),
        Err(error @ super::ParseError::UnsupportedVersion { .. }) => Err(error.with_path(path)),
        Err(super::ParseError::Malformed(_)) => {
            trace::warn!(path, "ignoring the corrupt file");
            Ok(None)
        }
    }
}

/// Returns `false` if the file has a checksum that is incomplete or does not match.
fn is_checksum_valid(bytes: &[u8]) -> bool {
    let has_checksum = bytes.starts_with(HEADER_PREFIX.as_bytes());
    if !has_checksum {
        return true;
    }
    let header_len = header(&[]).len();
    let Some((stored_header, entries)) = bytes.split_at_checked(header_len) else { return false };
    stored_header == header(entries).as_bytes()
}

/// Returns the two comment lines, which hold the CRC-32 (IEEE) of the rest of the file.
fn header(entries: &[u8]) -> String {
    format!("{HEADER_PREFIX}{:08x}\n", crc32fast::hash(entries))
}

pub(crate) fn parse(bytes: &[u8]) -> ParseResult<MetaProperties> {
    let text = std::str::from_utf8(bytes).map_err(|error| malformed(error.to_string()))?;
    let version = match find_value(text, "version") {
        Some(value) => parse_number::<i32>(value).map_err(malformed)?,
        None => 0,
    };
    if !(0..=1).contains(&version) {
        return Err(super::ParseError::UnsupportedVersion { found: version.into(), known: 1 });
    }
    let key = if version == 0 { "broker.id" } else { "node.id" };
    let node_id = find_value(text, key).ok_or_else(|| malformed(format!("missing a `{key}=...` line")))?;
    let node_id = NodeId(parse_number::<u32>(node_id).map_err(malformed)?);
    let cluster_id = find_value(text, "cluster.id").map(str::to_owned);
    Ok(MetaProperties { cluster_id, node_id })
}

/// Returns the value of the first line that has `key`.
fn find_value<'a>(text: &'a str, key: &str) -> Option<&'a str> {
    let (_, value) = text.lines().filter_map(parse_line).find(|(name, _)| *name == key)?;
    Some(value)
}

/// Splits a line into key and value. Returns `None` for comments and lines without a separator.
fn parse_line(line: &str) -> Option<(&str, &str)> {
    let line = line.trim();
    if line.starts_with(['#', '!']) {
        return None;
    }
    let (key, value) = line.split_once(['=', ':'])?;
    Some((key.trim(), value.trim()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::MemoryStorage;
    use crate::storage::checkpoint::ParseError;

    #[test]
    fn round_trips() {
        let storage = MemoryStorage::new(1);
        let path = Path::new("/meta.properties");
        assert_eq!(read(&storage, path).unwrap(), None);
        write(&storage, path, "ASNFZ4mrze_-3LqYdlQyEA", NodeId(7), DirectoryId([1; 16])).unwrap();
        let expected = MetaProperties { cluster_id: Some("ASNFZ4mrze_-3LqYdlQyEA".to_owned()), node_id: NodeId(7) };
        assert_eq!(read(&storage, path).unwrap(), Some(expected));
    }

    #[test]
    fn parses_kafka_files_and_rejects_malformed_ones() {
        let broker = b"#\n#Mon Nov 30 10:00:00 UTC 2026\nnode.id=3\r\nversion = 1\n cluster.id: abc\nmore=1\n";
        assert_eq!(parse(broker), Ok(MetaProperties { cluster_id: Some("abc".to_owned()), node_id: NodeId(3) }));
        assert_eq!(parse(b"version=0\nbroker.id=0\n"), Ok(MetaProperties { cluster_id: None, node_id: NodeId(0) }));
        assert_eq!(parse(b"version=2\nnode.id=0\n"), Err(ParseError::UnsupportedVersion { found: 2, known: 1 }));
        for bad in [&b"version=1\n"[..], b"version=x\nnode.id=0", b"version=1\nnode.id=-1", b"\xff=1", b""] {
            assert!(matches!(parse(bad), Err(ParseError::Malformed(_))), "{bad:?}");
        }
    }
}
