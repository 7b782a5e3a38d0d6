//! Atomic replacement of small metadata files, and Kafka's checkpoint formats.
//!
//! A file is written as `<name>.tmp`, synced and renamed into place, and then its directory is synced. A crash leaves
//! either the complete old contents or the complete new contents. A leftover `.tmp` file is overwritten.
//!
//! Checkpoints are UTF-8 text with one entry per line and space-separated fields. An offset checkpoint:
//!
//! ```text
//! 0                      version
//! 2                      entry count
//! orders 0 1020          topic, partition, offset
//! a.b_c-d 12 5
//! ```
//!
//! A leader epoch checkpoint:
//!
//! ```text
//! 0
//! 2
//! 0 0                    leader epoch, start offset
//! 3 1005
//! ```
//!
//! Like Kafka, the parser accepts `\r\n` line endings and any whitespace between fields, and treats a file with fewer
//! than two lines as empty. Other malformed input is an error that names the line.

pub(crate) mod framed;
pub(crate) mod line_checksum;
mod metadata;
#[cfg(feature = "log")]
pub(crate) mod properties;

use core::fmt::NumBuffer;
use std::fmt::Write as _;
use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::str::FromStr;

use bytes::Bytes;

use super::Storage;
use crate::error::{Corruption, Error, Result, is_out_of_space};
use crate::storage::unreadable::try_read;
use crate::types::{LeaderEpoch, Offset, TopicPartition, check_topic_name};
use crate::util::collections::SortedMap;

pub(crate) use framed::{read_framed, write_framed};
pub(crate) use metadata::{clean_shutdown_file, partition_metadata};

/// Large enough for about 250,000 partitions with maximum-length topic names.
pub(crate) const MAX_CHECKPOINT_BYTES: u64 = 64 << 20;

/// Atomically and durably replaces the contents of the file at `path`.
pub(crate) fn write_atomically(storage: &dyn Storage, path: &Path, bytes: &[u8]) -> Result<()> {
    write_and_rename(storage, path, bytes)?;
    let directory = parent_directory(path);
    storage.sync_directory(directory).map_err(|error| Error::io(Error::SYNC, directory, error))
}

/// Like [`write_atomically`], but a crash may restore the old contents until the caller syncs the directory.
pub(crate) fn write_and_rename(storage: &dyn Storage, path: &Path, bytes: &[u8]) -> Result<()> {
    let mut name = path.as_os_str().to_owned();
    name.push(".tmp");
    let temporary = PathBuf::from(name);
    let written = write_temporary(storage, &temporary, path, bytes);
    if written.as_ref().is_err_and(is_out_of_space) {
        // Remove the partial file to free its space. If that fails too, the write's error is the one to report.
        let _ = storage.remove(&temporary);
    }
    let file = written.map_err(|error| Error::io(Error::WRITE, &temporary, error))?;
    file.rename(path).map_err(|error| Error::io("rename", &temporary, error))
}

/// Returns `true` if the file is known to be unchanged after an atomic replacement has failed with `error`.
///
/// That is so if the replacement lacked disk space, descriptors or memory. A failed sync of the directory never counts,
/// because that sync comes after the rename.
pub(crate) fn left_unchanged(error: &Error) -> bool {
    matches!(error, Error::Io { operation, .. } if *operation != Error::SYNC)
        && (error.is_disk_full() || error.is_shortage())
}

/// Returns `true` if an operation failed on a full disk. A failed sync does not count, because it leaves the state on
/// disk unknown.
pub(crate) fn lacked_space(error: &Error) -> bool {
    matches!(error, Error::Io { operation, source, .. } if *operation != Error::SYNC && is_out_of_space(source))
}

/// Converts the result of an optional write: `Ok(true)` if it succeeded, and `Ok(false)` if it failed on a full disk
/// (see [`lacked_space`]). Other errors are returned unchanged.
pub(crate) fn skip_if_disk_full(result: Result<()>) -> Result<bool> {
    match result {
        Ok(()) => Ok(true),
        Err(error) if lacked_space(&error) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Writes and syncs a new file at `path`, which no more users can read than can read the file at `replaced`.
fn write_temporary(
    storage: &dyn Storage,
    path: &Path,
    replaced: &Path,
    bytes: &[u8],
) -> io::Result<std::sync::Arc<dyn super::StorageFile>> {
    let file = match storage.create(path, 0) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            storage.remove(path)?;
            storage.create(path, 0)?
        }
        Err(error) => return Err(error),
    };
    match storage.restrict_access(path, replaced) {
        Ok(()) => {}
        // There is no file to replace yet, and so no permissions to keep.
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    file.write(0, &[IoSlice::new(bytes)])?;
    file.sync()?;
    Ok(file)
}

pub(crate) fn parent_directory(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    }
}

