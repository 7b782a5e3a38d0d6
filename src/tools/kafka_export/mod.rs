//! Copies a closed log into the directory of a new Kafka broker.
//!
//! Much of a partition's state is outside its directory: its settings, its leader epoch, the allocated producer ids and
//! the coordinators' records. An export therefore also writes the metadata with which the Kafka cluster starts. That
//! metadata makes Kafka assign only producer ids and leader epochs that are higher than any in the log, so the batches
//! can be copied unchanged.
//!
//! 1. The log is locked and read completely. Everything that can reject the export happens in this step.
//! 2. The target's `meta.properties` is renamed, so that Kafka cannot start on a partial copy.
//! 3. The segments are copied, and open transactions get their markers. Kafka builds the indexes and the producer state
//!    when it starts.
//! 4. The coordinators' topics, the checkpoints and the metadata are written.
//! 5. Once everything is durable, `meta.properties` gets its name back.

mod bootstrap;
mod coordinators;
mod options;
mod partition;
mod settings;
mod target;

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use self::bootstrap::KafkaTopic;
use self::coordinators::Coordinators;
use self::options::ExportOptions;
pub use self::options::ExportReport;
use self::partition::{Maxima, ScannedPartition};
use self::target::{Target, encode_batches};
use super::backup::Gaps;
use super::read_only::stored_log::StoredLog;
use crate::clock::{Clock, ClockReading};
use crate::directory::log_dir::{META_PROPERTIES_FILE, METADATA_DIR, REPAIR_MARKER_FILE};
use crate::error::{Error, LogDirProblem, Result};
use crate::metadata::state_machine::{MetadataImage, STATE_TOPIC, TopicImage, is_internal};
use crate::partition::{CheckpointKind, LogSource, PartitionSource, Visibility};
use crate::record::{EndTxnMarker, Record, TransactionResult};
use crate::state_machine::CoordinatorRecord;
use crate::storage::checkpoint::{OffsetCheckpoint, properties};
use crate::storage::directory::{LOCK_FILE_NAME, acquire_lock, file_exists, restrict_access};
use crate::storage::{LockMode, Storage};
#[cfg(feature = "tiering")]
use crate::tiering::{ObjectStore, bucket::Bucket};
use crate::tools::progress::{CopyProgress, Progress};
use crate::tools::transfer::Transfer;
use crate::types::{LeaderEpoch, NodeId, Offset, ProducerId, Timestamp, TopicPartition};
use crate::util::collections::SortedMap;
use crate::util::{sync, trace};

/// The highest producer id that an exported log may have used. Leaves Kafka 2^40 ids to assign.
const MAX_PRODUCER_ID: i64 = i64::MAX - (1 << 40);
/// The highest leader epoch that an exported log may have used. Leaves Kafka 2^20 elections.
const MAX_LEADER_EPOCH: i32 = i32::MAX - (1 << 20);

/// Copies a closed log into the log directory of a new Kafka broker (`log.dirs`).
///
/// The target must have been formatted with `kafka-storage.sh format`, for a node that is both a broker and the only
/// controller. When that node first starts, it has the log's records at their offsets, and its topic ids, topic
/// settings, committed offsets and transactional ids. It never reuses the log's producer ids or leader epochs. An open
/// transaction is aborted in the copy, unless its coordinator had already decided to commit it.
///
/// The log is locked but not changed. It is verified before anything is written, and is therefore read twice. The
/// source can also be a backup, or a node of a cluster. See [Moving to Kafka](crate::guide::moving_to_kafka).
///
/// # Examples
///
/// ```no_run
/// use taffrail::tools::KafkaExport;
/// use taffrail::NodeId;
///
/// let report = KafkaExport::new("data", "/var/lib/kafka").followers([NodeId(2), NodeId(3)]).run()?;
/// println!("exported {:?}", report.topics);
/// # Ok::<(), taffrail::Error>(())
/// ```
#[must_use]
pub struct KafkaExport<'a> {
    options: ExportOptions,
    on_progress: Box<dyn FnMut(Progress) + 'a>,
}

