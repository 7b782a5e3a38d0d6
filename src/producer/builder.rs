//! Producer configuration and its validation.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use super::Producer;
use super::partitioner::{DefaultPartitioner, Partitioner};
use crate::clock::MonotonicTime;
use crate::config::invalid_setting;
use crate::error::{Error, Result};
use crate::node::Node;
use crate::types::{Acks, Compression};

const DEFAULT_DELIVERY_TIMEOUT: Duration = Duration::from_secs(120);

/// The behaviour of `send` when the producer's buffer memory is exhausted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum BufferFullPolicy {
    /// Frees memory by appending open batches, oldest first, and waits up to this long for batches in flight.
    /// Returns [`Error::BufferExhausted`] on timeout (Kafka: `max.block.ms`). This is the default, with 2 minutes,
    /// so that a send outlasts any outage that the earlier batches do.
    #[doc(alias = "max.block.ms")]
    Block(Duration),
    /// Returns [`Error::BufferExhausted`] immediately.
    Fail,
}

impl Default for BufferFullPolicy {
    fn default() -> Self {
        Self::Block(DEFAULT_DELIVERY_TIMEOUT)
    }
}

/// Builder for a [`Producer`], created by [`Log::producer`](crate::Log::producer).
///
/// ```
/// use std::time::Duration;
/// use taffrail::{Acks, Compression, Log};
/// # let directory = tempfile::tempdir()?;
/// # let log = Log::open(directory.path().join("data"))?;
/// let producer = log
///     .producer()
///     .acks(Acks::Leader)
///     .linger(Duration::from_millis(5))
///     .batch_size(64 << 10)
///     .compression(Compression::None)
///     .open()?;
/// # drop(producer);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[must_use]
pub struct ProducerBuilder {
    pub(super) node: Arc<Node>,
    pub(super) config: ProducerConfig,
}

/// Producer settings, validated when the producer is opened.
#[derive(Debug)]
pub(super) struct ProducerConfig {
    pub(super) acks: Acks,
    pub(super) idempotent: bool,
    pub(super) linger: Duration,
    pub(super) delivery_timeout: Duration,
    pub(super) batch_size: usize,
    /// Whether the application has chosen `batch_size`. Batches then never grow beyond it.
    pub(super) is_batch_size_fixed: bool,
    pub(super) buffer_memory: usize,
    pub(super) max_unsynced_bytes: usize,
    pub(super) buffer_full_policy: BufferFullPolicy,
    /// `None` uses the topic's codec.
    pub(super) compression: Option<Compression>,
    pub(super) partitioner: Arc<dyn Partitioner>,
    pub(super) seed: u64,
}

impl ProducerBuilder {
    pub(crate) fn new(node: Arc<Node>) -> Self {
        let config = ProducerConfig {
            acks: Acks::All,
            idempotent: true,
            linger: Duration::ZERO,
            delivery_timeout: DEFAULT_DELIVERY_TIMEOUT,
            batch_size: 16 << 10,
            is_batch_size_fixed: false,
            buffer_memory: 32 << 20,
            max_unsynced_bytes: 2 << 20,
            buffer_full_policy: BufferFullPolicy::default(),
            compression: None,
            partitioner: Arc::new(DefaultPartitioner),
            seed: node.env().next_seed(),
        };
        Self { node, config }
    }

    /// Sets the required acknowledgement (Kafka: `acks`). Default: [`Acks::All`].
    ///
    /// - [`Acks::All`] waits until the record is durable under the topic's [`Durability`](crate::config::Durability).
    ///   Concurrent waiters share one sync. In a cluster, it waits until that is true of all in-sync replicas, of which
    ///   there must be at least `min_insync_replicas`.
    /// - [`Acks::Leader`] waits until the record is written, but not for a sync or for followers. The record can be
    ///   lost if the leader changes.
    /// - [`Acks::None`] behaves like `Leader`, except that `flush` and `close` do not report failures. The
    ///   [`Delivery`](crate::producer::Delivery) of a failed record still returns its error.
    pub fn acks(mut self, acks: Acks) -> Self {
        self.config.acks = acks;
        self
    }

