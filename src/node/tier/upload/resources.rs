//! Writes data objects to the store, with the threads, memory and bandwidth that all partitions of a node share. A
//! partition whose requests fail or hang must not use these up.
//!
//! Each partition has a *copier*, the task that cuts its log into objects. An object is in memory until its upload
//! ends, so the copier first acquires a *slot*: one permit of a semaphore that has as many permits as there are copier
//! threads. No object keeps its slot for long:
//!
//! - If the upload fails twice, the object is dropped. The copier starts over with one object that is small enough to
//!   be retried without a slot.
//! - If the upload is still running after [`SLOT_TIME`], it is *overdue*. Its request cannot be cancelled, so its bytes
//!   stay in memory. The object gives up its slot, and is charged to a separate memory budget for overdue uploads. Only
//!   if that budget is used up does the object keep its slot, until the store's client times out.

use std::num::NonZeroU64;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;

use super::led_partition::{Activity, LedPartition};
use super::objects::UploadState;
use super::output_barrier::OutputBarrier;
use crate::directory::tier::remote::Remote;
use crate::error::Result;
use crate::runtime::request_pool::RequestPool;
use crate::runtime::throttle::Throttle;
use crate::tiering::format::ObjectEntry;
use crate::tiering::retries::StoreBackoff;
use crate::util::sync::Mutex;
use crate::util::sync::slots::{Slot, Slots};

/// The time after which an upload is overdue, and should give up its slot.
const SLOT_TIME: Duration = Duration::from_secs(2);
/// The budget for overdue uploads is one full object for each slot, but at least this many bytes.
const MIN_OVERDUE_BYTES: u64 = 16 << 20;

/// The resources that the uploads of all partitions on a node share.
pub(crate) struct CopyResources {
    /// Reads objects from the disk, and runs the requests of [`Self::put`].
    pub(super) pool: Arc<RequestPool>,
    /// Bounds the memory for the objects that are being read or uploaded.
    pub(super) slots: Arc<Slots>,
    /// Bounds the memory for comparing large compacted partitions with their copies.
    pub(super) comparison_slots: Arc<Slots>,
    /// Delays the upload of consumer groups' offsets until the records that were produced before them are uploaded.
    pub(crate) barrier: Arc<OutputBarrier>,
    /// Runs the requests of [`Self::put_small`], so that repeated failures occupy no thread of `pool`.
    retry_pool: Arc<RequestPool>,
    /// The unused part of the budget for overdue uploads.
    free_overdue_bytes: AtomicU64,
    throttle: Mutex<Throttle>,
}

impl CopyResources {
    pub(crate) fn new(remote: &Remote) -> Self {
        let threads = remote.config.copier_threads;
        Self {
            pool: RequestPool::with_spare_threads(&remote.scheduler, "taffrail-copy", threads),
            slots: Slots::new(threads),
            comparison_slots: Slots::new(threads),
            barrier: Arc::default(),
            retry_pool: RequestPool::with_spare_threads(&remote.scheduler, "taffrail-retry", threads),
            free_overdue_bytes: AtomicU64::new(MIN_OVERDUE_BYTES.max(threads as u64 * remote.config.object_bytes)),
            throttle: Mutex::default(),
        }
    }

    /// Makes up to two attempts to write a data object.
    pub(super) async fn put(
        &self,
        led: &LedPartition,
        entry: ObjectEntry,
        parts: Arc<[Bytes]>,
        slot: Slot,
    ) -> UploadState {
        let executor = led.remote.executor();
        self.throttle(led, &entry).await;
        let request = put_request(led, &entry, parts);
        let due = executor.now().after(SLOT_TIME);
        let mut attempts = pin!(async {
            for _ in 0..2 {
                let Err(error) = self.pool.call(request.clone()).await else {
                    led.clear_failure(Activity::Upload);
                    return UploadState::Finished;
                };
                led.back_off(Activity::Upload, &error, &mut StoreBackoff::default()).await;
                if executor.now() >= due {
                    break;
                }
            }
            UploadState::Failed
        });
        if let Some(state) = executor.timeout_at(due, &mut attempts).await {
            return state;
        }
        let reservation = Reservation::take(&self.free_overdue_bytes, entry.bytes);
        if reservation.is_some() {
            drop(slot);
        }
        attempts.await
    }

    /// Writes a small data object. Retries with the same bytes until it succeeds.
    pub(super) async fn put_small(&self, led: &LedPartition, entry: ObjectEntry, parts: Arc<[Bytes]>) {
        self.throttle(led, &entry).await;
        let request = put_request(led, &entry, parts);
        led.retry(Activity::Upload, || self.retry_pool.call(request.clone())).await;
    }

    async fn throttle(&self, led: &LedPartition, entry: &ObjectEntry) {
        let executor = led.remote.executor();
        let mut start = executor.now();
        if let Some(rate) = led.remote.config.max_copy_bytes_per_second.and_then(NonZeroU64::new) {
            let mut throttle = self.throttle.lock();
            start = throttle.empty_at(rate);
            throttle.record(entry.bytes, rate, executor.now());
        }
        executor.sleep_until(start).await;
    }
}

fn put_request(
    led: &LedPartition,
    entry: &ObjectEntry,
    parts: Arc<[Bytes]>,
) -> impl Fn() -> Result<()> + Clone + use<> {
    let bucket = led.remote.bucket.clone();
    let key = led.prefix.data_key(entry.id);
    move || bucket.create(&key, &parts)
}

/// Bytes that are taken from a budget, and return to it when this is dropped.
struct Reservation<'a> {
    available: &'a AtomicU64,
    bytes: u64,
}

impl<'a> Reservation<'a> {
    fn take(available: &'a AtomicU64, bytes: u64) -> Option<Self> {
        available.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(bytes)).ok()?;
        Some(Self { available, bytes })
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.available.fetch_add(self.bytes, Ordering::Relaxed);
    }
}
