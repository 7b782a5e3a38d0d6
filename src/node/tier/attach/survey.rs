//! Finds out which of a partition's uploaded records the bucket still has. Changes nothing.
//!
//! The partition's *manifest* lists its data objects, but may itself be missing, corrupt or outdated. The survey
//! therefore also looks for unlisted objects that fill the gaps. Each writer of the manifest has a higher *claim*
//! number than the previous one, and puts that number in the keys of its objects.
//!
//! A survey is part of an *attach* (`Log::attach_store`), which writes a new manifest from the result. Suppose that the
//! offsets 0..400 were uploaded, that only the object 0..100 is intact, and that the disk has 250..400. Then 100..250
//! is lost, and 250..400 is uploaded again.

use std::cmp::Reverse;
use std::ops::Range;
use std::sync::Arc;

use crate::error::{Error, Result, TierProblem};
use crate::node::tier::upload::claim::fenced;
use crate::node::tier::upload::led_partition::LedPartition;
use crate::partition::{Partition, original_checksum};
use crate::record::header::BatchHeader;
use crate::tiering::bucket::{Bucket, Found, unless_damaged};
use crate::tiering::format::{Manifest, ObjectEntry, ObjectId, ScannedObject, Writer};
use crate::types::{LeaderEpoch, Offset};
use crate::util::collections::SortedSet;

/// The plan for a partition that needs a new manifest.
pub(super) struct Survey {
    pub(super) writer: Writer,
    pub(super) previous: Found<Manifest>,
    /// The highest claim in the manifest and in any key.
    pub(super) last_claim: u64,
    pub(super) log_start: Offset,
    /// The offsets below `log_start` that the previous manifest lists, but that an earlier attach has given up as lost.
    ///
    /// Suppose that an attach to another bucket gave up 0..100, so that the log now starts at 100. This bucket's older
    /// manifest still lists 0..400. The new manifest will drop 0..100 here too, so those offsets are reported as lost.
    abandoned: Option<Range<Offset>>,
    /// These cover the offsets from `log_start` on without gaps.
    pub(super) pieces: Vec<Piece>,
    /// The leader epochs according to the bucket.
    pub(super) epochs: Vec<(LeaderEpoch, Offset)>,
}

/// Selects the listed objects that are downloaded and verified. The others only have to exist.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Verify {
    /// Those whose records are still on the disk, or all if any is known to be damaged.
    Replaceable,
    All,
}

/// The source of one range of offsets in the new manifest.
pub(super) enum Piece {
    Intact(ObjectEntry),
    /// These offsets must be uploaded again.
    Local(Range<Offset>),
    Lost(Range<Offset>),
}

impl Survey {
    /// Returns `None` if the partition's objects are intact. Fails if another copy of the log has written them.
    ///
    /// `min_claim` is the claim with which an earlier attach last gave up lost records. A manifest with a lower claim
    /// predates that loss, and is always replaced.
    pub(super) async fn run(
        led: &Arc<LedPartition>,
        writer: Writer,
        min_claim: u64,
        verify: Verify,
    ) -> Result<Option<Self>> {
        let partition = led.partition();
        let tiered_offset = partition.tiered_offset().unwrap_or_default();
        let led = Arc::clone(led);
        let remote = Arc::clone(&led.remote);
        let survey = move |_: &Partition| {
            let previous = led.remote.waiting_bucket.load_even_if_corrupt::<Manifest>(&led.prefix.manifest_key())?;
            let surveyor = Surveyor::new(&led, writer, previous.value.as_ref(), tiered_offset, verify)?;
            surveyor.run(writer, min_claim, previous)
        };
        remote.read_copy(partition, survey).await
    }

    /// Returns the lost offsets from `log_start` on. Retention may have deleted earlier objects during the survey.
    pub(super) fn lost_offsets(&self, log_start: Offset) -> Vec<Range<Offset>> {
        let mut lost: Vec<_> = self.abandoned.iter().cloned().collect();
        for piece in &self.pieces {
            if let Piece::Lost(offsets) = piece
                && offsets.end > log_start
            {
                lost.push(offsets.start.max(log_start)..offsets.end);
            }
        }
        lost
    }
}

struct Surveyor<'a> {
    led: &'a LedPartition,
    verify: Verify,
    bucket: &'a Bucket,
    /// This is empty if the manifest is unusable.
    manifest: Manifest,
    /// Whether the manifest reaches the tiered offset. If not, unlisted objects may continue beyond its end.
    is_manifest_current: bool,
    /// The data objects that exist in the bucket, whether or not the manifest lists them.
    stored: SortedSet<ObjectId>,
    /// The retained offsets that are known to have been uploaded.
    uploaded: Range<Offset>,
    /// The offsets that can be uploaded again from the disk.
    local: Range<Offset>,
    local_state: LocalState,
}

#[derive(PartialEq, Eq)]
enum LocalState {
    /// The objects must match the log.
    Authoritative,
    /// The log may lack uploaded records, and will continue from the manifest.
    Incomplete,
}

