//! The subset of the LZ4 frame format that Kafka supports.
//!
//! ```text
//! 04 22 4d 18             magic
//! FLG                     version 01, independent 1, block checksums, content size, content checksum, 0, dictionary 0
//! BD                      maximum block size in bits 4 to 6: 4 = 64 KiB, 5 = 256 KiB, 6 = 1 MiB, 7 = 4 MiB
//! [content size u64]
//! HC                      second byte of the XXH32 of the fields from FLG to here
//! blocks                  size u32 (top bit set if uncompressed), data, [XXH32 of the data]
//! 0 u32                   end mark
//! [content checksum u32]
//! ```
//!
//! All fields are little-endian, and blocks must be independent. This decoder rejects data after the end of the frame.
//! Kafka ignores such data, and would therefore miss the records in a second frame. Like Kafka, the decoder verifies
//! the header and block checksums, and skips the content size and content checksum because the batch has its own CRC.
//!
//! The encoder writes FLG `0x60` and BD `0x40`: independent 64 KiB blocks without checksums.

use lz4_flex::block::get_maximum_output_size;
use lz4_flex::block::{CompressTable, DecompressError, compress_into_with_table, decompress_into};

use super::{Compression, ensure_space, write_at};
use crate::record::BatchError;

/// The header that the encoder writes: magic, FLG, BD and HC.
const FRAME_HEADER: [u8; 7] = [0x04, 0x22, 0x4d, 0x18, 0x60, 0x40, 0x82];
const MAGIC: [u8; 4] = [0x04, 0x22, 0x4d, 0x18];
const BLOCK_BYTES: usize = 64 << 10;
/// Set in a block's size field if the block is stored uncompressed.
const UNCOMPRESSED_BIT: u32 = 1 << 31;
/// Upper bound on the ratio of decompressed to compressed block size.
const MAX_EXPANSION: usize = 255;

const FLAG_VERSION: u8 = 0b1100_0000;
const FLAG_VERSION_1: u8 = 0b0100_0000;
const FLAG_INDEPENDENT: u8 = 0b0010_0000;
const FLAG_BLOCK_CHECKSUMS: u8 = 0b0001_0000;
const FLAG_CONTENT_SIZE: u8 = 0b0000_1000;
const FLAG_CONTENT_CHECKSUM: u8 = 0b0000_0100;
/// The reserved bit and the dictionary bit.
const UNSUPPORTED_FLAGS: u8 = 0b0000_0011;

/// Lazily allocated hash table for compression.
#[derive(Default)]
pub(super) struct Encoder(Option<Box<CompressTable>>);

impl Encoder {
    /// Writes `input` as one frame to `out`, beginning at position `start`. Returns the position after the frame.
    pub(super) fn compress(&mut self, input: &[u8], out: &mut Vec<u8>, start: usize) -> Result<usize, BatchError> {
        let table = self.0.get_or_insert_with(Box::default);
        let mut position = write_at(out, start, &FRAME_HEADER);
        for block in input.chunks(BLOCK_BYTES) {
            let space = ensure_space(out, position + 4, get_maximum_output_size(block.len()));
            let size =
                compress_into_with_table(block, space, table).map_err(|error| Compression::Lz4.corrupt_error(error))?;
            if size < block.len() {
                // The compressed data is already in place, after the size field.
                position = write_at(out, position, &block_size(size).to_le_bytes());
                position += size;
            } else {
                let size_field = block_size(block.len()) | UNCOMPRESSED_BIT;
                position = write_at(out, position, &size_field.to_le_bytes());
                position = write_at(out, position, block);
            }
        }
        Ok(write_at(out, position, &[0; 4]))
    }
}

/// Converts a block size to `u32`. Blocks are at most 64 KiB, so it always fits.
fn block_size(size: usize) -> u32 {
    u32::try_from(size).unwrap_or(UNCOMPRESSED_BIT - 1)
}

pub(super) fn decompress(input: &[u8], limit: usize, capacity: usize) -> Result<Vec<u8>, BatchError> {
    let mut rest = input;
    let frame = FrameHeader::read(&mut rest)?;
    let mut out = Vec::with_capacity(capacity);
    while let Some(block) = frame.read_block(&mut rest)? {
        frame.append_block(&block, limit, &mut out)?;
    }
    if frame.has_content_checksum {
        read_array::<4>(&mut rest)?;
    }
    if rest.is_empty() { Ok(out) } else { Err(corrupt_error("trailing bytes after the frame")) }
}

struct FrameHeader {
    max_block_bytes: usize,
    has_block_checksums: bool,
    has_content_checksum: bool,
}

struct Block<'a> {
    bytes: &'a [u8],
    is_uncompressed: bool,
}

