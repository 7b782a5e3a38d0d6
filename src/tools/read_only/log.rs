//! [`ReadOnlyLog`], which reads a log directory that another process may have open.

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use crate::admin::groups::{GroupDescription, GroupListing, GroupOffset, group_description, group_offset};
use crate::clock::Clock;
use crate::consumer::CommittedOffset;
use crate::directory::backup_dir::{BackupInfo, FileList, backup_info};
use crate::directory::local_topics::TopicNames;
use crate::error::{Error, Result};
use crate::group::state_machine::{AssignableTopic, Command, TopicsSnapshot};
use crate::lag::GroupLag;
use crate::log::{Log, LogBuilder};
use crate::metadata::state_machine::OFFSETS_TOPIC;
use crate::partition::{LogSource, ReadOnlyPartition};
use crate::state_machine::partition_for::partition_for;
#[cfg(feature = "tiering")]
use crate::tiering::bucket::Bucket;
use crate::tools::backup::{BackupOptions, BackupReport, Gaps, backup};
use crate::tools::read_only::freshness::{Freshness, freshness};
use crate::tools::read_only::lag::{StoredLag, StoredProgress};
use crate::tools::read_only::stored_log::{StoredLog, StoredTopic};
use crate::tools::restore::restore;
use crate::types::{Offset, TopicId, TopicPartition};
use crate::util::collections::{SortedMap, SortedSet};
use crate::util::sync::Mutex;

/// A log that was opened with [`Log::open_read_only`].
///
/// It writes nothing, takes no lock, starts no threads and maps no files. Every call reads the current state of the
/// directory, so a writer in another process can start, stop or crash at any time. Readers do not delay retention.
///
/// # Visible records
///
/// | Log | A record becomes visible when |
/// |---|---|
/// | Standalone | it is synced, as for the writer's own consumers |
/// | Standalone, with [`Durability::Os`](crate::config::Durability::Os) | it is written |
/// | A node of a cluster | it is below the checkpointed high watermark, which lags by up to about 10 seconds |
///
/// The writer records in a file how far each partition is synced. As an exception to the table, all written records are
/// visible if that offset is unknown or was recorded before a reboot. If the writer truncates records that were already
/// returned, the next read fails with [`Error::LogTruncation`].
///
/// # Clusters
///
/// The directory of a node has only that node's replicas, and the groups in its replicas of `__consumer_offsets`. Only
/// a voter stores topic configs, and these can include a change that is not committed yet. On other nodes, the topics
/// are inferred from the partition directories, and are therefore marked as [imported](StoredTopic::imported).
///
/// If the node has crashed or is cut off, acknowledged records can stay above its high watermark.
/// [`ReadOnlyPartition::status`] shows their offsets. If the other nodes are lost, `LogBuilder::plan_recovery` makes a
/// new cluster that has those records.
///
/// # Tiered storage
///
/// Pass the log's object store to its [builder](LogBuilder::open_read_only) to read the records that have left the
/// disk. Without it, the offsets are still correct, but a call that needs such a record fails with [`Error::Tier`].
/// Requests run on the calling thread and are retried for 30 seconds, or for about two minutes if a store that was
/// working begins to hang. Up to about 64 MiB of records are cached.
///
/// # Examples
///
/// ```
/// use std::time::Duration;
/// use taffrail::{Log, ReadOptions, Record, TopicConfig};
/// # let directory = tempfile::tempdir()?;
/// let writer = Log::open(&directory)?;
/// writer.create_topic("orders", TopicConfig::new())?;
/// let mut orders = Log::open_read_only(&directory)?.partition(("orders", 0))?;
///
/// writer.producer().open()?.send("orders", Record::new("placed"))?.wait()?;
/// for record in &orders.read(ReadOptions::new().max_wait(Duration::from_secs(1)))? {
///     println!("{} {:?}", record.offset(), record.value_str());
/// }
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct ReadOnlyLog {
    log: StoredLog,
    clock: Arc<dyn Clock>,
    lag: Mutex<StoredLag>,
}

impl fmt::Debug for ReadOnlyLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReadOnlyLog").field("directory", &self.log.source.directory).finish_non_exhaustive()
    }
}

impl Log {
    /// Opens a log for reading, without locking or changing it. This works on a read-only file system, and while
    /// another process has the log open.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidLogDir`] if the directory contains no log, or an unfinished backup or import.
    /// - [`Error::Io`] if it does not exist or cannot be read.
    pub fn open_read_only(directory: impl AsRef<Path>) -> Result<ReadOnlyLog> {
        Self::builder(directory).open_read_only()
    }
}

