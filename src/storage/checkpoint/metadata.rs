//! The `partition.metadata` file, which holds the topic id, and the clean-shutdown file.
//!
//! ```text
//! version: 0
//! topic_id: ASNFZ4mrze_-3LqYdlQyEA     16 bytes as 22 base64url characters, no final newline
//! ```
//!
//! The existence of `.kafka_cleanshutdown` means that everything in the directory was synced and closed. As in Kafka,
//! the file holds the epoch of the node's latest registration (KIP-966), or -1 if there is none. Older Kafka releases
//! leave the file empty.
//!
//! Next to the epoch, the file stores the CRC-32 of the recovery point checkpoint. The epoch is ignored if the
//! checkpoint no longer has that checksum. Without this check, a node would still report a clean shutdown after older
//! files had been copied over its directory.
//!
//! ```text
//! {"version":0,"brokerEpoch":17,"checkpointCrc":2768625435}
//! ```

use std::io;
use std::path::Path;

use super::super::Storage;
use super::{ParseError, ParseResult, malformed, parent_directory, parse_number, read_all, write_atomically};
use crate::error::{Error, Result};
use crate::ids::NodeEpoch;
use crate::types::TopicId;

/// The `partition.metadata` file.
pub(crate) mod partition_metadata {
    use super::{ParseError, ParseResult, Path, Result, Storage, TopicId, malformed, parse_number, read_all};

    pub(crate) const NAME: &str = "partition.metadata";
    const MAX_FILE_BYTES: u64 = 4096;

    /// Reads the topic id, or returns `None` if the file does not exist.
    pub(crate) fn read(storage: &dyn Storage, path: &Path) -> Result<Option<TopicId>> {
        let Some(bytes) = read_all(storage, path, MAX_FILE_BYTES)? else { return Ok(None) };
        let topic_id = parse(&bytes).map_err(|error| error.with_path(path))?;
        Ok(Some(topic_id))
    }

    /// Parses the topic id. Accepts any non-negative version, as Kafka does, because later versions only add lines.
    pub(crate) fn parse(bytes: &[u8]) -> ParseResult<TopicId> {
        let text = std::str::from_utf8(bytes).map_err(|error| malformed(error.to_string()))?;
        let mut lines = text.lines();
        let version = parse_field(lines.next(), "version")?;
        let version = parse_number::<i32>(version).map_err(malformed)?;
        if version < 0 {
            return Err(ParseError::UnsupportedVersion { found: version.into(), known: 0 });
        }
        let id = parse_field(lines.next(), "topic_id")?;
        let id: TopicId =
            id.parse().map_err(|_| malformed(format!("invalid topic id {id:?}: expected 16 bytes in base64url")))?;
        if id.0 == [0; 16] {
            return Err(malformed("the topic id is zero"));
        }
        Ok(id)
    }

    /// Returns whether the ids differ in exactly one character. Ids are random, so such a near match is a corrupted
    /// copy of `expected` rather than the id of another topic.
    pub(crate) fn is_corrupted_id(found: TopicId, expected: TopicId) -> bool {
        let found = found.to_string();
        let expected = expected.to_string();
        let differences = found.bytes().zip(expected.bytes()).filter(|(a, b)| a != b).count();
        differences == 1
    }

    pub(crate) fn render(topic_id: TopicId) -> String {
        format!("version: 0\ntopic_id: {topic_id}")
    }

    /// Returns the value of a `name: value` line.
    fn parse_field<'a>(line: Option<&'a str>, name: &str) -> ParseResult<&'a str> {
        if let Some(line) = line
            && let Some(after_name) = line.strip_prefix(name)
            && let Some(value) = after_name.strip_prefix(':')
            && value.starts_with(|c: char| c.is_ascii_whitespace())
        {
            return Ok(value.trim());
        }
        Err(malformed(format!("expected a `{name}: ...` line")))
    }
}

/// The `.kafka_cleanshutdown` file.
pub(crate) mod clean_shutdown_file {
    use super::{Error, NodeEpoch, Path, Result, Storage, io, parent_directory, read_all, write_atomically};

    pub(crate) const NAME: &str = ".kafka_cleanshutdown";
    const PREFIX: &str = r#"{"version":0,"brokerEpoch":"#;
    const MAX_FILE_BYTES: u64 = 4096;

    /// Durably creates the file, without a node epoch.
    pub(crate) fn write(storage: &dyn Storage, path: &Path) -> Result<()> {
        write_atomically(storage, path, without_epoch().as_bytes())
    }

    /// Returns the contents of a file without a node epoch.
    pub(crate) fn without_epoch() -> String {
        format!("{PREFIX}-1}}")
    }

    /// Durably creates the file.
    pub(crate) fn write_with_epoch(
        storage: &dyn Storage,
        path: &Path,
        epoch: NodeEpoch,
        checkpoint_crc: u32,
    ) -> Result<()> {
        let content = format!("{PREFIX}{epoch}{}", suffix(checkpoint_crc));
        write_atomically(storage, path, content.as_bytes())
    }

    /// Returns the node epoch, or `None` if the file is missing, holds no valid epoch, or has another checksum.
    pub(crate) fn read_epoch(storage: &dyn Storage, path: &Path, checkpoint_crc: u32) -> Result<Option<NodeEpoch>> {
        match read_all(storage, path, MAX_FILE_BYTES) {
            Ok(Some(bytes)) => Ok(parse_epoch(&bytes, checkpoint_crc)),
            Ok(None) | Err(Error::CorruptFile { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn parse_epoch(bytes: &[u8], checkpoint_crc: u32) -> Option<NodeEpoch> {
        let text = std::str::from_utf8(bytes).ok()?;
        let digits = text.strip_prefix(PREFIX)?.strip_suffix(&suffix(checkpoint_crc))?;
        digits.parse().ok().map(NodeEpoch)
    }

    fn suffix(checkpoint_crc: u32) -> String {
        format!(r#","checkpointCrc":{checkpoint_crc}}}"#)
    }

    /// Durably removes the file and returns whether it existed.
    pub(crate) fn remove(storage: &dyn Storage, path: &Path) -> Result<bool> {
        match storage.remove(path) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            Err(error) => return Err(Error::io("remove", path, error)),
        }
        let directory = parent_directory(path);
        storage.sync_directory(directory).map_err(|error| Error::io(Error::SYNC, directory, error))?;
        Ok(true)
    }
}