impl FrameHeader {
    fn read(rest: &mut &[u8]) -> Result<Self, BatchError> {
        let magic = read_array::<4>(rest)?;
        if magic != MAGIC {
            return Err(corrupt_error("invalid frame magic"));
        }
        let descriptor = *rest;
        let [flags, block_descriptor] = read_array::<2>(rest)?;
        if flags & FLAG_VERSION != FLAG_VERSION_1 || flags & UNSUPPORTED_FLAGS != 0 {
            return Err(corrupt_error("unsupported frame version or dictionary flag"));
        }
        if flags & FLAG_INDEPENDENT == 0 {
            return Err(corrupt_error("dependent blocks are not supported by Kafka's format"));
        }
        let max_block_bytes = match block_descriptor {
            0x40 => 64 << 10,
            0x50 => 256 << 10,
            0x60 => 1 << 20,
            0x70 => 4 << 20,
            _ => return Err(corrupt_error("invalid maximum block size")),
        };
        let mut descriptor_bytes = 2;
        if flags & FLAG_CONTENT_SIZE != 0 {
            read_array::<8>(rest)?;
            descriptor_bytes += 8;
        }
        let [checksum] = read_array::<1>(rest)?;
        if xxh32(&descriptor[..descriptor_bytes]).to_le_bytes()[1] != checksum {
            return Err(corrupt_error("frame header checksum mismatch"));
        }
        let has_block_checksums = flags & FLAG_BLOCK_CHECKSUMS != 0;
        Ok(Self { max_block_bytes, has_block_checksums, has_content_checksum: flags & FLAG_CONTENT_CHECKSUM != 0 })
    }

    /// Reads the next block, or returns `None` at the end mark.
    fn read_block<'a>(&self, rest: &mut &'a [u8]) -> Result<Option<Block<'a>>, BatchError> {
        let word = u32::from_le_bytes(read_array::<4>(rest)?);
        if word == 0 {
            return Ok(None);
        }
        let size = usize::try_from(word & !UNCOMPRESSED_BIT).unwrap_or(usize::MAX);
        if size > self.max_block_bytes {
            return Err(corrupt_error("block exceeds the frame's maximum block size"));
        }
        let (bytes, tail) = rest.split_at_checked(size).ok_or_else(|| corrupt_error("truncated block"))?;
        *rest = tail;
        if self.has_block_checksums {
            let checksum = u32::from_le_bytes(read_array::<4>(rest)?);
            if checksum != xxh32(bytes) {
                return Err(corrupt_error("block checksum mismatch"));
            }
        }
        Ok(Some(Block { bytes, is_uncompressed: word & UNCOMPRESSED_BIT != 0 }))
    }

    /// Decompresses `block` and appends it to `out`.
    fn append_block(&self, block: &Block<'_>, limit: usize, out: &mut Vec<u8>) -> Result<(), BatchError> {
        let start = out.len();
        let remaining = limit - start;
        if block.is_uncompressed {
            if block.bytes.len() > remaining {
                return Err(Compression::Lz4.limit_error(limit));
            }
            out.extend_from_slice(block.bytes);
            return Ok(());
        }
        // A block does not state its decompressed size, so make room for the largest one that it can have.
        let max_size = self.max_block_bytes.min(block.bytes.len().saturating_mul(MAX_EXPANSION));
        // If the output does not fit, the block is corrupt, unless `limit` has reduced the room.
        let is_room_reduced = remaining < max_size;
        out.resize(start + max_size.min(remaining), 0);
        let written = decompress_into(block.bytes, &mut out[start..]).map_err(|error| match error {
            DecompressError::OutputTooSmall { .. } if is_room_reduced => Compression::Lz4.limit_error(limit),
            error => Compression::Lz4.corrupt_error(error),
        })?;
        out.truncate(start + written);
        Ok(())
    }
}

fn read_array<const N: usize>(rest: &mut &[u8]) -> Result<[u8; N], BatchError> {
    let (bytes, tail) = rest.split_first_chunk::<N>().ok_or_else(|| corrupt_error("truncated frame"))?;
    *rest = tail;
    Ok(*bytes)
}

fn corrupt_error(reason: &'static str) -> BatchError {
    Compression::Lz4.corrupt_error(reason)
}

/// Computes XXH32 with seed 0, the checksum used in LZ4 frames.
fn xxh32(bytes: &[u8]) -> u32 {
    twox_hash::XxHash32::oneshot(0, bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn xxh32_matches_reference_vectors() {
        assert_eq!(xxh32(b""), 0x02cc_5d05);
        assert_eq!(xxh32(b"a"), 0x550d_7456);
        assert_eq!(xxh32(b"abc"), 0x32d1_53ff);
        assert_eq!(xxh32(b"Nobody inspects the spammish repetition"), 0xe229_3b2f);
    }
}