impl LogBuilder {
    /// Opens the log like [`Log::open_read_only`]. Only the storage, the clock and the object store apply.
    ///
    /// # Errors
    ///
    /// Fails like [`Log::open_read_only`].
    pub fn open_read_only(self) -> Result<ReadOnlyLog> {
        let options = self.into_options();
        let source = LogSource::new(options.storage, &options.directory);
        #[cfg(feature = "tiering")]
        let source = source.with_bucket(options.tier.store.map(Bucket::new));
        Ok(ReadOnlyLog::new(StoredLog::open(source)?, options.clock))
    }
}

impl ReadOnlyLog {
    fn new(log: StoredLog, clock: Arc<dyn Clock>) -> Self {
        Self { log, clock, lag: Mutex::new(StoredLag::new()) }
    }

    /// Returns `true` if the directory belongs to a node of a cluster.
    #[must_use]
    pub const fn is_cluster_node(&self) -> bool {
        self.log.is_cluster_node
    }

    /// Returns how current the directory is. A log that has crashed still shows its last members and lag, so check this
    /// before you act on them.
    ///
    /// # Errors
    ///
    /// Fails like [`list_topics`](Self::list_topics) or [`backup_info`](Self::backup_info).
    pub fn freshness(&self) -> Result<Freshness> {
        freshness(&self.log, self.clock.wall())
    }

    /// Returns the id of the cluster that the directory belongs to or was restored from, or the id that the application
    /// has given to a standalone log. Returns `None` if the id is a random one that a standalone log has generated.
    ///
    /// # Errors
    ///
    /// Fails like [`list_topics`](Self::list_topics).
    pub fn named_cluster_id(&self) -> Result<Option<String>> {
        let image = self.log.image()?;
        let Some(id) = image.cluster_id() else { return Ok(None) };
        let is_from_cluster = image.is_cluster() || image.original_cluster_id() == Some(id);
        // A standalone log generates an id in the form of a topic id. A cluster's id can have that form too.
        let looks_generated = id.parse::<TopicId>().is_ok();
        let is_named = is_from_cluster || !looks_generated;
        Ok(is_named.then(|| id.to_owned()))
    }

    /// Returns `false` if the log never changes its object store, because it was restored from that store as a
    /// [read replica](crate::tiering::RestoreMode::ReadReplica) or as a
    /// [rehearsal](crate::tiering::RestoreMode::Rehearsal).
    ///
    /// # Errors
    ///
    /// Fails like [`list_topics`](Self::list_topics).
    #[cfg(feature = "tiering")]
    pub fn may_write_to_store(&self) -> Result<bool> {
        Ok(self.log.image()?.may_write_to_bucket())
    }

    /// Returns all topics, including internal ones, sorted by name.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Io`], or an error of kind [`Corruption`](crate::ErrorKind::Corruption), if the metadata log
    /// cannot be read.
    pub fn list_topics(&self) -> Result<Vec<StoredTopic>> {
        Ok(self.log.topics(None)?.into_values().collect())
    }

    /// Returns one topic.
    ///
    /// # Errors
    ///
    /// Returns [`Error::UnknownTopic`] if it does not exist, or any error from [`list_topics`](Self::list_topics).
    pub fn topic(&self, name: &str) -> Result<StoredTopic> {
        let mut topics = self.log.topics(Some(name))?;
        topics.remove(name).ok_or_else(|| Error::UnknownTopic { name: name.to_owned() })
    }

    /// Returns a reader for one partition, positioned at its log start offset.
    ///
    /// # Errors
    ///
    /// - [`Error::UnknownPartition`] if the partition does not exist.
    /// - [`Error::InvalidLogDir`] if this node of a cluster has no replica of it.
    /// - Any error from [`topic`](Self::topic).
    pub fn partition(&self, partition: impl Into<TopicPartition>) -> Result<ReadOnlyPartition> {
        let TopicPartition { topic, partition } = partition.into();
        self.log.partition(&self.topic(&topic)?, partition)
    }

    /// Returns the consumer groups, sorted by name.
    ///
    /// # Errors
    ///
    /// - [`Error::UnacknowledgedLoss`] if `__consumer_offsets` has lost records.
    /// - Any error from [`list_topics`](Self::list_topics) or from [`ReadOnlyPartition::read`] on `__consumer_offsets`.
    pub fn list_groups(&self) -> Result<Vec<GroupListing>> {
        let mut groups = Vec::new();
        for topic in self.log.topics(Some(OFFSETS_TOPIC))?.values() {
            for &index in &topic.partitions {
                let found = self.log.query_groups(topic, index, self.clock.now(), Command::List)?.into_groups()?;
                groups.extend(found.into_iter().map(|found| GroupListing { name: found.group, state: found.state }));
            }
        }
        groups.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(groups)
    }