    /// Sets whether batches carry sequence numbers, so that retries cannot duplicate or reorder them (Kafka:
    /// `enable.idempotence`). Default: `true`. Unlike in Kafka, this works with any [`Acks`].
    ///
    /// Idempotence slows sends slightly if each batch holds one small record. The first idempotent batch in a
    /// partition also waits for a small file to be synced.
    ///
    /// In a cluster, an idempotent producer has up to five batches in flight per partition. A producer without
    /// idempotence has only one batch in flight per partition. If a retry could duplicate that batch, the batch fails
    /// with [`Error::DeliveryUnknown`] instead.
    #[doc(alias = "enable.idempotence")]
    pub fn idempotent(mut self, idempotent: bool) -> Self {
        self.config.idempotent = idempotent;
        self
    }

    /// Sets how long a batch waits for more records, unless it is filled, waited on or flushed first (Kafka:
    /// `linger.ms`). Default: 0, whereas Kafka's is 5 ms since 4.0.
    ///
    /// With 0, a batch collects records until the log's background thread is free to append it. If
    /// [`LogBuilder::background_threads`](crate::LogBuilder::background_threads) is disabled, the next
    /// [`Log::tick`](crate::Log::tick) appends it.
    ///
    /// In a cluster, the batches of all partitions leave together when the oldest has waited this long, and at most
    /// every 10 ms. The first record after a pause therefore waits only for this setting. The interval grows to at most
    /// 100 ms if the cluster is slow to acknowledge many batches.
    ///
    /// If more than 66 batches are unacknowledged, or more than half of the buffer memory is in use, a batch also stays
    /// open until the earlier batches of its partition are acknowledged.
    ///
    /// Waiting or flushing ends these delays. Even then, a batch stays open until it can be sent, so that concurrent
    /// callers share it.
    #[doc(alias = "linger.ms")]
    pub fn linger(mut self, linger: Duration) -> Self {
        self.config.linger = linger;
        self
    }

    /// Sets how long a batch is retried in a cluster before it fails with [`Error::TimedOut`] (Kafka:
    /// `delivery.timeout.ms`). Default: 120 s. It has no effect on a standalone log.
    ///
    /// Unlike in Kafka, it does not include the [`linger`](Self::linger) time. The records of a batch share its
    /// deadline, so a record that joins a waiting batch can fail up to a tenth of this timeout sooner.
    #[doc(alias = "delivery.timeout.ms")]
    pub fn delivery_timeout(mut self, timeout: Duration) -> Self {
        self.config.delivery_timeout = timeout;
        self
    }

    /// Sets the maximum uncompressed batch size in bytes, including the header (Kafka: `batch.size`). Default: 16,384.
    ///
    /// In a cluster, the default adapts to the load. A partition's batch size doubles while its batches fill up, to at
    /// most 256 KiB or half its share of the [buffer memory](Self::buffer_memory). Setting a size turns that off.
    ///
    /// A larger record gets a batch of its own. The topic's limits on batch size and decompressed size take precedence
    /// if they are lower.
    #[doc(alias = "batch.size")]
    pub fn batch_size(mut self, bytes: usize) -> Self {
        self.config.batch_size = bytes;
        self.config.is_batch_size_fixed = true;
        self
    }

    /// Sets the total memory in bytes for open batches, in-flight batches and pooled buffers (Kafka: `buffer.memory`).
    /// Default: 32 MiB.
    ///
    /// In a standalone log, each batch reserves `batch_size` bytes, or the topic's limit if that is lower. In a
    /// cluster, a batch starts with room for twice the partition's previous batch, and grows with its records. An
    /// oversized record reserves what it needs.
    ///
    /// Compression buffers are not counted. There is one for each batch being compressed, and up to two are cached.
    /// Each takes the size of a batch plus the codec's state.
    ///
    /// In a cluster, a batch keeps its memory until it is acknowledged or fails. Its compressed form, and the copy in a
    /// request to another node, are not counted.
    ///
    /// [Delivery callbacks](Producer::send_with_callback) that have yet to run may take half as much again.
    #[doc(alias = "buffer.memory")]
    pub fn buffer_memory(mut self, bytes: usize) -> Self {
        self.config.buffer_memory = bytes;
        self
    }

    /// Sets the behaviour of `send` when buffer memory is exhausted (Kafka: `max.block.ms`). Default:
    /// [`BufferFullPolicy::Block`] for 2 minutes.
    #[doc(alias = "max.block.ms")]
    pub fn buffer_full_policy(mut self, policy: BufferFullPolicy) -> Self {
        self.config.buffer_full_policy = policy;
        self
    }