impl<'a> KafkaExport<'a> {
    /// Prepares an export of the log in `source` to the broker's directory `target`.
    pub fn new(source: impl AsRef<Path>, target: impl AsRef<Path>) -> Self {
        let options = ExportOptions {
            transfer: Transfer::new(source.as_ref(), target.as_ref()),
            topics: None,
            followers: Vec::new(),
            local_only: false,
            #[cfg(feature = "tiering")]
            bucket: None,
        };
        Self { options, on_progress: Box::new(|_| {}) }
    }

    /// Exports only these topics, and only the offsets that were committed for them. Default: all topics.
    ///
    /// If `names` is empty, the export fails with [`Error::InvalidConfig`].
    pub fn topics(mut self, names: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        self.options.topics = Some(names.into_iter().map(|name| name.as_ref().to_owned()).collect());
        self
    }

    /// Assigns a replica of every partition to each of these other brokers (Kafka: `node.id`). Default: none.
    ///
    /// The brokers start empty, and copy the records from the target. With two or more followers, a topic without a
    /// minimum ISR size gets `min.insync.replicas=2`.
    pub fn followers(mut self, brokers: impl IntoIterator<Item = NodeId>) -> Self {
        self.options.followers = brokers.into_iter().collect();
        self
    }

    /// Sets the log's object store, from which the records that have left the disk are downloaded. Default: none.
    ///
    /// Kafka gets them as ordinary segments, in topics without remote storage. Nothing is written to the store.
    #[cfg(feature = "tiering")]
    pub fn object_store(mut self, store: Arc<dyn ObjectStore>) -> Self {
        self.options.bucket = Some(Bucket::new(store));
        self
    }

    /// Sets whether the records that are only in the object store are left out. Default: `false`.
    ///
    /// [`ExportReport::omitted_offsets`] lists them.
    #[cfg(feature = "tiering")]
    pub const fn local_only(mut self, enabled: bool) -> Self {
        self.options.local_only = enabled;
        self
    }

    /// Sets the storage backend of both directories. Defaults to
    /// [`FileStorage::new`](crate::storage::FileStorage::new).
    pub fn storage(mut self, storage: Arc<dyn Storage>) -> Self {
        self.options.transfer.storage = storage;
        self
    }

    /// Sets the time source. Defaults to [`SystemClock`](crate::clock::SystemClock).
    pub fn clock(mut self, clock: Arc<dyn Clock>) -> Self {
        self.options.transfer.clock = clock;
        self
    }

    /// Sets a progress callback. It is called about once per MiB that is copied, after the log has been verified.
    pub fn on_progress(mut self, callback: impl FnMut(Progress) + 'a) -> Self {
        self.on_progress = Box::new(callback);
        self
    }

    /// Verifies and copies the log, and reports what the broker gets.
    ///
    /// # Errors
    ///
    /// These errors leave the target unchanged:
    ///
    /// - [`Error::Locked`] if the log is open, or another export to the target is running.
    /// - [`Error::InvalidLogDir`] if the target is not newly formatted, or if the source is not a log or may lack
    ///   committed records.
    /// - [`Error::InvalidConfig`] if a topic has a guarantee that Kafka would not keep, or the followers are invalid.
    /// - [`Error::UnknownTopic`] if a selected topic does not exist or is internal.
    /// - An error of kind [`Corruption`](crate::ErrorKind::Corruption) if the log needs a repair.
    /// - [`Error::Tier`] if records are only in the object store, and the export has none or cannot read them.
    /// - [`Error::InvalidLogDir`] if a producer id or leader epoch is close to its maximum.
    ///
    /// Returns [`Error::Io`] if a file cannot be read or written. Kafka does not start on an unfinished export. Run the
    /// export again to start it over.
    pub fn run(mut self) -> Result<ExportReport> {
        let Self { options, on_progress } = &mut self;
        let transfer = &options.transfer;
        let storage = &*transfer.storage;
        let files = LogSource::new(Arc::clone(&transfer.storage), &transfer.source);
        #[cfg(feature = "tiering")]
        let files = files.with_bucket(options.bucket.clone());
        let log = StoredLog::open(files)?;
        // Check before locking too, to avoid writing a lock file in a directory that is rejected.
        read_image(&log, options)?;
        let _lock = acquire_lock(storage, &transfer.source.join(LOCK_FILE_NAME), LockMode::Exclusive)?;
        let image = read_image(&log, options)?;
        let source = Source::new(&log, &image)?;
        let target = Target::read(storage, &transfer.target)?;
        let replicas = options.replicas(target.node_id)?;
        let export = Export::plan(&source, options, replicas, transfer.clock.now())?;
        let report = export.write(&transfer.source, &target, on_progress)?;
        trace::info!(transfer.source, "exported {} topics to {}", report.topics.len(), target.directory.display());
        Ok(report)
    }
}

