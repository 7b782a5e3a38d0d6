//! Kafka's compression codecs. Each is enabled by the Cargo feature of the same name.
//!
//! | Id | Codec | Writes | Reads |
//! |---|---|---|---|
//! | 1 | gzip | one member, level 6 | concatenated members |
//! | 2 | snappy | xerial framing, 32 KiB blocks | xerial framing, or one raw block |
//! | 3 | lz4 | one frame, independent 64 KiB blocks, no checksums | one frame of independent blocks, checksums optional |
//! | 4 | zstd | one frame, level 3 | concatenated frames |
//!
//! Decompressed output is capped at `limit` bytes. Buffers grow with the actual output, and a size declared in the
//! input is never used unchecked for an allocation. Compressor state is allocated on first use and then reused.

#[cfg(feature = "gzip")]
mod gzip;
#[cfg(feature = "lz4")]
mod lz4;
#[cfg(feature = "snappy")]
mod snappy;
#[cfg(feature = "zstd")]
mod zstd;

use std::fmt;

use crate::error::{Corruption, Error};
use crate::record::BatchError;
use crate::types::Compression;

impl Compression {
    /// Returns [`Error::CodecDisabled`] if the codec's Cargo feature is disabled.
    pub(crate) const fn check_enabled(self) -> Result<(), Error> {
        let is_enabled = match self {
            Self::None => true,
            Self::Gzip => cfg!(feature = "gzip"),
            Self::Snappy => cfg!(feature = "snappy"),
            Self::Lz4 => cfg!(feature = "lz4"),
            Self::Zstd => cfg!(feature = "zstd"),
        };
        if is_enabled { Ok(()) } else { Err(Error::CodecDisabled { codec: self.name() }) }
    }

    /// Decodes the codec bits of the batch attributes. The caller must mask out the other bits.
    #[inline]
    pub(super) const fn from_attribute(attribute: i16) -> Option<Self> {
        match attribute {
            0 => Some(Self::None),
            1 => Some(Self::Gzip),
            2 => Some(Self::Snappy),
            3 => Some(Self::Lz4),
            4 => Some(Self::Zstd),
            _ => None,
        }
    }

    /// Returns the codec's id, as stored in the batch attributes.
    #[inline]
    pub(super) const fn attribute(self) -> i16 {
        match self {
            Self::None => 0,
            Self::Gzip => 1,
            Self::Snappy => 2,
            Self::Lz4 => 3,
            Self::Zstd => 4,
        }
    }

    #[allow(dead_code, reason = "unused when all codecs are enabled")]
    fn disabled_error(self) -> BatchError {
        BatchError::CodecDisabled { codec: self.name() }
    }

    fn corrupt_error(self, reason: impl fmt::Display) -> BatchError {
        BatchError::Corrupt(Corruption::Compression { codec: self.name(), reason: reason.to_string() })
    }

    pub(super) fn limit_error(self, limit: usize) -> BatchError {
        BatchError::DecompressedSizeExceeded { codec: self.name(), limit }
    }
}

/// Reusable compression state for each enabled codec.
#[derive(Default)]
pub(super) struct Compressor {
    #[cfg(feature = "gzip")]
    gzip: gzip::Encoder,
    #[cfg(feature = "snappy")]
    snappy: snappy::Encoder,
    #[cfg(feature = "lz4")]
    lz4: lz4::Encoder,
    #[cfg(feature = "zstd")]
    zstd: zstd::Encoder,
}

