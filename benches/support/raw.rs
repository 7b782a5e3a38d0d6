//! The parts of the raw loops that write to many files.

use std::fs::File;
use std::hint::black_box;
use std::io::{Result, Write as _};
use std::path::Path;

/// The default batch size of taffrail's and Kafka's producers.
pub const BATCH_BYTES: usize = 16 << 10;

/// Computes a CRC-32C with the same library as taffrail.
#[inline]
#[must_use]
pub fn crc(bytes: &[u8]) -> u64 {
    crc_fast::checksum(crc_fast::CrcAlgorithm::Crc32Iscsi, bytes)
}

/// Creates `count` files, each with an empty buffer.
pub fn buffered_files(directory: &Path, count: usize, capacity: usize) -> Result<Vec<(File, Vec<u8>)>> {
    let paths = (0..count).map(|index| directory.join(index.to_string()));
    paths.map(|path| Ok((File::create_new(path)?, Vec::with_capacity(capacity)))).collect()
}

/// Checksums, writes and clears `buffer`.
pub fn write_buffer(file: &mut File, buffer: &mut Vec<u8>) -> Result<()> {
    black_box(crc(buffer));
    file.write_all(buffer)?;
    buffer.clear();
    Ok(())
}
