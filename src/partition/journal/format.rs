//! The names and contents of the journal's files. Integers are big-endian.
//!
//! A journal file starts with an empty frame (see `storage::checkpoint::framed`) that holds the version. Entries
//! follow:
//!
//! ```text
//!  position  size  field
//!         0     4  magic, "TAFJ"
//!         4     4  CRC-32 (IEEE) of the rest of the entry
//!         8     8  id of the partition's stamp
//!        16     8  base offset of the segment
//!        24     4  byte position in the segment
//!        28     4  length of the data
//!        32    ..  data
//! ```
//!
//! A *stamp* is an empty file in a partition's directory, whose id ties entries to that partition ([`JournalStamp`]).
//!
//! Each entry can be decoded by itself, so a reader skips invalid bytes by searching for the next magic. If an entry is
//! torn or partly overwritten, that search runs through its data, where a record's value could pass for an entry. Data
//! that contains the magic is therefore never journaled. Its partition syncs its own segment instead.

use std::io;
use std::path::{Path, PathBuf};

use bytes::{Buf, BufMut, Bytes};

use crate::error::Result;
use crate::storage::checkpoint::framed;
use crate::storage::directory::{remove_if_exists, sync_directory};
use crate::storage::formats;
use crate::storage::{DirEntry, Storage};
use crate::types::Offset;

pub(crate) const FILE_NAMES: [&str; 2] = [formats::JOURNAL_0.name, formats::JOURNAL_1.name];
pub(crate) const VERSION: u16 = formats::JOURNAL_0.version;
pub(super) const ENTRY_HEADER_BYTES: usize = 32;
const STAMP_PREFIX: &str = "journaled-";
const MAGIC: [u8; 4] = *b"TAFJ";
/// The checksum covers an entry from this byte position onwards.
const CHECKSUMMED_START: usize = 8;

pub(super) fn file_header() -> Vec<u8> {
    framed::frame(VERSION, &[])
}

/// A copy of some bytes of a segment's `.log` file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) stamp_id: u64,
    pub(crate) base_offset: Offset,
    pub(crate) position: u32,
    pub(crate) data: Bytes,
}

impl Entry {
    /// Returns whether an entry may have `data`, because no part of that data can pass for another entry.
    pub(crate) fn can_hold(data: &[u8]) -> bool {
        let from = |start| data.get(start..).unwrap_or_default();
        let mut has_magic = false;
        // Without branches, the compiler compares many positions at once.
        for (((first, second), third), fourth) in data.iter().zip(from(1)).zip(from(2)).zip(from(3)) {
            has_magic |= (first ^ MAGIC[0]) | (second ^ MAGIC[1]) | (third ^ MAGIC[2]) | (fourth ^ MAGIC[3]) == 0;
        }
        !has_magic
    }

    pub(crate) fn encode(&self, buffer: &mut Vec<u8>) {
        let start = buffer.len();
        buffer.put_slice(&MAGIC);
        buffer.put_u32(0);
        buffer.put_u64(self.stamp_id);
        buffer.put_u64(self.base_offset.0);
        buffer.put_u32(self.position);
        buffer.put_u32(u32::try_from(self.data.len()).unwrap_or(u32::MAX));
        buffer.put_slice(&self.data);
        let checksum = crc32fast::hash(&buffer[start + CHECKSUMMED_START..]);
        buffer[start + MAGIC.len()..start + CHECKSUMMED_START].copy_from_slice(&checksum.to_be_bytes());
    }

    /// Returns the valid entries in `file` whose stamp id satisfies `is_wanted`.
    pub(crate) fn decode_all(file: &Bytes, is_wanted: impl Fn(u64) -> bool) -> Vec<Self> {
        let mut entries = Vec::new();
        let mut start = 0;
        while let Some(skipped) = file[start..].windows(MAGIC.len()).position(|window| window == MAGIC) {
            start += skipped;
            if let Some(entry) = Self::decode(file, start, &is_wanted) {
                start += ENTRY_HEADER_BYTES + entry.data.len();
                entries.push(entry);
            } else {
                start += MAGIC.len();
            }
        }
        entries
    }

