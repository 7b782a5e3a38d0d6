//! [`Log`], the main entry point: administration, and builders for producers, consumers and readers.

#[cfg(all(test, not(loom)))]
mod tests;
#[cfg(feature = "tiering")]
pub(crate) mod tiering;

use std::any::Any;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use crate::admin::fetch;
use crate::admin::groups::{self, GroupDescription, GroupListing, OffsetResetTarget};
use crate::admin::records;
use crate::admin::stats::LogStats;
use crate::admin::topics::{self, EnsureTopicResult, PartitionsAdded, TopicDescription};
use crate::clock::{Clock, MonotonicTime, SystemClock};
#[cfg(doc)]
use crate::config::ClusterConfig;
use crate::config::{CleanerConfig, CorruptionPolicy, DiskQuota, GroupConfig, JournalConfig, TopicConfig};
use crate::consumer::{CommittedOffset, ConsumerBuilder, PartitionSelector, Position, ReaderBuilder};
use crate::directory::scrubber::ScrubOptions;
use crate::directory::space::disk_reserve::DEFAULT_RESERVE_BYTES;
use crate::error::{CloseReason, Error, Result};
use crate::group::client::RunningMembers;
use crate::lag::{GroupLag, LagMonitorBuilder, MonitorRegistry, group_lag};
use crate::metadata::state_machine::{Command, Reply, is_internal};
use crate::node::Node;
use crate::node::startup::NodeOptions;
use crate::panic_guard::PanicGuard;
use crate::partition::{CompactionReport, FetchData, Partition, PartitionHandle, ReadOptions, RecoveryReport};
use crate::producer::{AppenderBuilder, ProducerBuilder, TransactionalProducerBuilder};
#[cfg(feature = "async")]
use crate::runtime::clients::call_order::Subject;
use crate::storage::{FileStorage, Storage};
use crate::types::{Offset, PartitionState, TopicId, TopicPartition};
use crate::util::random::Random;
use crate::util::sync::ProcessLocal;

/// A set of partitioned topics stored in one directory.
///
/// Only one process can have the directory open at a time. A `Log` is cheap to clone and can be used from any thread.
/// Dropping the last clone closes it.
///
/// A log is standalone unless `LogBuilder::cluster` makes it a node of a [cluster][crate::guide::clusters]. Its
/// clients then reach the partitions on all nodes.
///
/// # Examples
///
/// ```
/// use std::time::Duration;
/// use taffrail::{Log, Record, TopicConfig};
/// # let directory = tempfile::tempdir()?;
/// # let path = directory.path().join("data");
/// let log = Log::open(&path)?;
/// log.ensure_topic("orders", TopicConfig::new().partitions(4))?;
///
/// let producer = log.producer().open()?;
/// let metadata = producer.send("orders", Record::new("placed").key("customer-7"))?.wait()?;
/// println!("written to partition {} at offset {}", metadata.partition, metadata.offset);
///
/// let mut reader = log.reader().topics(["orders"]).open()?;
/// for record in &reader.poll(Duration::from_secs(1))? {
///     println!("{} {:?}", record.offset(), record.value_str());
/// }
/// log.close()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[cfg_attr(not(feature = "cluster"), doc = "", doc = "[crate::guide::clusters]: crate#cargo-features")]
#[derive(Clone)]
pub struct Log {
    inner: Arc<ProcessLocal<LogInner>>,
}

impl fmt::Debug for Log {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Log")
            .field("directory", &self.inner.node.directory())
            .field("node_id", &self.inner.node.env().cluster_node_id())
            .finish_non_exhaustive()
    }
}

/// State shared by all clones of a [`Log`]. Dropping it closes the node.
#[derive(Debug)]
struct LogInner {
    node: Arc<Node>,
    /// The storage that the application supplied. The node wraps it in a layer that releases the [disk
    /// reserve](LogBuilder::disk_reserve_bytes) when a disk is full. Backups bypass that layer, so that a full backup
    /// disk cannot use up the reserve.
    storage: Arc<dyn Storage>,
    monitors: Arc<MonitorRegistry>,
    client_address: Option<(String, u16)>,
}

impl Drop for LogInner {
    fn drop(&mut self) {
        // The node logs any error. Callers that need the error use `Log::close`.
        let _ = self.node.close_with(CloseReason::LogDropped);
    }
}

/// Builder for a [`Log`] with custom storage, clock or configuration.
///
/// # Examples
///
/// ```
/// use std::sync::Arc;
/// use taffrail::clock::ManualClock;
/// use taffrail::storage::MemoryStorage;
/// use taffrail::{Log, Timestamp};
/// let log = Log::builder("data")
///     .storage(Arc::new(MemoryStorage::new(7)))
///     .clock(Arc::new(ManualClock::at(Timestamp(0))))
///     .background_threads(false)
///     .open()?;
/// log.tick();
/// log.close()?;
/// # Ok::<(), taffrail::Error>(())
/// ```
#[derive(Debug)]
#[must_use]
pub struct LogBuilder {
    directory: PathBuf,
    storage: Option<Arc<dyn Storage>>,
    clock: Arc<dyn Clock>,
    pub(crate) panics: Arc<PanicGuard>,
    background_threads: bool,
    cluster_id: Option<String>,
    cleaner: CleanerConfig,
    corruption_policy: CorruptionPolicy,
    disk_quota: Option<DiskQuota>,
    disk_reserve_bytes: u64,
    journal: JournalConfig,
    groups: GroupConfig,
    scrub: ScrubOptions,
    seed: Option<u64>,
    pub(crate) tier: crate::directory::tier::remote::TierOptions,
    /// `None` until a setting for clusters is changed.
    pub(crate) opener: Option<Box<dyn NodeOpener>>,
    client_address: Option<(String, u16)>,
    retention_check_interval: Duration,
}

/// Holds the cluster settings of a [`LogBuilder`], and opens the node with them. It is a trait so that this module does
/// not depend on the `cluster` module.
pub(crate) trait NodeOpener: Any + fmt::Debug + Send + Sync {
    /// Opens the node. `client_address` is the host and port at which Kafka clients reach it.
    fn open(self: Box<Self>, options: NodeOptions, client_address: Option<&(String, u16)>) -> Result<Arc<Node>>;
}

impl LogBuilder {
    /// Sets the storage backend. Defaults to the local file system, [`FileStorage::new`].
    pub fn storage(mut self, storage: Arc<dyn Storage>) -> Self {
        self.storage = Some(self.panics.wrap_storage(storage));
        self
    }

    /// Sets the time source. Defaults to [`SystemClock`].
    pub fn clock(mut self, clock: Arc<dyn Clock>) -> Self {
        self.clock = self.panics.wrap_clock(clock);
        self
    }

    /// Sets whether the log runs flushing, timers, retention and compaction on background threads. Defaults to `true`.
    /// A standalone log has six such threads. A cluster and lag monitors start
    /// [more][crate::guide::architecture#the-node].
    ///
    /// If disabled, the log never starts a thread and the application must call [`Log::tick`]. Blocking calls also run
    /// scheduled tasks while they wait, and advance a [`ManualClock`](crate::clock::ManualClock).
    #[cfg_attr(not(feature = "cluster"), doc = "", doc = "[crate::guide::architecture#the-node]: crate#cargo-features")]
    pub const fn background_threads(mut self, enabled: bool) -> Self {
        self.background_threads = enabled;
        self
    }

    /// Sets the expected cluster id (`cluster.id` in Kafka's `meta.properties`).
    ///
    /// An existing directory must have this id, and a new one is initialized with it. By default any existing id is
    /// accepted, and a new directory gets a random one.
    #[doc(alias = "cluster.id")]
    pub fn cluster_id(mut self, id: impl Into<String>) -> Self {
        self.cluster_id = Some(id.into());
        self
    }

    /// Sets what a partition does if durable data is corrupt or missing. Defaults to [`CorruptionPolicy::Offline`].
    ///
    /// For `__consumer_offsets`, the policy applies when the groups are loaded: either their requests fail until the
    /// loss is acknowledged, or the corrupt commits are skipped and listed by [`Log::group_load_errors`]. A node of a
    /// cluster restores corrupt data from other replicas, and uses this setting only for commits that none of them has.
    pub const fn corruption_policy(mut self, policy: CorruptionPolicy) -> Self {
        self.corruption_policy = policy;
        self
    }

