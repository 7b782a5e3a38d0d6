//! Opens and reopens a partition: locks the directory, runs recovery and builds the in-memory state.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};

use super::compact::Cleaner;
use super::log_start::PinRegistry;
use super::offset_checkpoints::{CheckpointKind, OffsetCheckpoints};
use super::offset_location::AppendCounter;
use super::partition_dir::PartitionDir;
use super::published::PublishedState;
use super::recovery::{LoadedLog, LogLoader};
use super::settings::{AtomicSettings, check_no_group_hold};
use super::{Health, Inner, Partition, WriterState};
use crate::clock::{Clock, SystemClock};
use crate::config::{CleanerConfig, PartitionConfig};
use crate::error::Result;
use crate::segment::SegmentConfig;
use crate::storage::{FileStorage, Storage};
use crate::sync::{Event, GroupCommit, Mutex};
use crate::types::{Offset, TopicId};

/// Builder for a [`Partition`] with custom storage, clock or configuration.
///
/// ```
/// use std::sync::Arc;
/// use taffrail::clock::ManualClock;
/// use taffrail::storage::MemoryStorage;
/// use taffrail::{Partition, PartitionConfig, Timestamp};
/// let partition = Partition::builder("data/wal-0")
///     .config(PartitionConfig::default())
///     .storage(Arc::new(MemoryStorage::new(7)))
///     .clock(Arc::new(ManualClock::at(Timestamp(0))))
///     .open()?;
/// # partition.close()?;
/// # Ok::<(), taffrail::Error>(())
/// ```
#[derive(Debug)]
#[must_use]
pub struct PartitionBuilder {
    directory: PathBuf,
    config: PartitionConfig,
    storage: Option<Arc<dyn Storage>>,
    clock: Arc<dyn Clock>,
    cleaner: CleanerConfig,
    log: Option<LogContext>,
}

/// Resources and options that a log passes to its partitions.
#[derive(Debug)]
pub(crate) struct LogContext {
    pub(crate) checkpoints: Arc<OffsetCheckpoints>,
    /// Persisted before the first record is written.
    pub(crate) topic_id: TopicId,
    /// Schedules a flush for appends that no caller waits on.
    pub(crate) flush_listener: Option<Arc<dyn FlushListener>>,
    /// Makes opening fail, rather than truncate, if corruption is followed by valid batches or affects synced data.
    pub(crate) fail_on_corruption: bool,
}

/// Receives a notification when a partition needs a flush.
pub(crate) trait FlushListener: Send + Sync + fmt::Debug {
    /// Called on the first append after a sync. Runs under the writer lock, so it must not block or call into the
    /// partition.
    fn on_flush_needed(&self);
}

impl PartitionBuilder {
    pub(super) fn new(directory: &Path) -> Self {
        let (config, clock) = (PartitionConfig::default(), Arc::new(SystemClock));
        let cleaner = CleanerConfig::new();
        Self { directory: directory.to_owned(), config, storage: None, clock, cleaner, log: None }
    }

    /// Sets the partition configuration. Default: [`PartitionConfig::default`].
    pub fn config(mut self, config: PartitionConfig) -> Self {
        self.config = config;
        self
    }

    /// Sets the storage backend. Default: a new [`FileStorage`] for this partition.
    ///
    /// Partitions that share a storage also share its limit on open files ([`FileStorage::max_open_files`]). A process
    /// with many partitions should use one storage, and can open them in parallel:
    ///
    /// ```
    /// use std::sync::Arc;
    /// use taffrail::storage::{FileStorage, Storage};
    /// use taffrail::Partition;
    /// # let root = tempfile::tempdir()?;
    /// # let root = root.path();
    /// let storage: Arc<dyn Storage> = Arc::new(FileStorage::new().max_open_files(1024));
    /// let open = |index| Partition::builder(root.join(format!("wal-{index}"))).storage(Arc::clone(&storage)).open();
    /// let partitions = std::thread::scope(|scope| {
    ///     let threads = [0..4, 4..8].map(|indexes| scope.spawn(move || indexes.map(open).collect::<Vec<_>>()));
    ///     threads.map(|thread| thread.join().expect("thread panicked"))
    /// });
    /// for partition in partitions.into_iter().flatten() {
    ///     partition?.close()?;
    /// }
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn storage(mut self, storage: Arc<dyn Storage>) -> Self {
        self.storage = Some(storage);
        self
    }