    fn decode(file: &Bytes, start: usize, is_wanted: impl Fn(u64) -> bool) -> Option<Self> {
        let mut header = file.get(start + MAGIC.len()..start + ENTRY_HEADER_BYTES)?;
        let checksum = header.get_u32();
        let stamp_id = header.get_u64();
        let base_offset = Offset(header.get_u64());
        let position = header.get_u32();
        let len = header.get_u32();

        // Positions in a segment have 31 bits.
        let end_position = position.checked_add(len)?;
        if i32::try_from(end_position).is_err() {
            return None;
        }
        let data_start = start + ENTRY_HEADER_BYTES;
        let data_len = usize::try_from(len).ok()?;
        let end = data_start.checked_add(data_len)?;
        // Check the id first, so that records which resemble entries cannot make the search take quadratic time.
        if !is_wanted(stamp_id) {
            return None;
        }
        let checksummed = file.get(start + CHECKSUMMED_START..end)?;
        if crc32fast::hash(checksummed) != checksum {
            return None;
        }
        Some(Self { stamp_id, base_offset, position, data: file.slice(data_start..end) })
    }
}

/// An empty file in a partition directory, with a random id in its name. The journal entries that carry this id apply
/// to the partition only while the file exists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct JournalStamp {
    pub(crate) directory: PathBuf,
    pub(crate) id: u64,
}

impl JournalStamp {
    pub(crate) fn new(directory: &Path, id: u64) -> Self {
        Self { directory: directory.to_owned(), id }
    }

    /// Returns the stamps in the listing of a partition directory.
    pub(crate) fn find(directory: &Path, entries: &[DirEntry]) -> Vec<Self> {
        let mut files = Vec::new();
        for entry in entries {
            if !entry.is_directory
                && let Some(file) = Self::parse(directory, &entry.name)
            {
                files.push(file);
            }
        }
        files
    }

    fn parse(directory: &Path, name: &str) -> Option<Self> {
        let (_, digits) = name.strip_suffix(".taffrail")?.rsplit_once('-')?;
        let id = u64::from_str_radix(digits, 16).ok()?;
        let stamp = Self::new(directory, id);
        if stamp.name() == name { Some(stamp) } else { None }
    }

    fn name(&self) -> String {
        format!("{STAMP_PREFIX}{:016x}.taffrail", self.id)
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.directory.join(self.name())
    }

    /// Returns `true` if the file is known not to exist.
    pub(crate) fn is_removed(&self, storage: &dyn Storage) -> bool {
        storage.modified(&self.path()).is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
    }

    /// Durably removes the file, which needs no free space. The data of the stamp's entries must already be synced in
    /// the segments.
    pub(crate) fn remove(&self, storage: &dyn Storage) -> Result<()> {
        remove_if_exists(storage, &self.path())?;
        sync_directory(storage, &self.directory)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(stamp_id: u64, data: &[u8]) -> Entry {
        Entry { stamp_id, base_offset: Offset(7), position: 300, data: Bytes::copy_from_slice(data) }
    }

    fn encode(entries: &[Entry]) -> Vec<u8> {
        let mut bytes = file_header();
        for entry in entries {
            entry.encode(&mut bytes);
        }
        bytes
    }

    #[test]
    fn entry_has_documented_layout() {
        let mut bytes = Vec::new();
        entry(0x0102, b"abc").encode(&mut bytes);
        let fields = b"\0\0\0\0\0\0\x01\x02\0\0\0\0\0\0\0\x07\0\0\x01\x2c\0\0\0\x03abc";
        assert_eq!(bytes, [&b"TAFJ"[..], &crc32fast::hash(fields).to_be_bytes(), fields].concat());
    }

    #[test]
    fn header_and_stamp_are_pinned() {
        assert_eq!(file_header(), crate::util::pinned_bytes::frame(1, ""));
        let stamp = JournalStamp::parse(Path::new("p"), "journaled-00000000000001ab.taffrail");
        assert_eq!(stamp, Some(JournalStamp::new(Path::new("p"), 0x1ab)));
    }

    #[test]
    fn flipped_bit_loses_only_its_own_entry() {
        let entries = [entry(1, b"first"), entry(2, b"TAFJ second"), entry(1, b"third")];
        let bytes = encode(&entries);
        let second = encode(&entries[..1]).len()..encode(&entries[..2]).len();
        for bit in second.start * 8..second.end * 8 {
            let mut corrupt = bytes.clone();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(Entry::decode_all(&corrupt.into(), |_| true), [entries[0].clone(), entries[2].clone()]);
        }
    }

    #[test]
    fn torn_entry_is_ignored() {
        let entries = [entry(1, b"first"), entry(1, b"second")];
        let bytes = Bytes::from(encode(&entries));
        for len in encode(&entries[..1]).len()..bytes.len() {
            assert_eq!(Entry::decode_all(&bytes.slice(..len), |_| true), entries[..1]);
        }
    }
}
