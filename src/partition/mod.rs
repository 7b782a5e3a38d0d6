//! A single append-only log made of segments, the equivalent of Kafka's `UnifiedLog`.
//!
//! A [`Partition`] works by itself, for example as a write-ahead log, or as part of a `Log`. This module
//! contains the options and results of its methods.
//!
//! # Terms
//!
//! - An *unmanaged* partition is one that does not belong to a `Log`.
//! - The *active* segment is the last one, and receives appends. All earlier segments are *sealed*.
//! - A record is *synced* once an fsync has covered it, *durable* once it meets the partition's
//!   [`Durability`](crate::config::Durability), and *committed* once it is below the high watermark.
//! - A partition is *poisoned* if an I/O error has left its state on disk unknown. It rejects writes until it is
//!   reopened.
//!
//! # Threads
//!
//! Every method can be called from any thread. A partition starts no threads: pending work is done by `sync`, `wait`,
//! blocking reads and [`PartitionHandle::maintain`].

mod compaction;
mod corruption;
mod handles;
mod health;
mod internal_api;
pub(crate) mod journal;
mod kind;
mod maintenance;
pub(crate) mod metadata;
mod open;
mod producers;
mod published;
mod read;
#[cfg(feature = "tools")]
mod read_only;
mod reconfigure;
mod recovery;
mod replica;
mod retention;
mod segment_list;
mod settings;
#[cfg_attr(not(feature = "tiering"), path = "tier/disabled.rs")]
mod tier;
#[cfg(feature = "tools")]
pub(crate) mod verify;
mod write;

use std::fmt;
use std::ops::Deref;
use std::path::Path;
use std::sync::{Arc, OnceLock, Weak};

use crate::clock::{Clock, ClockReading};
use crate::config::{CleanerConfig, PartitionConfig};
use crate::error::{CloseReason, Error, Result};
use crate::partition::metadata::leader_epochs::end_offset_for;
use crate::types::{LeaderEpoch, Offset, TopicPartition};
use crate::util::sync::{Mutex, MutexGuard, ProcessLocal};
use crate::util::trace;

use compaction::Cleaner;
use corruption::{api::Repair, tracker::CorruptionTracker};
use handles::Handles;
use health::{Health, Status};
use maintenance::PartitionMaintenance;
use metadata::partition_dir::PartitionDir;
use metadata::sync_failed_marker;
use metadata::timestamp_cache;
use metadata::user_metadata::UserMetadata;
use published::PublishedState;
use read::offset_location::AppendCounter;
use replica::api::PartitionReplication;
use replica::high_watermark::HighWatermark;
use replica::role::Role;
use retention::append_times::AppendTimes;
use retention::manager::PartitionRetention;
use settings::AtomicSettings;
use tier::{download::CopyDownloader, remote_read::RemoteReader, state::TierTracker, tiered_log::TieredLog};
use write::flusher::Flusher;
use write::index_checkpointer::{Growth, IndexCheckpointState, IndexCheckpointer, Occasion};
use write::writer::Writer;

pub use crate::segment::OffsetAndTimestamp;
pub use compaction::CleanupStall;
pub use compaction::{CompactionReport, CompactionStatus, CompactionStopReason};
pub use maintenance::{MaintenanceReport, PartitionStats};
pub use open::PartitionBuilder;
pub use published::ReadLimit;
pub use read::fetch::{FetchData, FetchedRecords, IntoFetchedRecords, ReadOptions};
pub use read::record_range::RecordRange;
#[cfg(all(feature = "tools", feature = "tiering"))]
pub use read_only::TierStatus;
#[cfg(feature = "tools")]
pub use read_only::{PartitionStatus, ReadOnlyPartition};
pub use recovery::report::{CorruptRange, RecoveryReport, TruncatedTail};
pub use retention::pins::RetentionPin;
pub use retention::rules::{DeletedSegment, DeletionReason, SegmentSummary};
#[cfg(feature = "tiering")]
pub use tier::stats::TierStats;
pub use write::append::AppendInfo;
pub use write::truncate::TruncateMode;

