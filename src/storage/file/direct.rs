//! Reads that bypass Linux's page cache.

use std::cell::Cell;
use std::fs;
use std::io;

use bytes::Bytes;
use rustix::fs::{OFlags, fcntl_setfl};
use rustix::io::{Errno, pread, retry_on_intr};

use crate::storage::mmap::AioContext;

/// The position, the length and the address of a direct read must be multiples of the disk's block size.
const BLOCK_BYTES: usize = 4096;

thread_local! {
    /// The thread's context for asynchronous reads. It is kept between reads, because destroying a context takes tens
    /// of milliseconds.
    static CONTEXT: Cell<Option<AioContext>> = const { Cell::new(None) };
}

/// Reads `len` bytes with `O_DIRECT`. Returns `None` if that is unsupported or the read is short. The file is then
/// ready for an ordinary read.
pub(super) fn read(file: &fs::File, position: u64, len: usize) -> io::Result<Option<Bytes>> {
    if fcntl_setfl(file, OFlags::DIRECT).is_err() {
        return Ok(None);
    }
    // Read whole blocks into an aligned part of a larger buffer. `skipped` counts the bytes of the first block that
    // come before `position`, and `padding` the bytes of the buffer that come before its first aligned address.
    let skipped = usize::try_from(position % BLOCK_BYTES as u64).unwrap_or(0);
    let aligned_len = (skipped + len).next_multiple_of(BLOCK_BYTES);
    let mut buffer = super::allocate_buffer(aligned_len + BLOCK_BYTES)?;
    let padding = buffer.as_ptr().align_offset(BLOCK_BYTES);
    let blocks = &mut buffer[padding..padding + aligned_len];
    match read_blocks(file, blocks, position - skipped as u64) {
        Ok(count) if count >= skipped + len => {
            let start = padding + skipped;
            Ok(Some(Bytes::from(buffer).slice(start..start + len)))
        }
        Ok(_) | Err(Errno::INVAL) => {
            fcntl_setfl(file, OFlags::empty())?;
            Ok(None)
        }
        Err(error) => Err(error.into()),
    }
}

/// Reads asynchronously if possible, and waits for the result. A direct `pread` holds the inode's lock until the disk
/// has answered, which blocks all appends to the file.
fn read_blocks(file: &fs::File, blocks: &mut [u8], position: u64) -> rustix::io::Result<usize> {
    let result = CONTEXT.try_with(|kept| {
        let context = kept.take().or_else(AioContext::new)?;
        let (context, result) = context.read(file, blocks, position)?;
        kept.set(Some(context));
        Some(result)
    });
    match result {
        Ok(Some(result)) => result,
        // The system has refused a context, the context has failed, or the thread is exiting.
        Ok(None) | Err(_) => retry_on_intr(|| pread(file, &mut *blocks, position)),
    }
}
