//! Copies a Kafka broker's log directory into a new standalone log.
//!
//! 1. The broker's metadata log is read, before anything is written.
//! 2. The target is locked and gets the file `import.taffrail`, which prevents it from being opened as a log.
//! 3. The checkpoints and the metadata log are written.
//! 4. Each partition is copied, recovered and verified.
//! 5. Once everything is durable, `import.taffrail` is removed.
//!
//! A repeated import starts over, because the broker may have run in the meantime.

mod metadata;
mod report;
mod settings;
mod source;

use std::fmt;
use std::io::IoSlice;
use std::path::Path;
use std::sync::Arc;

pub use self::report::{ImportReport, ImportedTopic, SkippedSetting};
use self::source::Source;
use crate::clock::Clock;
use crate::directory::log_dir::{IMPORT_MARKER_FILE, KAFKA_METADATA_DIR};
use crate::directory::new_log::NewLog;
use crate::error::{Error, LogDirProblem, Result};
use crate::ids::DirectoryId;
use crate::metadata::state_machine::Command;
use crate::partition::{OffsetCheckpoints, RecoveryReport};
use crate::storage::Storage;
use crate::storage::checkpoint::{partition_metadata, write_atomically};
use crate::storage::directory::restrict_access;
use crate::storage::directory_names::DirectoryNames;
use crate::tools::progress::{CopyProgress, Progress};
use crate::tools::transfer::Transfer;
use crate::types::{TopicId, TopicPartition};
use crate::util::random::Random;
use crate::util::trace;

const COPY_CHUNK_BYTES: u64 = 1 << 20;

/// Creates a standalone log from a copy of the log directory of a stopped Kafka broker (`log.dirs`).
///
/// The log gets the broker's records, topic ids, partition counts, topic settings, committed offsets and transactions,
/// and never reuses its producer ids. The broker's directory is only read, and the new log is left closed.
///
/// Check the report before you delete the source. The
/// [guide](crate::guide::moving_to_kafka#moving-from-kafka) explains it.
///
/// # Examples
///
/// ```no_run
/// use taffrail::Log;
/// use taffrail::tools::KafkaImport;
///
/// let report = KafkaImport::new("/var/lib/kafka", "data")
///     .on_progress(|progress| eprint!("\r{} of {} bytes", progress.done, progress.total))
///     .run()?;
/// assert!(report.has_all_records(), "{report:#?}");
/// let log = Log::open("data")?;
/// # Ok::<(), taffrail::Error>(())
/// ```
#[must_use]
pub struct KafkaImport<'a> {
    options: ImportOptions,
    on_progress: Box<dyn FnMut(Progress) + 'a>,
}

impl<'a> KafkaImport<'a> {
    /// Prepares an import of the broker's directory `source` into `target`, which must be empty or not exist.
    pub fn new(source: impl AsRef<Path>, target: impl AsRef<Path>) -> Self {
        let options = ImportOptions {
            transfer: Transfer::new(source.as_ref(), target.as_ref()),
            cluster_id: None,
            seed: Random::from_system().below(u64::MAX),
        };
        Self { options, on_progress: Box::new(|_| {}) }
    }

    /// Sets the cluster id of the new log. Defaults to the broker's.
    pub fn cluster_id(mut self, id: impl Into<String>) -> Self {
        self.options.cluster_id = Some(id.into());
        self
    }

    /// Seeds the choice of the new directory's id, to make tests reproducible. Defaults to a random seed.
    pub const fn seed(mut self, seed: u64) -> Self {
        self.options.seed = seed;
        self
    }

    /// Sets the storage backend of both directories. Defaults to a [`FileStorage`](crate::storage::FileStorage). Do not
    /// map the files, because a running broker may truncate them.
    pub fn storage(mut self, storage: Arc<dyn Storage>) -> Self {
        self.options.transfer.storage = storage;
        self
    }

    /// Sets the time source. Defaults to [`SystemClock`](crate::clock::SystemClock).
    pub fn clock(mut self, clock: Arc<dyn Clock>) -> Self {
        self.options.transfer.clock = clock;
        self
    }

    /// Sets a progress callback. It is called at least once per MiB.
    pub fn on_progress(mut self, callback: impl FnMut(Progress) + 'a) -> Self {
        self.on_progress = Box::new(callback);
        self
    }

    /// Copies the broker's directory, and reports what the new log contains.
    ///
    /// # Errors
    ///
    /// An unfinished import cannot be opened as a log. Run the import again to start it over.
    ///
    /// - [`Error::InvalidLogDir`] if the source has no metadata log or changes during the import, or if the target is
    ///   inside the source or contains anything but an unfinished import.
    /// - [`Error::CorruptFile`] if the broker's metadata log cannot be read.
    /// - [`Error::LegacyFormat`] if a segment has the message format of Kafka before 0.11. Nothing is written then.
    /// - [`Error::Locked`] if another import into the target is running.
    /// - [`Error::Io`] if a file cannot be read or written, or is a symbolic link or a special file.
    pub fn run(mut self) -> Result<ImportReport> {
        let Self { options, on_progress } = &mut self;
        let transfer = &options.transfer;
        let storage = &*transfer.storage;
        let (source, mut report) = Source::read(storage, &transfer.source)?;
        check_outside_broker(storage, &transfer.target)?;
        let not_empty = LogDirProblem::InvalidImportTarget;
        let mut target =
            NewLog::begin(&transfer.storage, &transfer.clock, &transfer.target, IMPORT_MARKER_FILE, not_empty)?;
        restrict_access(storage, &transfer.target, &source.directory.join(KAFKA_METADATA_DIR))?;
        OffsetCheckpoints::copy(storage, source.directory, &transfer.target, &|name| {
            source.partitions.contains_key(name)
        })?;
        target.load_checkpoints(source.was_clean)?;
        let total_bytes = source.partitions.keys().flat_map(|name| source.files(name)).map(|file| file.len).sum();
        let progress = CopyProgress::start(total_bytes, on_progress);

        let mut import = Import { options, source: &source, target, progress };
        import.write_metadata(&report.topics)?;
        import.write_partitions(&mut report)?;
        source.check_unchanged()?;
        import.target.finish()?;
        report.copied_bytes = total_bytes;
        let topics = report.topics.len();
        let absent = report.absent_partitions.len();
        trace::info!(
            transfer.target,
            "imported {topics} topics from {}, with {absent} absent partitions",
            source.directory.display()
        );
        Ok(report)
    }
}