    /// Sets how many bytes of batches, before compression, may be written to a standalone log but not yet synced.
    /// Default: 2 MiB. Kafka has no equivalent.
    ///
    /// Above this limit, a send that opens a batch first waits for a sync, for as long as the
    /// [`BufferFullPolicy`] allows. Consumers see only synced records, so this bounds their delay if the producer is
    /// faster than the disk.
    ///
    /// A higher limit speeds up bulk loads into many partitions, which then need fewer syncs and bypass the journal
    /// (the write-ahead log that lets partitions share one sync).
    ///
    /// The limit applies only with [`Acks::All`], and to topics that require syncs. It never blocks
    /// [`Producer::try_send`] or a send with [`BufferFullPolicy::Fail`].
    pub fn max_unsynced_bytes(mut self, bytes: usize) -> Self {
        self.config.max_unsynced_bytes = bytes;
        self
    }

    /// Sets the compression codec (Kafka: `compression.type`). Default: the topic's
    /// [`TopicConfig::compression`](crate::TopicConfig::compression), or none if that is unset.
    ///
    /// If a compressed batch exceeds the topic's limit on batch size or decompressed size, it is sent uncompressed,
    /// provided that it then fits.
    #[doc(alias = "compression.type")]
    pub fn compression(mut self, compression: Compression) -> Self {
        self.config.compression = Some(compression);
        self
    }

    /// Sets the partitioner (Kafka: `partitioner.class`). Default: [`DefaultPartitioner`].
    #[doc(alias = "partitioner.class")]
    pub fn partitioner(mut self, partitioner: impl Partitioner) -> Self {
        self.config.partitioner = Arc::new(partitioner);
        self
    }

    /// Seeds the random choice of partitions for records without a key, to make it reproducible. Default: derived from
    /// [`LogBuilder::seed`](crate::LogBuilder::seed), or random if that is unset.
    pub fn seed(mut self, seed: u64) -> Self {
        self.config.seed = seed;
        self
    }

    /// Opens the producer.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidConfig`] if `batch_size` is out of range or exceeds `buffer_memory`, or `delivery_timeout` is
    ///   zero.
    /// - [`Error::CodecDisabled`] if the codec's feature is disabled.
    /// - [`Error::Closed`] if the log is closed.
    /// - Any error from the metadata log or the controller while allocating an id for an idempotent producer.
    pub fn open(self) -> Result<Producer> {
        let deadline = self.node.env().api_deadline();
        self.open_with_deadline(deadline)
    }

    /// Like [`Self::open`], as one step of a longer call.
    pub(super) fn open_with_deadline(self, deadline: MonotonicTime) -> Result<Producer> {
        let (node, config) = self.into_validated()?;
        let producer_id = if config.idempotent { Some(node.producer_ids().allocate(deadline)?) } else { None };
        Producer::new(node, config, producer_id, None)
    }

    /// Checks that the configuration is valid and the node is open, and returns both.
    pub(super) fn into_validated(self) -> Result<(Arc<Node>, ProducerConfig)> {
        self.config.validate()?;
        self.node.check_not_closing()?;
        Ok((self.node, self.config))
    }
}

impl ProducerConfig {
    fn validate(&self) -> Result<()> {
        let Self { batch_size, buffer_memory, .. } = *self;
        if batch_size == 0 || batch_size > MAX_BATCH_SIZE {
            let reason = format!("must be between 1 and 2^31 - 1 bytes, got {batch_size}");
            return Err(Error::InvalidConfig { setting: "batch_size", reason });
        }
        if batch_size > buffer_memory {
            let reason = format!("must be at least batch_size ({batch_size} bytes), got {buffer_memory}");
            return Err(Error::InvalidConfig { setting: "buffer_memory", reason });
        }
        if self.delivery_timeout.is_zero() {
            return Err(invalid_setting("delivery_timeout", "must be greater than zero"));
        }
        if let Some(compression) = self.compression {
            compression.check_enabled()?;
        }
        Ok(())
    }
}

impl fmt::Debug for ProducerBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ProducerBuilder").field("config", &self.config).finish_non_exhaustive()
    }
}

const MAX_BATCH_SIZE: usize = i32::MAX as usize;