    /// Returns the members and committed offsets of a group. Members do not expire while no writer is running.
    ///
    /// # Errors
    ///
    /// Returns [`Error::UnknownGroup`] if it does not exist, or any error from [`list_groups`](Self::list_groups).
    pub fn describe_group(&self, name: &str) -> Result<GroupDescription> {
        let topics = self.log.topics(None)?;
        let description = self.find_group(&topics, name)?;
        description.ok_or_else(|| Error::UnknownGroup { group: name.to_owned() })
    }

    /// Returns the lag of a group, like [`Log::lag`].
    ///
    /// Rates are averaged over the calls of the last minute. The first call therefore has no rates, and no estimates
    /// that depend on them.
    ///
    /// # Errors
    ///
    /// Returns any error from [`describe_group`](Self::describe_group), or from reading the next unread records.
    pub fn lag(&self, group: &str) -> Result<GroupLag> {
        let description = self.describe_group(group)?;
        let topics = self.log.topics(None)?;
        let mut partitions = SortedSet::new();
        for offset in &description.offsets {
            partitions.insert(&offset.partition);
        }
        for member in &description.members {
            partitions.extend(member.assigned.iter().chain(&member.target));
        }
        let held_offsets = self.offsets_of_held_groups(&topics, &partitions)?;
        let mut progress = Vec::new();
        for name in partitions {
            let commit = find_commit(&description.offsets, name);
            progress.push(StoredProgress {
                partition: name.clone(),
                committed: commit.map(|commit| commit.offset),
                leader_epoch: commit.and_then(|commit| commit.leader_epoch),
                held_from: lowest_commit(held_groups(&topics, name), &held_offsets, name),
            });
        }
        self.lag.lock().group_lag(&self.log, &topics, group, progress, self.clock.now())
    }

    /// Backs up the log like [`Log::backup`], even while another process writes it. For a running node of a cluster,
    /// the call waits until that node has stored its high watermarks and has shown that it is in contact with its
    /// cluster, which can add a minute or two.
    ///
    /// A stopped node must have been closed cleanly, after the clients and the other nodes of its cluster. Its backup
    /// has the state of that time, because its files cannot show whether the other nodes were started again.
    ///
    /// # Errors
    ///
    /// Fails like [`Log::backup`]. Also returns [`Error::InvalidLogDir`] for a node of a cluster
    /// that is not a voter, because its directory has no topic configs.
    pub fn backup(&self, directory: impl AsRef<Path>) -> Result<BackupReport> {
        self.backup_with(directory, &BackupOptions::new())
    }

    /// Like [`backup`](Self::backup), with options.
    ///
    /// # Errors
    ///
    /// Fails like [`backup`](Self::backup).
    pub fn backup_with(&self, directory: impl AsRef<Path>, options: &BackupOptions) -> Result<BackupReport> {
        backup(&self.log, None, directory.as_ref(), options, &*self.clock)
    }

    /// Creates a log in `directory` from this backup, which stays unchanged. Each batch is verified as it is copied.
    ///
    /// If the backup is [partial](BackupOptions::allow_partial), the report says what the new log lacks.
    ///
    /// The new log is left closed. No records are deleted, but the topics keep their retention. See the
    /// [guide](crate::guide::backups#restoring).
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use taffrail::Log;
    ///
    /// Log::open_read_only("/backups/monday")?.restore_backup("data")?;
    /// let log = Log::open("data")?;
    /// # Ok::<(), taffrail::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidLogDir`] if this log is not a backup, or if `directory` exists and is not empty. Also
    /// fails like [`Log::backup`].
    ///
    /// If the backup is refused as corrupt, the call removes what it has added. After another error or a crash, a
    /// partial copy cannot be opened as a log. It counts as empty, so the call can be repeated. If the interruption came
    /// after the last file was copied, the repeated call rejects `directory`, which then holds a complete backup.
    /// Finish with [`LogBuilder::restore_backup_in_place`](crate::LogBuilder::restore_backup_in_place).
    pub fn restore_backup(&self, directory: impl AsRef<Path>) -> Result<BackupReport> {
        self.restore_backup_with(directory, &BackupOptions::new())
    }

    /// Like [`Self::restore_backup`], with options.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::restore_backup`].
    pub fn restore_backup_with(&self, directory: impl AsRef<Path>, options: &BackupOptions) -> Result<BackupReport> {
        restore(&self.log, directory.as_ref(), options, &*self.clock)
    }

    /// Describes the backup in this directory, or returns `None` if it is not a backup.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Io`] or [`Error::CorruptFile`] if `backup.taffrail` cannot be read.
    pub fn backup_info(&self) -> Result<Option<BackupInfo>> {
        backup_info(&*self.log.source.storage, &self.log.source.directory)
    }