    /// Sets the pause between the passes that [scrub][crate::guide::operations#scrubbing] the log: they verify all
    /// local records in the background. `None` disables them. Default: 7 days. Kafka has no equivalent.
    ///
    /// A cluster repairs the corruption that is found. A standalone log lists it in [`Log::background_errors`].
    #[cfg_attr(not(feature = "cluster"), doc = "", doc = "[crate::guide::operations#scrubbing]: crate#cargo-features")]
    pub const fn scrub_interval(mut self, interval: Option<Duration>) -> Self {
        self.scrub.interval = interval;
        self
    }

    /// Limits the bytes per second that [scrubbing](Self::scrub_interval) verifies. Must not be zero. Default: 4 MiB,
    /// or about a terabyte in three days.
    pub const fn scrub_bytes_per_second(mut self, bytes: u64) -> Self {
        self.scrub.bytes_per_second = bytes;
        self
    }

    /// Sets the memory and I/O limits for compaction. Defaults to [`CleanerConfig::new`].
    pub const fn cleaner(mut self, cleaner: CleanerConfig) -> Self {
        self.cleaner = cleaner;
        self
    }

    /// Limits the total size of the records in this directory. Default: unlimited.
    pub const fn disk_quota(mut self, quota: DiskQuota) -> Self {
        self.disk_quota = Some(quota);
        self
    }

    /// Sets the disk space, in bytes, that the log sets aside in `reserve.taffrail`. Default: 4 MiB. 0 disables the
    /// reserve. Kafka has no equivalent.
    ///
    /// On a full disk, the log uses this space to commit offsets, and to reconfigure and delete topics. Appends that
    /// need space fail until the reserve is back at its full size. See the [runbook][crate::guide::runbook#disk-full].
    #[cfg_attr(not(feature = "cluster"), doc = "", doc = "[crate::guide::runbook#disk-full]: crate#cargo-features")]
    pub const fn disk_reserve_bytes(mut self, bytes: u64) -> Self {
        self.disk_reserve_bytes = bytes;
        self
    }

    /// Configures the journal, which lets many partitions share one fsync. Default: [`JournalConfig::new`].
    pub const fn journal(mut self, journal: JournalConfig) -> Self {
        self.journal = journal;
        self
    }

    /// Sets the configuration for all consumer groups, such as the session timeout and offset retention. Defaults to
    /// [`GroupConfig::new`].
    pub const fn groups(mut self, groups: GroupConfig) -> Self {
        self.groups = groups;
        self
    }

    /// Seeds all random choices, such as topic ids and the partitions of records without a key, to make tests
    /// reproducible. Defaults to a random seed.
    ///
    /// Ids also depend on the [clock](Self::clock), so that a log that is created again gets new ones.
    pub const fn seed(mut self, seed: u64) -> Self {
        self.seed = Some(seed);
        self
    }

    /// Sets the host and port at which Kafka clients reach this node's [`Server`](crate::wire::Server) (Kafka:
    /// `advertised.listeners`). In a cluster, the other nodes learn the address when this node registers. By default a
    /// node has no address, and Kafka clients cannot use the partitions that it leads.
    #[cfg(feature = "wire")]
    #[doc(alias = "advertised.listeners")]
    pub fn advertised_address(mut self, host: impl Into<String>, port: u16) -> Self {
        self.client_address = Some((host.into(), port));
        self
    }

    /// Sets how often records are deleted for their age (Kafka: `log.retention.check.interval.ms`). Default: every
    /// second, which is also the minimum.
    ///
    /// The first check runs within 30 seconds. The interval does not apply to size limits, on a full disk, or with a
    /// disk quota.
    #[cfg(feature = "wire")]
    #[doc(alias = "log.retention.check.interval.ms")]
    pub const fn retention_check_interval(mut self, interval: Duration) -> Self {
        self.retention_check_interval = interval;
        self
    }

    /// Opens the log, creating the directory if it does not exist.
    ///
    /// After an unclean shutdown the partitions are recovered, in parallel if background threads are enabled.
    ///
    /// Topics that are in the directory but not in the cluster metadata, such as those copied from a Kafka broker, are
    /// *imported*: they are added to the metadata. Their original settings are unknown, so an imported topic retains
    /// all records until [`Log::set_topic_config`] names a retention for it.
    ///
    /// A node in a cluster imports nothing. Instead, it moves such partitions to directories whose names end in
    /// `-stray`.
    ///
    /// # Errors
    ///
    /// - [`Error::Locked`] if the log is already open, or one of its partitions is open on its own as a `Partition`,
    ///   outside the log.
    /// - [`Error::InvalidLogDir`] if the path is a partition directory, or has unrelated subdirectories but no log.
    /// - [`Error::InvalidLogDir`] if it is a backup, which must be restored first.
    /// - [`Error::InvalidLogDir`] if the directory belongs to a Kafka broker or has an unfinished import. See
    ///   [Moving from Kafka][crate::guide::moving_to_kafka#moving-from-kafka].
    /// - [`Error::InvalidLogDir`] if this node is the only voter and is not formatted, or if the directory belongs to
    ///   another node id. Also if a standalone log is opened as a node of a cluster, or the reverse.
    /// - [`Error::InvalidName`] or [`Error::InvalidConfig`] if the cluster id or a setting is invalid.
    /// - [`Error::InconsistentClusterId`] if the directory belongs to another cluster.
    /// - [`Error::InconsistentTopicId`] if the partition directories of a topic have different topic ids.
    /// - [`Error::CorruptMetadataLog`], [`Error::Corrupt`] or [`Error::CorruptFile`] if the cluster metadata is
    ///   corrupt.
    /// - [`Error::Io`] if a file operation fails.
    #[cfg_attr(
        not(feature = "cluster"),
        doc = "",
        doc = "[crate::guide::moving_to_kafka#moving-from-kafka]: crate#cargo-features"
    )]
    pub fn open(self) -> Result<Log> {
        self.open_after(&mut |_| Ok(()))
    }

    /// Calls `prepare`, which can fill the directory, and then opens the log.
    pub(crate) fn open_after(mut self, prepare: &mut dyn FnMut(&NodeOptions) -> Result<()>) -> Result<Log> {
        let opener = self.opener.take();
        let client_address = self.client_address.take();
        let retention_check_interval = self.retention_check_interval;
        let options = self.into_options();
        prepare(&options)?;
        let storage = Arc::clone(&options.storage);
        let node = match opener {
            Some(opener) => opener.open(options, client_address.as_ref())?,
            None => Node::open(options)?,
        };
        node.retention().set_check_interval(retention_check_interval);
        let inner = LogInner { node, storage, monitors: Arc::default(), client_address };
        Ok(Log { inner: Arc::new(ProcessLocal::new(inner)) })
    }

    pub(crate) fn into_options(self) -> NodeOptions {
        NodeOptions {
            directory: self.directory,
            storage: self.storage.unwrap_or_else(|| Arc::new(FileStorage::new())),
            clock: self.clock,
            panics: self.panics,
            background_threads: self.background_threads,
            cluster_id: self.cluster_id,
            cleaner: self.cleaner,
            corruption_policy: self.corruption_policy,
            disk_quota: self.disk_quota,
            disk_reserve_bytes: self.disk_reserve_bytes,
            journal: self.journal,
            groups: self.groups,
            scrub: self.scrub,
            seed: self.seed.unwrap_or_else(|| Random::from_system().below(u64::MAX)),
            tier: self.tier,
        }
    }
}

impl Log {
    /// Opens the log in `directory` with default settings, creating it if it does not exist.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`LogBuilder::open`].
    pub fn open(directory: impl AsRef<Path>) -> Result<Self> {
        Self::builder(directory).open()
    }

    /// Returns a builder for opening the log with custom storage, clock or configuration.
    pub fn builder(directory: impl AsRef<Path>) -> LogBuilder {
        LogBuilder {
            directory: directory.as_ref().to_owned(),
            storage: None,
            clock: Arc::new(SystemClock),
            panics: Arc::default(),
            background_threads: true,
            cluster_id: None,
            cleaner: CleanerConfig::new(),
            corruption_policy: CorruptionPolicy::default(),
            disk_quota: None,
            disk_reserve_bytes: DEFAULT_RESERVE_BYTES,
            journal: JournalConfig::new(),
            groups: GroupConfig::new(),
            scrub: ScrubOptions::DEFAULT,
            seed: None,
            tier: crate::directory::tier::remote::TierOptions::default(),
            opener: None,
            client_address: None,
            retention_check_interval: Duration::ZERO,
        }
    }