impl fmt::Debug for KafkaExport<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.options.transfer.fmt_summary("KafkaExport", f)
    }
}

/// Returns the log's metadata, after checking that it has the selected topics.
fn read_image(log: &StoredLog, options: &ExportOptions) -> Result<sync::Arc<MetadataImage>> {
    let image = log.image()?;
    if image.cluster_id().is_none() {
        let reason = if log.is_cluster_node { LogDirProblem::NodeNotExportable } else { LogDirProblem::NotALog };
        return Err(Error::InvalidLogDir { path: log.source.directory.clone(), reason });
    }
    let Some(names) = &options.topics else { return Ok(image) };
    if names.is_empty() {
        let reason = "must name at least one topic; leave it unset to export all topics".to_owned();
        return Err(Error::InvalidConfig { setting: "topics", reason });
    }
    match names.iter().find(|name| image.topic(name).is_none() || is_internal(name)) {
        Some(name) => Err(Error::UnknownTopic { name: name.clone() }),
        None => Ok(image),
    }
}

/// A locked log, or a locked node of a cluster.
struct Source<'a> {
    log: &'a StoredLog,
    image: &'a MetadataImage,
    kind: SourceKind,
    /// What the log lacks, if it is a partial backup.
    gaps: Gaps,
}

#[derive(Clone, Copy)]
enum SourceKind {
    Standalone,
    ClusterNode(NodeId),
}

impl<'a> Source<'a> {
    fn new(log: &'a StoredLog, image: &'a MetadataImage) -> Result<Self> {
        let storage = &*log.source.storage;
        let directory = &log.source.directory;
        let invalid = |reason| Error::InvalidLogDir { path: directory.clone(), reason };
        if file_exists(storage, &directory.join(REPAIR_MARKER_FILE))? {
            return Err(invalid(LogDirProblem::UnfinishedRepair));
        }
        // Read the log start offset checkpoint only to fail if it is corrupt. Other readers ignore a corrupt
        // checkpoint, but an export that did so would let Kafka serve deleted records.
        OffsetCheckpoint::read(storage, &directory.join(CheckpointKind::LogStart.file_name()))?;
        if !log.is_cluster_node {
            let gaps = Gaps::of_backup(log)?;
            return Ok(Self { log, image, kind: SourceKind::Standalone, gaps });
        }
        // Require a clean shutdown with the latest metadata. A node that crashed may have lost records, and neither it
        // nor a node that was cut off knows whether it has left the ISR.
        match properties::read(storage, &directory.join(META_PROPERTIES_FILE))? {
            Some(meta) if image.is_cluster() && log.was_closed_with_latest_metadata(meta.node_id)? => {
                Ok(Self { log, image, kind: SourceKind::ClusterNode(meta.node_id), gaps: Gaps::default() })
            }
            _ => Err(invalid(LogDirProblem::NodeNotExportable)),
        }
    }

    /// Returns the partitions of `topic`, after checking that each of them has all committed records.
    ///
    /// A replica is read up to its log end offset, as it would be if it were elected leader.
    fn partitions(&self, topic: &TopicImage) -> Result<Vec<PartitionSource>> {
        (0..topic.config.partitions).map(|partition| self.partition(topic, partition)).collect()
    }

    fn partition(&self, topic: &TopicImage, partition: u32) -> Result<PartitionSource> {
        let name = TopicPartition { topic: topic.name.clone(), partition };
        let log = Arc::clone(&self.log.source);
        let topic_id = log.topic_id(&name)?;
        let source = PartitionSource { log, name, topic_id, visibility: Visibility::Written };
        let is_other_topic = topic_id.is_some_and(|id| id != topic.id);
        let is_partial_backup = self.gaps.may_lack_latest_records(&source.name);
        if is_other_topic || is_partial_backup || !self.has_committed_records(topic, &source)? {
            return Err(Error::InvalidLogDir { path: source.directory(), reason: LogDirProblem::IncompletePartition });
        }
        Ok(source)
    }

