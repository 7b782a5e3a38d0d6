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
use crate::types::{Offset, Timestamp};
use crate::util::trace;

const VERSION: u16 = 1;
const ENTRY_BYTES: usize = 32;
/// Enough for two million segments.
const MAX_FILE_BYTES: u64 = 64 << 20;
/// With fewer segments, the file would save too little to be worth reading and writing.
const MIN_SEGMENTS: usize = 32;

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
    for mut entry in content.unwrap_or_default().chunks_exact(ENTRY_BYTES) {
        let base_offset = Offset(entry.get_u64());
        let size = entry.get_u64();
        let modified = Timestamp(entry.get_i64());
        let largest = Timestamp::from_i64(entry.get_i64());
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
            content.put_u64(segment.base_offset().0);
            content.put_u64(segment.size());
            content.put_i64(segment.modified()?.0);
            content.put_i64(Timestamp::to_i64(*largest));
        }
    }
    // The checksum detects a torn write, so the file needs no sync.
    dir.remove(TIMESTAMPS_FILE)?;
    let path = dir.join(TIMESTAMPS_FILE);
    let file = dir.storage.create(&path, 0).map_err(|error| Error::io("create", &path, error))?;
    file.write(0, &[IoSlice::new(&framed::frame(VERSION, &content))]).map_err(|error| Error::io("write", &path, error))
}