    pub(crate) fn node(&self) -> &Arc<Node> {
        &self.inner.node
    }

    /// Returns the storage that the application supplied, which never releases the disk reserve.
    pub(crate) fn storage(&self) -> &Arc<dyn Storage> {
        &self.inner.storage
    }

    pub(crate) fn client_address(&self) -> Option<&(String, u16)> {
        self.inner.client_address.as_ref()
    }

    /// Returns a builder for a producer. One producer can be shared between threads and can write to all topics.
    pub fn producer(&self) -> ProducerBuilder {
        ProducerBuilder::new(Arc::clone(self.node()))
    }

    /// Returns a builder for a transactional producer, whose records become visible atomically.
    ///
    /// `id` is Kafka's `transactional.id`. Opening the producer fences any earlier producer with the same id.
    #[doc(alias = "transactional.id")]
    pub fn transactional_producer(&self, id: impl Into<String>) -> TransactionalProducerBuilder {
        TransactionalProducerBuilder::new(Arc::clone(self.node()), id.into())
    }

    /// Returns a builder for an [`Appender`](crate::producer::Appender), which writes to one partition only for as long
    /// as nobody else does.
    pub fn appender(&self, partition: impl Into<TopicPartition>) -> AppenderBuilder {
        AppenderBuilder::new(Arc::clone(self.node()), partition.into())
    }

    /// Returns a builder for a reader, which consumes records without a consumer group.
    ///
    /// The application stores the reader's offsets itself. A reader is used by one thread at a time.
    pub fn reader(&self) -> ReaderBuilder {
        ReaderBuilder::new(Arc::clone(self.node()))
    }

    /// Returns a builder for a consumer in `group` (Kafka's `group.id`).
    ///
    /// The members of a group divide the partitions among themselves and commit their offsets to the log. A consumer is
    /// used by one thread at a time.
    #[doc(alias = "group.id")]
    pub fn consumer(&self, group: impl Into<String>) -> ConsumerBuilder {
        ConsumerBuilder::new(Arc::clone(self.node()), group.into())
    }

    /// Returns a group's lag, its consume rate, and the time until retention deletes its unread records.
    ///
    /// Rates and the estimates based on them are available only while a [monitor](Log::lag_monitor) is running.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # let log = taffrail::Log::open("data")?;
    /// for lag in log.lag("billing")?.partitions {
    ///     println!("{}: {} records behind, {:?} until deletion", lag.partition, lag.records, lag.time_to_deletion);
    /// }
    /// # Ok::<(), taffrail::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`Error::UnknownGroup`] if the group does not exist, [`Error::Closed`] if the log is closed, or
    /// [`Error::Io`] or [`Error::CorruptCoordinatorState`] if the committed offsets cannot be loaded. In a cluster,
    /// returns a [retriable](crate::ErrorKind::Retriable) error if the group's coordinator or a partition's leader
    /// stays unavailable for [`api_timeout`](crate::config::ClusterConfig::api_timeout()).
    pub fn lag(&self, group: &str) -> Result<GroupLag> {
        group_lag(self.node(), &self.inner.monitors, group)
    }

    /// Returns a builder for a background monitor that raises an alert before retention deletes unread records.
    ///
    /// A partition is monitored for a group only after the group has committed an offset for it.
    pub fn lag_monitor(&self) -> LagMonitorBuilder {
        LagMonitorBuilder::new(Arc::clone(self.node()), Arc::clone(&self.inner.monitors))
    }

    /// Creates a topic and returns its id. The topic is durable when this returns.
    ///
    /// The name must consist of 1 to 249 ASCII letters, digits, dots, underscores and hyphens. So that the log opens on
    /// every platform, it must differ from the other topics in more than case, and must not start with a Windows device
    /// name and a dot, like `con.events`.
    ///
    /// In a new cluster, this waits until every voter has joined, so that the topic can have replicas on all of them.
    /// It also waits for as many nodes as a named replication factor needs.
    ///
    /// # Errors
    ///
    /// The topic is not created after these errors:
    ///
    /// - [`Error::TopicExists`] if the name is in use, or [`Error::TopicNameCollision`] if it differs from a topic's
    ///   name only in case, dots and underscores.
    /// - [`Error::InvalidName`] or [`Error::InvalidConfig`] if an argument is invalid.
    /// - [`Error::TimedOut`], caused by [`Error::InvalidReplicationFactor`], if the cluster still has too few nodes
    ///   after [`ClusterConfig::api_timeout()`].
    /// - [`Error::TimedOut`], which names the missing voters, if they have not joined within
    ///   [`ClusterConfig::api_timeout()`].
    /// - [`Error::InvalidLogDir`] if a file or a non-empty directory has the name of one of its partitions.
    /// - [`Error::Closed`] if the log is closed.
    ///
    /// The topic may exist after these errors:
    ///
    /// - [`Error::Io`] if a file operation fails. Creating the missing partitions is retried automatically.
    /// - [`Error::Poisoned`] if writing the metadata log fails. The next topic change reopens the metadata log.
    /// - [`Error::TimedOut`] if the controller of a cluster does not respond within [`ClusterConfig::api_timeout()`].
    pub fn create_topic(&self, name: &str, config: TopicConfig) -> Result<TopicId> {
        config.check_no_zero_limit()?;
        let id = self.node().env().new_topic_id();
        let command = Command::CreateTopic { name: name.to_owned(), id, config, assignments: Vec::new() };
        self.node().admin().execute(name, command)?;
        Ok(id)
    }

    /// Creates a topic unless it already exists.
    ///
    /// An existing topic is not changed. It may have more than `config` asks for, such as more partitions, more
    /// replicas or a longer retention, so an older version of an application still starts after a newer one has raised
    /// them. [`EnsureTopicResult::differences`] reports such settings. Producers use all the topic's partitions.
    ///
    /// There is one exception. Releases up to `c2674e2a` did not store a retention of 7 days, a `delete_retention` of 24
    /// hours or [`Durability::Auto`](crate::config::Durability::Auto), which were their defaults. The first call in the
    /// minute after the upgrade gives the topic such a value back, if `config` sets it.
    ///
    /// The topic must keep and protect its records at least as well as each setting that `config` sets, even to
    /// its default value, or must have done so earlier. This covers retention and holds, the cleanup policy and the
    /// delays of compaction, durability and flushing, the replica counts, unclean elections, the expiration of producer
    /// ids, and uploads. All other differences are only reported.
    ///
    /// For example, a service creates a topic with a retention of 7 days, and an operator shortens it to 1 day. The
    /// service's next call succeeds, leaves the retention at 1 day, lists the difference and logs a warning. A call
    /// that asks for 30 days fails. A topic that was restored from an object store has lost its earlier configurations,
    /// so its settings cause only warnings.
    ///
    /// If `config` sets a retention time or size, the cleanup policy is checked too, even if `config` does not set it.
    /// For example, a `config` that only asks for seven days of retention fails on a compacted topic, because
    /// compaction can remove records sooner.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidPartitions`] if the topic exists with fewer partitions. Use [`Log::increase_partitions_to`].
    /// - [`Error::InvalidConfig`] if it exists and has always kept or protected less than `config` asks for. Change it
    ///   with [`Log::set_topic_config`], or accept it by passing its value.
    /// - The other errors of [`Log::create_topic`].
    #[expect(clippy::needless_pass_by_value, reason = "takes the same arguments as `create_topic`")]
    pub fn ensure_topic(&self, name: &str, config: TopicConfig) -> Result<EnsureTopicResult> {
        config.check_no_zero_limit()?;
        let id = self.node().env().new_topic_id();
        let admin = self.node().admin();
        let ensure = || admin.execute(name, Command::EnsureTopic { name: name.to_owned(), id, config: config.clone() });
        let mut reply = ensure()?;
        // Releases up to `c2674e2a` did not store the default values of some settings. If `config` sets such a value
        // on a topic that has just been upgraded, `next_update` returns a command that stores it. After each update,
        // repeat `EnsureTopic`, so that the reply describes the updated topic.
        let former_configs = self.node().former_configs();
        while let Some(update) = former_configs.next_update(&self.node().metadata().image(), name, &config)? {
            admin.execute(name, update)?;
            reply = ensure()?;
        }
        match reply {
            Reply::AlreadyExists { differences, .. } => {
                topics::warn_of_weaker_settings(self.node(), name, &config);
                Ok(EnsureTopicResult { created: false, differences })
            }
            Reply::Created { .. } => Ok(EnsureTopicResult { created: true, differences: Vec::new() }),
            _ => Err(Reply::UNEXPECTED),
        }
    }

