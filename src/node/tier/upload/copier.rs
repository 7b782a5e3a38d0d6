//! Decides when to cut a data object, and uploads it.
//!
//! Stable records wait until they fill an object, or until they are *due*: their upload interval has passed, or
//! something is waiting for their upload. Several uploads can run at once. The copier does not list its objects in the
//! partition's manifest, which is the committer's job.

use std::ops::Range;
use std::sync::Arc;

use super::led_partition::{Activity, Backlog, LedPartition};
use super::objects::{ClaimObjects, NewObject, UploadState};
use super::resources::CopyResources;
use crate::error::Result;
use crate::partition::{Upload, UploadReader};
use crate::runtime::executor::race;
use crate::tiering::retries::StoreBackoff;
use crate::types::Offset;
use crate::util::sync::Mutex;
use crate::util::sync::slots::Slot;

/// The factor by which the first object after a failed upload is smaller than a full one.
const SMALL_OBJECT_DIVISOR: u64 = 256;

#[derive(Clone, Copy, PartialEq, Eq)]
enum ObjectSize {
    Regular,
    /// The object follows a failure. No other one starts until its upload has succeeded.
    Small,
}

enum Event {
    UploadFailed,
    RecordsWaiting(Range<Offset>),
}

/// Uploads the records of one partition, for as long as this leader is the writer of its manifest.
pub(crate) struct Copier {
    led: Arc<LedPartition>,
    resources: Arc<CopyResources>,
    objects: Arc<Mutex<ClaimObjects>>,
    reader: Arc<Mutex<UploadReader>>,
    /// The end of the latest object.
    next: Offset,
    /// The records below this offset do not wait for their object to fill.
    due_end: Offset,
    /// The waiting offsets at the last time that they were too few to fill an object. They are not measured again until
    /// they change.
    too_few: Range<Offset>,
    backlog: Backlog,
    next_size: ObjectSize,
}

impl Copier {
    /// Creates a copier that starts by uploading the offsets in `due`.
    pub(crate) fn new(
        led: Arc<LedPartition>,
        resources: Arc<CopyResources>,
        objects: Arc<Mutex<ClaimObjects>>,
        due: Range<Offset>,
    ) -> Self {
        Self {
            led,
            resources,
            objects,
            reader: Arc::default(),
            next: due.start,
            due_end: due.end,
            too_few: Range::default(),
            backlog: Backlog::default(),
            next_size: ObjectSize::Regular,
        }
    }

    pub(crate) async fn run(mut self) {
        let changed = self.led.changed.clone();
        let mut backoff = StoreBackoff::default();
        let objects = Arc::clone(&self.objects);
        loop {
            let failure = async {
                changed.until_true(|| objects.lock().count_uploads(UploadState::Failed) > 0).await;
                Event::UploadFailed
            };
            let work = async { Event::RecordsWaiting(changed.until(|| self.find_work()).await) };
            let Event::RecordsWaiting(waiting) = race(failure, work).await else {
                self.rewind().await;
                continue;
            };
            match self.upload_if_ready(waiting).await {
                Ok(()) => {
                    self.led.clear_failure(Activity::ReadLog);
                    backoff = StoreBackoff::default();
                }
                Err(error) => self.led.back_off(Activity::ReadLog, &error, &mut backoff).await,
            }
        }
    }

    /// Goes back to the start of the first failed upload.
    async fn rewind(&mut self) {
        // A running request could create its object after the sweeper has deleted it.
        self.wait_for_uploads().await;
        let Some(start) = self.objects.lock().abandon_failed_uploads(self.led.prefix) else { return };
        // The records of the abandoned objects are uploaded again without waiting for more.
        self.due_end = self.due_end.max(self.next);
        self.next = start;
        self.next_size = ObjectSize::Small;
        let wanted = self.led.wanted_offsets();
        // If the records no longer need an upload, no later success would clear the failure.
        if start.max(wanted.start) >= wanted.end {
            self.led.clear_failure(Activity::Upload);
        }
    }

    async fn wait_for_uploads(&self) {
        self.led.changed.until_true(|| self.running_uploads() == 0).await;
    }

    fn running_uploads(&self) -> usize {
        self.objects.lock().count_uploads(UploadState::Running)
    }

