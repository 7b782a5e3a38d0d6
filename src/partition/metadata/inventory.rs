//! The *inventory* records which data a partition should have, so that recovery can tell lost data from an unsynced
//! tail.
//!
//! `inventory.taffrail` consists of two checksummed frames (see `storage::checkpoint::framed`), both at version 1.
//! Their contents are, with sizes in bytes:
//!
//! ```text
//!  first    8  offset below which the log is synced
//!  second  ..  string with the boot id, empty if unknown
//!           4  count of segments; for each: 8 base offset, 8 size (see `ExpectedSize` for the values 0 and 1)
//!           8  log start offset, which stands in for a lost or outdated checkpoint
//!           8  lowest base offset of the segments that were written entirely in this boot
//!           1  0 if the list was retracted (see below), otherwise 1
//! ```
//!
//! The first frame is overwritten after each sync. The whole file is overwritten when the list of segments changes, and
//! the second frame is padded with zeros so that the file never shrinks. It is written in whole pages, because the
//! system must first read a page that is only partly overwritten, which would delay the append that starts a segment.
//!
//! Overwrites are not synced, so a power loss can leave an older version or none. An outdated file must not make
//! recovery report deliberately removed data as lost. Segments are therefore *retracted* before they are truncated or
//! replaced: the file is rewritten to stop expecting their data, and synced. Segments below the checkpointed log start
//! offset need no retraction.
//!
//! An outdated file has no sizes for the newest segments. Suppose that it lists segment 100 as the active one, while
//! the directory also has segment 200, and the records of segment 100 end at 180. Offsets 180..200 may have been lost,
//! or compaction may have removed them. The last byte tells the two cases apart, because a retraction sets it to 0
//! before compaction replaces a segment (see [`ListState`]).
//!
//! A power loss during an overwrite can destroy the whole list. In a log that may have gaps, every lost segment would
//! then look like a gap. Such a log therefore replaces the file atomically instead (see [`UpdateMethod`]).
//!
//! `src/guide/design/durability_and_recovery.md` explains the design.

use std::io::{self, IoSlice};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use crate::error::{Error, Result};
use crate::partition::corruption::findings::{Findings, read_offset};
use crate::segment::SegmentReader;
use crate::storage::checkpoint::{framed, read_all, write_and_rename};
use crate::storage::directory::{remove_if_exists, sync_directory};
use crate::storage::formats;
use crate::storage::{Storage, StorageFile};
use crate::types::Offset;
use crate::util::field_reader::{FieldReader, put_string};
use crate::util::sync::Mutex;
use crate::util::trace;

pub(super) const FILE_NAME: &str = formats::INVENTORY.name;
/// The file of `timestamp_cache`, which is valid only until the next retraction.
pub(super) const TIMESTAMPS_FILE: &str = formats::TIMESTAMPS.name;
const VERSION: u16 = formats::INVENTORY.version;
const FIRST_FRAME_BYTES: usize = formats::INVENTORY.first_frame_bytes.expect("the inventory has two frames");
/// Enough for four million segments.
const MAX_FILE_BYTES: u64 = 64 << 20;
const PAGE_BYTES: usize = 4096;
const MAX_BOOT_ID_BYTES: usize = 1024;
/// The encoded size of a segment's base offset and size.
const SEGMENT_ENTRY_BYTES: usize = 16;

/// The content of `inventory.taffrail`.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Inventory {
    /// `None` if the first frame is invalid.
    synced_offset: Option<Offset>,
    boot_id: String,
    /// In ascending order.
    segments: Vec<ListedSegment>,
    /// The log start offset, or zero if it is unknown.
    pub(crate) log_start: Offset,
    /// The offset from which the segments were written entirely in the boot `boot_id`. The earlier segments existed
    /// before that boot, and so may have gone through a power loss.
    boot_start: Offset,
    pub(crate) list_state: ListState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ListedSegment {
    base: Offset,
    /// The size as it is stored. [`Self::expected_size`] interprets it.
    size: u64,
}