    /// Deletes a topic and all its records.
    ///
    /// Existing handles to its partitions return [`Error::Closed`] afterwards. Records that were already fetched stay
    /// valid until they are dropped. In a cluster, other nodes delete their replicas when they learn of the change.
    ///
    /// The deletion is durable when this returns, but the files are removed in the background, unless background
    /// threads are disabled. Closing the log and creating a topic with the same name both wait for that.
    ///
    /// # Errors
    ///
    /// - [`Error::UnknownTopic`] if the topic does not exist.
    /// - [`Error::InvalidName`] if it is an internal topic.
    /// - [`Error::Closed`] if the log is closed.
    /// - [`Error::Io`] or [`Error::Poisoned`] if a file operation fails. The topic may still have been deleted, in
    ///   which case removing its files is retried automatically.
    /// - [`Error::TimedOut`] if the controller of a cluster does not respond within [`ClusterConfig::api_timeout()`].
    ///   The outcome is unknown.
    pub fn delete_topic(&self, name: &str) -> Result<()> {
        self.node().admin().execute(name, Command::DeleteTopic { name: name.to_owned() })?;
        Ok(())
    }

    /// Returns the recovery report of each partition with corrupt or missing data. The list is empty if all partitions
    /// are intact. A problem is listed, even after a restart, until it is repaired or
    /// [acknowledged](PartitionHandle::acknowledge_corruption).
    ///
    /// In a cluster, covers only the replicas that this node has opened so far. Corrupt offset commits are reported by
    /// [`Log::group_load_errors`].
    #[must_use]
    pub fn recovery_problems(&self) -> Vec<(TopicPartition, Arc<RecoveryReport>)> {
        let topics = self.node().local_topics().snapshot();
        let mut problems = Vec::new();
        for topic in topics.values() {
            for partition in topic.local_partitions() {
                let recovery = partition.recovery();
                if !recovery.is_intact() {
                    problems.push((partition.name().clone(), recovery));
                }
            }
        }
        problems
    }

    /// Returns the partitions that had no directory when [`Log::open`] imported their topic, that is, found the topic
    /// on disk and added it to the metadata. These partitions start empty.
    ///
    /// Later opens do not report them again. The partition count is inferred from the highest-numbered directory, so
    /// missing partitions above it cannot be detected, except in internal topics. `tools::KafkaImport`
    /// does not have that limit, and returns its own report.
    #[must_use]
    pub fn absent_partitions(&self) -> Vec<TopicPartition> {
        self.node().absent_partitions()
    }

    /// Increases a topic's partition count to `total`. Does nothing if the topic already has at least that many, so a
    /// service can call this at every start, and on every node. Kafka's `CreatePartitions` fails in that case.
    ///
    /// This changes the mapping from keys to partitions. Existing records are not moved, so old and new records with
    /// the same key may be in different partitions, with no ordering between them.
    ///
    /// A group that reads the whole topic is at offset 0 in the new ones, even if it is stopped.
    ///
    /// # Errors
    ///
    /// - [`Error::UnknownTopic`] if the topic does not exist.
    /// - [`Error::InvalidConfig`] if the topic is compacted, even if it is empty. A key's new records and tombstones
    ///   would not replace its value in the old partition. Create a larger topic, and copy the records to it by key.
    ///
    /// See [`Log::create_topic`] for the other errors.
    #[doc(alias = "add_partitions", alias = "createPartitions")]
    pub fn increase_partitions_to(&self, name: &str, total: u32) -> Result<PartitionsAdded> {
        let command = Command::AddPartitions { name: name.to_owned(), total, assignments: Vec::new() };
        match self.node().admin().execute(name, command) {
            Ok(Reply::PartitionsAdded { previous_count }) => Ok(PartitionsAdded { previous_count, new_count: total }),
            Ok(_) => Err(Reply::UNEXPECTED),
            Err(Error::InvalidPartitions { partitions, .. }) if partitions >= total => {
                Ok(PartitionsAdded { previous_count: partitions, new_count: partitions })
            }
            Err(error) => Err(error),
        }
    }

    /// Changes the settings that `config` names: those whose setter you have called. All others keep their values, even
    /// if another thread, node or Kafka client changes them at the same time. [`TopicConfig::reset`] returns a setting
    /// to its default.
    ///
    /// Segment and index settings apply from the next segment. Equivalent to Kafka's `IncrementalAlterConfigs`
    /// (KIP-339).
    ///
    /// # Examples
    ///
    /// ```
    /// use std::time::Duration;
    /// use taffrail::{Log, Retention, TopicConfig};
    /// # let directory = tempfile::tempdir()?;
    /// # let log = Log::open(directory.path().join("data"))?;
    /// log.create_topic("orders", TopicConfig::new().partitions(4))?;
    /// let one_day = Retention::forever().age(Duration::from_secs(86_400));
    /// log.set_topic_config("orders", TopicConfig::new().retention(one_day))?;
    /// log.set_topic_config("orders", TopicConfig::new().max_message_bytes(5000))?; // Still one day.
    /// log.set_topic_config("orders", TopicConfig::new().reset("retention.ms")?)?; // No limit again.
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// - [`Error::UnknownTopic`] if the topic does not exist.
    /// - [`Error::InvalidConfig`] if a setting is invalid, or `config` names another replication factor.
    /// - [`Error::InvalidConfig`] if `config` turns compaction on, but the topic has gained partitions.
    /// - [`Error::InvalidConfig`] if `config` differs from the topic's configuration, but names no setting.
    /// - [`Error::InvalidPartitions`] if `config` names a different partition count.
    /// - [`Error::Closed`] if the log is closed.
    /// - [`Error::Io`] or [`Error::Poisoned`] if a file operation fails. The change may still take effect.
    /// - [`Error::TimedOut`] if the controller of a cluster does not respond within [`ClusterConfig::api_timeout()`].
    ///   The outcome is unknown.
    pub fn set_topic_config(&self, name: &str, config: TopicConfig) -> Result<()> {
        self.node().scheduler().block_on(topics::set_topic_config(self.node(), name, config))?
    }

    /// Returns a topic's configuration and partition statistics.
    ///
    /// In a cluster, this waits up to two seconds for the leaders. Partitions whose leader has not responded by then
    /// are listed in [`TopicDescription::unavailable`]. A node that is starting instead waits for its metadata and the
    /// leaders for up to [`ClusterConfig::api_timeout()`].
    ///
    /// # Errors
    ///
    /// Returns [`Error::UnknownTopic`] if the topic does not exist, or [`Error::Closed`] if the log is closed. Returns
    /// [`Error::TimedOut`] if this node does not know the topic, and the controller does not respond in time.
    pub fn describe_topic(&self, name: &str) -> Result<TopicDescription> {
        topics::describe_topic(self.node(), name)
    }

    /// Returns the replicas, ISR and leader of each partition of a topic, according to this node's metadata. Unlike
    /// [`Log::describe_topic`], this never waits for another node.
    ///
    /// # Errors
    ///
    /// Returns [`Error::UnknownTopic`] if this node does not know the topic, or [`Error::Closed`] if the log is closed.
    /// Returns [`Error::MetadataNotLoaded`] if the node is starting, and has no metadata yet.
    pub fn partition_states(&self, topic: &str) -> Result<Vec<PartitionState>> {
        let topic = self.node().find_known_topic(topic, None)?;
        Ok(topic.routes.iter().map(|route| route.state.clone()).collect())
    }

    /// Returns the sorted names of all topics, excluding [internal topics](Log::list_internal_topics).
    ///
    /// In a cluster, this uses the node's own metadata, which may be slightly out of date. A node that is starting
    /// waits for its metadata.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Closed`] if the log is closed. Returns [`Error::TimedOut`] if a starting node does not join its
    /// cluster within [`ClusterConfig::api_timeout()`].
    pub fn list_topics(&self) -> Result<Vec<String>> {
        self.topic_names_matching(|name| !is_internal(name))
    }

