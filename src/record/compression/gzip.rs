//! The gzip codec (RFC 1952): a 10-byte header, a deflate stream, and a little-endian CRC-32 and length.
//!
//! A *member* is one such sequence. The encoder writes one member at compression level 6, with the same header as Java:
//! no file name, no modification time, OS 255. The decoder accepts concatenated members.

use std::io::Read;

use flate2::bufread::MultiGzDecoder;
use flate2::{Compress, Compression as Level, FlushCompress, Status};

use super::{Compression, ensure_space, write_at};
use crate::record::BatchError;

const HEADER: [u8; 10] = [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 0xff];

/// Lazily allocated deflate state.
#[derive(Default)]
pub(super) struct Encoder(Option<Compress>);

impl Encoder {
    pub(super) fn with_level(level: i32) -> Self {
        match u32::try_from(level) {
            Ok(level @ 1..=9) => Self(Some(Compress::new(Level::new(level), /* zlib_header */ false))),
            _ => Self::default(),
        }
    }

    pub(super) fn compress(&mut self, input: &[u8], out: &mut Vec<u8>, start: usize) -> Result<usize, BatchError> {
        let deflate = self.0.get_or_insert_with(|| Compress::new(Level::new(6), /* zlib_header */ false));
        deflate.reset();
        let position = write_at(out, start, &HEADER);
        let position = deflate_all(deflate, input, out, position)?;
        let position = write_at(out, position, &crc32fast::hash(input).to_le_bytes());
        // The trailer stores the length modulo 2^32.
        let [a, b, c, d, ..] = (input.len() as u64).to_le_bytes();
        Ok(write_at(out, position, &[a, b, c, d]))
    }
}

/// Deflates `input` into `out` at `start` and returns the end position.
fn deflate_all(deflate: &mut Compress, input: &[u8], out: &mut Vec<u8>, start: usize) -> Result<usize, BatchError> {
    let mut read = 0;
    let mut written = 0;
    loop {
        // The size is only a guess. If it is too small, the next iteration adds more.
        let space = ensure_space(out, start + written, input.len() / 2 + 64);
        let total_in_before = deflate.total_in();
        let total_out_before = deflate.total_out();
        let status = deflate.compress(&input[read..], space, FlushCompress::Finish);
        let status = status.map_err(|error| Compression::Gzip.corrupt_error(error))?;
        read += saturating_usize(deflate.total_in() - total_in_before);
        written += saturating_usize(deflate.total_out() - total_out_before);
        if status == Status::StreamEnd {
            return Ok(start + written);
        }
    }
}

fn saturating_usize(bytes: u64) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

pub(super) fn decompress(input: &[u8], limit: usize, capacity: usize) -> Result<Vec<u8>, BatchError> {
    let mut out = Vec::with_capacity(capacity);
    let mut bounded = MultiGzDecoder::new(input).take((limit as u64).saturating_add(1));
    bounded.read_to_end(&mut out).map_err(|error| Compression::Gzip.corrupt_error(error))?;
    if out.len() > limit { Err(Compression::Gzip.limit_error(limit)) } else { Ok(out) }
}
