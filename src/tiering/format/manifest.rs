//! The manifest, which lists the data objects of a partition, and the pages that hold its older entries.
//!
//! Before a leader uploads, it *claims* the manifest: it stores itself as the writer, and increments the claim number.
//! Every write of the manifest is conditional on its previous version, so the former leader's next write fails.
//!
//! ```text
//! size  field
//!    8  owner epoch of the writer
//!    4  leader epoch of the writer
//!    8  random id of the writer
//!    8  claim number
//!    8  sequence, which counts all changes
//!    8  log start offset
//!    8  tiered offset
//!    1  flags: 1 if the checksum follows, 2 for `Manifest::may_be_ahead_of_output`
//!   ..  checksum of the batch that ends at the tiered offset (4)
//!   ..  list of leader epochs: epoch (4), start offset (8)
//!   ..  list of pages: id, end offset (8), size of the batches (8), largest timestamp (8)
//!   ..  list of entries
//!
//! id = first offset (8), claim number (8), serial number (8)
//! entry = id, end offset (8), size of the batches (8), size of the index (4), size of the producer snapshot (4),
//!         largest timestamp (8)
//! ```
//!
//! A page is a list of entries.

use bytes::BufMut;

use super::codec::{Encoded, check_bounded, put_fields, read_fields};
use super::keys::ObjectId;
use crate::error::Unreadable;
use crate::protocol::stored_struct;
use crate::types::{LeaderEpoch, Offset, Timestamp};
use crate::util::field_reader::FieldReader;

const HAS_CHECKSUM: u8 = 1;
const MAY_BE_AHEAD_OF_OUTPUT: u8 = 2;

/// The uploaded part of a partition. An object is in use exactly if the manifest lists it.
///
/// The pages, followed by the objects, cover `log_start..end` without gaps or overlaps. The first of them can start
/// below `log_start`. Entries of the first page that end at or below `log_start` do not count as listed.
///
/// For example, if `log_start` is 150 and the first page has entries for 0..100 and 100..200, only the second entry is
/// listed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Manifest {
    /// The holder of the latest claim, which alone may change the manifest.
    pub(crate) writer: Writer,
    /// Counts the claims.
    pub(crate) claim: u64,
    /// Counts all changes, so that no two versions have the same bytes.
    pub(crate) sequence: u64,
    pub(crate) log_start: Offset,
    /// The tiered offset, at which the listed records end.
    pub(crate) end: Offset,
    /// The checksum of the batch that ends at `end`, unless it was not uploaded or compaction had changed it. This
    /// distinguishes two copies of a log that have received different records in the same leader epoch.
    pub(crate) last_batch_checksum: Option<u32>,
    /// Set if this partition stores the offsets of groups, and the bucket may lack records of other partitions that
    /// were produced before those offsets were committed.
    ///
    /// Suppose that an application consumes a record, produces a result, and commits its offset. If only the commit is
    /// uploaded, a restored log lacks the result, and the group skips the record from which it was computed.
    pub(crate) may_be_ahead_of_output: bool,
    /// The start offset of each leader epoch that starts below `end`, in ascending order.
    pub(crate) epochs: Vec<(LeaderEpoch, Offset)>,
    pub(crate) pages: Vec<PageEntry>,
    /// The newest objects. This is empty only if `pages` is.
    pub(crate) objects: Vec<ObjectEntry>,
}

stored_struct! {
    /// Identifies a leader during one term of its leadership.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub(crate) struct Writer {
        /// The number of restores that have taken over the bucket.
        pub(crate) owner_epoch: u64,
        /// The leader epoch in the cluster's metadata. It is always 0 in a standalone log.
        pub(crate) leader_epoch: LeaderEpoch,
        /// A random id, by which a writer recognizes its own claim after a lost reply.
        pub(crate) id: u64,
    }
}

impl Writer {
    pub(crate) fn is_fenced_by(self, other: Self) -> bool {
        (other.owner_epoch, other.leader_epoch) > (self.owner_epoch, self.leader_epoch)
    }
}

stored_struct! {
    /// A data object, which covers the offsets `id.start..end`.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub(crate) struct ObjectEntry {
        pub(crate) id: ObjectId,
        pub(crate) end: Offset,
        /// The size of the batches, which is also the position of the index.
        pub(crate) bytes: u64,
        pub(crate) index_bytes: u32,
        /// The size of the producer snapshot, which follows the index and ends the object.
        pub(crate) snapshot_bytes: u32,
        /// The largest timestamp, or the time of the upload if no record has one.
        pub(crate) max_timestamp: Timestamp,
    }
}

stored_struct! {
    /// A page, which covers the offsets `id.start..end`. The size and the timestamp describe its listed objects.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub(crate) struct PageEntry {
        pub(crate) id: ObjectId,
        pub(crate) end: Offset,
        pub(crate) bytes: u64,
        pub(crate) max_timestamp: Timestamp,
    }
}

/// Consecutive entries that were moved out of the manifest to keep it small.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Page {
    pub(crate) objects: Vec<ObjectEntry>,
}

impl Manifest {
    /// Returns the manifest that `writer` must store to claim this one.
    pub(crate) fn claimed_by(&self, writer: Writer) -> Self {
        Self { writer, claim: self.claim + 1, sequence: self.sequence + 1, ..self.clone() }
    }

    /// Returns the size of the batches in all listed objects.
    pub(crate) fn bytes(&self) -> u64 {
        let mut bytes = 0_u64;
        for page in &self.pages {
            bytes = bytes.saturating_add(page.bytes);
        }
        for object in &self.objects {
            bytes = bytes.saturating_add(object.bytes);
        }
        bytes
    }