    /// Returns the sorted names of the existing internal topics: `__consumer_offsets` and `__transaction_state`.
    ///
    /// They are created on first use and cannot be deleted. Use [`Log::set_topic_config`] to change their durability.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Log::list_topics`].
    pub fn list_internal_topics(&self) -> Result<Vec<String>> {
        self.topic_names_matching(is_internal)
    }

    fn topic_names_matching(&self, predicate: impl Fn(&str) -> bool) -> Result<Vec<String>> {
        self.node().wait_for_metadata(self.node().env().api_deadline())?;
        let image = self.node().metadata().image();
        let mut names = Vec::new();
        for topic in image.topics() {
            if predicate(&topic.name) {
                names.push(topic.name.clone());
            }
        }
        Ok(names)
    }

    /// Returns a partition's committed records from `position` onwards, and the position for the next fetch.
    ///
    /// The call keeps no state and works on any node, so a service can offer it to its own clients. To follow
    /// partitions in this process, prefer a [reader](Log::reader), which fetches ahead. Equivalent to Kafka's `Fetch`
    /// request for one partition.
    ///
    /// `position` is an [`Offset`] or a [`Position`]. Pass the whole position that the previous fetch has returned, so
    /// that a topic that was created again or a truncated log causes an error. By default, `options` hides open and
    /// aborted transactions, does not wait for new records, and limits the result to 256 KiB of stored batches. The
    /// first batch is returned even if it is larger. In a cluster, a limit above 16 MiB counts as 16 MiB.
    ///
    /// The result is [empty](FetchData::is_empty) only if the returned position is at the end: past every record that
    /// was visible before the call. Otherwise it has at least one record. The call skips transaction markers and
    /// aborted records, and waits for downloads from an object store. The position can thus advance without records.
    ///
    /// In a cluster, an empty result costs as much as [`Log::high_watermark`], because the leader must confirm it. To
    /// wait for new records, set [`ReadOptions::max_wait`] instead of calling this in a tight loop.
    ///
    /// # Examples
    ///
    /// ```
    /// use taffrail::{Log, Offset, ReadOptions, Record, TopicConfig};
    /// # let directory = tempfile::tempdir()?;
    /// # let log = Log::open(directory.path().join("data"))?;
    /// # log.ensure_topic("orders", TopicConfig::new())?;
    /// # log.producer().open()?.send("orders", Record::new("placed"))?.wait()?;
    /// let options = ReadOptions::new().max_bytes(64 << 10);
    /// let (fetched, next) = log.fetch(("orders", 0), Offset(0), options)?;
    /// for record in &fetched {
    ///     println!("{} {:?}", record.offset(), record.value_str());
    /// }
    /// let (fetched, _) = log.fetch(("orders", 0), next, options)?;
    /// assert!(fetched.is_empty());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// - [`Error::UnknownTopic`] or [`Error::UnknownPartition`] if the partition does not exist.
    /// - [`Error::OffsetOutOfRange`], with the valid range, if the offset is outside the log.
    /// - [`Error::TopicIdMismatch`] if the position is from another topic, such as an earlier one with this name.
    /// - [`Error::LogTruncation`] if the log has lost the record before the position.
    /// - [`Error::InvalidConfig`] if `options` asks for uncommitted records with [`ReadOptions::up_to`].
    /// - [`Error::Closed`] if the log is closed.
    /// - The errors of [`PartitionHandle::read`] if a batch cannot be read.
    /// - In a cluster, [`Error::TimedOut`] if the call makes no progress for [`ClusterConfig::api_timeout()`] in
    ///   addition to `max_wait`. Until then, it follows leader changes.
    pub fn fetch(
        &self,
        partition: impl Into<TopicPartition>,
        position: impl Into<Position>,
        options: ReadOptions,
    ) -> Result<(FetchData, Position)> {
        let call = fetch::fetch(Arc::clone(self.node()), partition.into(), position.into(), options);
        self.node().scheduler().block_on(call)?
    }

    /// Like [`Self::fetch`], for `async` code. The future can be dropped at any time.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Self::fetch`], or [`Error::InvalidConfig`] without background threads.
    #[cfg(feature = "async")]
    pub async fn fetch_async(
        &self,
        partition: impl Into<TopicPartition>,
        position: impl Into<Position>,
        options: ReadOptions,
    ) -> Result<(FetchData, Position)> {
        let call = fetch::fetch(Arc::clone(self.node()), partition.into(), position.into(), options);
        self.node().scheduler().run_for_client(call).await?
    }

    /// Returns a partition's high watermark: the offset after its last committed record.
    ///
    /// The result covers every record that was committed before the call, on whichever node. The leader confirms that
    /// with its followers or the controller, so it does not depend on clocks. For a linearizable read, first apply the
    /// records up to this offset with [`Reader::poll_to`](crate::Reader::poll_to).
    ///
    /// # Errors
    ///
    /// Returns [`Error::UnknownTopic`] or [`Error::UnknownPartition`] if the partition does not exist, or
    /// [`Error::Closed`] if the log is closed. In a cluster, returns [`Error::TimedOut`] if no leader confirms its
    /// offset within [`ClusterConfig::api_timeout()`].
    #[doc(alias = "endOffsets", alias = "ReadIndex")]
    pub fn high_watermark(&self, partition: impl Into<TopicPartition>) -> Result<Offset> {
        self.node().scheduler().block_on(records::high_watermark(Arc::clone(self.node()), partition.into()))?
    }

    /// Like [`Self::high_watermark`], for `async` code. The future can be dropped at any time.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Self::high_watermark`], or [`Error::InvalidConfig`] without background threads.
    #[cfg(feature = "async")]
    pub async fn high_watermark_async(&self, partition: impl Into<TopicPartition>) -> Result<Offset> {
        self.node()
            .scheduler()
            .run_for_client(records::high_watermark(Arc::clone(self.node()), partition.into()))
            .await?
    }

    /// Deletes a partition's records below the offset `before`, and returns its new log start offset.
    ///
    /// If some of the records are not committed yet, as after a send with [`Acks::Leader`](crate::Acks::Leader), this
    /// first waits until they are. It ignores [`Retention::hold_for_groups`](crate::Retention::hold_for_groups).
    ///
    /// In a cluster, this works on any node, and waits until every in-sync replica has deleted the records. They can
    /// reappear if another replica is elected. Equivalent to Kafka's `DeleteRecords` (KIP-107).
    ///
    /// # Errors
    ///
    /// - [`Error::OffsetOutOfRange`] if `before` is above the log end offset.
    /// - [`Error::AboveHighWatermark`] if `before` is in the log, but its records are still not committed.
    /// - [`Error::OffsetPinned`] if any of the records are [pinned](PartitionHandle::pin) on the leader. Nothing is
    ///   deleted. A pin on a follower makes the call time out instead.
    /// - [`Error::ManagedPartition`] if the topic is internal, such as `__consumer_offsets`.
    /// - [`Error::CleanupPolicyMismatch`] if the topic's cleanup policy does not include deletion.
    /// - [`Error::NotEnoughReplicas`] if too few replicas are in sync.
    /// - [`Error::Io`] if a file operation fails, or [`Error::Poisoned`] if the partition is poisoned.
    /// - The errors of [`Self::high_watermark`]. After a timeout, the records may still be deleted.
    #[doc(alias = "deleteRecords", alias = "trim")]
    pub fn delete_records(&self, partition: impl Into<TopicPartition>, before: Offset) -> Result<Offset> {
        self.node().scheduler().block_on(records::delete(Arc::clone(self.node()), partition.into(), before))?
    }

    /// Like [`Self::delete_records`], for `async` code. If the future is dropped, the records may still be deleted.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Self::delete_records`], or [`Error::InvalidConfig`] without background threads.
    #[cfg(feature = "async")]
    pub async fn delete_records_async(&self, partition: impl Into<TopicPartition>, before: Offset) -> Result<Offset> {
        let deletion = records::delete(Arc::clone(self.node()), partition.into(), before);
        self.node().scheduler().run_for_client(deletion).await?
    }