pub(crate) use compaction::CloseBudget;
pub(crate) use kind::PartitionKind;
pub(crate) use producers::snapshot_codec::{fuzz as fuzz_snapshot, parse as parse_producer_snapshot};
pub(crate) use producers::state::ProducerState;
pub(crate) use recovery::journal_replay::{JournalContents, PendingReplays};
pub(crate) use retention::clock_monitor::{ClockMonitor, TimeSource};
#[cfg(feature = "tiering")]
pub(crate) use tier::{
    download::{CopySource, LastWrite},
    evidence::Destruction,
    file::TierFile,
    remote_chunk::RemoteChunk,
    remote_read::{ChunkSource, RemoteLog, RemoteRange, RemoteReadMode},
    state::UploadStatus,
    upload::{Upload, UploadReader, original_checksum},
};
pub(crate) use write::quota::DiskFullHandler;
pub(crate) use write::{append::AppendPreconditions, condition::AppendCondition};

pub(crate) use self::{
    corruption::segment_repair::{Patch, RepairStep, SegmentRepair, WantedRange},
    replica::api::LogState,
    replica::history::CatchUpPoint,
};

pub(crate) use self::write::{
    decompression_slots::{DecompressionSlots, LARGE_SLOTS, SMALL_SLOTS},
    log_validator::{GivenTimestamps, LocalBatch, ValidatedBatch},
};
#[cfg(feature = "log")]
pub(crate) use self::{
    compaction::{CompactionBacklog, DirtyRatio, EarlyRemoval},
    corruption::findings::FINDINGS_FILE,
    corruption::scrub::{ScrubCursor, ScrubStep},
    internal_api::{ListenerGuard, WeakPartition},
    metadata::file_names::{FLAGS_FILE, SYNC_FAILED_FILE, is_own_file, is_tier_file},
    metadata::offset_checkpoints::{CheckpointKind, OffsetCheckpoints},
    open::LogContext,
    producers::state::{AppendOrigin, OpenTransaction},
    read::fetch::FetchSplitter,
    read::offset_location::{AppendTotals, list_segments},
    read::raw_fetch::RawFetch,
    retention::rules::{AgeLimit, CommittedBounds, GroupProgress},
    write::batch_limits::BatchLimits,
    write::flush_scheduler::FlushListener,
    write::flusher::AppendTicket,
    write::index_checkpointer::MIN_CHECKPOINT_INTERVAL,
    write::quota::{QuotaShare, QuotaUsage},
};

#[cfg(feature = "tools")]
pub(crate) use self::{
    metadata::file_names::enclosing_log,
    metadata::inventory::inventory_for_copy,
    metadata::legacy_check::check_foreign_segments,
    read_only::{BatchLocation, LogSource, PartitionFiles, PartitionSource, RemoteRecords, Tail, Visibility},
    verify::offline_repair::{is_affected_by_repair, repair_partition, schedule_replica_repair},
    verify::problem::{PartitionSummary, Problem, ProblemKind},
    verify::stored_state::StoredCheckpoints,
    verify::verifier::{PartitionVerifier, VerifiedPartition},
};

/// A commit log stored in one directory, either by itself or as part of a `Log`.
///
/// A `Partition` dereferences to a [`PartitionHandle`], as a `Vec` does to a slice, and so has all of its methods. The
/// methods that read and inspect the log are documented there.
///
/// | To | Call |
/// |---|---|
/// | Append records | [`append`](Self::append), [`append_at`](Self::append_at) |
/// | Replay records | [`range`](PartitionHandle::range) |
/// | Look up one record | [`get`](PartitionHandle::get) |
/// | Read committed batches, or wait for new ones | [`read`](PartitionHandle::read) |
/// | Find the next offset | [`log_end_offset`](PartitionHandle::log_end_offset) |
/// | Remove the oldest records | [`delete_records`](Self::delete_records) |
/// | Remove the newest records | [`truncate_to`](Self::truncate_to) |
/// | Write checkpoints and apply retention | [`maintain`](PartitionHandle::maintain) |
///
/// Clones are cheap, and refer to the same partition. Calling [`Partition::close`] syncs the log, writes its
/// checkpoints and records a clean shutdown. So does dropping the last clone, whether that is a `Partition` or a
/// `PartitionHandle`.
///
/// ```
/// use taffrail::{BatchBuilder, Partition, PartitionConfig, ReadOptions, Record};
/// # let directory = tempfile::tempdir()?;
/// # let path = directory.path().join("wal");
/// let partition = Partition::open(&path, PartitionConfig::default())?;
/// let mut batch = BatchBuilder::new();
/// batch.push(&Record::new("placed").key("customer-7"))?;
/// let appended = partition.append(&mut batch)?;
/// let first = appended.offsets.start;
/// appended.wait()?;
/// for record in &partition.read(first, ReadOptions::default())? {
///     println!("{} {:?}", record.offset(), record.value_str());
/// }
/// partition.close()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
pub struct Partition {
    handle: PartitionHandle,
}

