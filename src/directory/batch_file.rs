//! Reads the batches of a file that does not belong to an open partition.

use std::path::Path;

use bytes::Bytes;

use crate::error::{Corruption, Error, Result};
use crate::record::{Batch, Batches};
use crate::segment::{FileScan, ReadBounds, Region};
use crate::storage::Storage;
use crate::types::Offset;

/// The size limit of a batch after decompression. No internal topic has larger batches.
const MAX_BATCH_BYTES: usize = 64 << 20;

/// Calls `visit` with each batch of a segment or metadata snapshot whose offsets start at or after `base`.
///
/// Returns `true` if the batches fill the whole file, and `false` if it ends in preallocated zeros or in an incomplete
/// batch. Any other invalid bytes are an error.
pub(crate) fn for_each_batch(
    storage: &dyn Storage,
    path: &Path,
    base: Offset,
    visit: &mut dyn FnMut(&Batch<'_>) -> Result<()>,
) -> Result<bool> {
    let read_error = |error| Error::io("read", path, error);
    let file = storage.open_read_only(path).map_err(|error| Error::io("open", path, error))?;
    let mut scan = FileScan::new(&*file, base, &ReadBounds::default()).map_err(read_error)?;
    while !scan.is_at_end() {
        if scan.peek_header().map_err(read_error)?.is_none() && scan.is_interrupted_write().map_err(read_error)? {
            return Ok(false);
        }
        let Some((_, region)) = scan.next_region().map_err(read_error)? else { break };
        let reason = match region {
            Region::Batch(_, bytes) => {
                let batches = Batches::parse(Bytes::copy_from_slice(bytes), MAX_BATCH_BYTES)?;
                for batch in &batches {
                    visit(&batch)?;
                }
                continue;
            }
            Region::Zeros => return Ok(false),
            Region::Corrupt { reason, .. } => reason,
            Region::Legacy => {
                Corruption::Malformed { reason: "the message format of Kafka before 0.11 is not supported".to_owned() }
            }
        };
        return Err(Error::CorruptFile { path: path.to_owned(), reason });
    }
    Ok(true)
}