    /// Returns a handle for reading, inspecting and maintaining a partition.
    ///
    /// In a cluster, the handle refers to this node's replica, which may be a follower. [`Log::fetch`] reads on any
    /// node.
    ///
    /// # Errors
    ///
    /// Returns [`Error::UnknownTopic`] or [`Error::UnknownPartition`] if the partition does not exist, or
    /// [`Error::Closed`] if the log is closed. In a cluster, returns [`Error::NotLeader`] if this node has no
    /// open replica of the partition, or [`Error::TimedOut`] if it needs the controller and cannot reach it.
    pub fn partition(&self, partition: impl Into<TopicPartition>) -> Result<PartitionHandle> {
        let TopicPartition { topic, partition } = partition.into();
        self.raw_partition(&topic, partition).map(Partition::into_handle)
    }

    /// Returns the partition behind [`Log::partition`].
    pub(crate) fn raw_partition(&self, topic: &str, partition: u32) -> Result<Partition> {
        let deadline = self.node().env().api_deadline();
        let topic = self.node().find_topic(topic, Some(partition), deadline)?;
        topic.partition(partition).cloned()
    }

    /// Recovers a partition that was poisoned by a failed write or sync.
    ///
    /// In a cluster this does nothing, because a poisoned replica is recovered automatically.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Log::partition`] and [`Partition::reopen`].
    pub fn reopen_partition(&self, partition: impl Into<TopicPartition>) -> Result<()> {
        let TopicPartition { topic, partition } = partition.into();
        let partition = self.raw_partition(&topic, partition)?;
        if partition.is_replicated() { Ok(()) } else { partition.reopen() }
    }

    /// Compacts a partition immediately, regardless of its dirty ratio, and returns a report.
    ///
    /// The log also compacts automatically, starting with the dirtiest partition. The active segment is never
    /// compacted; call [`PartitionHandle::roll`] first to include its records. In a cluster, this compacts only this
    /// node's replica. In a tiered topic, it compacts only uploaded records, and none while they are uploaded again.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Log::partition`] and [`Partition::compact_all`].
    pub fn compact(&self, partition: impl Into<TopicPartition>) -> Result<CompactionReport> {
        let TopicPartition { topic, partition } = partition.into();
        self.node().find_topic(&topic, Some(partition), self.node().env().api_deadline())?;
        self.node().log_manager().cleaner().compact(&topic, partition)
    }

    /// Returns all groups, including those without members, sorted by name.
    ///
    /// In a cluster, this asks every coordinator.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Closed`] if the log is closed, or [`Error::Io`] or [`Error::CorruptCoordinatorState`] if
    /// `__consumer_offsets` cannot be loaded. In a cluster, returns [`Error::TimedOut`] if a coordinator stays
    /// unavailable for [`ClusterConfig::api_timeout()`].
    #[doc(alias = "listGroups")]
    pub fn list_groups(&self) -> Result<Vec<GroupListing>> {
        let mut listings = Vec::new();
        for summary in self.node().groups().list()? {
            listings.push(GroupListing { name: summary.group, state: summary.state });
        }
        Ok(listings)
    }

    /// Returns a group's state, members and committed offsets.
    ///
    /// # Examples
    ///
    /// ```
    /// use std::time::Duration;
    /// use taffrail::{Log, Record, TopicConfig};
    /// # let directory = tempfile::tempdir()?;
    /// # let log = Log::open(directory.path().join("data"))?;
    /// # log.ensure_topic("orders", TopicConfig::new().partitions(4))?;
    /// # log.producer().open()?.send("orders", Record::new("placed").partition(2))?.wait()?;
    /// let mut consumer = log.consumer("billing").subscribe(["orders"]).open()?;
    /// consumer.poll(Duration::from_secs(1))?;
    /// consumer.commit()?;
    /// let group = log.describe_group("billing")?;
    /// assert_eq!(group.members[0].assigned.len(), 4);
    /// let entry = group.offsets.iter().find(|entry| entry.partition.partition == 2);
    /// assert_eq!(entry.map(|entry| entry.committed.offset.0), Some(1));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`Error::UnknownGroup`] if the group does not exist, [`Error::Closed`] if the log is closed, or
    /// [`Error::Io`] or [`Error::CorruptCoordinatorState`] if `__consumer_offsets` cannot be loaded. In a cluster,
    /// returns [`Error::TimedOut`] if the group's coordinator stays unavailable for [`ClusterConfig::api_timeout()`].
    #[doc(alias = "describeConsumerGroups")]
    pub fn describe_group(&self, name: &str) -> Result<GroupDescription> {
        groups::describe(self.node(), name)
    }

    /// Commits the offset at which a group resumes in a partition, without a consumer. The group must have no members,
    /// and is created if it does not exist.
    ///
    /// `offset` is that of the next record to read. It is an [`Offset`], the [`Position`] that [`Log::fetch`] has
    /// returned, or a [`CommittedOffset`] with metadata. It is not compared with the partition's offsets or with the
    /// previous commit, so the last commit wins. When this returns, the offset is stored as safely as after
    /// [`Consumer::commit`](crate::Consumer::commit).
    ///
    /// Works on any node. Equivalent to Kafka's `alterConsumerGroupOffsets`.
    ///
    /// # Examples
    ///
    /// ```
    /// use taffrail::{Log, Offset, ReadOptions, TopicConfig};
    /// # let directory = tempfile::tempdir()?;
    /// # let log = Log::open(directory.path().join("data"))?;
    /// # log.ensure_topic("orders", TopicConfig::new())?;
    /// let (fetched, next) = log.fetch(("orders", 0), Offset(0), ReadOptions::new())?;
    /// // Process the records, and then:
    /// log.commit_offset("billing", ("orders", 0), next)?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// The committed offset is unchanged after these errors:
    ///
    /// - [`Error::GroupNotEmpty`] if the group has members. Close its consumers first, or use another group.
    /// - [`Error::UnknownTopic`] or [`Error::UnknownPartition`] if the partition does not exist.
    /// - [`Error::TopicIdMismatch`] if the position is from another topic, such as an earlier one with this name.
    /// - [`Error::InvalidName`] if the group id is invalid.
    /// - [`Error::InvalidRecord`] if the offset is 2^63 or greater.
    /// - [`Error::OffsetMetadataTooLarge`] if its metadata exceeds 4,096 bytes.
    ///
    /// Also returns [`Error::Closed`] if the log is closed, or an error such as [`Error::Io`] or
    /// [`Error::NotEnoughReplicas`] if `__consumer_offsets` cannot be written. In a cluster, returns
    /// [`Error::TimedOut`] if a node that the call needs stays unavailable for [`ClusterConfig::api_timeout()`]. The
    /// outcome is then unknown.
    #[doc(alias = "alterConsumerGroupOffsets", alias = "OffsetCommit")]
    pub fn commit_offset(
        &self,
        group: &str,
        partition: impl Into<TopicPartition>,
        offset: impl Into<CommittedOffset>,
    ) -> Result<()> {
        groups::wait_for_cancelled_calls(self.node(), group)?;
        groups::commit_offset(self.node(), group, partition.into(), offset.into())
    }

    /// Like [`Self::commit_offset`], for `async` code. If the future is dropped, the offset may still be committed,
    /// but not after a later call of this log has changed it.
    ///
    /// A node sends up to 256 commits of one group at a time, and the others wait in order. A retry can still take
    /// effect after a later commit, so wait for a partition's commit before you start its next one.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Self::commit_offset`], or [`Error::InvalidConfig`] without background threads.
    #[cfg(feature = "async")]
    pub async fn commit_offset_async(
        &self,
        group: &str,
        partition: impl Into<TopicPartition>,
        offset: impl Into<CommittedOffset>,
    ) -> Result<()> {
        let commit =
            groups::commit_offset_async(Arc::clone(self.node()), group.to_owned(), partition.into(), offset.into());
        self.node().scheduler().run_in_order(Subject::Group(group.to_owned()), commit).await
    }

