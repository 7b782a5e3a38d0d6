//! The zstd codec. The encoder writes one frame at level 3, and the decoder accepts concatenated frames.
//!
//! Decompression is single-shot rather than streaming, so that an untrusted frame header cannot force a large window
//! allocation. If the output buffer is too small, decompression restarts with a buffer four times as large. Together,
//! the discarded buffers add up to about a third of the final one.

use std::cell::Cell;

use zstd::zstd_safe::zstd_sys::ZSTD_ErrorCode;
use zstd::zstd_safe::{
    CCtx, CParameter, DCtx, compress_bound, find_frame_compressed_size, get_error_name, get_frame_content_size,
    is_error_kind,
};

use super::{Compression, ensure_space};
use crate::record::BatchError;

const LEVEL: i32 = 3;
/// Assumed compression ratio for sizing the initial output buffer.
const ESTIMATED_EXPANSION: usize = 4;
/// Caps the frame's declared content size when it is used to size the initial output buffer.
const MAX_SIZE_HINT: usize = 1 << 20;
/// The factor by which the output buffer grows when it turns out to be too small.
const GROWTH_FACTOR: usize = 4;

thread_local! {
    /// The decompression context. It is cached because a context is about 100 KiB, and creating one takes longer than
    /// decompressing a small batch.
    static DECODER: Cell<Option<DCtx<'static>>> = const { Cell::new(None) };
}

/// Lazily allocated compression context.
#[derive(Default)]
pub(super) struct Encoder(Option<CCtx<'static>>);

impl Encoder {
    pub(super) fn with_level(level: i32) -> Result<Self, BatchError> {
        /// Higher levels need up to 700 MiB of memory for a large batch. A Kafka client can choose both the level and
        /// the size of the batch, so the level is capped.
        const MAX_LEVEL: i32 = 19;
        Ok(Self(Some(new_context(level.min(MAX_LEVEL))?)))
    }

    pub(super) fn compress(&mut self, input: &[u8], out: &mut Vec<u8>, start: usize) -> Result<usize, BatchError> {
        let context = match &mut self.0 {
            Some(context) => context,
            none => none.insert(new_context(LEVEL)?),
        };
        let space = ensure_space(out, start, compress_bound(input.len()));
        let size = context.compress2(space, input).map_err(zstd_error)?;
        Ok(start + size)
    }
}

fn new_context(level: i32) -> Result<CCtx<'static>, BatchError> {
    let mut context =
        CCtx::try_create().ok_or_else(|| Compression::Zstd.corrupt_error("cannot allocate a zstd context"))?;
    context.set_parameter(CParameter::CompressionLevel(level)).map_err(zstd_error)?;
    Ok(context)
}

pub(super) fn decompress(input: &[u8], limit: usize, min_capacity: usize) -> Result<Vec<u8>, BatchError> {
    // The cache may be gone if this runs in the destructor of another thread-local value.
    let mut context = match DECODER.try_with(Cell::take) {
        Ok(Some(context)) => context,
        Ok(None) | Err(_) => new_decompression_context()?,
    };
    let result = decompress_with(&mut context, input, limit, min_capacity);
    let _ = DECODER.try_with(|cache| cache.set(Some(context)));
    result
}

/// Returns the largest window in bytes that a frame of `input` requires. Stops at the first invalid frame.
pub(super) fn largest_window(mut input: &[u8]) -> u64 {
    let mut largest = 0;
    while !input.is_empty() {
        largest = largest.max(window_of_frame(input).unwrap_or(0));
        let Some(rest) = find_frame_compressed_size(input).ok().and_then(|size| input.get(size..)) else { break };
        input = rest;
    }
    largest
}

/// Reads the window from a frame's header (RFC 8878, section 3.1.1.1). A skippable frame has none.
fn window_of_frame(frame: &[u8]) -> Option<u64> {
    const MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];
    const SINGLE_SEGMENT: u8 = 1 << 5;
    let [flags, descriptor] = *frame.strip_prefix(&MAGIC)?.first_chunk()?;
    if flags & SINGLE_SEGMENT != 0 {
        return get_frame_content_size(frame).ok()?;
    }
    let base = 1_u64 << (10 + (descriptor >> 3));
    Some(base + base / 8 * u64::from(descriptor & 7))
}

fn new_decompression_context() -> Result<DCtx<'static>, BatchError> {
    DCtx::try_create().ok_or_else(|| Compression::Zstd.corrupt_error("cannot allocate a zstd context"))
}

fn decompress_with(
    context: &mut DCtx<'static>,
    input: &[u8],
    limit: usize,
    min_capacity: usize,
) -> Result<Vec<u8>, BatchError> {
    let declared_size = match get_frame_content_size(input) {
        Ok(Some(size)) => usize::try_from(size).unwrap_or(0),
        Ok(None) | Err(_) => 0,
    };
    let size_hint = declared_size.min(MAX_SIZE_HINT);
    let estimate = size_hint.max(input.len().saturating_mul(ESTIMATED_EXPANSION)).min(limit);
    let mut capacity = estimate.max(min_capacity);
    loop {
        let mut out = Vec::with_capacity(capacity);
        match context.decompress(&mut out, input) {
            Ok(_) if out.len() > limit => return Err(Compression::Zstd.limit_error(limit)),
            Ok(_) => return Ok(out),
            Err(code) if !is_error_kind(code, ZSTD_ErrorCode::ZSTD_error_dstSize_tooSmall) => {
                return Err(zstd_error(code));
            }
            Err(_) if capacity >= limit => return Err(Compression::Zstd.limit_error(limit)),
            Err(_) => capacity = capacity.saturating_mul(GROWTH_FACTOR).clamp(1, limit),
        }
    }
}

fn zstd_error(code: usize) -> BatchError {
    Compression::Zstd.corrupt_error(get_error_name(code))
}