/// Reads a small file, or returns `None` if it does not exist. A file larger than `max_bytes` is reported as corrupt.
pub(crate) fn read_all(storage: &dyn Storage, path: &Path, max_bytes: u64) -> Result<Option<Bytes>> {
    let read_error = |error| Error::io("read", path, error);
    let file = match storage.open_read_only(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(Error::io("open", path, error)),
    };
    let len = file.len().map_err(read_error)?;
    if len > max_bytes {
        let reason = malformed(format!("file has {len} bytes, above the limit of {max_bytes}"));
        return Err(reason.with_path(path));
    }
    match try_read(&*file, 0..len).map_err(read_error)? {
        Some(bytes) => Ok(Some(bytes)),
        None => Err(Error::CorruptFile { path: path.to_owned(), reason: Corruption::Unreadable }),
    }
}

/// Fails if `content` must not be written to `path`, because the reader of that file accepts only `max_bytes`.
pub(crate) fn check_readable_size(path: &Path, content: &[u8], max_bytes: u64) -> Result<()> {
    if content.len() as u64 <= max_bytes {
        return Ok(());
    }
    let reason = format!("{} bytes are above the limit of {max_bytes}", content.len());
    Err(Error::io("write", path, io::Error::new(io::ErrorKind::InvalidInput, reason)))
}

/// The reason that a metadata file could not be parsed.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ParseError {
    UnsupportedVersion { found: i64, known: i64 },
    Malformed(String),
}

type ParseResult<T, E = ParseError> = std::result::Result<T, E>;

fn malformed(message: impl Into<String>) -> ParseError {
    ParseError::Malformed(message.into())
}

impl ParseError {
    pub(crate) fn with_path(self, path: &Path) -> Error {
        let path = path.to_path_buf();
        match self {
            Self::UnsupportedVersion { found, known } => Error::unsupported_version(path, found, known),
            Self::Malformed(message) => Error::malformed_file(path, message),
        }
    }
}

#[cfg(feature = "log")]
impl From<ParseError> for crate::error::Unreadable {
    fn from(error: ParseError) -> Self {
        match error {
            ParseError::UnsupportedVersion { found, known } => Self::Version { found, supported: known },
            ParseError::Malformed(reason) => Self::Invalid(reason),
        }
    }
}

/// A file with one offset per partition, such as `recovery-point-offset-checkpoint`.
#[derive(Debug)]
pub(crate) struct OffsetCheckpoint;

impl OffsetCheckpoint {
    /// Reads the checkpoint, or returns `None` if it does not exist.
    pub(crate) fn read(storage: &dyn Storage, path: &Path) -> Result<Option<SortedMap<TopicPartition, Offset>>> {
        let Some(bytes) = read_all(storage, path, MAX_CHECKPOINT_BYTES)? else { return Ok(None) };
        let offsets = Self::parse(&bytes).map_err(|error| error.with_path(path))?;
        Ok(Some(offsets))
    }

    /// Atomically and durably replaces the checkpoint, which gets a [`line_checksum`].
    pub(crate) fn write(storage: &dyn Storage, path: &Path, offsets: &SortedMap<TopicPartition, Offset>) -> Result<()> {
        write_atomically(storage, path, &line_checksum::add(&Self::render(offsets)))
    }

    /// Parses a checkpoint. As in Kafka, the last entry for a partition wins.
    pub(crate) fn parse(bytes: &[u8]) -> ParseResult<SortedMap<TopicPartition, Offset>> {
        let entries = parse_entries(bytes, Self::parse_entry)?;
        Ok(entries.into_iter().collect())
    }

    fn parse_entry([topic, partition, offset]: [&str; 3]) -> ParseResult<(TopicPartition, Offset), String> {
        check_topic_name(topic).map_err(|reason| format!("invalid topic name {topic:?}: {reason}"))?;
        let partition = parse_number::<i32>(partition)?;
        let partition = u32::try_from(partition).map_err(|_| format!("negative partition {partition}"))?;
        let offset = parse_offset(offset)?;
        Ok((TopicPartition { topic: topic.to_owned(), partition }, offset))
    }

