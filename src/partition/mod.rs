//! A single append-only log made of segments, the equivalent of Kafka's `UnifiedLog`.
//!
//! `open` and `recovery` load a partition from its directory. Writes go through `append` or `follower_append` and
//! become durable in `flush`. `read` serves fetches from the immutable views in `published`. `log_start`, `truncate`
//! and `compact` remove records, and `producers` tracks idempotent and transactional producers.
//!
//! # Locking
//!
//! Locks are acquired in this order: cleaner, writer, group commit, producers. The locks on pins and pending deletes
//! come last and are never held during I/O. Readers take none of these locks.
//!
//! A regular flush syncs outside the writer lock. Rolling, truncation, retention, compaction swaps, metadata updates,
//! closing and reopening may sync while holding it.
//!
//! # Threads
//!
//! Every method can be called from any thread. A partition starts no threads: pending work is done by `sync`, `wait`,
//! blocking reads and [`Partition::maintain`].

mod append;
mod compact;
mod export;
mod flush;
mod follower_append;
mod internal_api;
mod leftover_files;
mod log_start;
mod maintenance;
mod offset_checkpoints;
mod offset_location;
mod open;
mod partition_dir;
mod producer_append;
mod producer_state;
mod published;
mod read;
mod recovery;
mod replay;
mod retention;
mod settings;
mod snapshot_codec;
mod snapshot_files;
mod transactions;
mod truncate;
mod txn_index_checksums;

use std::fmt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use crate::clock::{Clock, MonotonicTime};
use crate::config::{HighWatermarkMode, PartitionConfig};
pub use crate::epochs::LeaderEpochCache;
use crate::epochs::end_offset_for;
use crate::error::{CloseReason, Error, Result};
use crate::segment::{Segment, SegmentConfig, SegmentReader};
use crate::sync::{Event, GroupCommit, Mutex};
use crate::types::{LeaderEpoch, Offset, TopicPartition};

pub use append::AppendInfo;
pub(crate) use compact::DirtyRatio;
pub use compact::{CompactionReport, CompactionStatus, CompactionStopReason};
pub(crate) use internal_api::{AppendTicket, ListenerGuard, WeakPartition};
pub use log_start::RetentionPin;
pub use maintenance::{MaintenanceReport, PartitionStats};
pub(crate) use offset_checkpoints::OffsetCheckpoints;
pub(crate) use offset_location::{AppendTotals, OffsetLocation};
pub use open::PartitionBuilder;
pub(crate) use open::{FlushListener, LogContext};
pub(crate) use producer_state::OpenTransaction;
pub use published::ReadLimit;
pub use read::{FetchData, FetchedRecords, OffsetAndTimestamp, ReadOptions};
pub use recovery::{CorruptRange, RecoveryReport, TruncatedTail};
pub(crate) use retention::GroupProgress;
pub use retention::{DeletedSegment, DeletionReason, SegmentSummary};
#[cfg(feature = "testkit")]
pub(crate) use snapshot_codec::fuzz as fuzz_snapshot;
pub use truncate::TruncateMode;

use partition_dir::{PartitionDir, PartitionFlags};
use producer_state::ProducerStateManager;
use published::{LogSegments, PublishedState};
use settings::AtomicSettings;
use snapshot_files::SnapshotFiles;
use txn_index_checksums::TxnIndexChecksums;

/// A commit log stored in one directory, either standalone or as part of a [`Log`](crate::Log).
///
/// Clones are cheap handles to the same partition. Calling [`Partition::close`] or dropping the last handle syncs the
/// log, writes its checkpoints and records a clean shutdown.
///
/// ```
/// use taffrail::{BatchBuilder, Partition, PartitionConfig, ReadOptions, Record};
/// # let directory = tempfile::tempdir()?;
/// # let path = directory.path().join("wal-0");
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
    inner: Arc<Inner>,
}

impl fmt::Debug for Inner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Inner").field("directory", &self.dir.path).finish_non_exhaustive()
    }
}