impl fmt::Debug for KafkaImport<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.options.transfer.fmt_summary("KafkaImport", f)
    }
}

/// The settings of a [`KafkaImport`].
struct ImportOptions {
    transfer: Transfer,
    cluster_id: Option<String>,
    seed: u64,
}

/// An import whose target is locked and marked as unfinished.
struct Import<'a> {
    options: &'a ImportOptions,
    source: &'a Source<'a>,
    target: NewLog,
    progress: CopyProgress<'a>,
}

impl Import<'_> {
    fn write_metadata(&self, topics: &[ImportedTopic]) -> Result<()> {
        let cluster_id = self.options.cluster_id.as_ref().unwrap_or(&self.source.cluster_id);
        let mut commands = vec![Command::AllocateProducerIds { min_id: self.source.next_producer_id }];
        for ImportedTopic { name, id, config } in topics.iter().cloned() {
            commands.push(Command::ImportTopic { name: name.clone(), id, partitions: config.partitions });
            commands.push(Command::SetTopicConfig { name, config });
        }
        let directory_id = DirectoryId(Random::seeded(self.options.seed).uuid());
        self.target.write_metadata(cluster_id, directory_id, commands)?;
        Ok(())
    }

    /// Copies and recovers each partition of the topics in `report`, and adds the problems of the recovery to `report`.
    fn write_partitions(&mut self, report: &mut ImportReport) -> Result<()> {
        let transfer = &self.options.transfer;
        let mut names = DirectoryNames::read(&*transfer.storage, &transfer.target)?;
        for topic in &report.topics {
            for partition in 0..topic.config.partitions {
                let name = TopicPartition { topic: topic.name.clone(), partition };
                // This fails if the file system would mistake the name for another, such as `Orders-0` for `orders-0`.
                names.insert(&name.to_string())?;
                if self.source.partitions.contains_key(&name) {
                    let copied = self.copy_partition(&name, topic.id);
                    if let Err(error) = copied {
                        // A running broker is the most likely reason for a file to disappear. If the source has
                        // changed, report that instead.
                        self.source.check_unchanged()?;
                        return Err(error);
                    }
                }
                let recovery = self.recover_partition(&name, topic)?;
                if !recovery.is_intact() {
                    report.recovery_problems.push((name, recovery));
                }
            }
        }
        Ok(())
    }

    fn copy_partition(&mut self, name: &TopicPartition, id: TopicId) -> Result<()> {
        let storage = &*self.options.transfer.storage;
        let source = self.source;
        let from = source.directory.join(name.to_string());
        let to = self.target.dir.path(&name.to_string());
        restrict_access(storage, &self.options.transfer.target, &from)?;
        storage.create_directory(&to).map_err(|error| Error::io("create", &to, error))?;
        for file in source.files(name) {
            self.copy_file(&from.join(&file.name), &to.join(&file.name), file.len)?;
        }
        // This also syncs the directory.
        write_atomically(storage, &to.join(partition_metadata::NAME), partition_metadata::render(id).as_bytes())
    }

    fn copy_file(&mut self, from: &Path, to: &Path, len: u64) -> Result<()> {
        let storage = &*self.options.transfer.storage;
        let read_error = |error| Error::io("read", from, error);
        let write_error = |error| Error::io("write", to, error);
        let original = storage.open_read_only(from).map_err(read_error)?;
        let copy = storage.create(to, 0).map_err(write_error)?;
        for start in (0..len.div_ceil(COPY_CHUNK_BYTES)).map(|chunk| chunk * COPY_CHUNK_BYTES) {
            let bytes = original.read(start..len.min(start + COPY_CHUNK_BYTES)).map_err(read_error)?;
            copy.write(start, &[IoSlice::new(&bytes)]).map_err(write_error)?;
            self.progress.advance(bytes.len() as u64);
        }
        // Preserve the modification time, because retention uses it for a segment whose records have no timestamps.
        let modified = storage.modified(from).map_err(read_error)?;
        storage.set_modified(to, modified).map_err(write_error)?;
        copy.sync().map_err(write_error)
    }

    /// Recovers and verifies a copied partition. A partition that the source does not have is created empty.
    fn recover_partition(&self, name: &TopicPartition, topic: &ImportedTopic) -> Result<Arc<RecoveryReport>> {
        let partition = self.target.open_partition(name, topic.id, topic.config.partition_config())?;
        partition.verify()?;
        let recovery = partition.recovery();
        NewLog::close_partition(&partition)?;
        Ok(recovery)
    }
}

/// Rejects a target inside a broker's directory, because a broker does not start if it finds unknown subdirectories.
fn check_outside_broker(storage: &dyn Storage, target: &Path) -> Result<()> {
    for path in target.ancestors() {
        if storage.list(&path.join(KAFKA_METADATA_DIR)).is_ok() {
            return Err(Error::InvalidLogDir { path: target.to_owned(), reason: LogDirProblem::InvalidImportTarget });
        }
        // The directories that precede a `..` in the path do not contain the target.
        if path.file_name().is_none() {
            break;
        }
    }
    Ok(())
}