    /// Sets the time source. Default: [`SystemClock`].
    pub fn clock(mut self, clock: Arc<dyn Clock>) -> Self {
        self.clock = clock;
        self
    }

    /// Sets the resource limits for compaction. Default: [`CleanerConfig::new`].
    pub fn cleaner(mut self, cleaner: CleanerConfig) -> Self {
        self.cleaner = cleaner;
        self
    }

    /// Makes the partition part of a log, which owns the lock and the checkpoints.
    pub(crate) fn in_log(mut self, log: LogContext) -> Self {
        self.log = Some(log);
        self
    }

    /// Opens the partition, creating or recovering it as needed.
    ///
    /// # Errors
    ///
    /// Fails like [`Partition::open`].
    pub fn open(self) -> Result<Partition> {
        self.config.validate()?;
        if self.log.is_none() {
            check_no_group_hold(&self.config)?;
        }
        self.cleaner.validate()?;
        let storage = self.storage.unwrap_or_else(|| Arc::new(FileStorage::new()));
        let (dir, listener) = match self.log {
            None => (PartitionDir::open_standalone(storage, &self.directory)?, None),
            Some(log) => {
                let dir = PartitionDir::open_in_log(storage, &self.directory, log.checkpoints, log.fail_on_corruption)?;
                dir.ensure_topic_id(log.topic_id)?;
                (dir, log.flush_listener)
            }
        };
        let clean_shutdown = dir.take_clean_shutdown_file()?;
        let segment_config = SegmentConfig::from(&self.config);
        let loaded = LogLoader {
            dir: &dir,
            config: &self.config,
            segment_config: &segment_config,
            clock: &*self.clock,
            open_segments: &[],
            clean_shutdown,
            requested_high_watermark: None,
        }
        .load()?;
        let now = self.clock.monotonic();
        let LoadedLog {
            active,
            view,
            offsets,
            epochs,
            epoch,
            flags,
            producers,
            snapshots,
            txn_checksums,
            synced_offset,
            unsynced,
            directory_dirty,
            cleaned_offset,
            recovery,
        } = loaded;
        let settings = AtomicSettings::new(&self.config);
        let high_watermark_mode = self.config.high_watermark_mode;
        let writer = WriterState {
            config: self.config,
            segment_config,
            active,
            epochs,
            epoch,
            rewind_count: 0,
            flags,
            directory_dirty,
            unsynced,
            failed_deletes: Vec::new(),
            delete_sequence: 0,
            last_checkpoint: now,
            snapshots,
            txn_checksums,
            last_expiration_check: now,
            cleaned_offset,
            last_activity: (offsets.log_end, now),
            index_unloaded: false,
        };
        let append_counter = Mutex::new(AppendCounter::new(&view, offsets.log_end));
        let inner = Inner {
            dir,
            settings,
            high_watermark_mode,
            clock: self.clock,
            published: PublishedState::new(view, offsets),
            writer: Mutex::new(writer),
            group_commit: GroupCommit::new(synced_offset.0),
            flags_dirty: AtomicBool::new(false),
            has_transactions: AtomicBool::new(flags.has_transactions),
            producers: Mutex::new(producers),
            changed: Event::new(),
            unsynced_since: AtomicU64::new(0),
            flush_listener: listener,
            requested_high_watermark: AtomicU64::new(offsets.high_watermark.0),
            health: AtomicU8::new(Health::Open as u8),
            close_reason: std::sync::OnceLock::new(),
            poison_cause: Mutex::new(None),
            pins: Arc::new(PinRegistry::new()),
            pending_deletes: Mutex::new(Vec::new()),
            cleaner: Mutex::new(Cleaner::new(self.cleaner)),
            cleaner_failure: Mutex::new(None),
            recovery: Mutex::new(Arc::new(recovery)),
            append_counter,
            sync_count: AtomicU64::new(0),
        };
        inner.mark_durable(offsets.high_watermark);
        Ok(Partition { inner: Arc::new(inner) })
    }
}