impl Deref for Partition {
    type Target = PartitionHandle;

    #[inline]
    fn deref(&self) -> &PartitionHandle {
        &self.handle
    }
}

impl fmt::Debug for Partition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.handle.fmt_as("Partition", f)
    }
}

/// A handle for reading, inspecting and maintaining a partition.
///
/// `Log::partition` returns a handle, and a [`Partition`] dereferences to one, so a function that takes
/// `&PartitionHandle` accepts both.
///
/// A handle cannot append, truncate, reconfigure or close, because a log's coordinators and replicas depend on the
/// contents of its partitions. Write to those with a `Producer`, and delete records with `Log::delete_records`.
///
/// ```compile_fail,E0599
/// fn append(handle: &taffrail::partition::PartitionHandle) {
///     handle.append(&mut taffrail::BatchBuilder::new());
/// }
/// ```
///
/// A handle is cheap to clone. If it comes from a `Log`, it does not keep the log open. In a cluster, it refers to this
/// node's replica, which may be a follower. If it was cloned from an unmanaged [`Partition`], it keeps that partition
/// open and locked until [`Partition::close`] is called, as a clone of the `Partition` would.
#[derive(Clone)]
pub struct PartitionHandle {
    inner: Arc<ProcessLocal<Components>>,
}

impl PartitionHandle {
    fn fmt_as(&self, type_name: &str, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct(type_name)
            .field("directory", &self.inner.dir.path)
            .field("log_start_offset", &self.log_start_offset())
            .field("log_end_offset", &self.log_end_offset())
            .field("high_watermark", &self.high_watermark())
            .field("health", &self.inner.health.status())
            .finish_non_exhaustive()
    }
}

impl fmt::Debug for PartitionHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.fmt_as("PartitionHandle", f)
    }
}

impl Partition {
    /// Opens the partition in `directory`, creating or recovering it as needed.
    ///
    /// The directory can have any name, and should be used for nothing else. If it is named `<topic>-<partition>`, as
    /// in a `Log` or a Kafka broker, the partition also takes a shared lock on the parent directory's
    /// lock file, and uses the parent's checkpoints if it has none of its own.
    ///
    /// `config` is not stored, so pass the same one each time. The default one syncs every acknowledged record, and
    /// deletes none.
    ///
    /// By default, all partitions in the process share one limit on open files; see [`PartitionBuilder::storage`]. To
    /// open many partitions, use several threads, since opening is I/O-bound.
    ///
    /// If the process can traverse a parent directory but not read it, that directory cannot be synced. This is not an
    /// error, but the directory's owner is then responsible for making the new entry in it durable.
    ///
    /// # Errors
    ///
    /// - [`Error::Locked`] if the partition or its enclosing log is already open.
    /// - [`Error::InvalidConfig`] if `config` is not valid.
    /// - [`Error::InvalidName`] if the path does not end in a name, such as `.`.
    /// - [`Error::UnsupportedVersion`] or [`Error::LegacyFormat`] if a file has an unsupported format.
    /// - [`Error::Tier`] if the partition belongs to a tiered topic, which only its `Log` can open.
    /// - [`Error::InvalidLogDir`] if the directory holds a whole log.
    /// - [`Error::Io`] if a file operation fails.
    pub fn open(directory: impl AsRef<Path>, config: PartitionConfig) -> Result<Self> {
        Self::builder(directory).config(config).open()
    }

    /// Returns a builder for opening a partition with custom storage, clock or configuration.
    pub fn builder(directory: impl AsRef<Path>) -> PartitionBuilder {
        PartitionBuilder::new(directory.as_ref())
    }

