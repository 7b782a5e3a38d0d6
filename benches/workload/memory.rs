//! Makes free memory equally fast for taffrail and for the raw loop.
//!
//! The host of a virtual machine may take back the memory that the machine does not use. The next use of such a page
//! then costs more than everything else that a record needs. Whichever loop ran first would pay for both.

use std::io::{self, BufReader};

/// Fills up to `bytes` of free memory and frees it again. It reads a sparse file, so the memory belongs to the page
/// cache, and a small machine does not run out of it.
pub(crate) fn touch_free_memory(bytes: u64) -> io::Result<()> {
    let file = tempfile::tempfile()?;
    file.set_len(bytes)?;
    io::copy(&mut BufReader::with_capacity(256 << 10, file), &mut io::sink())?;
    Ok(())
}