    /// Returns a group's committed offset for a partition, or `None` if it has none or the group does not exist.
    ///
    /// The result covers every commit that finished before the call, on whichever node, whereas the offsets of
    /// [`Log::describe_group`] can be out of date during a failover. It does not include the offsets of an open
    /// transaction. Equivalent to Kafka's `listConsumerGroupOffsets`.
    ///
    /// # Examples
    ///
    /// ```
    /// use taffrail::{Log, Offset, TopicConfig};
    /// # let directory = tempfile::tempdir()?;
    /// # let log = Log::open(directory.path().join("data"))?;
    /// # log.ensure_topic("orders", TopicConfig::new())?;
    /// assert_eq!(log.committed_offset("billing", ("orders", 0))?, None);
    /// log.commit_offset("billing", ("orders", 0), Offset(40))?;
    /// assert_eq!(log.committed_offset("billing", ("orders", 0))?, Some(Offset(40).into()));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`Error::UnknownTopic`] or [`Error::UnknownPartition`] if the partition does not exist,
    /// [`Error::Closed`] if the log is closed, or [`Error::Io`] or [`Error::CorruptCoordinatorState`] if
    /// `__consumer_offsets` cannot be loaded. In a cluster, returns [`Error::TimedOut`] if the group's coordinator
    /// stays unavailable for [`ClusterConfig::api_timeout()`].
    #[doc(alias = "listConsumerGroupOffsets", alias = "OffsetFetch")]
    pub fn committed_offset(
        &self,
        group: &str,
        partition: impl Into<TopicPartition>,
    ) -> Result<Option<CommittedOffset>> {
        let lookup = groups::committed_offset(Arc::clone(self.node()), group.to_owned(), partition.into());
        self.node().scheduler().block_on(lookup)?
    }

    /// Like [`Self::committed_offset`], for `async` code. The future can be dropped at any time.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Self::committed_offset`], or [`Error::InvalidConfig`] without background threads.
    #[cfg(feature = "async")]
    pub async fn committed_offset_async(
        &self,
        group: &str,
        partition: impl Into<TopicPartition>,
    ) -> Result<Option<CommittedOffset>> {
        let lookup = groups::committed_offset(Arc::clone(self.node()), group.to_owned(), partition.into());
        self.node().scheduler().run_for_client(lookup).await?
    }