    /// Returns the largest leader epoch at or below `epoch`, and its exclusive end offset (KIP-101, KIP-279).
    ///
    /// Returns `None` if the partition has no epochs or `epoch` is newer than all of them.
    #[doc(alias = "OffsetForLeaderEpoch")]
    #[must_use]
    pub fn end_offset_for_epoch(&self, epoch: LeaderEpoch) -> Option<(LeaderEpoch, Offset)> {
        let (view, offsets) = self.inner.published.load();
        end_offset_for(&view.epochs, epoch, offsets.log_end)
    }
}

impl PartitionHandle {
    /// Returns the topic and partition index, as given by a directory name such as `orders-3`.
    ///
    /// For any other directory name, the index is 0 and the topic is the directory name. If that is not a valid topic
    /// name, the topic is `partition`.
    #[must_use]
    pub fn name(&self) -> &TopicPartition {
        &self.inner.dir.name
    }

    /// Returns the first readable offset.
    #[must_use]
    pub fn log_start_offset(&self) -> Offset {
        self.inner.published.view().log_start()
    }

    /// Returns the offset that the next record will get.
    #[must_use]
    pub fn log_end_offset(&self) -> Offset {
        self.inner.published.log_end()
    }

    /// Returns the offset below which records are committed and visible to readers.
    #[must_use]
    pub fn high_watermark(&self) -> Offset {
        self.inner.published.high_watermark()
    }

    /// Returns the offset below which all transactions are complete.
    /// [`IsolationLevel::ReadCommitted`](crate::types::IsolationLevel::ReadCommitted) reads stop here.
    #[must_use]
    pub fn last_stable_offset(&self) -> Offset {
        self.inner.published.last_stable()
    }

    /// Returns the offset below which records are synced to disk.
    #[must_use]
    pub fn synced_offset(&self) -> Offset {
        self.inner.flusher.state().synced_offset()
    }

    /// Returns the leader epoch assigned to new batches. With an automatic high watermark, recovery from an unclean
    /// shutdown starts a new epoch.
    #[must_use]
    pub fn leader_epoch(&self) -> LeaderEpoch {
        self.inner.writer.lock().metadata().epoch
    }

    /// Returns the recovery report from the last open or reopen. It includes earlier problems that have been neither
    /// repaired nor [acknowledged](Self::acknowledge_corruption), and its corrupt ranges are kept up to date.
    #[must_use]
    pub fn recovery(&self) -> Arc<RecoveryReport> {
        // The lock keeps a concurrent reopen from replacing the report before the findings are read.
        let recovery = self.inner.recovery.lock();
        let mut report = Arc::clone(&recovery);
        let ranges = self.inner.dir.corruption.findings().ranges;
        drop(recovery);
        if report.corrupt_ranges != ranges {
            Arc::make_mut(&mut report).corrupt_ranges = ranges;
        }
        report
    }

    /// Returns the first offset that is on this node's disk. Earlier records are read from the object store.
    ///
    /// Equivalent to Kafka's `EARLIEST_LOCAL_TIMESTAMP` (KIP-405).
    #[cfg(feature = "tiering")]
    #[must_use]
    pub fn local_log_start_offset(&self) -> Offset {
        self.inner.published.view().local_log_start
    }

    /// Returns the offset below which all retained records are known to be in the object store, or `None` if the
    /// partition is not tiered. It is 0 until the first upload.
    #[cfg(feature = "tiering")]
    #[must_use]
    pub fn tiered_offset(&self) -> Option<Offset> {
        self.inner.dir.tier.with_state(|state| state.tiered_offset)
    }
}

impl trace::Subject for Partition {
    fn event_fields(&self) -> trace::Fields<'_> {
        self.handle.event_fields()
    }
}

impl trace::Subject for PartitionHandle {
    fn event_fields(&self) -> trace::Fields<'_> {
        self.dir().event_fields()
    }
}

// The rest of the crate calls the component that owns the state in question. Work that spans several components has a
// type of its own, which borrows them and holds no state.
impl PartitionHandle {
    pub(crate) fn dir(&self) -> &PartitionDir {
        &self.inner.dir
    }

    #[inline]
    pub(crate) fn health(&self) -> &Health {
        &self.inner.health
    }

