//! A data object: unchanged batches, followed by their index and by a producer snapshot.
//!
//! The index and the snapshot are each in a *frame*, which adds magic bytes, a checksum and a version. The batches have
//! no frame. The index has this layout:
//!
//! ```text
//! size  field
//!    8  first offset
//!   ..  list of chunks: end offset (8), end position (8), largest timestamp (8), CRC-32C of the chunk (4)
//!   ..  list of aborted transactions that overlap the object: producer id (8), first offset (8),
//!       offset of the marker (8)
//! ```
//!
//! A *chunk* is a run of batches that are downloaded together. The snapshot holds the state of the producers at the
//! object's end offset, in the format of a `.snapshot` file.

use std::ops::Range;

use bytes::{BufMut, Bytes};

use super::codec::{Encoded, check_bounded, put_count, read_offset};
use super::keys::{ObjectId, PartitionPrefix};
use super::manifest::ObjectEntry;
use crate::error::{Corruption, Unreadable};
use crate::record::header::BatchHeader;
use crate::segment::AbortedRange;
use crate::types::{Offset, ProducerId, Timestamp};
use crate::util::field_reader::FieldReader;

/// The content of a data object that is about to be uploaded.
#[derive(Debug)]
pub(crate) struct DataObject {
    /// If the log starts in the middle of the first batch, that batch starts below these offsets. Compaction can leave
    /// gaps anywhere in them.
    pub(crate) offsets: Range<Offset>,
    pub(crate) batches: Vec<Bytes>,
    pub(crate) index: ObjectIndex,
    pub(crate) producers: ProducerSnapshot,
}

impl DataObject {
    /// Returns the object's manifest entry and its bytes. The entry's timestamp is `now` if no batch has one.
    pub(crate) fn encode(self, prefix: PartitionPrefix, id: ObjectId, now: Timestamp) -> (ObjectEntry, Vec<Bytes>) {
        let key = prefix.data_key(id);
        let index = self.index.encode(&key);
        let snapshot = self.producers.encode(&key);
        let max_timestamp = match self.index.chunks.iter().map(|chunk| chunk.max_timestamp).max() {
            Some(timestamp) if timestamp != Chunk::NO_TIMESTAMP => timestamp,
            _ => now,
        };
        let entry = ObjectEntry {
            id,
            end: self.offsets.end,
            bytes: self.index.bytes(),
            index_bytes: i32::try_from(index.len()).expect("an index is smaller than 2 GiB").cast_unsigned(),
            snapshot_bytes: i32::try_from(snapshot.len())
                .expect("a producer snapshot is smaller than 2 GiB")
                .cast_unsigned(),
            max_timestamp,
        };
        let mut parts = self.batches;
        parts.push(index);
        parts.push(snapshot);
        (entry, parts)
    }
}

/// What the bytes of a data object say about it, without a manifest.
#[derive(Debug)]
pub(crate) struct ScannedObject {
    pub(crate) entry: ObjectEntry,
    pub(crate) headers: Vec<BatchHeader>,
}

impl ScannedObject {
    /// Returns `None` unless `bytes` are the intact object `id`.
    pub(crate) fn parse(prefix: PartitionPrefix, id: ObjectId, bytes: &Bytes, now: Timestamp) -> Option<Self> {
        // Both frames start with a header that includes the object's key. An empty snapshot encodes to only that
        // header, which gives its size and the magic bytes.
        let empty_frame = ProducerSnapshot(Vec::new()).encode(&prefix.data_key(id));
        let frame_header_len = empty_frame.len();
        let magic = &empty_frame[..4];

        let (headers, trailer) = split_at_trailer(bytes, magic)?;
        let mut reader = FieldReader::new(trailer.get(frame_header_len..)?);
        let index = ObjectIndex::read(&mut reader).ok()?;
        let producers = ProducerSnapshot(reader.remaining().get(frame_header_len..)?.to_vec());
        for chunk in &index.chunks {
            let range = usize::try_from(chunk.bytes.start).ok()?..usize::try_from(chunk.bytes.end).ok()?;
            if crc_fast::crc32_iscsi(bytes.get(range)?) != chunk.checksum {
                return None;
            }
        }

        // The headers of both frames were skipped above. To verify their checksums and keys, encode the trailer again,
        // and compare it with the original.
        let offsets = index.offsets().filter(|offsets| offsets.start == id.start)?;
        let (entry, parts) = DataObject { offsets, batches: Vec::new(), index, producers }.encode(prefix, id, now);
        let is_intact = parts.concat() == trailer && entry.bytes == (bytes.len() - trailer.len()) as u64;
        if is_intact { Some(Self { entry, headers }) } else { None }
    }
}

/// Returns the headers of a data object's batches, and its *trailer*: the frames of the index and the snapshot. Returns
/// `None` if a batch header is invalid, or if the object ends before the trailer.
///
/// Only the manifest stores the trailer's position, so this skips batches until the `magic` bytes of a frame appear.
fn split_at_trailer<'a>(object: &'a [u8], magic: &[u8]) -> Option<(Vec<BatchHeader>, &'a [u8])> {
    let mut headers = Vec::new();
    let mut rest = object;
    while !rest.starts_with(magic) {
        let header = BatchHeader::parse(rest).ok()?;
        let batch_len = usize::try_from(header.size()).ok()?;
        rest = rest.get(batch_len..)?;
        headers.push(header);
    }
    Some((headers, rest))
}