impl ListedSegment {
    /// The stored form of [`ExpectedSize::Any`].
    const ANY_SIZE: u64 = 0;
    /// The stored form of [`ExpectedSize::Merging`]. No batch is this small, so it cannot be a real size.
    const MERGING_SIZE: u64 = 1;

    const fn expected_size(self) -> ExpectedSize {
        match self.size {
            Self::ANY_SIZE => ExpectedSize::Any,
            Self::MERGING_SIZE => ExpectedSize::Merging,
            size => ExpectedSize::Bytes(size),
        }
    }
}

/// What the inventory expects of a segment's file.
#[derive(Clone, Copy)]
enum ExpectedSize {
    /// The file may have any size, or be missing. The segment is active, empty, about to be replaced, or not listed.
    Any,
    /// The file must not be empty or missing. It is the output of a Kafka broker's interrupted compaction, whose source
    /// segments recovery has begun to remove (see [`InventoryWriter::expect_merge`]).
    Merging,
    /// The file must have at least this many bytes.
    Bytes(u64),
}

/// Whether segments may have been changed on purpose since the list was written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ListState {
    /// They may have, so a gap after a newer segment can be deliberate. A retraction precedes every such gap.
    #[default]
    RetractedOrMissing,
    /// They have not. The last listed segment and all later ones must therefore end where the next one begins, even if
    /// compaction has left gaps among the older segments.
    Recorded,
}

/// How a new list of segments replaces the stored one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UpdateMethod {
    /// Does not wait for the disk, but a power loss can tear the list.
    InPlace,
    /// Syncs a new file and renames it. A power loss leaves the old list or the new one.
    Atomic,
}

impl UpdateMethod {
    /// In a contiguous log, the offsets reveal a lost segment even without the list.
    pub(crate) const fn for_log(is_contiguous: bool, segment_count: usize) -> Self {
        let has_sealed_segments = segment_count > 1;
        if has_sealed_segments && !is_contiguous { Self::Atomic } else { Self::InPlace }
    }
}

/// Returns the name and content of the inventory for a copy of a partition. `segments` holds the base offset and size
/// of each segment, in ascending order.
pub(crate) fn inventory_for_copy(
    segments: Vec<(Offset, u64)>,
    log_start: Offset,
    synced_offset: Offset,
) -> (&'static str, Vec<u8>) {
    let inventory = Inventory::new(segments, log_start, synced_offset, ListState::Recorded);
    (FILE_NAME, inventory.encode(|size| size).concat())
}

impl Inventory {
    /// Reads the file in a partition directory. A missing or invalid frame counts as empty.
    pub(crate) fn read(storage: &dyn Storage, directory: &Path) -> Result<Self> {
        let mut bytes = match read_all(storage, &directory.join(FILE_NAME), MAX_FILE_BYTES) {
            Ok(Some(bytes)) => bytes,
            Ok(None) | Err(Error::CorruptFile { .. }) => Bytes::new(),
            Err(error) => return Err(error),
        };
        let rest = bytes.split_off(FIRST_FRAME_BYTES.min(bytes.len()));
        let first = framed::unframe(&bytes, VERSION).unwrap_or_default();
        let second = framed::unframe(&rest, VERSION).unwrap_or_default();
        let synced_offset = read_offset(&mut FieldReader::new(&first)).ok();
        Ok(Self { synced_offset, ..Self::decode_segments(&second).unwrap_or_default() })
    }

    /// Returns the offset below which the log is known to be synced.
    pub(crate) fn synced_offset(&self) -> Offset {
        self.synced_offset.unwrap_or_default()
    }

    /// Returns `true` if the operating system has kept running since the file was written, so that even unsynced writes
    /// have survived.
    pub(crate) fn is_from_current_boot(&self, storage: &dyn Storage) -> bool {
        !self.boot_id.is_empty() && self.boot_id == boot_id(storage)
    }

    /// Returns whether the synced offset is the one that the writer last recorded.
    pub(crate) fn has_latest_synced_offset(&self, storage: &dyn Storage) -> bool {
        self.synced_offset.is_some() && self.is_from_current_boot(storage)
    }

