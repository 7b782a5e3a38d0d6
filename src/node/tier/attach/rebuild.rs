//! Writes a new *manifest*, the list of a partition's uploaded objects, after the bucket has lost some of them.
//!
//! The [`Survey`] tells for each range of offsets whether its object is intact, must be uploaded again, or is lost.

use std::ops::Range;
use std::sync::Arc;

use super::survey::{Piece, Survey};
use crate::directory::tier::trust::write_marks;
use crate::error::{Error, Result};
use crate::node::tier::catalog::{CatalogController as _, ControllerLink};
use crate::node::tier::upload::draft::Draft;
use crate::node::tier::upload::led_partition::LedPartition;
use crate::partition::{Partition, UploadReader};
use crate::tiering::bucket::Replacement;
use crate::tiering::format::{DataObject, Encoded, Manifest, ObjectId};
use crate::types::{LeaderEpoch, Offset, Timestamp};

/// Keeps a number that is taken from the clock far below the limit of the format.
const MAX_CLOCK_NUMBER: i64 = 1 << 47;

pub(super) async fn run(controller: &ControllerLink, led: &Arc<LedPartition>, survey: Survey) -> Result<()> {
    let remote = &led.remote;
    let prefix = led.prefix;
    let expected = survey.previous.version.clone();
    let has_loss = !survey.lost_offsets(survey.log_start).is_empty();
    let builder = ManifestBuilder::new(Arc::clone(led), &survey);
    let manifest = remote.read_copy(led.partition(), move |_| builder.build(survey)).await?;
    if has_loss {
        // Record the loss in the metadata. Another bucket may still have the lost records, under an older manifest. If
        // the log is later opened with that bucket, it must not delete them as if they had expired.
        controller.execute(write_marks::raise(&controller.image(), &prefix.manifest_key(), manifest.claim)).await?;
    }
    let replacement = remote.replace_manifest(&remote.waiting_bucket, prefix, manifest.clone(), expected).await?;
    if let Replacement::Conflict(_) = replacement {
        return Err(remote.bucket.changed_meanwhile(&prefix.manifest_key()));
    }
    let adopt = move |partition: &Partition| partition.restore().adopt_rebuilt_manifest(prefix.tier, &manifest);
    led.with_partition(adopt).await
}

struct ManifestBuilder {
    led: Arc<LedPartition>,
    draft: Draft,
    next_number: u64,
}

impl ManifestBuilder {
    fn new(led: Arc<LedPartition>, survey: &Survey) -> Self {
        // The manifest's two counters, `claim` and `sequence`, must exceed all their earlier values, which caches and
        // old directories may remember. The latest values may be lost with the old manifest, so continue from the time
        // in milliseconds, which is larger than any of them.
        let time = led.remote.env().now().wall.0.clamp(0, MAX_CLOCK_NUMBER).cast_unsigned();
        let previous = survey.previous.value.as_ref();
        let manifest = Manifest {
            writer: survey.writer,
            claim: survey.last_claim.max(time) + 1,
            sequence: previous.map_or(0, |manifest| manifest.sequence).max(time) + 1,
            log_start: survey.log_start,
            end: survey.log_start,
            may_be_ahead_of_output: led.stores_group_offsets(),
            ..Manifest::default()
        };
        Self { draft: Draft::new(led.prefix, manifest), led, next_number: 0 }
    }

    fn build(mut self, survey: Survey) -> Result<Manifest> {
        for piece in survey.pieces {
            match piece {
                Piece::Intact(object) => self.draft.manifest.objects.push(object),
                Piece::Local(offsets) => self.upload(offsets)?,
                Piece::Lost(offsets) => self.skip(offsets)?,
            }
        }
        while let Some(page) = self.draft.full_page(self.led.remote.config.page_entries()) {
            let id = self.new_id(page.objects[0].id.start);
            let key = self.led.prefix.page_key(id);
            self.led.remote.waiting_bucket.create(&key, &[page.encode(&key)])?;
            self.draft.add_page(id, page);
        }
        let mut manifest = self.draft.manifest;
        let Some(last) = manifest.objects.last().copied() else { return Ok(manifest) };
        manifest.end = last.end;
        let uploaded_epoch = survey.epochs.last().map_or_default(|(epoch, _)| *epoch);
        raise_leader_epoch(&self.led, last.end, uploaded_epoch)?;
        // If the log ends before the objects do, only the bucket knows all their epochs.
        manifest.epochs = self.led.partition().tiered_log().epochs_up_to(last.end).unwrap_or(survey.epochs);
        manifest.epochs.retain(|(_, start)| *start < last.end);
        if let Some(previous) = survey.previous.value
            && previous.end == last.end
        {
            manifest.last_batch_checksum = previous.last_batch_checksum;
        }
        Ok(manifest)
    }

    fn upload(&mut self, mut offsets: Range<Offset>) -> Result<()> {
        let mut reader = UploadReader::ending_at(offsets.end);
        while !offsets.is_empty() {
            let object = match reader.read(self.led.partition(), offsets.start, &self.led.remote.config)? {
                Some(upload) if upload.object.offsets.start == offsets.start => upload.object,
                _ => return Err(Error::LogChanged { offset: offsets.start }),
            };
            offsets.start = object.offsets.end;
            self.write(object, self.led.remote.env().now().wall)?;
        }
        Ok(())
    }

    /// Makes the log start after lost offsets. If intact records precede them, an object without batches covers them.
    fn skip(&mut self, offsets: Range<Offset>) -> Result<()> {
        let Some(previous) = self.draft.manifest.objects.last().copied() else {
            self.draft.advance_log_start(offsets.end);
            return Ok(());
        };
        let object = self.led.partition().upload_source().empty_object(offsets)?;
        self.write(object, previous.max_timestamp)
    }

    fn write(&mut self, object: DataObject, default_timestamp: Timestamp) -> Result<()> {
        let id = self.new_id(object.offsets.start);
        let (entry, parts) = object.encode(self.led.prefix, id, default_timestamp);
        self.led.remote.waiting_bucket.create(&self.led.prefix.data_key(id), &parts)?;
        self.draft.manifest.objects.push(entry);
        Ok(())
    }

    const fn new_id(&mut self, start: Offset) -> ObjectId {
        let number = self.next_number;
        self.next_number += 1;
        ObjectId { start, claim: self.draft.manifest.claim, number }
    }
}

/// Raises the leader epoch of a standalone log to that of the last uploaded record, if the log reaches `uploaded_end`.
///
/// A log that has lost its directory counts its epochs from zero again, but epochs must not decrease along the log.
/// Suppose that the objects end at offset 400 in epoch 5, and that the log is in epoch 0. The log then begins epoch 5.
/// If it has appended offset 400 in epoch 0 since the survey, it is too late for that, and this function fails.
fn raise_leader_epoch(led: &LedPartition, uploaded_end: Offset, uploaded_epoch: LeaderEpoch) -> Result<()> {
    let partition = led.partition();
    let appends_after_objects = led.replica.is_standalone() && partition.log_end_offset() >= uploaded_end;
    if appends_after_objects && partition.leader_epoch() < uploaded_epoch {
        partition.begin_leader_epoch(uploaded_epoch)?;
        if partition.downloader().continues_before_epoch(uploaded_end, Some(uploaded_epoch))? {
            return Err(Error::LogChanged { offset: uploaded_end });
        }
    }
    Ok(())
}