    /// Returns the id of the oldest page, or else of the oldest object.
    pub(crate) fn first_entry_id(&self) -> Option<ObjectId> {
        match self.pages.first() {
            Some(page) => Some(page.id),
            None => self.objects.first().map(|object| object.id),
        }
    }

    /// Returns the largest timestamp in all listed objects.
    pub(crate) fn max_timestamp(&self) -> Option<Timestamp> {
        let pages = self.pages.iter().map(|page| page.max_timestamp);
        pages.chain(self.objects.iter().map(|object| object.max_timestamp)).max()
    }

    /// Returns whether the entries cover `log_start..end` without gaps or overlaps.
    pub(crate) fn covers_its_offsets(&self) -> bool {
        let pages = self.pages.iter().map(|page| page.id.start..page.end);
        let objects = self.objects.iter().map(|object| object.id.start..object.end);
        let ranges: Vec<_> = pages.chain(objects).collect();
        let reaches_both_ends = match (ranges.first(), self.objects.last()) {
            (None, _) => self.log_start == self.end,
            (Some(first), Some(last)) => first.contains(&self.log_start) && last.end == self.end,
            // The newest entries are never moved to a page, so a manifest with pages also has objects.
            (Some(_), None) => false,
        };
        reaches_both_ends && ranges.is_sorted_by(|previous, next| previous.end == next.start)
    }

    fn validate(&self) -> Result<(), String> {
        check_bounded(self.writer.owner_epoch, "the owner epoch")?;
        check_bounded(self.claim, "the claim")?;
        check_bounded(self.sequence, "the sequence")?;
        for page in &self.pages {
            check_entry(page.id, page.end, page.bytes)?;
        }
        for object in &self.objects {
            check_entry(object.id, object.end, object.bytes)?;
        }
        if !self.covers_its_offsets() {
            return Err(format!("its entries do not cover the offsets {}..{}", self.log_start, self.end));
        }
        // An epoch without records starts at the same offset as the next one.
        let is_ascending = self
            .epochs
            .is_sorted_by(|(epoch, start), (next_epoch, next_start)| epoch < next_epoch && start <= next_start);
        if !is_ascending || self.epochs.iter().any(|(_, start)| *start >= self.end) {
            return Err("its leader epochs are out of order".to_owned());
        }
        Ok(())
    }
}

impl Encoded for Manifest {
    fn write(&self, out: &mut Vec<u8>) {
        put_fields(&[&self.writer, &self.claim, &self.sequence, &self.log_start, &self.end], out);
        let checksum_flag = if self.last_batch_checksum.is_some() { HAS_CHECKSUM } else { 0 };
        let output_flag = if self.may_be_ahead_of_output { MAY_BE_AHEAD_OF_OUTPUT } else { 0 };
        out.put_u8(checksum_flag | output_flag);
        if let Some(checksum) = self.last_batch_checksum {
            out.put_u32(checksum);
        }
        put_fields(&[&self.epochs, &self.pages, &self.objects], out);
    }

    fn read(reader: &mut FieldReader<'_>) -> Result<Self, Unreadable> {
        let mut manifest = Self::default();
        let Self { writer, claim, sequence, log_start, end, .. } = &mut manifest;
        read_fields(&mut [writer, claim, sequence, log_start, end], reader)?;
        let flags = reader.u8("the flags")?;
        if flags & !(HAS_CHECKSUM | MAY_BE_AHEAD_OF_OUTPUT) != 0 {
            return Err(Unreadable::Unknown("it has unknown flags".to_owned()));
        }
        manifest.may_be_ahead_of_output = flags & MAY_BE_AHEAD_OF_OUTPUT != 0;
        if flags & HAS_CHECKSUM != 0 {
            manifest.last_batch_checksum = Some(reader.u32("the checksum of the last batch")?);
        }
        read_fields(&mut [&mut manifest.epochs, &mut manifest.pages, &mut manifest.objects], reader)?;
        manifest.validate()?;
        Ok(manifest)
    }
}

impl PageEntry {
    /// Describes the page `id`, whose listed objects are `objects`.
    pub(crate) fn new(id: ObjectId, objects: &[ObjectEntry]) -> Self {
        let mut entry = Self { id, end: id.start, bytes: 0, max_timestamp: Timestamp(i64::MIN) };
        for object in objects {
            entry.end = object.end;
            entry.bytes = entry.bytes.saturating_add(object.bytes);
            entry.max_timestamp = entry.max_timestamp.max(object.max_timestamp);
        }
        entry
    }
}

impl Page {
    /// Returns the entries that are still listed if the log starts at `log_start`.
    pub(crate) fn listed(&self, log_start: Offset) -> &[ObjectEntry] {
        let expired = self.objects.partition_point(|object| object.end <= log_start);
        &self.objects[expired..]
    }
}

impl Encoded for Page {
    fn write(&self, out: &mut Vec<u8>) {
        put_fields(&[&self.objects], out);
    }

    fn read(reader: &mut FieldReader<'_>) -> Result<Self, Unreadable> {
        let mut objects = Vec::<ObjectEntry>::new();
        read_fields(&mut [&mut objects], reader)?;
        for object in &objects {
            check_entry(object.id, object.end, object.bytes)?;
        }
        if !objects.is_sorted_by(|previous, next| previous.end == next.id.start) {
            return Err("its entries are not consecutive".into());
        }
        Ok(Self { objects })
    }
}

fn check_entry(id: ObjectId, end: Offset, bytes: u64) -> Result<(), String> {
    if end <= id.start {
        return Err(format!("the entry {id} covers no offsets"));
    }
    check_bounded(bytes, "the size of an entry")
}