impl Compressor {
    /// Creates a compressor that uses `level` for `codec`, if that codec has levels.
    #[allow(
        unused_mut,
        clippy::match_single_binding,
        clippy::single_match,
        clippy::unnecessary_wraps,
        reason = "depends on the enabled codecs"
    )]
    pub(super) fn with_level(codec: Compression, level: Option<i32>) -> Result<Self, BatchError> {
        let mut compressor = Self::default();
        match (codec, level) {
            #[cfg(feature = "gzip")]
            (Compression::Gzip, Some(level)) => compressor.gzip = gzip::Encoder::with_level(level),
            #[cfg(feature = "zstd")]
            (Compression::Zstd, Some(level)) => compressor.zstd = zstd::Encoder::with_level(level)?,
            _ => {}
        }
        Ok(compressor)
    }

    /// Compresses `input` into `out` at position `start` and returns the end position. `out` grows as needed and never
    /// shrinks.
    #[cold]
    #[cfg_attr(
        not(any(feature = "gzip", feature = "snappy", feature = "lz4", feature = "zstd")),
        expect(clippy::unused_self, reason = "there is no state when no codec is enabled")
    )]
    pub(super) fn compress(
        &mut self,
        codec: Compression,
        input: &[u8],
        out: &mut Vec<u8>,
        start: usize,
    ) -> Result<usize, BatchError> {
        match codec {
            Compression::None => Ok(write_at(out, start, input)),
            #[cfg(feature = "gzip")]
            Compression::Gzip => self.gzip.compress(input, out, start),
            #[cfg(feature = "snappy")]
            Compression::Snappy => self.snappy.compress(input, out, start),
            #[cfg(feature = "lz4")]
            Compression::Lz4 => self.lz4.compress(input, out, start),
            #[cfg(feature = "zstd")]
            Compression::Zstd => self.zstd.compress(input, out, start),
            #[allow(unreachable_patterns, reason = "unreachable when all codecs are enabled")]
            _ => Err(codec.disabled_error()),
        }
    }
}

/// The largest decompressed size of a small batch. Kafka's clients stay below it with their default settings.
pub(crate) const SMALL_BATCH_BYTES: usize = 2 << 20;

/// Returns the initial size of a short-lived buffer for a batch that may decompress to `limit` bytes.
///
/// An allocator keeps freed buffers in the heap of the thread that used them. With glibc, that applies to buffers of up
/// to 32 MiB. Each thread that has received a decompression bomb would therefore keep that much memory.
///
/// If the batch may be large, its buffer thus starts with at least 33 MiB. The allocator maps such a buffer separately,
/// and unmaps it when it is freed. Only the pages that are written use memory.
pub(crate) fn buffer_capacity(limit: usize) -> usize {
    if limit > SMALL_BATCH_BYTES { limit.clamp(33 << 20, 64 << 20) } else { 0 }
}

/// Decompresses `input`, failing if the output exceeds `limit` bytes. The buffer starts with at least `capacity` bytes.
#[allow(unused_variables, reason = "`capacity` is unused when no codec is enabled")]
pub(super) fn decompress(
    codec: Compression,
    input: &[u8],
    limit: usize,
    capacity: usize,
) -> Result<Vec<u8>, BatchError> {
    match codec {
        Compression::None if input.len() > limit => Err(codec.limit_error(limit)),
        Compression::None => Ok(input.to_vec()),
        #[cfg(feature = "gzip")]
        Compression::Gzip => gzip::decompress(input, limit, capacity),
        #[cfg(feature = "snappy")]
        Compression::Snappy => snappy::decompress(input, limit, capacity),
        #[cfg(feature = "lz4")]
        Compression::Lz4 => lz4::decompress(input, limit, capacity),
        #[cfg(feature = "zstd")]
        Compression::Zstd => zstd::decompress(input, limit, capacity),
        #[allow(unreachable_patterns, reason = "unreachable when all codecs are enabled")]
        _ => Err(codec.disabled_error()),
    }
}

/// Fails if Kafka's Java client could not decompress `input`, although [`decompress`] may.
#[cfg(feature = "zstd")]
pub(crate) fn check_readable_by_java(codec: Compression, input: &[u8]) -> Result<(), Error> {
    const MAX_WINDOW_BYTES: u64 = 1 << 27;
    if codec == Compression::Zstd && zstd::largest_window(input) > MAX_WINDOW_BYTES {
        return Err(Error::invalid_record(
            "the zstd window exceeds 128 MiB, which Java clients cannot decode; use a window log of at most 27",
        ));
    }
    Ok(())
}

/// Returns `out[start..]`, growing `out` so that the slice is at least `size` bytes long.
#[inline]
fn ensure_space(out: &mut Vec<u8>, start: usize, size: usize) -> &mut [u8] {
    if out.len() < start + size {
        out.resize(start + size, 0);
    }
    &mut out[start..]
}

/// Copies `bytes` into `out` at `start` and returns the end position.
#[inline]
fn write_at(out: &mut Vec<u8>, start: usize, bytes: &[u8]) -> usize {
    ensure_space(out, start, bytes.len())[..bytes.len()].copy_from_slice(bytes);
    start + bytes.len()
}