impl fmt::Debug for Partition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Partition")
            .field("directory", &self.inner.dir.path)
            .field("log_start_offset", &self.log_start_offset())
            .field("log_end_offset", &self.log_end_offset())
            .field("high_watermark", &self.high_watermark())
            .field("health", &self.inner.health())
            .finish_non_exhaustive()
    }
}

/// Determines which operations a partition accepts.
#[repr(u8)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Health {
    Open = 0,
    /// A write or sync failed. Reads continue, but writes fail until the partition is reopened.
    Poisoned = 1,
    Closed = 2,
}

/// State shared by all handles to a partition.
struct Inner {
    dir: PartitionDir,
    settings: AtomicSettings,
    high_watermark_mode: HighWatermarkMode,
    clock: Arc<dyn Clock>,
    published: PublishedState,
    writer: Mutex<WriterState>,
    group_commit: GroupCommit,
    /// Whether the `has_producers` flag still has to be persisted, which must happen before a sync completes.
    flags_dirty: AtomicBool,
    /// Set once a transactional batch is in the log; until then the last stable offset is the high watermark.
    has_transactions: AtomicBool,
    /// Updated by the writer. A sync also prunes completed transactions when it advances the high watermark.
    producers: Mutex<ProducerStateManager>,
    /// Notified when records become readable or the health changes.
    changed: Event,
    /// Monotonic time of the oldest unsynced append, in nanoseconds plus one. Zero if there is none.
    unsynced_since: AtomicU64,
    /// Notified when an append sets `unsynced_since`.
    flush_listener: Option<Arc<dyn open::FlushListener>>,
    /// The high watermark that the application has requested in manual mode.
    requested_high_watermark: AtomicU64,
    health: AtomicU8,
    /// Set before `health` becomes `Closed`.
    close_reason: OnceLock<CloseReason>,
    poison_cause: Mutex<Option<Arc<Error>>>,
    pins: Arc<log_start::PinRegistry>,
    /// Deleted segments that readers may still reference.
    pending_deletes: Mutex<Vec<log_start::PendingDelete>>,
    /// Locked for the duration of each compaction step.
    cleaner: Mutex<compact::Cleaner>,
    cleaner_failure: Mutex<Option<compact::CleanerFailure>>,
    recovery: Mutex<Arc<RecoveryReport>>,
    append_counter: Mutex<offset_location::AppendCounter>,
    sync_count: AtomicU64,
}

/// State guarded by the writer lock.
#[derive(Debug)]
struct WriterState {
    config: PartitionConfig,
    segment_config: SegmentConfig,
    active: Segment,
    epochs: LeaderEpochCache,
    /// The leader epoch for new batches, which is the highest ever started.
    epoch: LeaderEpoch,
    /// Number of truncations and reopens. A change invalidates earlier observations of the log.
    rewind_count: u64,
    flags: PartitionFlags,
    /// Sealed segments whose bytes may not all be synced.
    unsynced: Vec<Arc<SegmentReader>>,
    snapshots: SnapshotFiles,
    txn_checksums: TxnIndexChecksums,
    /// Time of the last check for expired producers.
    last_expiration_check: MonotonicTime,
    /// Whether a file has been created, renamed or removed since the last directory sync.
    directory_dirty: bool,
    /// Segments below the log start offset whose rename to `.deleted` must be retried.
    failed_deletes: Vec<Arc<SegmentReader>>,
    /// Makes the `.<n>.deleted` file names unique.
    delete_sequence: u64,
    last_checkpoint: MonotonicTime,
    /// The cleaner checkpoint: the offset below which the log is compacted.
    cleaned_offset: Option<Offset>,
    /// The log end offset that `maintain` last saw, and the time it first saw that value.
    last_activity: (Offset, MonotonicTime),
    index_unloaded: bool,
}