    pub(crate) fn render(offsets: &SortedMap<TopicPartition, Offset>) -> String {
        let mut text = format!("0\n{}\n", offsets.len());
        // Every change to the topics renders all lines, and `write!` would take several times as long.
        let mut digits = NumBuffer::new();
        for (TopicPartition { topic, partition }, offset) in offsets {
            text.push_str(topic);
            for number in [u64::from(*partition), offset.0] {
                text.push(' ');
                text.push_str(number.format_into(&mut digits));
            }
            text.push('\n');
        }
        text
    }
}

/// Reads a `leader-epoch-checkpoint` in file order, or returns `None` if it does not exist. Does not check that epochs
/// and offsets increase.
pub(crate) fn read_epochs(storage: &dyn Storage, path: &Path) -> Result<Option<Vec<(LeaderEpoch, Offset)>>> {
    let Some(bytes) = read_all(storage, path, MAX_CHECKPOINT_BYTES)? else { return Ok(None) };
    let epochs = parse_epochs(&bytes).map_err(|error| error.with_path(path))?;
    Ok(Some(epochs))
}

pub(crate) fn parse_epochs(bytes: &[u8]) -> ParseResult<Vec<(LeaderEpoch, Offset)>> {
    parse_entries(bytes, parse_epoch_entry)
}

fn parse_epoch_entry([epoch, start_offset]: [&str; 2]) -> ParseResult<(LeaderEpoch, Offset), String> {
    let number = parse_number::<i32>(epoch)?;
    let epoch = LeaderEpoch::from_i32(number).ok_or_else(|| format!("negative leader epoch {number}"))?;
    let start_offset = parse_offset(start_offset)?;
    Ok((epoch, start_offset))
}

pub(crate) fn render_epochs(epochs: &[(LeaderEpoch, Offset)]) -> String {
    let mut text = format!("0\n{}\n", epochs.len());
    for (epoch, start) in epochs {
        writeln!(text, "{epoch} {start}").expect("writing to a String cannot fail");
    }
    text
}

/// Parses entries of `N` fields each. The declared entry count is untrusted, so it is not used to preallocate.
fn parse_entries<T, const N: usize>(
    bytes: &[u8],
    parse: impl Fn([&str; N]) -> ParseResult<T, String>,
) -> ParseResult<Vec<T>> {
    // The last line may end with a checksum, encoded as whitespace so that Kafka ignores it.
    if !line_checksum::is_valid(bytes) {
        return Err(malformed("checksum mismatch"));
    }
    let text = std::str::from_utf8(bytes).map_err(|error| malformed(error.to_string()))?;
    let mut lines = text.lines();
    let Some(version) = lines.next() else { return Ok(Vec::new()) };
    let version = parse_number::<i64>(version.trim()).map_err(|message| malformed_line(1, &message))?;
    if version != 0 {
        return Err(ParseError::UnsupportedVersion { found: version, known: 0 });
    }

    let Some(count) = lines.next() else { return Ok(Vec::new()) };
    let count = parse_number::<usize>(count.trim()).map_err(|message| malformed_line(2, &message))?;
    // An entry that was cut short could still parse, for example with the offset 10 instead of 1020.
    if !text.ends_with('\n') && count > 0 {
        return Err(malformed("the last line is truncated"));
    }

    let mut entries = Vec::new();
    for (index, line) in lines.enumerate() {
        let line_number = index + 3; // lines 1 and 2 are the version and the count
        let Some(fields) = split_fields(line) else {
            return Err(malformed_line(line_number, &format!("expected {N} fields")));
        };
        let entry = parse(fields).map_err(|message| malformed_line(line_number, &message))?;
        entries.push(entry);
    }
    if entries.len() != count {
        return Err(malformed(format!("line 2 declares {count} entries, found {}", entries.len())));
    }
    Ok(entries)
}

fn malformed_line(line_number: usize, message: &str) -> ParseError {
    malformed(format!("line {line_number}: {message}"))
}

/// Splits `line` on whitespace, returning `None` unless there are exactly `N` fields.
fn split_fields<const N: usize>(line: &str) -> Option<[&str; N]> {
    let mut fields = [""; N];
    let mut tokens = line.split_ascii_whitespace();
    for field in &mut fields {
        *field = tokens.next()?;
    }
    let has_extra_field = tokens.next().is_some();
    if has_extra_field {
        return None;
    }
    Some(fields)
}

fn parse_number<T: FromStr>(text: &str) -> ParseResult<T, String> {
    text.parse().map_err(|_| format!("invalid or out-of-range number {text:?}"))
}

fn parse_offset(text: &str) -> ParseResult<Offset, String> {
    let number = parse_number::<i64>(text)?;
    Offset::from_i64(number).ok_or_else(|| format!("negative offset {number}"))
}

#[cfg(test)]
mod tests;