impl LocalState {
    fn of(led: &LedPartition, local_end: Offset) -> Self {
        // The replica has been elected, but has not taken over yet or has resigned.
        if !led.is_leading() {
            return Self::Incomplete;
        }
        // The log has damage that the bucket may be able to repair.
        if led.partition().dir().awaits_download() {
            return Self::Incomplete;
        }
        // The log is empty, as it is after the loss of its directory.
        if local_end == Offset::ZERO {
            return Self::Incomplete;
        }
        Self::Authoritative
    }
}

impl<'a> Surveyor<'a> {
    fn new(
        led: &'a LedPartition,
        writer: Writer,
        found: Option<&Manifest>,
        tiered_offset: Offset,
        verify: Verify,
    ) -> Result<Self> {
        let partition = led.partition();
        let bucket = &led.remote.waiting_bucket;
        let manifest = found.cloned().unwrap_or_default();
        if writer.is_fenced_by(manifest.writer) {
            return Err(fenced(bucket, led.prefix, writer, manifest.writer));
        }
        let mut local = partition.local_log_start_offset()..partition.log_end_offset();
        // The log and the manifest have the same leader epochs, and thus the same records, below this offset.
        let matching_end = partition.log_state().matching_end(&manifest);
        if !led.is_leading() && matching_end < manifest.end {
            // The replica has been elected, but is not acting as the leader. If the election was unclean, it may have
            // other records than those that were uploaded.
            local.end = matching_end;
        }
        let stored = bucket.list_data_objects(led.prefix)?.into_iter().collect();
        let local_state = LocalState::of(led, local.end);
        let uploaded = partition.log_start_offset().max(manifest.log_start)..manifest.end.max(tiered_offset);
        let is_manifest_current = found.is_some() && manifest.end >= tiered_offset;
        Ok(Self { led, verify, bucket, manifest, is_manifest_current, stored, uploaded, local, local_state })
    }

    fn run(mut self, writer: Writer, min_claim: u64, previous: Found<Manifest>) -> Result<Option<Survey>> {
        if self.is_manifest_current {
            self.check_history(&self.manifest)?;
        }
        let mut objects = self.intact_listed_objects()?;
        let end = if self.is_manifest_current { self.uploaded.end } else { Offset::MAX };
        let gaps = gaps_between(&objects, self.uploaded.start..end);
        // An earlier attach has given up records since this manifest was written.
        let precedes_loss = self.manifest.claim < min_claim;
        if gaps.is_empty() && !precedes_loss {
            return Ok(None);
        }
        for gap in gaps {
            objects.extend(self.find_unlisted_objects(gap)?);
        }
        objects.sort_by_key(|object| object.id);
        let below_start = self.manifest.log_start..self.manifest.end.min(self.uploaded.start);
        let highest_stored_claim = self.stored.iter().map(|id| id.claim).max().unwrap_or(0);
        Ok(Some(Survey {
            writer,
            previous,
            last_claim: highest_stored_claim.max(self.manifest.claim).max(min_claim),
            log_start: self.uploaded.start,
            abandoned: if precedes_loss && !below_start.is_empty() { Some(below_start) } else { None },
            pieces: self.plan(&objects),
            epochs: self.manifest.epochs,
        }))
    }

    fn intact_listed_objects(&self) -> Result<Vec<ObjectEntry>> {
        let mut listed = Vec::new();
        for entry in &self.manifest.pages {
            if let Some(page) = unless_damaged(|| self.bucket.page(self.led.prefix, entry))? {
                listed.extend(page.objects);
            }
        }
        listed.extend_from_slice(&self.manifest.objects);
        listed.retain(|object| object.end > self.uploaded.start && self.stored.contains(&object.id));
        let has_damage = self.led.partition().tier().faults().damaged_offset().is_some();
        let mut intact = Vec::new();
        for object in listed {
            let is_trusted = self.verify == Verify::Replaceable && !has_damage && object.end <= self.local.start;
            if is_trusted || self.scan(object.id)?.is_some() {
                intact.push(object);
            }
        }
        Ok(intact)
    }

    /// Returns the intact objects that fit into `gap`. Of two with the same start, the later upload wins.
    fn find_unlisted_objects(&mut self, gap: Range<Offset>) -> Result<Vec<ObjectEntry>> {
        let mut candidates: Vec<_> = self.stored.iter().copied().filter(|id| id.start < gap.end).collect();
        candidates.sort_by_key(|id| (id.start, Reverse(*id)));
        let mut objects = Vec::new();
        let mut position = gap.start;
        for id in candidates {
            // Objects must not overlap. But retention can move the log start offset into an object, so the first object
            // of the log may start before it.
            let is_at_log_start = position <= self.uploaded.start;
            if id.start < position && !is_at_log_start {
                continue;
            }
            let Some(scanned) = self.scan(id)? else { continue };
            if position < scanned.entry.end && scanned.entry.end <= gap.end {
                self.check_and_learn_epochs(&scanned)?;
                position = scanned.entry.end;
                objects.push(scanned.entry);
            }
        }
        Ok(objects)
    }

