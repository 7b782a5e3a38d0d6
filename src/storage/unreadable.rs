//! Reads files that may have blocks which the disk cannot read.
//!
//! Bytes count as unreadable only if reading them fails twice, while the file's length can still be read. A single
//! failure, or a storage on which every call fails, is thus not mistaken for a bad block.

use std::io;
use std::ops::Range;

use bytes::Bytes;

use super::StorageFile;

/// The unit in which the page cache reads, and so fails.
const BLOCK_BYTES: u64 = 4096;

/// `EIO`, and the codes for a bad medium or checksum: `ENODATA`, `EBADMSG`, `EILSEQ` and `EUCLEAN`.
#[cfg(target_os = "linux")]
const MEDIA_ERRORS: &[i32] = &[libc::EIO, libc::ENODATA, libc::EBADMSG, libc::EILSEQ, libc::EUCLEAN];
/// `ERROR_CRC`, `ERROR_SECTOR_NOT_FOUND`, `ERROR_READ_FAULT`, `ERROR_DATA_CHECKSUM_ERROR`, `ERROR_IO_DEVICE` and
/// `ERROR_FILE_CORRUPT`.
#[cfg(windows)]
const MEDIA_ERRORS: &[i32] = &[23, 27, 30, 323, 1117, 1392];
/// `EIO`.
#[cfg(not(any(target_os = "linux", windows)))]
const MEDIA_ERRORS: &[i32] = &[5];

/// Marks the error of a read that has failed because of a bad block.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
struct BadBlock(io::Error);

/// Returns whether the `error` of a call may concern the stored bytes, unlike a lack of permissions or descriptors.
pub(super) fn is_media_error(error: &io::Error) -> bool {
    match error.raw_os_error() {
        Some(code) => MEDIA_ERRORS.contains(&code),
        None => matches!(error.kind(), io::ErrorKind::Other | io::ErrorKind::InvalidData),
    }
}

/// Turns the error that [`read_ahead`] returns for a bad block into `None`.
pub(crate) fn if_readable<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if matches!(error.get_ref(), Some(cause) if cause.is::<BadBlock>()) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Reads `range`, or returns `None` if part of it is unreadable.
#[inline]
pub(crate) fn try_read(file: &dyn StorageFile, range: Range<u64>) -> io::Result<Option<Bytes>> {
    let len = range.end - range.start;
    if_readable(read_ahead(file, range, len))
}

/// Reads `range` up to its first unreadable block. Fails if that block is within the first `needed` bytes.
#[inline]
pub(crate) fn read_ahead(file: &dyn StorageFile, range: Range<u64>, needed: u64) -> io::Result<Bytes> {
    match file.read(range.clone()) {
        Err(error) if is_media_error(&error) => read_prefix(file, range, needed),
        result => result,
    }
}

/// Continues [`read_ahead`] after its read has failed. Reads the first `needed` bytes again, and then one block at a
/// time until a read fails.
#[cold]
fn read_prefix(file: &dyn StorageFile, range: Range<u64>, needed: u64) -> io::Result<Bytes> {
    let needed_end = range.end.min(range.start + needed);
    // If this fails too, the whole storage is failing, and the error is not marked as a bad block.
    let file_len = file.len()?;
    let mut prefix = match file.read(range.start..needed_end) {
        Err(error) if is_media_error(&error) => return Err(io::Error::new(error.kind(), BadBlock(error))),
        result => result?.to_vec(),
    };
    for block in blocks(needed_end..range.end.min(file_len)) {
        let was_truncated = range.start + (prefix.len() as u64) < block.start;
        if was_truncated {
            break;
        }
        let Ok(bytes) = file.read(block) else { break };
        prefix.extend_from_slice(&bytes);
    }
    Ok(prefix.into())
}

/// Returns the readable parts of `range` with their positions.
pub(crate) fn readable_parts(file: &dyn StorageFile, range: Range<u64>) -> io::Result<Vec<(u64, Bytes)>> {
    if let Some(bytes) = try_read(file, range.clone())? {
        return Ok(vec![(range.start, bytes)]);
    }
    let mut parts = Vec::new();
    for block in blocks(range) {
        if let Some(bytes) = try_read(file, block.clone())? {
            parts.push((block.start, bytes));
        }
    }
    Ok(parts)
}

/// Reads `range`, which must lie within the file, with zeros in place of the unreadable blocks.
pub(crate) fn read_or_zeros(file: &dyn StorageFile, range: Range<u64>) -> io::Result<Bytes> {
    if let Some(bytes) = try_read(file, range.clone())? {
        return Ok(bytes);
    }
    let mut contents = Vec::new();
    for block in blocks(range) {
        match try_read(file, block.clone())? {
            Some(bytes) => contents.extend_from_slice(&bytes),
            None => contents.extend(block.map(|_| 0)),
        }
    }
    Ok(contents.into())
}

/// Splits `range` at the block boundaries.
fn blocks(range: Range<u64>) -> impl Iterator<Item = Range<u64>> {
    let Range { start, end } = range;
    let numbers = start / BLOCK_BYTES..end.div_ceil(BLOCK_BYTES);
    let blocks = numbers.map(move |number| start.max(number * BLOCK_BYTES)..end.min((number + 1) * BLOCK_BYTES));
    blocks.filter(|block| !block.is_empty())
}