    #[inline]
    pub(crate) fn flusher(&self) -> &Arc<Flusher> {
        &self.inner.flusher
    }

    pub(crate) fn retention(&self) -> &PartitionRetention {
        &self.inner.retention
    }

    pub(crate) fn cleaner(&self) -> &Cleaner {
        &self.inner.cleaner
    }

    pub(crate) fn corruption(&self) -> &CorruptionTracker {
        &self.inner.dir.corruption
    }

    pub(crate) fn tier(&self) -> &TierTracker {
        &self.inner.dir.tier
    }

    pub(crate) fn maintenance(&self) -> PartitionMaintenance<'_> {
        PartitionMaintenance { inner: &self.inner }
    }

    #[inline]
    pub(crate) fn replication(&self) -> PartitionReplication<'_> {
        PartitionReplication { inner: &self.inner }
    }

    pub(crate) fn repair(&self) -> Repair<'_> {
        Repair { partition: self }
    }

    pub(crate) fn tiered_log(&self) -> TieredLog<'_> {
        TieredLog::new(&self.inner)
    }

    pub(crate) fn remote(&self) -> RemoteReader<'_> {
        RemoteReader { partition: self }
    }

    pub(crate) fn downloader(&self) -> CopyDownloader<'_> {
        CopyDownloader { partition: self }
    }

    #[cfg(feature = "tiering")]
    pub(crate) fn upload_source(&self) -> tier::upload::UploadSource<'_> {
        tier::upload::UploadSource { partition: self }
    }
}

impl Partition {
    #[cfg(feature = "tiering")]
    pub(crate) fn restore(&self) -> tier::restore::TierRestore<'_> {
        tier::restore::TierRestore { partition: self }
    }
}

/// The components of a partition, shared by all its handles. The methods of [`Partition`] delegate to them.
///
/// Each component owns its state, and holds handles only to components listed below it:
///
/// ```text
/// Cleaner                  compaction rounds and failures
/// PartitionRetention       how far the log start offset advances
/// Flusher                  syncs outside the writer lock
/// Writer                   every change to the log; the writer lock guards it and its five parts:
///   LocalLog                 segment files
///   MetadataStore            leader epochs, flags, cleaner checkpoint
///   ProducerStateManager     producer validation, snapshots, aborted transactions
///   JournalState             the records that are durable only in the log's journal
///   RollState                a roll that waits for its sync
/// Role                     leader or follower, if the partition is replicated
/// Health                   open, poisoned or closed
/// HighWatermark            how far the high watermark and last stable offset advance
/// FlushState               synced offset, group commit, time of the next flush
/// PublishedState           the segments and offsets that readers see
/// ProducerState, PinRegistry, PendingDeletes, AtomicSettings, PartitionDir
/// ```
///
/// `src/guide/glossary.md` defines the terms.
///
/// # Lock order
///
/// Locks are acquired in this order: cleaner, removal, writer, group commit, high watermark, producer state. The locks
/// on the role, pins and pending deletes come last and are never held during I/O. Reads wait for none of these locks,
/// except when a blocking read runs a flush that is due.
///
/// The *removal lock* is held to remove, replace or pin records, to write checkpoints, and to close or reopen the
/// partition. Appends do not take it, so its holder can release the writer lock for an fsync.
///
/// Flushes, rolls, retention and periodic checkpoints sync outside the writer lock. Truncation, compaction swaps,
/// repairs, changes to the leader epochs, flags or journal stamp, closing and reopening sync while holding it.
struct Components {
    dir: Arc<PartitionDir>,
    clock: Arc<dyn Clock>,
    clock_monitor: Arc<ClockMonitor>,
    append_times: Arc<AppendTimes>,
    settings: Arc<AtomicSettings>,
    published: Arc<PublishedState>,
    health: Arc<Health>,
    high_watermark: Arc<HighWatermark>,
    role: Option<Arc<Role>>,
    producers: Arc<Mutex<ProducerState>>,
    removal_lock: Arc<Mutex<()>>,
    writer: Arc<Mutex<Writer>>,
    flusher: Arc<Flusher>,
    retention: PartitionRetention,
    cleaner: Cleaner,
    recovery: Mutex<Arc<RecoveryReport>>,
    append_counter: Mutex<AppendCounter>,
    user_metadata: Mutex<UserMetadata>,
    index_checkpoints: Mutex<IndexCheckpointState>,
    /// Set if the partition belongs to a log.
    disk_full_handler: OnceLock<Weak<dyn DiskFullHandler>>,
    remote_reads: tier::remote_read::RemoteReads,
    downloads: tier::download::Downloads,
}