    /// Returns what the backup in this directory has and lacks, or `None` if it is not a backup. `copied_bytes` is
    /// zero.
    ///
    /// # Errors
    ///
    /// Fails like [`backup_info`](Self::backup_info).
    pub fn backup_report(&self) -> Result<Option<BackupReport>> {
        let source = &self.log.source;
        let Some(list) = FileList::of_backup(&*source.storage, &source.directory)? else { return Ok(None) };
        Ok(Some(BackupReport {
            size_bytes: list.files.iter().map(|file| file.copy.len).fold(0, u64::saturating_add),
            end_offsets: list.partitions.into_iter().map(|end| (end.name, end.offset)).collect(),
            ..Gaps::of_backup(&self.log)?.into_report()
        }))
    }

    /// Returns the committed offsets of each group that is among the [`held_groups`] of `partitions`.
    fn offsets_of_held_groups<'a>(
        &self,
        topics: &'a SortedMap<String, StoredTopic>,
        partitions: &SortedSet<&TopicPartition>,
    ) -> Result<SortedMap<&'a String, Vec<GroupOffset>>> {
        let mut groups: SortedSet<&String> = SortedSet::new();
        for partition in partitions {
            groups.extend(held_groups(topics, partition));
        }
        let mut offsets = SortedMap::new();
        for group in groups {
            if let Some(found) = self.find_group(topics, group)? {
                offsets.insert(group, found.offsets);
            }
        }
        Ok(offsets)
    }

    /// Describes a group by replaying its partition of `__consumer_offsets`. Returns `None` if it does not exist.
    fn find_group(&self, topics: &SortedMap<String, StoredTopic>, name: &str) -> Result<Option<GroupDescription>> {
        let Some(topic) = topics.get(OFFSETS_TOPIC) else { return Ok(None) };
        // The group's partition depends on the partition count. For an imported topic, that count is inferred from the
        // directories and can be too low, so search every partition.
        let expected = partition_for(name, topic.config.partitions);
        let assignable = topics.values().map(|topic| (topic.name.clone(), assignable_topic(topic)));
        let snapshot = Arc::new(TopicsSnapshot(assignable.collect()));
        for &index in topic.partitions.iter().filter(|index| topic.imported || **index == expected) {
            let query = |command| self.log.query_groups(topic, index, self.clock.now(), command);
            // The assignments of classic groups name their topics, which the coordinator resolves to ids.
            query(Command::UpdateTopics(Arc::clone(&snapshot)))?;
            let description = match query(Command::Describe { group: name.to_owned() }) {
                Err(Error::UnknownGroup { .. }) => continue,
                reply => reply?.into_description()?,
            };
            let fetch = Command::FetchOffsets { group: name.to_owned(), partitions: None, require_stable: false };
            let mut offsets = Vec::new();
            for (partition, commit) in query(fetch)?.into_offsets()? {
                let topic_id = topics.get(&partition.topic).map(|topic| topic.id);
                offsets.push(group_offset(partition, commit, topic_id));
            }
            let names = TopicNames(topics.values().map(|topic| (topic.id, topic.name.as_str())).collect());
            return Ok(Some(group_description(description, &names, offsets)));
        }
        Ok(None)
    }
}

fn assignable_topic(topic: &StoredTopic) -> AssignableTopic {
    AssignableTopic {
        id: topic.id,
        partitions: topic.config.partitions,
        grown_from: topic.grown_from,
        racks: Vec::new(),
        is_internal: topic.is_internal,
        held_groups: topic.config.partition.retention.held_groups.clone(),
    }
}

/// Returns the groups for which retention keeps the unread records of `partition` (`Retention::hold_for_groups`).
fn held_groups<'a>(topics: &'a SortedMap<String, StoredTopic>, partition: &TopicPartition) -> &'a [String] {
    match topics.get(&partition.topic) {
        Some(topic) => &topic.config.partition.retention.held_groups,
        None => &[],
    }
}

/// Returns the lowest offset that `groups` have committed in `partition`, or `None` if `groups` is empty. A group
/// without a commit counts as offset 0.
fn lowest_commit(
    groups: &[String],
    offsets: &SortedMap<&String, Vec<GroupOffset>>,
    partition: &TopicPartition,
) -> Option<Offset> {
    let committed_offset = |group: &String| {
        let commit = offsets.get(&group).and_then(|offsets| find_commit(offsets, partition));
        commit.map_or(Offset::ZERO, |commit| commit.offset)
    };
    groups.iter().map(committed_offset).min()
}

fn find_commit<'a>(offsets: &'a [GroupOffset], partition: &TopicPartition) -> Option<&'a CommittedOffset> {
    let index = offsets.binary_search_by(|offset| offset.partition.cmp(partition)).ok()?;
    Some(&offsets[index].committed)
}
