//! The Snappy codec, in the xerial (`snappy-java`) framing that Kafka uses.
//!
//! ```text
//! 82 53 4e 41 50 50 59 00, version i32 (1), compatible version i32 (1),
//! then blocks: compressed length i32, a raw snappy block of at most 32 KiB of input
//! ```
//!
//! All fields are big-endian. Input without this magic is treated as a single raw block. Google's framing (`sNaPpY`) is
//! therefore rejected: it parses as the start of a raw block, which then fails to decompress.
//!
//! A raw block starts with its decompressed length. In Snappy, 3 compressed bytes yield at most 64 decompressed bytes.
//! A declared length above that ratio is therefore rejected before any memory is allocated for it.

use snap::raw::{self, decompress_len, max_compress_len};

use super::{Compression, ensure_space, write_at};
use crate::record::BatchError;

const MAGIC: [u8; 8] = [0x82, b'S', b'N', b'A', b'P', b'P', b'Y', 0];
/// The version and compatible version fields, which follow the magic.
const VERSIONS: [u8; 8] = [0, 0, 0, 1, 0, 0, 0, 1];
const BLOCK_BYTES: usize = 32 << 10;
/// Upper bound on the ratio of decompressed to compressed size (64:3, rounded up).
const MAX_EXPANSION: usize = 22;

/// Lazily allocated hash table for compression.
#[derive(Default)]
pub(super) struct Encoder(Option<Box<raw::Encoder>>);

impl Encoder {
    pub(super) fn compress(&mut self, input: &[u8], out: &mut Vec<u8>, start: usize) -> Result<usize, BatchError> {
        let encoder = self.0.get_or_insert_with(|| Box::new(raw::Encoder::new()));
        let mut position = write_at(out, start, &MAGIC);
        position = write_at(out, position, &VERSIONS);
        for block in input.chunks(BLOCK_BYTES) {
            let space = ensure_space(out, position + 4, max_compress_len(block.len()));
            let size = encoder.compress(block, space).map_err(|error| Compression::Snappy.corrupt_error(error))?;
            write_at(out, position, &u32::try_from(size).unwrap_or(u32::MAX).to_be_bytes());
            position += 4 + size;
        }
        Ok(position)
    }
}

pub(super) fn decompress(input: &[u8], limit: usize, capacity: usize) -> Result<Vec<u8>, BatchError> {
    let mut out = Vec::with_capacity(capacity);
    let Some(mut blocks) = input.strip_prefix(&MAGIC) else {
        append_block(input, limit, &mut out)?;
        return Ok(out);
    };
    blocks = blocks.get(VERSIONS.len()..).ok_or_else(|| truncated_error("header"))?;
    while !blocks.is_empty() {
        let (length, rest) = blocks.split_first_chunk::<4>().ok_or_else(|| truncated_error("block length"))?;
        let length = usize::try_from(i32::from_be_bytes(*length))
            .map_err(|_| Compression::Snappy.corrupt_error("negative block length"))?;
        let (block, rest) = rest.split_at_checked(length).ok_or_else(|| truncated_error("block"))?;
        append_block(block, limit, &mut out)?;
        blocks = rest;
    }
    Ok(out)
}

/// Decompresses one raw block and appends it to `out`.
fn append_block(block: &[u8], limit: usize, out: &mut Vec<u8>) -> Result<(), BatchError> {
    let declared = decompress_len(block).map_err(|error| Compression::Snappy.corrupt_error(error))?;
    if declared > block.len().saturating_mul(MAX_EXPANSION) {
        return Err(Compression::Snappy.corrupt_error(format_args!(
            "a {}-byte block cannot decompress to the declared {declared} bytes",
            block.len()
        )));
    }
    if declared > limit - out.len() {
        return Err(Compression::Snappy.limit_error(limit));
    }
    let start = out.len();
    out.resize(start + declared, 0);
    let written = raw::Decoder::new().decompress(block, &mut out[start..]);
    let written = written.map_err(|error| Compression::Snappy.corrupt_error(error))?;
    out.truncate(start + written);
    Ok(())
}

fn truncated_error(part: &str) -> BatchError {
    Compression::Snappy.corrupt_error(format_args!("truncated {part}"))
}