    fn has_committed_records(&self, topic: &TopicImage, source: &PartitionSource) -> Result<bool> {
        source.with_files(|files| {
            let has_segments = !files.segments.is_empty();
            Ok(match self.kind {
                // A crash can interrupt the creation of a partition, which then has no segments. That is harmless
                // unless its other files show that it has had records, in which case `check_first_segment` fails.
                SourceKind::Standalone => has_segments || files.check_first_segment(files.local_log_start).is_ok(),
                SourceKind::ClusterNode(id) => has_segments && self.is_in_sync(id, topic, source.name.partition),
            })
        })
    }

    /// Returns whether a node is in the ISR of a partition or is an eligible leader (KIP-966).
    fn is_in_sync(&self, id: NodeId, topic: &TopicImage, partition: u32) -> bool {
        let Some(partition) = self.image.partition(topic.id, partition) else { return false };
        partition.state.is_trusted(id)
    }
}

/// Everything that an export will write. Once this is known, only an I/O error can stop the export.
struct Export<'a> {
    /// All topics that Kafka gets, including internal ones.
    topics: Vec<KafkaTopic>,
    copies: Vec<(&'a TopicImage, ScannedPartition)>,
    /// The records of each partition of the coordinators' topics.
    state_topics: Vec<(&'a TopicImage, Vec<Vec<CoordinatorRecord>>)>,
    coordinators: Coordinators,
    /// The brokers that store every partition. The first is the target.
    replicas: Vec<NodeId>,
    /// The highest producer id and leader epoch in the exported data.
    maxima: Maxima,
    now: Timestamp,
    report: ExportReport,
}

impl<'a> Export<'a> {
    /// Reads and verifies the selected topics and the coordinators' state, without writing anything.
    fn plan(source: &Source<'a>, options: &ExportOptions, replicas: Vec<NodeId>, now: ClockReading) -> Result<Self> {
        let mut report = ExportReport::default();
        let mut topics = Vec::new();
        let mut copies = Vec::new();
        let is_selected = |name: &String| options.topics.as_ref().is_none_or(|names| names.contains(name));
        let (internal, mut selected): (Vec<_>, Vec<_>) =
            source.image.topics().partition(|topic| is_internal(&topic.name));
        selected.retain(|topic| is_selected(&topic.name));
        // Reading the records can take long, so check the settings first.
        for topic in &selected {
            settings::check(topic, replicas.len())?;
        }

        // Each step below raises `maxima` to the highest producer id and leader epoch that it exports.
        let mut maxima = Maxima { producer_id: source.image.next_producer_id(), leader_epoch: LeaderEpoch(0) };
        for &topic in &selected {
            let mut partitions = Vec::new();
            for partition in source.partitions(topic)? {
                let scanned = ScannedPartition::scan(&partition, &topic.config, options.local_only, &mut maxima)?;
                if !scanned.omitted.is_empty() {
                    report.omitted_offsets.insert(partition.name, scanned.omitted.clone());
                }
                partitions.push(scanned);
            }
            let index_entries = partitions.iter().map(|partition| partition.max_index_entries).max().unwrap_or(0);
            let settings = settings::convert(topic, replicas.len(), index_entries, &mut report.skipped_settings);
            topics.push(KafkaTopic::new(topic, settings));
            copies.extend(partitions.into_iter().map(|partition| (topic, partition)));
            report.topics.push(topic.name.clone());
        }

        let mut coordinators = Coordinators::default();
        for &topic in &internal {
            coordinators.load(topic, &source.partitions(topic)?)?;
            topics.push(KafkaTopic::new(topic, settings::for_internal_topic(replicas.len())));
        }
        let exported = |name: &str| source.image.topic(name).filter(|topic| is_selected(&topic.name));
        let mut state_topics = Vec::new();
        for topic in internal {
            let count = bootstrap::partition_count(topic);
            let records = if topic.name == STATE_TOPIC {
                coordinators.transaction_records(count, now, &mut maxima)
            } else {
                coordinators.take_offset_records(count, &exported, now, &mut maxima, &mut report.groups)?
            };
            state_topics.push((topic, records));
        }
        report.groups.sort();

        if maxima.producer_id.0 > MAX_PRODUCER_ID || maxima.leader_epoch.0 > MAX_LEADER_EPOCH {
            return Err(Error::InvalidLogDir {
                path: source.log.source.directory.clone(),
                reason: LogDirProblem::IdsTooHighToExport,
            });
        }
        Ok(Self { topics, copies, state_topics, coordinators, replicas, maxima, now: now.wall, report })
    }

    /// Marks the target as unfinished, writes the partitions, checkpoints and metadata, and then lets Kafka start.
    fn write(
        mut self,
        source: &Path,
        target: &Target<'_>,
        on_progress: &mut dyn FnMut(Progress),
    ) -> Result<ExportReport> {
        let _lock = target.begin()?;
        restrict_access(target.storage, target.directory, &source.join(META_PROPERTIES_FILE))?;
        restrict_access(target.storage, target.directory, &source.join(METADATA_DIR))?;
        let epoch = self.maxima.leader_epoch;
        let total_bytes = self.copies.iter().map(|(_, partition)| partition.bytes).sum();
        let mut progress = CopyProgress::start(total_bytes, on_progress);
        let mut start_offsets = SortedMap::new();
        let mut end_offsets = SortedMap::new();
        for (topic, partition) in &self.copies {
            let name = &partition.source.name;
            let markers = self.transaction_markers(partition);
            if markers.iter().any(|marker| marker.result == TransactionResult::Aborted) {
                self.report.aborted_partitions.push(name.clone());
            }
            partition.copy(target, topic.id, &markers, epoch, &mut |bytes| progress.advance(bytes))?;
            start_offsets.insert(name.clone(), partition.log_start);
            end_offsets.insert(name.clone(), partition.log_end.plus(markers.len() as u64));
        }
        self.report.end_offsets.extend(end_offsets.clone());
        self.write_state_topics(source, target, &mut end_offsets)?;

        target.write_checkpoint(CheckpointKind::LogStart, &start_offsets)?;
        target.write_checkpoint(CheckpointKind::RecoveryPoint, &end_offsets)?;
        // Without high watermarks, nothing would be readable until the ISR has reached its minimum size.
        target.write_checkpoint(CheckpointKind::HighWatermark, &end_offsets)?;
        // Kafka uses the leader epochs of the internal topics as coordinator epochs, so those increase as well.
        let next_epoch = LeaderEpoch(epoch.0 + 1);
        let next_id = ProducerId(self.maxima.producer_id.0 + 1);
        let metadata = bootstrap::records(&self.topics, &self.replicas, next_epoch, next_id);
        target.finish(&metadata, self.now)?;
        Ok(ExportReport { copied_bytes: total_bytes, ..self.report })
    }

    /// Writes the partitions of the coordinators' topics, and adds them to `end_offsets`.
    fn write_state_topics(
        &self,
        source: &Path,
        target: &Target<'_>,
        end_offsets: &mut SortedMap<TopicPartition, Offset>,
    ) -> Result<()> {
        let epoch = self.maxima.leader_epoch;
        for (topic, partitions) in &self.state_topics {
            for (partition, records) in (0..).zip(partitions) {
                let name = TopicPartition { topic: topic.name.clone(), partition };
                let (bytes, end) = encode_batches(records.iter().map(to_record), Offset::ZERO, epoch, self.now)?;
                // Kafka's topic can have more partitions than the log's. Take the permissions from one that exists.
                let original = TopicPartition::from((topic.name.as_str(), partition % topic.config.partitions));
                target.create_partition(&name, topic.id, &source.join(original.to_string()))?;
                target.write_segment(&name, Offset::ZERO, &bytes)?;
                end_offsets.insert(name, end);
            }
        }
        Ok(())
    }

    /// Returns the markers that end the open transactions of a partition.
    fn transaction_markers(&self, partition: &ScannedPartition) -> Vec<EndTxnMarker> {
        let mut markers = Vec::new();
        for &producer in &partition.open_transactions {
            markers.push(EndTxnMarker {
                result: self.coordinators.transaction_result(producer, &partition.source.name),
                producer_id: producer.id,
                producer_epoch: producer.epoch,
                coordinator_epoch: self.maxima.leader_epoch.0,
                timestamp: self.now,
            });
        }
        markers
    }
}

fn to_record(record: &CoordinatorRecord) -> Record<'_> {
    match &record.value {
        Some(value) => Record::new(value).key(&record.key),
        None => Record::null().key(&record.key),
    }
}
