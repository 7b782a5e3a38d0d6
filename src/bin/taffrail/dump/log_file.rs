//! Splits a `.log` file into valid batches, corrupt ranges and zero-filled preallocation.
//!
//! The file is read with `pread` instead of being mapped, because another process may write to it or truncate it. After
//! a corrupt range, scanning resumes at the next complete batch with a valid checksum.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use taffrail::error::Corruption;
use taffrail::record::{BatchHeader, Batches, HEADER_BYTES, verify_checksum};
use taffrail::{Error, Result};

use super::io_error;

/// Matches the library's default limit on the decompressed size of a batch.
const MAX_DECOMPRESSED_BYTES: usize = 64 << 20;
/// The size of each read when searching for the next valid batch or the last non-zero byte.
const CHUNK_BYTES: u64 = 1 << 20;

/// A contiguous byte range of a `.log` file.
pub(super) enum Region {
    /// A valid batch.
    Batch {
        position: u64,
        batches: Batches,
    },
    /// A batch with a valid checksum whose records cannot be decoded, for example because its codec is disabled.
    Undecodable {
        position: u64,
        header: BatchHeader,
        reason: String,
    },
    Corrupt {
        bytes: Range<u64>,
        reason: String,
    },
    Preallocated {
        bytes: Range<u64>,
    },
}

/// A `.log` file, limited to the length it had when it was opened.
pub(super) struct LogFile {
    path: PathBuf,
    file: File,
    len: u64,
    /// The position after the last non-zero byte.
    content_end: u64,
}

impl LogFile {
    pub(super) fn open(path: &Path) -> Result<Self> {
        let file = File::open(path).map_err(|error| io_error("open", path, error))?;
        let len = file.metadata().map_err(|error| io_error("stat", path, error))?.len();
        let mut log = Self { path: path.to_owned(), file, len, content_end: 0 };
        log.content_end = log.find_content_end()?;
        Ok(log)
    }

    /// Returns an iterator over the file's regions in order.
    pub(super) fn regions(&self) -> Regions<'_> {
        Regions { log: self, position: 0 }
    }

    /// Reads `range`, stopping early at the end of the file.
    fn read_range(&self, range: Range<u64>) -> Result<Vec<u8>> {
        let count = range.end.min(self.len).saturating_sub(range.start);
        let mut bytes = vec![0; usize::try_from(count).unwrap_or(usize::MAX)];
        let mut filled = 0;
        while filled < bytes.len() {
            match self.file.read_at(&mut bytes[filled..], range.start + filled as u64) {
                Ok(0) => break,
                Ok(count) => filled += count,
                Err(error) => return Err(io_error("read", &self.path, error)),
            }
        }
        bytes.truncate(filled);
        Ok(bytes)
    }

    fn find_content_end(&self) -> Result<u64> {
        let mut end = self.len;
        while end > 0 {
            let start = end.saturating_sub(CHUNK_BYTES);
            if let Some(last) = self.read_range(start..end)?.iter().rposition(|byte| *byte != 0) {
                return Ok(start + last as u64 + 1);
            }
            end = start;
        }
        Ok(0)
    }

    /// Reads the batch at `position`. The inner result is an error if the batch is incomplete or corrupt.
    fn read_batch(&self, position: u64) -> Result<std::result::Result<(BatchHeader, Vec<u8>), Corruption>> {
        let header = match BatchHeader::parse(&self.read_range(position..position + HEADER_BYTES as u64)?) {
            Ok(header) => header,
            Err(reason) => return Ok(Err(reason)),
        };
        if header.size() > self.len - position {
            return Ok(Err(Corruption::Truncated { needed: header.size(), available: self.len - position }));
        }
        let bytes = self.read_range(position..position + header.size())?;
        Ok(verify_checksum(&bytes, &header).map(|()| (header, bytes)))
    }

    /// Returns the position of the first valid batch after `position`.
    fn find_next_batch(&self, position: u64) -> Result<Option<u64>> {
        let mut start = position + 1;
        while start < self.content_end {
            let chunk = self.read_range(start..start + CHUNK_BYTES + HEADER_BYTES as u64)?;
            let candidates =
                chunk.windows(HEADER_BYTES).enumerate().take(usize::try_from(CHUNK_BYTES).unwrap_or(usize::MAX));
            for (index, header) in candidates {
                let candidate = start + index as u64;
                if BatchHeader::parse(header).is_ok() && self.read_batch(candidate)?.is_ok() {
                    return Ok(Some(candidate));
                }
            }
            start += CHUNK_BYTES;
        }
        Ok(None)
    }

    fn read_region(&self, position: u64) -> Result<Region> {
        if position >= self.content_end {
            return Ok(Region::Preallocated { bytes: position..self.len });
        }
        let reason = match self.read_batch(position)? {
            Ok((header, bytes)) => match Batches::parse(bytes.into(), MAX_DECOMPRESSED_BYTES) {
                Ok(batches) => return Ok(Region::Batch { position, batches }),
                Err(Error::InvalidBatch { reason, .. }) => reason.to_string(),
                Err(other) => return Ok(Region::Undecodable { position, header, reason: other.to_string() }),
            },
            Err(Corruption::Magic(magic @ (0 | 1))) => format!("unsupported legacy message format (magic {magic})"),
            Err(reason) => reason.to_string(),
        };
        let end = self.find_next_batch(position)?.unwrap_or(self.content_end);
        Ok(Region::Corrupt { bytes: position..end, reason })
    }
}

/// Iterator returned by [`LogFile::regions`].
pub(super) struct Regions<'l> {
    log: &'l LogFile,
    position: u64,
}

impl Iterator for Regions<'_> {
    type Item = Result<Region>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.position >= self.log.len {
            return None;
        }
        let region = self.log.read_region(self.position);
        self.position = match &region {
            Ok(Region::Batch { position, batches }) => position + batches.size_bytes() as u64,
            Ok(Region::Undecodable { position, header, .. }) => position + header.size(),
            Ok(Region::Corrupt { bytes, .. } | Region::Preallocated { bytes }) => bytes.end,
            Err(_) => self.log.len,
        };
        Some(region)
    }
}