    /// Returns the offset below which segments existed before the last reboot, or `None` if the inventory is not from
    /// the current boot. In those segments, a power loss may have damaged the files that are never synced.
    pub(crate) fn boot_start(&self, storage: &dyn Storage) -> Option<Offset> {
        if self.is_from_current_boot(storage) { Some(self.boot_start) } else { None }
    }

    /// Returns whether the list of segments is missing, or was written by a retraction and so may be out of date.
    pub(super) fn is_retracted_or_missing(&self) -> bool {
        self.list_state == ListState::RetractedOrMissing
    }

    /// Returns whether the inventory has a size for the segment at `base`, and that size is below `len` bytes. Recovery
    /// examines such a segment, because a Kafka broker may have merged later segments into it.
    pub(crate) fn has_grown(&self, base: Offset, len: u64) -> bool {
        match self.expected_size(base) {
            ExpectedSize::Any => false,
            // This holds for any file with a batch, so a recovery that was interrupted examines the segment again.
            ExpectedSize::Merging => ListedSegment::MERGING_SIZE < len,
            ExpectedSize::Bytes(size) => size < len,
        }
    }

    /// Returns whether the inventory has a size for the segment at `base`, and that size is not `len` bytes.
    pub(crate) fn has_other_size(&self, base: Offset, len: u64) -> bool {
        match self.expected_size(base) {
            ExpectedSize::Any | ExpectedSize::Merging => false,
            ExpectedSize::Bytes(size) => size != len,
        }
    }

    /// Returns the base offset and size of the sealed segment that starts below `offset` and ends above it. A retracted
    /// inventory has no answer, because the segments may be changing.
    pub(crate) fn sealed_segment_around(&self, offset: Offset) -> Option<(Offset, u64)> {
        // If a segment starts exactly at `offset`, none is around it.
        let next_index = self.segments.binary_search_by_key(&offset, |segment| segment.base).err()?;
        let is_in_active_segment = next_index == self.segments.len();
        if is_in_active_segment || self.is_retracted_or_missing() {
            return None;
        }
        self.segments[..next_index].last().map(|segment| (segment.base, segment.size))
    }

    /// Returns whether the segment at `base` is known to be sealed, and complete with `len` bytes.
    pub(crate) fn is_sealed_with_size(&self, base: Offset, len: u64) -> bool {
        let Some((_active, sealed)) = self.segments.split_last() else { return false };
        !self.is_retracted_or_missing() && sealed.contains(&ListedSegment { base, size: len })
    }

    fn expected_size(&self, base: Offset) -> ExpectedSize {
        self.index_of(base).map_or(ExpectedSize::Any, |index| self.segments[index].expected_size())
    }

    fn set_size(&mut self, base: Offset, size: u64) {
        if let Some(index) = self.index_of(base) {
            self.segments[index].size = size;
        }
    }

    fn index_of(&self, base: Offset) -> Option<usize> {
        self.segments.binary_search_by_key(&base, |segment| segment.base).ok()
    }

    /// Returns the base offset of the active segment if that segment starts below `offset`, and is synced beyond it.
    pub(crate) fn active_segment_around(&self, offset: Offset) -> Option<Offset> {
        if self.is_retracted_or_missing() {
            return None;
        }
        let base = self.active_base_offset()?;
        if base < offset && offset < self.synced_offset() { Some(base) } else { None }
    }

    pub(crate) fn first_base_offset(&self) -> Option<Offset> {
        self.segments.first().map(|segment| segment.base)
    }

    pub(crate) fn active_base_offset(&self) -> Option<Offset> {
        self.segments.last().map(|segment| segment.base)
    }