/// Everything that a reader needs besides the batches.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ObjectIndex {
    /// These cover the object's offsets and batches without gaps.
    pub(crate) chunks: Vec<Chunk>,
    /// Every aborted transaction that overlaps the object, even if its marker is in a later one. Only stable records
    /// are uploaded, so all other transactions in the object were committed.
    pub(crate) aborted: Vec<AbortedRange>,
}

/// Consecutive batches that are downloaded together. A chunk is empty if compaction has removed all of its records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Chunk {
    pub(crate) offsets: Range<Offset>,
    /// The position of the batches in the object.
    pub(crate) bytes: Range<u64>,
    pub(crate) max_timestamp: Timestamp,
    /// The CRC-32C of the bytes. Unlike the checksums of the batches, it covers their offsets and lengths.
    pub(crate) checksum: u32,
}

impl Chunk {
    /// The value of `max_timestamp` if no batch has a timestamp.
    pub(crate) const NO_TIMESTAMP: Timestamp = Timestamp(i64::MIN);

    /// Passes the header and the position of each batch in `bytes` to `visit`. Fails unless the batches are whole, and
    /// ascend within the offsets of this chunk.
    pub(crate) fn for_each_batch(
        &self,
        bytes: &[u8],
        mut visit: impl FnMut(BatchHeader, Range<usize>) -> Result<(), Corruption>,
    ) -> Result<(), Corruption> {
        let mut expected = self.offsets.start;
        let mut position = 0;
        while position < bytes.len() {
            let rest = &bytes[position..];
            let header = BatchHeader::parse(rest)?;
            // The log can start in the middle of the first batch, so only that batch's last offset must be in the
            // chunk. For example, a chunk that starts at offset 15 may begin with a batch of the offsets 10 to 19.
            let lowest = if position == 0 { header.last_offset() } else { header.base_offset() };
            if lowest < expected || header.next_offset() > self.offsets.end {
                return Err(Corruption::UnexpectedBaseOffset { found: header.base_offset().to_i64(), expected });
            }
            let size = usize::try_from(header.size()).unwrap_or(usize::MAX);
            if size > rest.len() {
                return Err(Corruption::Truncated { needed: header.size(), available: rest.len() as u64 });
            }
            expected = header.next_offset();
            visit(header, position..position + size)?;
            position += size;
        }
        Ok(())
    }
}

impl ObjectIndex {
    /// Returns the size of the batches.
    pub(crate) fn bytes(&self) -> u64 {
        self.chunks.last().map_or(0, |chunk| chunk.bytes.end)
    }

    pub(crate) fn offsets(&self) -> Option<Range<Offset>> {
        Some(self.chunks.first()?.offsets.start..self.chunks.last()?.offsets.end)
    }
}

impl Encoded for ObjectIndex {
    fn write(&self, out: &mut Vec<u8>) {
        out.put_u64(self.offsets().unwrap_or_default().start.0);
        put_count(self.chunks.len(), out);
        for chunk in &self.chunks {
            out.put_u64(chunk.offsets.end.0);
            out.put_u64(chunk.bytes.end);
            out.put_i64(chunk.max_timestamp.0);
            out.put_u32(chunk.checksum);
        }
        put_count(self.aborted.len(), out);
        for transaction in &self.aborted {
            out.put_i64(transaction.producer_id.0);
            out.put_u64(transaction.first_offset.0);
            out.put_u64(transaction.last_offset.0);
        }
    }

    fn read(reader: &mut FieldReader<'_>) -> Result<Self, Unreadable> {
        let mut index = Self::default();
        let mut start = read_offset(reader, "the first offset")?;
        for _ in 0..reader.u32("the chunk count")? {
            let chunk = Chunk {
                offsets: start..read_offset(reader, "the end offset of a chunk")?,
                bytes: index.bytes()..reader.u64("the end position of a chunk")?,
                max_timestamp: Timestamp(reader.i64("the timestamp of a chunk")?),
                checksum: reader.u32("the checksum of a chunk")?,
            };
            check_bounded(chunk.bytes.end, "the end position of a chunk")?;
            if chunk.offsets.is_empty() || chunk.bytes.end < chunk.bytes.start {
                return Err("its chunks are out of order".into());
            }
            start = chunk.offsets.end;
            index.chunks.push(chunk);
        }
        if index.chunks.is_empty() {
            return Err("it has no chunks".into());
        }
        for _ in 0..reader.u32("the transaction count")? {
            index.aborted.push(AbortedRange {
                producer_id: ProducerId(reader.i64("a producer id")?),
                first_offset: read_offset(reader, "the first offset of a transaction")?,
                last_offset: read_offset(reader, "the last offset of a transaction")?,
            });
        }
        Ok(index)
    }
}

/// The state of the producers at the end of an object, in the format of Kafka's `.snapshot` files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ProducerSnapshot(pub(crate) Vec<u8>);

impl Encoded for ProducerSnapshot {
    fn write(&self, out: &mut Vec<u8>) {
        out.put_slice(&self.0);
    }

    fn read(reader: &mut FieldReader<'_>) -> Result<Self, Unreadable> {
        let rest = std::mem::replace(reader, FieldReader::new(&[]));
        Ok(Self(rest.remaining().to_vec()))
    }
}