    /// Returns the offsets that wait for their upload, if they are due or may fill an object.
    fn find_work(&mut self) -> Option<Range<Offset>> {
        let settings = self.led.copy_settings()?;
        let wanted = self.led.wanted_offsets();
        let waiting = self.next.max(wanted.start)..wanted.end;
        let now = self.led.remote.executor().now();
        let Some(since) = self.backlog.update(waiting.clone(), now) else {
            // Records that could not be read may have expired since.
            self.led.clear_failure(Activity::ReadLog);
            return None;
        };
        if !self.may_start_upload() {
            return None;
        }
        let has_interval_passed = now.since(since) >= settings.upload_interval;
        self.advance_due_end(waiting.end, has_interval_passed);
        let is_due = waiting.start < self.due_end;
        let may_fill_object = waiting != self.too_few;
        if is_due || may_fill_object { Some(waiting) } else { None }
    }

    /// Makes the waiting records, which end at `waiting_end`, due as far as anything asks for their upload.
    fn advance_due_end(&mut self, waiting_end: Offset, has_interval_passed: bool) {
        let partition = self.led.partition();
        // Retention or compaction may be waiting for an upload. If earlier objects are not in the manifest yet, they
        // may be all that it waits for.
        let is_awaited = partition.tiered_log().is_waiting_for_upload() && !self.objects.lock().has_uncommitted();
        if is_awaited || has_interval_passed {
            self.due_end = self.due_end.max(waiting_end);
        }
        let requested_by_application = self.led.requested().end;
        // The groups' committed offsets enter the bucket only after the records that were produced before them.
        let requested_for_group_offsets = partition.tier().due_offset().min(waiting_end);
        self.due_end = self.due_end.max(requested_by_application).max(requested_for_group_offsets);
    }

    fn may_start_upload(&self) -> bool {
        self.running_uploads() < self.led.remote.config.copier_threads
            && self.led.is_leading()
            && self.objects.lock().has_room_for_upload()
            && self.led.remote.conflicts.blocking_key().is_none()
    }

    async fn upload_if_ready(&mut self, waiting: Range<Offset>) -> Result<()> {
        let start = waiting.start;
        let mut config = self.led.remote.config;
        let must_fill_object = start >= self.due_end;
        if must_fill_object {
            let bytes =
                self.led.with_partition(move |partition| partition.upload_source().stable_bytes_from(start)).await?;
            if bytes < config.object_bytes {
                self.too_few = waiting;
                self.pause().await;
                return Ok(());
            }
        }
        if self.next_size == ObjectSize::Small {
            config.object_bytes = config.object_bytes.div_ceil(SMALL_OBJECT_DIVISOR);
        }
        // A slot is a permit to keep one object in memory.
        let slot = self.resources.slots.acquire().await;
        let reader = Arc::clone(&self.reader);
        let partition = self.led.partition().clone();
        let upload = self.resources.pool.call(move || reader.lock().read(&partition, start, &config)).await?;
        // A replica that has resigned may have received the records of another leader.
        let Some(upload) = upload.filter(|_| self.led.is_leading()) else {
            drop(slot);
            self.pause().await;
            return Ok(());
        };
        let has_caught_up = upload.object.offsets.end >= waiting.end;
        self.start_upload(upload, slot);
        if self.next_size == ObjectSize::Small {
            self.wait_for_uploads().await;
            self.next_size = ObjectSize::Regular;
        }
        if has_caught_up {
            self.pause().await;
        }
        Ok(())
    }

    /// Waits for the node's next poll, which comes once a second, or for a request to upload. Continuous appends would
    /// otherwise keep the copier busy.
    async fn pause(&self) {
        let count = self.led.poll_count();
        let has_new_request = || self.led.requested().end > self.due_end;
        self.led.changed.until_true(|| self.led.poll_count() != count || has_new_request()).await;
    }

    fn start_upload(&mut self, upload: Upload, slot: Slot) {
        let Upload { object, epochs, last_batch_checksum } = upload;
        let mut objects = self.objects.lock();
        let id = objects.new_id(object.offsets.start);
        let (entry, parts) = object.encode(self.led.prefix, id, self.led.remote.env().now().wall);
        self.next = entry.end;

        let led = Arc::clone(&self.led);
        let resources = Arc::clone(&self.resources);
        let owner = Arc::downgrade(&self.objects);
        let size = self.next_size;
        let task = self.led.remote.executor().spawn(async move {
            let state = match size {
                ObjectSize::Regular => resources.put(&led, entry, parts.into(), slot).await,
                ObjectSize::Small => {
                    drop(slot);
                    resources.put_small(&led, entry, parts.into()).await;
                    UploadState::Finished
                }
            };
            if let Some(objects) = owner.upgrade() {
                objects.lock().end_upload(id, state);
            }
            led.changed.notify();
        });
        objects.start_upload(NewObject { entry, epochs, last_batch_checksum }, task);
    }
}