    /// Returns the base offsets of the sealed segments in `files` that are newer than this inventory, or have another
    /// size than it says. Compaction has not produced these files, so each must end at the base offset of the next one.
    ///
    /// A segment with a corrupt range in `findings` may have been restored from a copy, so its size may differ.
    pub(crate) fn unrecorded_segments(&self, files: &[(Offset, u64)], findings: &Findings) -> Vec<Offset> {
        let Some((_active, sealed)) = files.split_last() else { return Vec::new() };
        let mut unrecorded = Vec::new();
        for &(base, len) in sealed {
            // After a retraction, compaction may have rewritten the newer segments too.
            let is_newer =
                !self.is_retracted_or_missing() && self.active_base_offset().is_some_and(|active| base >= active);
            let was_corrupt = findings.ranges.iter().any(|range| range.segment() == Some(base));
            if is_newer || (self.has_other_size(base, len) && !was_corrupt) {
                unrecorded.push(base);
            }
        }
        unrecorded
    }

    /// Returns the offset ranges of the sealed segments that are absent from `files` or too short. Considers only the
    /// segments that end within `expected`. `files` holds base offsets and sizes in ascending order.
    pub(crate) fn incomplete_segments(&self, files: &[(Offset, u64)], expected: Range<Offset>) -> Vec<Range<Offset>> {
        let mut incomplete = Vec::new();
        for (listed, next) in self.segments.iter().zip(self.segments.iter().skip(1)) {
            let is_expected = expected.start < next.base && next.base <= expected.end;
            let file = files.binary_search_by_key(&listed.base, |(base, _)| *base);
            let file_size = file.map_or(0, |index| files[index].1);
            let is_too_short = match listed.expected_size() {
                ExpectedSize::Any => false,
                ExpectedSize::Merging => file_size == 0,
                ExpectedSize::Bytes(size) => file_size < size,
            };
            if is_expected && is_too_short {
                incomplete.push(listed.base..next.base);
            }
        }
        incomplete
    }

    pub(crate) fn new(segments: Vec<(Offset, u64)>, log_start: Offset, synced: Offset, list_state: ListState) -> Self {
        let mut segments: Vec<_> = segments.into_iter().map(|(base, size)| ListedSegment { base, size }).collect();
        if let Some(active) = segments.last_mut() {
            active.size = ListedSegment::ANY_SIZE;
        }
        Self { synced_offset: Some(synced), segments, log_start, list_state, ..Self::default() }
    }

    fn decode_segments(bytes: &[u8]) -> std::result::Result<Self, String> {
        let mut reader = FieldReader::new(bytes);
        let mut inventory = Self { boot_id: reader.string("the boot id")?.to_owned(), ..Self::default() };
        let count = reader.u32("the segment count")?;
        for _ in 0..count {
            let base = read_offset(&mut reader)?;
            let size = reader.u64("the segment size")?;
            inventory.segments.push(ListedSegment { base, size });
        }
        inventory.log_start = read_offset(&mut reader)?;
        inventory.boot_start = read_offset(&mut reader)?;
        let is_recorded = reader.flag("the contiguity of newer segments")?;
        inventory.list_state = if is_recorded { ListState::Recorded } else { ListState::RetractedOrMissing };
        Ok(inventory)
    }

    /// Returns the two frames, whose total size `pad` may increase.
    fn encode(&self, pad: impl FnOnce(usize) -> usize) -> [Vec<u8>; 2] {
        let mut bytes = Vec::new();
        put_string(&self.boot_id, &mut bytes);
        bytes.extend(u32::try_from(self.segments.len()).unwrap_or(u32::MAX).to_be_bytes());
        let start = bytes.len();
        // The list can be long, so it is sized once and filled in place.
        bytes.resize(start + self.segments.len() * SEGMENT_ENTRY_BYTES, 0);
        let (entries, _) = bytes[start..].as_chunks_mut::<SEGMENT_ENTRY_BYTES>();
        for (entry, ListedSegment { base, size }) in entries.iter_mut().zip(&self.segments) {
            entry[..8].copy_from_slice(&base.0.to_be_bytes());
            entry[8..].copy_from_slice(&size.to_be_bytes());
        }
        bytes.extend(self.log_start.0.to_be_bytes());
        bytes.extend(self.boot_start.0.to_be_bytes());
        bytes.push(u8::from(self.list_state == ListState::Recorded));
        let overhead = FIRST_FRAME_BYTES + framed::HEADER_BYTES;
        bytes.resize(pad(overhead + bytes.len()) - overhead, 0);
        [first_frame(self.synced_offset()), framed::frame(VERSION, &bytes)]
    }
}

