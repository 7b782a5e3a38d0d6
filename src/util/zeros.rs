//! Fills buffers with zeros.

/// Like `buffer.resize(len, 0)`, which writes one byte at a time in an unoptimized build.
#[inline]
pub(crate) fn resize_with_zeros(buffer: &mut Vec<u8>, len: usize) {
    const BLOCK: &[u8] = &[0; 1024];
    if cfg!(debug_assertions) {
        buffer.reserve(len.saturating_sub(buffer.len()));
        while buffer.len() < len {
            buffer.extend_from_slice(&BLOCK[..BLOCK.len().min(len - buffer.len())]);
        }
    }
    buffer.resize(len, 0);
}