impl Partition {
    /// Opens the partition in `directory`, creating or recovering it as needed.
    ///
    /// The directory must be named `<topic>-<partition>`, for example `orders-0`.
    ///
    /// Each call creates a separate storage with its own limit on open files. To open many partitions, share one
    /// through [`PartitionBuilder::storage`] and use several threads, since opening is I/O-bound.
    ///
    /// A parent directory that the process can traverse but not read cannot be synced. This is not an error, but its
    /// owner is then responsible for making the new directory entry durable.
    ///
    /// # Errors
    ///
    /// - [`Error::Locked`] if the partition or its enclosing log is already open.
    /// - [`Error::InvalidConfig`] or [`Error::InvalidName`] if an argument is not valid.
    /// - [`Error::LegacyFormat`] or [`Error::UnsupportedVersion`] if a file has an unsupported format.
    /// - [`Error::InvalidLogDir`] if the directory holds an incomplete export.
    /// - [`Error::Io`] if a file operation fails.
    pub fn open(directory: impl AsRef<Path>, config: PartitionConfig) -> Result<Self> {
        Self::builder(directory).config(config).open()
    }

    /// Returns a builder for opening a partition with custom storage, clock or configuration.
    pub fn builder(directory: impl AsRef<Path>) -> PartitionBuilder {
        PartitionBuilder::new(directory.as_ref())
    }

    /// Returns the topic and partition index, as given by the directory name.
    #[must_use]
    pub fn name(&self) -> &TopicPartition {
        &self.inner.dir.name
    }

    /// Returns the first readable offset.
    #[must_use]
    pub fn log_start_offset(&self) -> Offset {
        self.inner.published.view().log_start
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
        Offset(self.inner.group_commit.synced_offset())
    }

    /// Returns the leader epoch assigned to new batches. With an automatic high watermark, recovery from an unclean
    /// shutdown starts a new epoch.
    #[must_use]
    pub fn leader_epoch(&self) -> LeaderEpoch {
        self.inner.writer.lock().epoch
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

    /// Returns the recovery report from the last open or reopen.
    #[must_use]
    pub fn recovery(&self) -> Arc<RecoveryReport> {
        Arc::clone(&self.inner.recovery.lock())
    }
}

impl Inner {
    fn health(&self) -> Health {
        match self.health.load(Ordering::Acquire) {
            0 => Health::Open,
            1 => Health::Poisoned,
            _ => Health::Closed,
        }
    }

    fn set_health(&self, health: Health) {
        self.health.store(health as u8, Ordering::Release);
        self.changed.notify();
    }

    fn closed_error(&self) -> Error {
        Error::closed(&self.dir.path, self.close_reason.get().copied().unwrap_or(CloseReason::PartitionClosed))
    }

    /// Fails if the partition is closed or the process has forked.
    fn check_readable(&self) -> Result<()> {
        if self.dir.storage.is_forked() {
            return Err(Error::Forked);
        }
        match self.health() {
            Health::Closed => Err(self.closed_error()),
            Health::Open | Health::Poisoned => Ok(()),
        }
    }

    /// Fails if the partition is closed or poisoned, or the process has forked.
    fn check_writable(&self) -> Result<()> {
        self.check_readable()?;
        self.check_health()
    }

    /// Fails if the partition is closed or poisoned. Sufficient for a recheck after acquiring the writer lock.
    fn check_health(&self) -> Result<()> {
        match self.health() {
            Health::Open => Ok(()),
            Health::Poisoned => Err(self.poisoned_error()),
            Health::Closed => Err(self.closed_error()),
        }
    }

    /// Returns a copy of the current view with `change` applied.
    fn next_view(&self, change: impl FnOnce(&mut LogSegments)) -> LogSegments {
        let current = self.published.view();
        let mut next = LogSegments {
            segments: current.segments.clone(),
            log_start: current.log_start,
            epochs: current.epochs.clone(),
            contiguous: current.contiguous,
        };
        change(&mut next);
        next
    }
}