/// How far the log is known to be synced. A retraction sets `latest` to the offset that it writes, which may be lower,
/// and `durable` to zero.
#[derive(Debug, Default)]
struct SyncedOffsets {
    /// The highest synced offset that the partition has reported. The file lacks it if a write has failed.
    latest: Offset,
    /// The synced offset that [`InventoryWriter::sync`] last made durable.
    durable: Offset,
}

/// Keeps `inventory.taffrail` up to date. A failed update only weakens the checks of the next recovery.
#[derive(Debug)]
pub(crate) struct InventoryWriter {
    storage: Arc<dyn Storage>,
    directory: PathBuf,
    /// The lock also serializes changes to the file.
    offsets: Mutex<SyncedOffsets>,
    /// The value for [`Inventory::boot_start`].
    boot_start: Mutex<Offset>,
    /// A cached handle for writing the synced offset. Opening the file after each sync would add half the cost of a
    /// fast fsync.
    file: Mutex<Option<Arc<dyn StorageFile>>>,
}

impl InventoryWriter {
    pub(crate) fn new(storage: &Arc<dyn Storage>, directory: &Path) -> Self {
        Self {
            storage: Arc::clone(storage),
            directory: directory.to_owned(),
            offsets: Mutex::default(),
            boot_start: Mutex::new(Offset::ZERO),
            file: Mutex::new(None),
        }
    }

    pub(crate) fn set_boot_start(&self, offset: Offset) {
        *self.boot_start.lock() = offset;
    }

    /// Writes the list of segments, the log start offset and the synced offset. `stored` is the file's current content,
    /// if known. The write is skipped if nothing would change.
    pub(crate) fn record_segments(
        &self,
        segments: Vec<(Offset, u64)>,
        log_start: Offset,
        synced: Offset,
        stored: Option<&Inventory>,
        method: UpdateMethod,
    ) {
        let mut offsets = self.offsets.lock();
        offsets.latest = synced.max(offsets.latest);
        let inventory = self.with_boot(Inventory::new(segments, log_start, offsets.latest, ListState::Recorded));
        if stored == Some(&inventory) {
            return;
        }
        if method == UpdateMethod::Atomic {
            match self.replace_atomically(&inventory) {
                Ok(()) => return,
                // Overwriting the file works even on a full disk.
                Err(error) => trace::warn!(
                    trace::Fields::of_partition_file(&self.path()),
                    error = &error,
                    "overwriting the list of segments"
                ),
            }
        }
        if let Err(error) = self.write(&inventory) {
            trace::warn!(
                trace::Fields::of_partition_file(&self.path()),
                error = &error,
                "failed to record the list of segments"
            );
        }
    }

    /// Rewrites and syncs the file before data is removed or skipped on purpose.
    ///
    /// The new file lists only `segments`. Those that are also in `replaced` get size 0, so that recovery accepts any
    /// size for them. Removes the file if it cannot be written. Also removes the cached timestamps, which the change
    /// may outdate.
    pub(crate) fn retract(
        &self,
        segments: Vec<(Offset, u64)>,
        replaced: &[Arc<SegmentReader>],
        synced: Offset,
    ) -> Result<()> {
        let mut inventory = self.retracted(segments, synced);
        for segment in replaced {
            inventory.set_size(segment.base_offset(), ListedSegment::ANY_SIZE);
        }
        self.replace_durably(&inventory)
    }

