//! Keeps batches without records out of the responses to Kafka's clients.
//!
//! Compaction leaves far more empty batches than Kafka's does, and not every client can handle them. `kafkajs`
//! advances only by records, so it repeats a fetch forever if the response has none. `kafka-go` misreads consecutive
//! empty batches. No consumer needs what their headers hold.

use bytes::Bytes;

use crate::error::Result;
use crate::partition::{Partition, RawFetch, ReadOptions};
use crate::record::header::BatchHeader;
use crate::types::Offset;

/// Reads the first batches at or after `offset` that have records.
///
/// If the result has no batch, then no record lies between `offset` and its `next_offset`. That offset is the end of
/// the readable log, unless the records there must be downloaded first.
pub(super) fn read_without_empty_batches(
    partition: &Partition,
    mut offset: Offset,
    options: ReadOptions,
) -> Result<RawFetch> {
    loop {
        let mut fetched = partition.read_raw(offset, None, options)?;
        fetched.records = remove_empty_batches(fetched.records);
        let can_continue =
            offset < fetched.next_offset && fetched.next_offset < fetched.max_offset(options.isolation_level);
        if !fetched.records.is_empty() || !can_continue {
            return Ok(fetched);
        }
        offset = fetched.next_offset;
    }
}

/// Copies the batches that have records, unless all of them do.
fn remove_empty_batches(batches: Bytes) -> Bytes {
    if split_batches(&batches).all(|(header, _)| header.record_count() > 0) {
        return batches;
    }
    let kept = split_batches(&batches).filter(|(header, _)| header.record_count() > 0);
    kept.map(|(_, bytes)| bytes).collect::<Vec<_>>().concat().into()
}

/// Iterates over batches that a read has validated.
fn split_batches(mut bytes: &[u8]) -> impl Iterator<Item = (BatchHeader, &[u8])> {
    std::iter::from_fn(move || {
        let header = BatchHeader::parse(bytes).ok()?;
        let batch = bytes.split_off(..usize::try_from(header.size()).ok()?)?;
        Some((header, batch))
    })
}