    /// Resets the committed offsets of a group that has no members, and returns the new offsets.
    ///
    /// `selector` is a topic (`"orders"`), one partition (`("orders", 2)`), or [`PartitionSelector::All`] for every
    /// topic in which the group has committed offsets. If the target is an offset or a shift, `All` leaves out the
    /// partitions without a committed offset. Selecting a topic or partition creates the group if it does not exist.
    ///
    /// # Examples
    ///
    /// ```
    /// use taffrail::admin::OffsetResetTarget;
    /// use taffrail::consumer::PartitionSelector;
    /// use taffrail::{Log, Offset, Record, TopicConfig};
    /// # let directory = tempfile::tempdir()?;
    /// # let log = Log::open(directory.path().join("data"))?;
    /// # log.ensure_topic("orders", TopicConfig::new())?;
    /// # let producer = log.producer().open()?;
    /// # for _ in 0..10 { producer.send("orders", Record::new("placed"))?.wait()?; }
    /// log.reset_group_offsets("billing", "orders", OffsetResetTarget::Latest)?;
    /// let offsets = log.reset_group_offsets("billing", PartitionSelector::All, OffsetResetTarget::Shift(-4))?;
    /// assert_eq!(offsets[0].1, Offset(6));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// No offset is changed after these errors:
    ///
    /// - [`Error::GroupNotEmpty`] if the group has members. Use [`Log::reset_running_group`] then.
    /// - [`Error::NoCommittedOffset`] if the target is a shift and a partition has no committed offset.
    /// - [`Error::UnknownGroup`] if the selector is `All` and the group does not exist, or [`Error::InvalidConfig`] if
    ///   it has no offsets.
    /// - [`Error::UnknownTopic`] or [`Error::UnknownPartition`] if a selected partition does not exist.
    /// - [`Error::InvalidName`] if the group id is invalid.
    /// - Any error from [`PartitionHandle::offset_for_timestamp`].
    ///
    /// Also returns [`Error::Closed`] if the log is closed, or an error such as [`Error::Io`] or
    /// [`Error::NotEnoughReplicas`] if `__consumer_offsets` cannot be written. In a cluster, returns
    /// [`Error::TimedOut`] if a node that the call needs stays unavailable for [`ClusterConfig::api_timeout()`]. The
    /// outcome is then unknown.
    #[doc(alias = "kafka-consumer-groups --reset-offsets")]
    pub fn reset_group_offsets<'a>(
        &self,
        name: &str,
        selector: impl Into<PartitionSelector<'a>>,
        target: OffsetResetTarget,
    ) -> Result<Vec<(TopicPartition, Offset)>> {
        let reset = groups::plan_reset(self.node(), name, selector.into(), target)?;
        reset.apply(self.node(), name, RunningMembers::Refuse)
    }

    /// Like [`Log::reset_group_offsets`], for a group that may have members. Use it to replay records, or to skip one
    /// that is stuck, while the consumers keep running.
    ///
    /// The call stores the offsets, and revokes their partitions. It does not wait for the members. Each of them gives
    /// up these partitions in its first poll after its next heartbeat, and the group then assigns them again. The
    /// group's other partitions are not interrupted. As in any rebalance, a partition that comes back is no longer
    /// paused, and explicit offsets for it are refused while it is away.
    ///
    /// Progress from before the reset cannot be committed. Such a commit fails with [`Error::OffsetsReset`], and such a
    /// transaction aborts. Automatic commits leave these partitions out.
    ///
    /// A consumer with [manually assigned](crate::consumer::ConsumerBuilder::assign) partitions is not a member. It
    /// moves to the new offsets when its next commit fails. [`Log::commit_offset`] knows nothing about its caller, and
    /// overwrites them, so stop such callers first.
    ///
    /// The [pending records](crate::consumer::PendingRecord) of these partitions are lost. As in any handover, a
    /// partition waits for their handlers, so that each key stays in order. If none of them ends for
    /// [`max_poll_interval`](crate::consumer::ConsumerBuilder::max_poll_interval), it continues without them.
    ///
    /// A shift counts from the committed offset, which can advance at any time. To skip a record, name the offset after
    /// it. The later records that were done already are then processed again.
    ///
    /// # Examples
    ///
    /// ```
    /// use std::time::Duration;
    /// use taffrail::admin::OffsetResetTarget;
    /// use taffrail::{Log, Offset, Record, TopicConfig};
    /// # let directory = tempfile::tempdir()?;
    /// # let log = Log::open(directory.path().join("data"))?;
    /// # log.ensure_topic("orders", TopicConfig::new())?;
    /// # let producer = log.producer().open()?;
    /// # for _ in 0..10 { producer.send("orders", Record::new("placed"))?.wait()?; }
    /// let mut consumer = log.consumer("billing").subscribe(["orders"]).open()?;
    /// assert_eq!(consumer.poll(Duration::from_secs(30))?.len(), 10);
    ///
    /// log.reset_running_group("billing", ("orders", 0), OffsetResetTarget::Offset(Offset(7)))?;
    /// assert_eq!(consumer.poll(Duration::from_secs(30))?.len(), 3);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Log::reset_group_offsets`]. [`Error::GroupNotEmpty`] means that the members are
    /// Kafka clients with `group.protocol=classic`, from which no partition can be taken. If the coordinator fails
    /// during the call, returns [`Error::TimedOut`] instead of risking a second reset.
    #[doc(alias = "replay")]
    #[doc(alias = "skip")]
    pub fn reset_running_group<'a>(
        &self,
        name: &str,
        selector: impl Into<PartitionSelector<'a>>,
        target: OffsetResetTarget,
    ) -> Result<Vec<(TopicPartition, Offset)>> {
        let reset = groups::plan_reset(self.node(), name, selector.into(), target)?;
        reset.apply(self.node(), name, RunningMembers::Move)
    }

    /// Deletes a group's committed offsets for `partitions` (KIP-496). Partitions without one are ignored.
    ///
    /// # Errors
    ///
    /// No offset is deleted after these errors:
    ///
    /// - [`Error::UnknownGroup`] if the group does not exist.
    /// - [`Error::GroupSubscribedToTopic`] if a member subscribes to one of the topics.
    /// - [`Error::UnstableOffsetCommit`] if a transactional offset commit is pending.
    ///
    /// Also returns [`Error::Closed`] if the log is closed, or an error such as [`Error::Io`] or
    /// [`Error::NotEnoughReplicas`] if `__consumer_offsets` cannot be written. In a cluster, returns
    /// [`Error::TimedOut`] if a node that the call needs stays unavailable for [`ClusterConfig::api_timeout()`]. The
    /// outcome is then unknown.
    #[doc(alias = "deleteConsumerGroupOffsets")]
    pub fn delete_group_offsets(
        &self,
        name: &str,
        partitions: impl IntoIterator<Item = impl Into<TopicPartition>>,
    ) -> Result<()> {
        let partitions = partitions.into_iter().map(Into::into).collect();
        groups::wait_for_cancelled_calls(self.node(), name)?;
        self.node().groups().delete_offsets(name, partitions)
    }

    /// Removes the static member with the given [`instance_id`](crate::consumer::ConsumerBuilder::instance_id) from a
    /// group, so that its partitions are reassigned without waiting for its session to time out (KIP-345).
    ///
    /// Stop the member first. If it is still running, it can no longer commit, but it keeps reading until its next
    /// heartbeat, while other members may already own its partitions. It then joins the group again.
    ///
    /// # Errors
    ///
    /// - [`Error::UnknownGroup`] if the group does not exist.
    /// - [`Error::UnknownInstanceId`] if it has no member with this instance id.
    ///
    /// Also returns [`Error::Closed`] if the log is closed, or an error such as [`Error::Io`] or
    /// [`Error::NotEnoughReplicas`] if `__consumer_offsets` cannot be written. In a cluster, returns
    /// [`Error::TimedOut`] if a node that the call needs stays unavailable for [`ClusterConfig::api_timeout()`]. The
    /// outcome is then unknown.
    #[doc(alias = "removeMembersFromConsumerGroup")]
    pub fn remove_static_member(&self, group: &str, instance_id: &str) -> Result<()> {
        self.node().groups().remove_static_member(group, instance_id)
    }

    /// Deletes a group and its committed offsets.
    ///
    /// # Errors
    ///
    /// The group is unchanged after these errors:
    ///
    /// - [`Error::UnknownGroup`] if the group does not exist.
    /// - [`Error::GroupNotEmpty`] if it has members.
    /// - [`Error::UnstableOffsetCommit`] if a transactional offset commit is pending.
    ///
    /// Also returns [`Error::Closed`] if the log is closed, or an error such as [`Error::Io`] or
    /// [`Error::NotEnoughReplicas`] if `__consumer_offsets` cannot be written. In a cluster, returns
    /// [`Error::TimedOut`] if a node that the call needs stays unavailable for [`ClusterConfig::api_timeout()`]. The
    /// outcome is then unknown.
    #[doc(alias = "deleteConsumerGroups")]
    pub fn delete_group(&self, name: &str) -> Result<()> {
        groups::wait_for_cancelled_calls(self.node(), name)?;
        self.node().groups().delete_group(name)
    }

    /// Returns an error for each corrupt record or range that was skipped while loading `__consumer_offsets`.
    /// In a cluster, covers only the partitions that this node leads.
    ///
    /// Damaged batches are skipped only under [`CorruptionPolicy::Tolerate`]. Those that the disk cannot read are never
    /// skipped: the groups get retriable errors until the disk recovers or the loss is acknowledged.
    ///
    /// A group that lost a commit this way resumes from an earlier commit, or as if it had never committed. If the
    /// skipped record was the tombstone for an offset in a deleted topic, a new topic with the same name inherits that
    /// offset.
    ///
    /// While a standalone log lists an error, retention holds treat the groups of that partition as having read
    /// nothing. Repair the log and open it again to release their records.
    ///
    /// Records truncated during recovery are reported by [`Log::recovery_problems`] instead.
    #[must_use]
    pub fn group_load_errors(&self) -> Vec<Error> {
        self.node().groups().local_coordinator().load_errors()
    }

    /// Returns the errors of background work, which has no caller to return them to. A healthy log has none.
    ///
    /// This covers retention, compaction, checkpoints, snapshots, the journal, syncs that no caller waits for, the
    /// deletion of topics, the coordinators, and replicas that this node cannot open. An error stays listed while its
    /// cause lasts, and for about 15 seconds afterwards.
    ///
    /// In a cluster, it also lists each topic whose [default replication factor](TopicConfig::replication_factor()) is
    /// below three, and a transport that blocks.
    ///
    /// The controller looks for another log's objects in its bucket only when it starts, so that error leaves the list
    /// although the objects remain.
    ///
    /// Three kinds of error can stay listed after their cause has ended:
    ///
    /// - An error that [scrubbing](LogBuilder::scrub_interval) finds stays until its segment is removed, rewritten or
    ///   scrubbed again.
    /// - If a standalone log fails to write a snapshot of its metadata, it tries again only when the metadata next
    ///   changes. The error stays until then.
    /// - If replaying the journal fails, the journal is disabled. The error stays until the log is opened again.
    ///
    /// If a background thread panics, the log fails. The list then starts with [`Error::Internal`], which other calls
    /// return too. Close the log and open it again.
    ///
    /// ```
    /// # let directory = tempfile::tempdir()?;
    /// # let log = taffrail::Log::open(directory.path())?;
    /// for error in log.background_errors() {
    ///     eprintln!("the log needs attention: {error}");
    /// }
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[must_use]
    pub fn background_errors(&self) -> Vec<Error> {
        self.node().env().current_errors()
    }

    /// Returns statistics summed over the partitions on this node. This reads from disk only if the groups are not
    /// loaded yet.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Closed`] if the log is closed.
    pub fn stats(&self) -> Result<LogStats> {
        LogStats::collect(self.node(), &self.inner.monitors)
    }

    /// Runs the background tasks whose deadline has passed, on the calling thread.
    ///
    /// If [background threads](LogBuilder::background_threads) are disabled, call this every few milliseconds.
    pub fn tick(&self) {
        self.node().scheduler().tick();
    }

    /// Returns the time on the log's [`Clock`] at which [`Self::tick`] next has work, or `None` if the log is closed.
    ///
    /// The time may be in the past. Using the log or one of its clients can make it earlier. In a cluster, also call
    /// `tick` whenever a frame has arrived on the `Transport`.
    #[must_use]
    pub fn next_tick(&self) -> Option<MonotonicTime> {
        if self.node().check_open().is_err() {
            return None;
        }
        self.node().scheduler().next_tick()
    }

    /// Returns the id of the cluster that this log belongs to.
    #[must_use]
    pub fn cluster_id(&self) -> String {
        self.node().cluster_id()
    }

    /// Checks that the log is still running. This never waits for the disk or for another node.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Closed`] if the log is closed, or the error that stopped it if it has failed.
    pub fn check_open(&self) -> Result<()> {
        self.node().check_open()
    }

    /// Shuts the log down cleanly.
    ///
    /// This flushes all producers, syncs the partitions, writes the checkpoints and the clean-shutdown file, and
    /// unlocks the directory. All handles return [`Error::Closed`] afterwards. Dropping the last clone of the `Log`
    /// does the same, but only logs errors. If records were appended and the log was open for less than a minute, it
    /// also applies retention and the disk quota, and spends up to five seconds on compaction that is due.
    ///
    /// The first step is to end the transactions of this log's producers, so that they hide no later records. The close
    /// waits for commits in progress, aborts all other transactions, and rejects new transactions and producers. A
    /// transaction that cannot be aborted, for example in an outage, ends when its lease expires.
    ///
    /// The same step waits for the asynchronous and automatic commits that consumers have already made, within the
    /// limits of [`Consumer::close`](crate::Consumer::close). It makes no new commits.
    ///
    /// A node of a cluster next waits for its producers, like [`Producer::close`](crate::Producer::close). Meanwhile,
    /// its consumers have [`ClusterConfig::shutdown_timeout()`] to leave their groups.
    ///
    /// It then waits up to four heartbeat intervals for the controller to move its leaderships to other nodes.
    /// With several voters, this last wait takes up to two election timeouts if that is longer. If the node is the
    /// active controller, it also hands that role over to another voter.
    ///
    /// # Errors
    ///
    /// Returns [`Error::FlushIncomplete`] if records are still unacknowledged. The same applies if a producer or
    /// appender, even a dropped one, has failed to deliver records and has returned no failure since. The shutdown is
    /// still clean. This does not cover transactions, deleted topics or [`Acks::None`](crate::Acks::None).
    /// The same error is returned if the close has given up waiting for a consumer's commit.
    ///
    /// Returns the first error from closing a partition or writing a file. The log is still closed, and the next open
    /// recovers it. In a forked child process, returns [`Error::Forked`] without closing anything.
    ///
    /// If a clone has already closed the log, returns the result of that call.
    pub fn close(self) -> Result<()> {
        self.node().close()
    }
}