    /// Like [`Self::retract`], for a recovery that has found the log to end at `end`.
    ///
    /// The file keeps the boot id of `stored`. If a file has the current boot id, its readers trust that its synced
    /// offset is the latest one. After a reboot, however, the offset stays outdated until the recovery is complete.
    pub(crate) fn retract_lost(&self, stored: &Inventory, segments: Vec<(Offset, u64)>, end: Offset) -> Result<()> {
        let inventory = self.retracted(segments, stored.synced_offset().min(end));
        self.replace_durably(&Inventory { boot_id: stored.boot_id.clone(), ..inventory })
    }

    fn replace_durably(&self, inventory: &Inventory) -> Result<()> {
        self.remove(TIMESTAMPS_FILE)?;
        let mut offsets = self.offsets.lock();
        *offsets = SyncedOffsets { latest: inventory.synced_offset(), durable: Offset::ZERO };
        let result = self.write_and_sync(inventory);
        drop(offsets);
        if result.is_ok() { sync_directory(&*self.storage, &self.directory) } else { self.invalidate() }
    }

    /// Durably sets the synced offset of a closed partition.
    pub(crate) fn set_synced_offset(&self, synced_offset: Offset) -> Result<()> {
        let inventory =
            Inventory { synced_offset: Some(synced_offset), ..Inventory::read(&*self.storage, &self.directory)? };
        self.overwrite_durably(&inventory)
    }

    /// Durably removes from the inventory the segments that a Kafka broker, while it used this directory, has compacted
    /// into the segment at `base`. That segment will have `len` bytes.
    ///
    /// The merged segment is listed with a placeholder size, so that [`Inventory::has_grown`] stays true for it. If the
    /// removal of the other segments is interrupted, the next recovery therefore examines it again.
    pub(crate) fn expect_merge(&self, base: Offset, len: u64, is_replaced: impl Fn(Offset) -> bool) -> Result<()> {
        let mut inventory = Inventory::read(&*self.storage, &self.directory)?;
        inventory.list_state = ListState::RetractedOrMissing;
        inventory.segments.retain(|segment| !is_replaced(segment.base));
        // The placeholder would make an empty segment look truncated.
        inventory.set_size(base, if len == 0 { ListedSegment::ANY_SIZE } else { ListedSegment::MERGING_SIZE });
        self.overwrite_durably(&inventory)
    }

    /// Records a completed sync. The log must not be truncated during the call.
    pub(crate) fn record_sync(&self, end: Offset) {
        let mut offsets = self.offsets.lock();
        if end <= offsets.latest {
            return;
        }
        offsets.latest = end;
        let mut cached = self.file.lock();
        if cached.is_none() {
            *cached = self.open_unshared();
        }
        let Some(file) = cached.take() else { return };
        // The handle stays cached only if the write succeeds.
        let result = file.write_hint(0, &first_frame(end));
        if result.is_ok() {
            *cached = Some(file);
        }
    }

    /// Makes the synced offset durable if it has advanced since the last call. Unlike a checkpoint, this overwrites the
    /// file in place.
    pub(super) fn sync(&self) -> io::Result<()> {
        let mut offsets = self.offsets.lock();
        if offsets.latest > offsets.durable {
            let file = self.open_or_create()?;
            // If this write fails, an earlier one may still be worth syncing.
            let written = file.write(0, &[IoSlice::new(&first_frame(offsets.latest))]);
            file.sync()?;
            // The file may have been created or renamed into place since the directory was last synced.
            self.storage.sync_directory(&self.directory)?;
            written?;
            offsets.durable = offsets.latest;
        }
        Ok(())
    }

    /// Opens the file for overwriting in place, after separating it from any other hard links. Returns `None` if that
    /// fails.
    fn open_unshared(&self) -> Option<Arc<dyn StorageFile>> {
        let file = self.storage.open(&self.path(), 0).ok()?;
        file.unshare().ok()?;
        Some(file)
    }

    /// Closes the cached handle. The next `record_sync` opens the file again.
    fn release_file(&self) {
        *self.file.lock() = None;
    }

    /// Keeps a late [`Self::sync`] from writing to the directory, which may by then belong to another partition.
    pub(crate) fn close(&self) {
        *self.offsets.lock() = SyncedOffsets::default();
        self.release_file();
    }

