//! Opens a partition: locks the directory, runs recovery and builds the in-memory state.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::handles::Handles;
use super::kind::PartitionKind;
use super::metadata::offset_checkpoints::OffsetCheckpoints;
use super::metadata::partition_dir::PartitionDir;
use super::metadata::topic_id;
use super::published::PublishedState;
use super::reconfigure::check_unmanaged_retention;
use super::recovery::loader::LogLoader;
use super::settings::AtomicSettings;
use super::write::flush_scheduler::FlushListener;
use super::write::index_checkpointer::{Growth, Occasion};
use super::write::writer::Writer;
use super::{ClockMonitor, Components, Partition, PartitionHandle, TimeSource};
use crate::clock::{Clock, SystemClock};
use crate::config::{CleanerConfig, CorruptionPolicy, HighWatermarkMode, PartitionConfig};
#[cfg(doc)]
use crate::error::Error;
use crate::error::Result;
use crate::panic_guard::PanicGuard;
use crate::segment::SegmentConfig;
use crate::storage::{FileStorage, Storage};
use crate::types::{NodeId, Offset, TopicId};
use crate::util::collections::SortedSet;
use crate::util::sync::ProcessLocal;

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
    clock: Option<Arc<dyn Clock>>,
    cleaner: CleanerConfig,
    corruption_policy: CorruptionPolicy,
    log: Option<LogContext>,
    clock_monitor: Option<Arc<ClockMonitor>>,
}

/// Resources and options that a log passes to its partitions.
#[derive(Debug)]
pub(crate) struct LogContext {
    pub(crate) checkpoints: Arc<OffsetCheckpoints>,
    /// Persisted before the first record is written.
    pub(crate) topic_id: TopicId,
    /// Schedules a flush for appends that no caller waits on.
    pub(crate) flush_listener: Option<Arc<dyn FlushListener>>,
    pub(crate) kind: PartitionKind,
    /// The cluster node that the partition's events name.
    pub(crate) node_id: Option<NodeId>,
}

impl PartitionBuilder {
    pub(super) fn new(directory: &Path) -> Self {
        Self {
            directory: directory.to_owned(),
            config: PartitionConfig::default(),
            storage: None,
            clock: None,
            cleaner: CleanerConfig::new(),
            corruption_policy: CorruptionPolicy::default(),
            log: None,
            clock_monitor: None,
        }
    }

    /// Sets the partition configuration. Default: [`PartitionConfig::default`].
    pub fn config(mut self, config: PartitionConfig) -> Self {
        self.config = config;
        self
    }

    /// Sets the storage backend. Default: a new [`FileStorage`] for this partition.
    ///
    /// By default, the whole process shares one limit on open files. To give some partitions a limit of their own, pass
    /// them one storage with [`FileStorage::max_open_files`]. They can be opened in parallel:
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
        self.clock = Some(clock);
        self
    }

    /// Sets the resource limits for compaction. Default: [`CleanerConfig::new`].
    pub fn cleaner(mut self, cleaner: CleanerConfig) -> Self {
        self.cleaner = cleaner;
        self
    }

    /// Sets what the partition does if durable data is corrupt or missing. Default: [`CorruptionPolicy::Offline`].
    pub fn corruption_policy(mut self, policy: CorruptionPolicy) -> Self {
        self.corruption_policy = policy;
        self
    }

    /// Makes the partition part of a log, which owns the lock and the checkpoints.
    pub(crate) fn in_log(mut self, log: LogContext) -> Self {
        self.log = Some(log);
        self
    }

    /// Uses the log's clock monitor, so that the partition also accounts for clock jumps from before it was opened.
    pub(crate) fn clock_monitor(mut self, monitor: Arc<ClockMonitor>) -> Self {
        self.clock_monitor = Some(monitor);
        self
    }

    /// Opens the partition, creating or recovering it as needed.
    ///
    /// # Errors
    ///
    /// Fails like [`Partition::open`].
    pub fn open(mut self) -> Result<Partition> {
        if self.log.is_some() {
            // The log already catches the panics of its storage and its clock.
            return self.load();
        }
        let panics = Arc::new(PanicGuard::default());
        self.storage = self.storage.map(|storage| panics.wrap_storage(storage));
        self.clock = self.clock.map(|clock| panics.wrap_clock(clock));
        let partition = self.load()?;
        let health = Arc::downgrade(&partition.inner.health);
        panics.on_panic(move |error| {
            if let Some(health) = health.upgrade() {
                health.mark_panicked(error);
            }
        });
        Ok(partition)
    }

    fn load(mut self) -> Result<Partition> {
        self.config.validate()?;
        if self.log.is_none() {
            check_unmanaged_retention(&self.config)?;
        }
        self.cleaner.validate()?;
        let replicated = self.log.as_ref().is_some_and(|log| log.kind == PartitionKind::Replica);
        if replicated {
            self.config.high_watermark_mode = HighWatermarkMode::Manual;
        }
        let storage = self.storage.unwrap_or_else(|| Arc::new(FileStorage::new()));
        let clock = self.clock.unwrap_or_else(|| Arc::new(SystemClock));
        let (dir, listener) = match self.log {
            None => (PartitionDir::open_unmanaged(storage, &self.directory, self.corruption_policy)?, None),
            Some(log) => {
                let dir = PartitionDir::open_in_log(
                    storage,
                    &self.directory,
                    log.checkpoints,
                    log.kind,
                    self.corruption_policy,
                    log.node_id,
                )?;
                topic_id::ensure(&dir, log.kind, log.topic_id)?;
                (dir, log.flush_listener)
            }
        };
        super::tier::recovery::load_tier(&dir, self.config.tier.take())?;
        let clean_shutdown = dir.checkpoints.take_clean_shutdown_file()?;
        if replicated {
            // The log's clean shutdown covers only this first open. A later open of the replica must run recovery.
            dir.checkpoints.forget_clean_shutdown();
        }
        let segment_config = SegmentConfig::from(&self.config);
        let loaded = LogLoader {
            dir: &dir,
            config: &self.config,
            segment_config: &segment_config,
            clock: &*clock,
            open_segments: &[],
            replaced: &mut SortedSet::new(),
            clean_shutdown,
            requested_high_watermark: None,
        }
        .load()?;
        let published = PublishedState::new(loaded.view, loaded.offsets);
        let settings = AtomicSettings::new(&self.config, replicated);
        let clock_monitor = self.clock_monitor.unwrap_or_else(|| {
            let monitor = ClockMonitor::new(&dir.path, TimeSource::OwnClock, clock.now());
            if dir.kind == PartitionKind::Unmanaged {
                monitor.resume(&*dir.storage, clock.now(), || published.log_end() == Offset::ZERO);
            }
            Arc::new(monitor)
        });
        let handles = Handles::new(dir, clock, clock_monitor, settings, published, loaded.producers, listener);
        let writer = Writer::new(&handles, self.config, loaded.segment_files, loaded.metadata, loaded.producer_files);
        handles.high_watermark.refresh_last_stable();
        let inner = Components::new(handles, writer, self.cleaner, loaded.report);
        if !clean_shutdown {
            // Checkpoint the indexes, so that the next recovery can skip the batches that this one has checked. A
            // process that crashes again and again may never reach its periodic checkpoint.
            let _removal = inner.lock_removals()?;
            inner.index_checkpointer().try_store(Growth::Large, Occasion::Running);
        }
        Ok(Partition { handle: PartitionHandle { inner: Arc::new(ProcessLocal::new(inner)) } })
    }
}