impl Partition {
    /// Stages the partition's current offsets in the log's checkpoints, for the log to save.
    pub(crate) fn stage_checkpoints(&self) -> Result<()> {
        let dir = &self.inner.dir;
        dir.stage_checkpoint(CheckpointKind::RecoveryPoint, self.inner.recovery_point())?;
        dir.stage_checkpoint(CheckpointKind::LogStart, self.log_start_offset())?;
        let cleaned = self.inner.writer.lock().cleaned_offset;
        cleaned.map_or(Ok(()), |cleaned| dir.stage_checkpoint(CheckpointKind::Cleaner, cleaned))?;
        dir.stage_checkpoint(CheckpointKind::HighWatermark, self.high_watermark())
    }

    /// Removes the files left by a standalone open. The log must have saved its checkpoints first.
    pub(crate) fn remove_standalone_files(&self) -> Result<()> {
        self.inner.dir.remove_standalone_files()
    }

    /// Returns whether the partition rejects writes until it is reopened.
    pub(crate) fn is_poisoned(&self) -> bool {
        self.inner.health() == Health::Poisoned
    }

    /// Recovers the partition from disk after a failed write or sync has poisoned it.
    ///
    /// Existing handles, readers and pins remain valid. Unacknowledged records may or may not survive.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Closed`](crate::Error::Closed) or [`Error::Forked`](crate::Error::Forked) if the partition can no longer be used. If recovery fails,
    /// returns [`Error::Poisoned`](crate::Error::Poisoned) with the new cause and leaves the partition poisoned.
    pub fn reopen(&self) -> Result<()> {
        let inner = &*self.inner;
        inner.check_readable()?;
        let mut cleaner = inner.cleaner.lock();
        let mut writer = inner.writer.lock();
        if inner.health() == Health::Closed {
            return Err(inner.closed_error());
        }
        // Delete unfinished compaction output before recovery lists the directory.
        cleaner.reset();
        let previous_view = inner.published.view();
        let loaded = LogLoader {
            dir: &inner.dir,
            config: &writer.config,
            segment_config: &writer.segment_config,
            clock: &*inner.clock,
            open_segments: &previous_view.segments,
            clean_shutdown: false,
            requested_high_watermark: Some(Offset(inner.requested_high_watermark.load(Ordering::Acquire))),
        }
        .load()
        .map_err(|error| {
            // Replace the previous cause with this error.
            *inner.poison_cause.lock() = None;
            inner.poison(error)
        })?;
        let LoadedLog {
            active,
            view,
            offsets,
            epochs,
            epoch,
            flags,
            producers,
            snapshots,
            txn_checksums,
            synced_offset,
            unsynced,
            directory_dirty,
            cleaned_offset,
            recovery,
        } = loaded;
        writer.rewind_count += 1;
        writer.active = active;
        writer.epochs = epochs;
        writer.epoch = epoch;
        writer.flags = flags;
        writer.directory_dirty = directory_dirty;
        writer.unsynced = unsynced;
        writer.failed_deletes.clear(); // the loader has removed them
        writer.index_unloaded = false;
        *inner.producers.lock() = producers;
        writer.snapshots = snapshots;
        writer.txn_checksums = txn_checksums;
        inner.flags_dirty.store(false, Ordering::Release);
        writer.cleaned_offset = cleaned_offset;
        inner.has_transactions.store(flags.has_transactions, Ordering::Release);
        inner.requested_high_watermark.fetch_min(offsets.log_end.0, Ordering::AcqRel);
        inner.unsynced_since.store(0, Ordering::Release);
        inner.group_commit.reset(synced_offset.0, inner.group_commit.synced_offset().min(offsets.log_end.0));
        inner.published.replace(view, offsets);
        inner.mark_durable(offsets.high_watermark);
        *inner.recovery.lock() = Arc::new(recovery);
        *inner.poison_cause.lock() = None;
        *inner.cleaner_failure.lock() = None;
        inner.set_health(Health::Open);
        Ok(())
    }
}

/// The first offset of a partition that has no segment and no checkpoint.
pub(super) const FIRST_OFFSET: Offset = Offset::ZERO;