    /// Durably removes the file and the cached timestamps. This needs no free space.
    pub(crate) fn invalidate(&self) -> Result<()> {
        self.remove(TIMESTAMPS_FILE)?;
        let mut offsets = self.offsets.lock();
        *offsets = SyncedOffsets::default();
        self.release_file();
        self.remove(FILE_NAME)?;
        drop(offsets);
        sync_directory(&*self.storage, &self.directory)
    }

    /// Returns an inventory that expects neither a log start offset nor anything of newer segments.
    fn retracted(&self, segments: Vec<(Offset, u64)>, synced: Offset) -> Inventory {
        self.with_boot(Inventory::new(segments, Offset::ZERO, synced, ListState::RetractedOrMissing))
    }

    fn with_boot(&self, inventory: Inventory) -> Inventory {
        let boot_start = *self.boot_start.lock();
        Inventory { boot_id: boot_id(&*self.storage), boot_start, ..inventory }
    }

    /// Opens the file for writing. Closes the cached handle first, because a write through the new one may replace a
    /// file that has hard links.
    fn open_or_create(&self) -> io::Result<Arc<dyn StorageFile>> {
        self.release_file();
        match self.storage.open(&self.path(), 0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => self.storage.create(&self.path(), 0),
            result => result,
        }
    }

    fn write(&self, inventory: &Inventory) -> io::Result<Arc<dyn StorageFile>> {
        let file = self.open_or_create()?;
        if file.len()? > MAX_FILE_BYTES {
            file.truncate(0)?;
        }
        let size = usize::try_from(file.len()?).unwrap_or_default();
        let [first, second] = inventory.encode(|needed| needed.max(size).next_multiple_of(PAGE_BYTES));
        file.write(0, &[IoSlice::new(&first), IoSlice::new(&second)])?;
        Ok(file)
    }

    fn replace_atomically(&self, inventory: &Inventory) -> Result<()> {
        self.release_file();
        let frames = inventory.encode(|needed| needed.next_multiple_of(PAGE_BYTES));
        write_and_rename(&*self.storage, &self.path(), &frames.concat())
    }

    fn overwrite_durably(&self, inventory: &Inventory) -> Result<()> {
        self.write_and_sync(inventory).map_err(|error| Error::io("write", self.path(), error))?;
        // The file may have been renamed into place since the directory was last synced.
        sync_directory(&*self.storage, &self.directory)
    }

    fn write_and_sync(&self, inventory: &Inventory) -> io::Result<()> {
        let file = self.write(inventory)?;
        file.sync()
    }

    /// Removes a file if it exists. The caller must sync the directory.
    fn remove(&self, name: &str) -> Result<()> {
        remove_if_exists(&*self.storage, &self.directory.join(name))
    }

    fn path(&self) -> PathBuf {
        self.directory.join(FILE_NAME)
    }
}

fn first_frame(synced_offset: Offset) -> Vec<u8> {
    framed::frame(VERSION, &synced_offset.0.to_be_bytes())
}

fn boot_id(storage: &dyn Storage) -> String {
    match storage.boot_id() {
        Some(id) if id.0.len() <= MAX_BOOT_ID_BYTES => id.0,
        _ => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::util::pinned_bytes::{frame, hex};

    #[test]
    fn inventory_is_pinned() {
        let second = "000162 00000001 0000000000000002 0000000000000003 0000000000000004 0000000000000005 01";
        let listed = Inventory {
            synced_offset: None,
            boot_id: "b".to_owned(),
            segments: vec![ListedSegment { base: Offset(2), size: 3 }],
            log_start: Offset(4),
            boot_start: Offset(5),
            list_state: ListState::Recorded,
        };
        assert_eq!(Inventory::decode_segments(&hex(second)).as_ref(), Ok(&listed));
        let synced = Inventory { synced_offset: Some(Offset(6)), ..listed };
        assert_eq!(synced.encode(|size| size), [frame(1, "0000000000000006"), frame(1, second)]);
    }
}