impl Components {
    fn new(handles: Handles, writer: Writer, cleaner: CleanerConfig, report: RecoveryReport) -> Self {
        let writer = Arc::new(Mutex::new(writer));
        let flusher = Arc::new(Flusher::new(&handles, &writer));
        let retention = PartitionRetention::new(&handles, &writer, &flusher);
        let cleaner = Cleaner::new(&handles, &writer, &flusher, cleaner);
        let removal_lock = Arc::clone(&handles.removal_lock);
        let append_times = Arc::clone(&handles.append_times);
        let Handles { dir, clock, clock_monitor, settings, published, health, high_watermark, role, producers, .. } =
            handles;
        let recovery = Mutex::new(Arc::new(report));
        let append_counter = Mutex::new(AppendCounter::new(&published.view(), published.log_end()));
        let active_base = writer.lock().log.active().base_offset();
        let index_checkpoints = Mutex::new(IndexCheckpointState::new(&dir, active_base, clock.monotonic()));
        Self {
            dir,
            clock,
            clock_monitor,
            append_times,
            settings,
            published,
            health,
            high_watermark,
            role,
            producers,
            removal_lock,
            writer,
            flusher,
            retention,
            cleaner,
            recovery,
            append_counter,
            user_metadata: Mutex::new(UserMetadata::Unknown),
            index_checkpoints,
            disk_full_handler: OnceLock::new(),
            downloads: tier::download::Downloads::default(),
            remote_reads: tier::remote_read::RemoteReads::default(),
        }
    }

    /// Fails if the partition is not writable. If a *shortage* (a lack of file descriptors or memory) has poisoned the
    /// partition, first tries to reopen it. The caller must therefore hold none of the partition's locks.
    #[inline]
    fn ensure_writable(&self) -> Result<()> {
        match self.health.check_writable() {
            Ok(()) => Ok(()),
            Err(error) => self.reopen_after_shortage(error),
        }
    }

    /// Reopens the partition if `error` is a shortage from which it can recover by itself. Otherwise returns `error`.
    #[cold]
    fn reopen_after_shortage(&self, error: Error) -> Result<()> {
        // A replica and the metadata log are reopened by their owners, whose state depends on their records.
        let is_replica = self.role.is_some();
        let is_reopened_by_owner = is_replica || self.dir.kind == PartitionKind::Metadata;
        if !error.is_shortage() || is_reopened_by_owner {
            return Err(error);
        }
        // Another thread may have reopened or poisoned the partition in the meantime.
        self.reopen_if(|health| health.check_open().is_err_and(|error| error.is_shortage()))?;
        self.health.check_open()
    }