    /// Compares an unlisted object with the local log, and learns its leader epochs.
    fn check_and_learn_epochs(&mut self, scanned: &ScannedObject) -> Result<()> {
        let entry = scanned.entry;
        if entry.end > self.local.start {
            let last_batch = scanned.headers.last().filter(|header| header.next_offset() == entry.end);
            let last_batch_checksum = last_batch.and_then(original_checksum);
            // `check_history` takes a manifest, so make up one that lists only this object.
            self.check_history(&Manifest {
                end: entry.end,
                objects: vec![entry],
                last_batch_checksum,
                ..Manifest::default()
            })?;
        }
        // A log that has lost both its directory and its manifest counts its epochs from zero again.
        let partition = self.led.partition();
        let last_epoch = scanned.headers.last().and_then(BatchHeader::leader_epoch);
        if self.led.is_leading() && partition.downloader().continues_before_epoch(entry.end, last_epoch)? {
            let detail = format!("the log of {} continues these objects in an earlier leader epoch", partition.name());
            return Err(self.bucket.raise(&self.led.prefix.to_string(), TierProblem::Diverged, detail));
        }
        let epochs = &mut self.manifest.epochs;
        for header in &scanned.headers {
            if let Some(epoch) = header.leader_epoch()
                && epochs.last().is_none_or(|&(last, start)| last < epoch && start <= header.base_offset())
            {
                epochs.push((epoch, header.base_offset()));
            }
        }
        Ok(())
    }

    /// Fails if the objects of `manifest` contradict the local log. An incomplete log is not compared.
    fn check_history(&self, manifest: &Manifest) -> Result<()> {
        if self.local_state == LocalState::Incomplete {
            return Ok(());
        }
        let partition = self.led.partition();
        let is_tiered = || partition.tiered_offset().is_some_and(|tiered_offset| manifest.end <= tiered_offset);
        let contradiction = match partition.downloader().contradiction_with(manifest) {
            // The local batch to compare with is corrupt. That is no contradiction if this log has uploaded the batch
            // itself, because the log can download it once a manifest lists it.
            Err(Error::Corrupt { .. }) if is_tiered() => None,
            result => result?,
        };
        let Some(contradiction) = contradiction else { return Ok(()) };
        let detail = format!("the objects contradict the log of {}: {contradiction}", partition.name());
        Err(self.bucket.raise(&self.led.prefix.to_string(), TierProblem::Diverged, detail))
    }

    fn scan(&self, id: ObjectId) -> Result<Option<ScannedObject>> {
        let now = self.led.remote.env().now().wall;
        unless_damaged(|| self.bucket.scan_object(self.led.prefix, id, now))
    }

    fn plan(&self, objects: &[ObjectEntry]) -> Vec<Piece> {
        let start = self.uploaded.start;
        let end = objects.iter().map(|object| object.end).fold(self.uploaded.end, Offset::max);
        // A missing object may have had tombstones for records in earlier objects. Compaction may have removed those
        // tombstones from the disk, so filling only the gap could revive deleted keys. Upload the whole log instead.
        let has_gaps = !gaps_between(objects, start..end).is_empty();
        let is_local_whole = self.local_state == LocalState::Authoritative && self.local.start <= start;
        if self.led.is_compacted && has_gaps && is_local_whole {
            return vec![Piece::Local(start..end)];
        }
        let mut pieces = Vec::new();
        let mut position = start;
        for object in objects {
            self.plan_gap(position..object.id.start, &mut pieces);
            pieces.push(Piece::Intact(*object));
            position = object.end;
        }
        self.plan_gap(position..end, &mut pieces);
        // Leave a last local piece to the partition's uploader, which continues from the end of the manifest, and is
        // faster.
        pieces.pop_if(|piece| matches!(piece, Piece::Local(_)));
        pieces
    }

    fn plan_gap(&self, gap: Range<Offset>, pieces: &mut Vec<Piece>) {
        if gap.is_empty() {
            return;
        }
        let local = self.local.start.max(gap.start)..self.local.end.min(gap.end);
        if local.is_empty() {
            pieces.push(Piece::Lost(gap));
            return;
        }
        if gap.start < local.start {
            pieces.push(Piece::Lost(gap.start..local.start));
        }
        pieces.push(Piece::Local(local.clone()));
        if local.end < gap.end {
            pieces.push(Piece::Lost(local.end..gap.end));
        }
    }
}

/// Returns the parts of `offsets` that none of the sorted `objects` covers.
fn gaps_between(objects: &[ObjectEntry], offsets: Range<Offset>) -> Vec<Range<Offset>> {
    let mut gaps = Vec::new();
    let mut position = offsets.start;
    for object in objects {
        gaps.push(position..object.id.start);
        position = object.end;
    }
    gaps.push(position..offsets.end);
    gaps.retain(|gap| !gap.is_empty());
    gaps
}
