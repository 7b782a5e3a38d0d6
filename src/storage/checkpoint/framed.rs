//! The versioned, checksummed frame of `*.taffrail` files. Integers are big-endian.
//!
//! ```text
//!  position  size  field
//!         0     4  magic, "TAFF"
//!         4     4  CRC-32 (IEEE) of all following bytes
//!         8     2  content version
//!        10    ..  content, to the end of the file
//! ```
//!
//! The frame layout never changes, so that every release can distinguish an unsupported version from corruption.

use std::path::Path;

use bytes::{Buf, Bytes};

use super::super::Storage;
use super::{ParseError, ParseResult, malformed, read_all, write_atomically};
#[cfg(doc)]
use crate::error::Error;
use crate::error::Result;
use crate::util::trace;

const MAGIC: [u8; 4] = *b"TAFF";
const CHECKSUMMED_START: usize = 8;
pub(crate) const HEADER_BYTES: usize = 10;
/// The size of the largest file in which `read_correcting` searches for a flipped bit. The search takes quadratic time.
const MAX_CORRECTABLE_BYTES: usize = 8 << 10;

/// Atomically and durably replaces a framed file.
pub(crate) fn write_framed(storage: &dyn Storage, path: &Path, version: u16, content: &[u8]) -> Result<()> {
    write_atomically(storage, path, &frame(version, content))
}

/// Reads a framed file with at most `max_bytes` of content, or returns `None` if it does not exist.
///
/// Fails with [`Error::CorruptFile`] if the file is invalid or too large, and with
/// [`Error::UnsupportedVersion`] if its version is not `supported_version`.
pub(crate) fn read_framed(
    storage: &dyn Storage,
    path: &Path,
    supported_version: u16,
    max_bytes: u64,
) -> Result<Option<Bytes>> {
    let max_file_bytes = max_bytes.saturating_add(HEADER_BYTES as u64);
    let Some(bytes) = read_all(storage, path, max_file_bytes)? else { return Ok(None) };
    let content = unframe(&bytes, supported_version).map_err(|error| error.with_path(path))?;
    Ok(Some(content))
}

/// Reads like [`read_framed`], but corrects a single flipped bit in a small file. It flips each bit in turn until the
/// file is valid.
pub(crate) fn read_correcting(
    storage: &dyn Storage,
    path: &Path,
    supported_version: u16,
    max_bytes: u64,
) -> Result<Option<Bytes>> {
    let max_file_bytes = max_bytes.saturating_add(HEADER_BYTES as u64);
    let Some(bytes) = read_all(storage, path, max_file_bytes)? else { return Ok(None) };
    let error = match unframe(&bytes, supported_version) {
        Ok(content) => return Ok(Some(content)),
        Err(error) => error,
    };
    let may_be_correctable = matches!(error, ParseError::Malformed(_)) && bytes.len() <= MAX_CORRECTABLE_BYTES;
    if may_be_correctable && let Some(content) = correct_flipped_bit(&bytes, supported_version) {
        trace::warn!(path, "corrected a flipped bit");
        return Ok(Some(content));
    }
    Err(error.with_path(path))
}

/// Returns the content of the first valid frame that differs from `bytes` in one bit.
fn correct_flipped_bit(bytes: &[u8], supported_version: u16) -> Option<Bytes> {
    for bit in 0..bytes.len() * 8 {
        let mut candidate = bytes.to_vec();
        candidate[bit / 8] ^= 1 << (bit % 8);
        if let Ok(content) = unframe(&Bytes::from(candidate), supported_version) {
            return Some(content);
        }
    }
    None
}

pub(crate) fn frame(version: u16, content: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(HEADER_BYTES + content.len());
    bytes.extend_from_slice(&MAGIC);
    bytes.extend_from_slice(&[0; 4]);
    bytes.extend_from_slice(&version.to_be_bytes());
    bytes.extend_from_slice(content);
    let checksum = crc32fast::hash(&bytes[CHECKSUMMED_START..]);
    bytes[MAGIC.len()..CHECKSUMMED_START].copy_from_slice(&checksum.to_be_bytes());
    bytes
}

/// Returns the version in the header at the start of `bytes`, without verifying the checksum.
pub(crate) fn unchecked_version(bytes: &[u8]) -> Option<u16> {
    let version = bytes.get(CHECKSUMMED_START..)?.first_chunk()?;
    Some(u16::from_be_bytes(*version))
}

/// Validates the frame and its version, and returns the content.
pub(crate) fn unframe(bytes: &Bytes, supported_version: u16) -> ParseResult<Bytes> {
    let Some(mut header) = bytes.get(..HEADER_BYTES) else {
        return Err(malformed(format!("file has {} bytes, fewer than the {HEADER_BYTES}-byte header", bytes.len())));
    };
    if !header.starts_with(&MAGIC) {
        return Err(malformed("file does not start with the magic bytes TAFF"));
    }
    header.advance(MAGIC.len());
    let stored = header.get_u32();
    let computed = crc32fast::hash(&bytes[CHECKSUMMED_START..]);
    if stored != computed {
        return Err(malformed(format!("CRC-32 mismatch: computed {computed:08x}, stored {stored:08x}")));
    }
    let found = header.get_u16();
    if found != supported_version {
        return Err(ParseError::UnsupportedVersion { found: found.into(), known: supported_version.into() });
    }
    Ok(bytes.slice(HEADER_BYTES..))
}