    /// Acquires the writer lock if the partition is writable. The health is also checked before locking, because in a
    /// forked process the lock may never be released.
    fn lock_writer(&self) -> Result<MutexGuard<'_, Writer>> {
        self.health.check_writable()?;
        let writer = self.writer.lock();
        self.health.check_open()?;
        Ok(writer)
    }

    /// Acquires the removal lock, unless the partition is not writable.
    fn lock_removals(&self) -> Result<MutexGuard<'_, ()>> {
        self.health.check_writable()?;
        Ok(self.removal_lock.lock())
    }

    const fn index_checkpointer(&self) -> IndexCheckpointer<'_> {
        IndexCheckpointer { inner: self }
    }

    /// Recovers the partition from disk if `is_needed` returns `true`. That function is called once the cleaner is
    /// paused and the removal and writer locks are held.
    #[cold]
    fn reopen_if(&self, is_needed: fn(&Health) -> bool) -> Result<()> {
        self.health.check_readable()?;
        let mut cleaner = self.cleaner.pause();
        let _removal = self.removal_lock.lock();
        let mut writer = self.writer.lock();
        self.health.check_readable()?;
        if !is_needed(&self.health) {
            return Ok(());
        }
        self.health.check_not_failed()?;
        // Delete unfinished compaction output before recovery lists the directory.
        cleaner.reset();
        writer.become_follower();
        let report = writer.reload().map_err(|error| self.health.poison_replacing_cause(error))?;
        *self.recovery.lock() = Arc::new(report);
        self.cleaner.clear_failure();
        // A panic or a failure of the `Log` during the recovery must leave the partition poisoned.
        self.health.check_not_failed()?;
        self.health.mark_recovered();
        Ok(())
    }

    /// Shuts down cleanly, and saves the hints that speed up the next open.
    fn shut_down(&self, writer: &mut Writer) -> Result<()> {
        writer.shut_down()?;
        if writer.uses_ages() {
            self.append_times.store_before_close();
            self.store_own_clock(self.clock.now());
        }
        timestamp_cache::save(&self.dir, &self.published.view().segments);
        if let Err(error) = self.dir.tier.save_tiered_offset() {
            trace::warn!(self.dir, error = &error, "failed to store the tiered offset");
        }
        Ok(())
    }

    /// Stores the wall-clock time in an unmanaged partition, so that the next process can tell how much time has
    /// passed. A log stores the time once for all of its partitions.
    fn store_own_clock(&self, now: ClockReading) {
        if self.dir.kind == PartitionKind::Unmanaged
            && let Err(error) = self.clock_monitor.store(&*self.dir.storage, now)
        {
            trace::warn!(self.dir, error = &error, "failed to store the time");
        }
    }

    /// Closes the partition. Later calls do nothing.
    fn close(&self, reason: CloseReason) -> Result<()> {
        if self.dir.storage.is_forked() {
            return Err(Error::Forked);
        }
        // Reopen the partition if a shortage has poisoned it. If it stays poisoned, `check_open` below reports that.
        let _ = self.ensure_writable();
        let mut cleaner = self.cleaner.pause();
        // Give a round of compaction some time to finish. A log has already done that for all of its partitions.
        if self.dir.kind == PartitionKind::Unmanaged {
            self.cleaner.finish_round(&mut cleaner, &CloseBudget::start(&*self.clock));
        }
        let _removal = self.removal_lock.lock();
        if reason != CloseReason::TopicDeleted {
            // Checkpoint the indexes now, in case the next process crashes before its own first checkpoint.
            self.index_checkpointer().try_store(Growth::Small, Occasion::Closing);
        }
        let mut writer = self.writer.lock();
        // Delete unfinished compaction output while the directory is still locked.
        cleaner.reset();
        if self.health.status() == Status::Closed {
            return Ok(());
        }
        // The records of a deleted topic are synced only if an acknowledgement waits for that.
        let is_discarded = reason == CloseReason::TopicDeleted && !self.flusher.needs_flush();
        let result = match self.health.check_open() {
            Ok(()) if is_discarded => writer.discard(),
            Ok(()) => self.shut_down(&mut writer),
            Err(error) => Err(error),
        };
        self.health.mark_closed(reason);
        writer.set_quota(None);
        // Handles to the partition may outlive its files, and must not keep their space in use.
        for segment in self.published.view().segments.iter() {
            segment.release_files();
        }
        self.retention.pending_deletes().release_files();
        if let Some(inventory) = &self.dir.inventory {
            inventory.close();
        }
        if let Err(error) = &result {
            self.health.record_close_error(error);
            sync_failed_marker::create(&self.dir);
        }
        self.dir.unlock();
        if let Err(error) = &result {
            trace::warn!(self.dir, error = &error, "failed to close the partition cleanly");
        }
        result
    }

    /// Like [`Partition::sync_to`], but does not wrap a retriable error in `Error::FlushIncomplete`.
    fn sync_log_to(&self, offset: Offset) -> Result<()> {
        self.ensure_writable()?;
        self.flusher.sync_to(offset, self.flusher.state().reset_count())
    }
}

impl Drop for Components {
    /// Closes the partition when the last handle is dropped. Errors are only logged.
    fn drop(&mut self) {
        if self.health.status() != Status::Closed {
            // There is no caller to return an error to, and `close` logs a failed shutdown.
            let _ = self.close(CloseReason::PartitionClosed);
        }
    }
}

impl fmt::Debug for Components {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Components").field("directory", &self.dir.path).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
