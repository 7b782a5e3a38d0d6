//! Keeps the largest timestamp of each sealed segment across restarts, so that the first timestamp lookup need not open
//! every segment.
//!
//! `timestamps.taffrail` is one checksummed frame (see `storage::checkpoint::framed`). It is written on close, with an
//! entry for each intact segment whose largest timestamp is known by then:
//!
//! ```text
//!  0             8      16                  24                          32
//!  | base offset | size | modification time | largest timestamp, or -1 |
//! ```
//!
//! An outdated entry would make lookups skip records. Before any sealed segment changes, the partition calls
//! `InventoryWriter::retract`, which durably removes this file. Other programs do not remove it, so an entry also
//! applies only to a `.log` file with the same size and modification time.

use std::io::IoSlice;

use bytes::{Buf, BufMut};

use super::inventory::TIMESTAMPS_FILE;
use super::partition_dir::PartitionDir;
use crate::error::{Error, Result};
use crate::partition::segment_list::SegmentList;
use crate::storage::checkpoint::framed;
use crate::storage::formats;
use crate::types::{Offset, Timestamp};
use crate::util::trace;

const VERSION: u16 = formats::TIMESTAMPS.version;
const ENTRY_BYTES: usize = 32;
/// Enough for two million segments.
const MAX_FILE_BYTES: u64 = 64 << 20;
/// With fewer segments, the file would save too little to be worth reading and writing.
const MIN_SEGMENTS: usize = 32;

#[derive(Debug, PartialEq, Eq)]
struct Entry {
    base_offset: Offset,
    size: u64,
    modified: Timestamp,
    largest: Option<Timestamp>,
}

impl Entry {
    fn decode(bytes: &[u8; ENTRY_BYTES]) -> Self {
        let mut fields = bytes.as_slice();
        let base_offset = Offset(fields.get_u64());
        let size = fields.get_u64();
        let modified = Timestamp(fields.get_i64());
        let largest = Timestamp::from_i64(fields.get_i64());
        Self { base_offset, size, modified, largest }
    }

    fn encode(&self, content: &mut Vec<u8>) {
        content.put_u64(self.base_offset.0);
        content.put_u64(self.size);
        content.put_i64(self.modified.0);
        content.put_i64(Timestamp::to_i64(self.largest));
    }
}

/// Passes the stored timestamps to the recovered `segments`. A failure is only logged.
pub(in crate::partition) fn load(dir: &PartitionDir, segments: &SegmentList) {
    if !is_enabled(dir, segments) {
        return;
    }
    if let Err(error) = read(dir, segments) {
        trace::warn!(dir, error = &error, "ignoring the cached timestamps");
    }
}

/// Stores the known timestamps of `segments`, which must be durable. A failure is only logged.
pub(in crate::partition) fn save(dir: &PartitionDir, segments: &SegmentList) {
    if !is_enabled(dir, segments) {
        return;
    }
    if let Err(error) = write(dir, segments) {
        trace::warn!(dir, error = &error, "failed to cache the timestamps");
    }
}

fn is_enabled(dir: &PartitionDir, segments: &SegmentList) -> bool {
    // Only the writer of the inventory (the stored list of segments) removes an outdated cache file, so the cache
    // requires an inventory. With corruption, the cache could make a lookup skip a segment that has lost data.
    segments.len() >= MIN_SEGMENTS && dir.inventory.is_some() && dir.corruption.findings().ranges.is_empty()
}

fn read(dir: &PartitionDir, segments: &SegmentList) -> Result<()> {
    let content = framed::read_framed(&*dir.storage, &dir.join(TIMESTAMPS_FILE), VERSION, MAX_FILE_BYTES)?;
    for bytes in content.unwrap_or_default().as_chunks().0 {
        let Entry { base_offset, size, modified, largest } = Entry::decode(bytes);
        if let Some(index) = segments.find(base_offset)
            && let Some(segment) = segments.get(index)
            && let Some(cell) = segments.timestamp_cell(index)
            && segment.size() == size
            && segment.modified()? == modified
        {
            cell.get_or_init(|| largest);
        }
    }
    Ok(())
}

fn write(dir: &PartitionDir, segments: &SegmentList) -> Result<()> {
    let mut content = Vec::new();
    for index in 0..segments.len() {
        if let Some(segment) = segments.get(index)
            && let Some(cell) = segments.timestamp_cell(index)
            && let Some(largest) = cell.get()
            && !segment.is_corrupt()
        {
            let modified = segment.modified()?;
            let entry = Entry { base_offset: segment.base_offset(), size: segment.size(), modified, largest: *largest };
            entry.encode(&mut content);
        }
    }
    // The checksum detects a torn write, so the file needs no sync.
    dir.remove(TIMESTAMPS_FILE)?;
    let path = dir.join(TIMESTAMPS_FILE);
    let file = dir.storage.create(&path, 0).map_err(|error| Error::io("create", &path, error))?;
    file.write(0, &[IoSlice::new(&framed::frame(VERSION, &content))]).map_err(|error| Error::io("write", &path, error))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::util::pinned_bytes::hex;

    #[test]
    fn cached_timestamp_is_pinned() {
        let pinned = hex("0000000000000001 0000000000000002 0000000000000003 0000000000000004");
        let entry = Entry { base_offset: Offset(1), size: 2, modified: Timestamp(3), largest: Some(Timestamp(4)) };
        let mut content = Vec::new();
        entry.encode(&mut content);
        assert_eq!(content, pinned);
        assert_eq!(Entry::decode(&pinned.try_into().unwrap()), entry);
    }
}
