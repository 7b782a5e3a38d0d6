//! Ends *hanging* transactions: those that are open in a partition at startup, but that the coordinator will not end.
//!
//! This happens when a power loss drops a commit or abort marker from an unsynced topic after the coordinator has
//! completed the transaction. A standalone log (one without a cluster) repairs this in three steps:
//!
//! 1. List the open transactions of all partitions.
//! 2. Look up each producer in the shards. Each shard is run by a `TransactionContext`, which also writes markers.
//! 3. Unless a shard still tracks the transaction, write a marker. It carries the coordinator's decision if that is
//!    still known, and otherwise aborts the transaction.

use std::cell::LazyCell;
use std::sync::Arc;

use super::local_markers::{LocalMarkers, MarkerTargets};
use crate::coordinator::runtime::CoordinatorRuntime;
use crate::coordinator::txn_marker::TxnMarkerEntry;
use crate::metadata::cache::MetadataCache;
use crate::metadata::state_machine::OFFSETS_TOPIC;
use crate::partition::{OpenTransaction, Partition};
use crate::record::control::{TransactionResult, TransactionVersion};
use crate::state_machine::ProducerIdentity;
use crate::transaction::context::TransactionContext;
use crate::transaction::marker_write::AppendState;
use crate::transaction::state_machine::TransactionMetadata;
use crate::types::{ProducerEpoch, ProducerId, TopicPartition};
use crate::util::collections::SortedMap;
use crate::util::sync::Mutex;
use crate::util::trace;

/// Compares the transactions that are open at startup with the state of the shards.
pub(super) struct StartupCheck {
    targets: Arc<MarkerTargets>,
    metadata: Arc<MetadataCache>,
    /// The transactions that were open at startup and have not been compared with their shard's state yet.
    unchecked: Mutex<Vec<(TopicPartition, OpenTransaction)>>,
}

impl StartupCheck {
    pub(super) fn new(targets: Arc<MarkerTargets>, metadata: Arc<MetadataCache>) -> Self {
        Self { targets, metadata, unchecked: Mutex::default() }
    }

    pub(super) fn is_finished(&self) -> bool {
        self.unchecked.lock().is_empty()
    }

    /// Creates `__transaction_state` if it is missing although `__consumer_offsets` has open transactions. This happens
    /// if only the offsets topic was imported from a Kafka broker. A coordinator must abort those transactions, or the
    /// affected groups could never fetch their offsets.
    pub(super) fn create_state_topic_for_pending_offsets(&self, runtime: &CoordinatorRuntime<TransactionContext>) {
        let Ok(offsets) = self.targets.topics.get(OFFSETS_TOPIC) else { return };
        let has_state_topic = !runtime.contexts_if_topic_exists().is_empty();
        if has_state_topic || offsets.local_partitions().all(|partition| partition.open_transactions().is_empty()) {
            return;
        }
        if let Err(error) = runtime.ensure_contexts() {
            trace::warn!(
                self.targets.env,
                topic = OFFSETS_TOPIC,
                error = &error,
                "failed to abort the transactions in {OFFSETS_TOPIC}"
            );
        }
    }

    /// Lists the transactions that are open in any partition as unchecked.
    ///
    /// Skips topics that were found on disk and have not been configured since (`imported`), because their directories
    /// may still be copied back to a Kafka broker.
    ///
    /// Except in `__consumer_offsets`, also skips producer ids that this log did not allocate, because the application
    /// ends those transactions itself. An id counts as allocated if it is below the metadata's next producer id. A
    /// repair of the metadata can lose an allocation, so an id also counts if one of the `contexts` knows it.
    pub(super) fn list_open_transactions(&self, contexts: &[Mutex<TransactionContext>]) {
        let topics = self.targets.topics.snapshot();
        let image = self.metadata.image();
        // Collecting copies the state of every transactional id, and most starts do not need it.
        let known = LazyCell::new(|| KnownProducers::collect(contexts));
        let mut open_transactions = Vec::new();
        for topic in topics.values() {
            let Some(metadata) = image.topic(&topic.name) else { continue };
            if metadata.imported {
                continue;
            }
            for (index, partition) in (0..).zip(topic.local_partitions()) {
                for transaction in partition.open_transactions() {
                    let id = transaction.producer_id;
                    let is_allocated_here = id < image.next_producer_id() || known.by_id.contains_key(&id);
                    if is_allocated_here || &*topic.name == OFFSETS_TOPIC {
                        let name = TopicPartition { topic: topic.name.to_string(), partition: index };
                        open_transactions.push((name, transaction));
                    }
                }
            }
        }
        *self.unchecked.lock() = open_transactions;
    }

    /// Queues markers for the unchecked transactions that no shard will end.
    ///
    /// A transaction that may belong to a shard that is not loaded is left for a later call.
    pub(super) fn resolve(&self, runtime: &CoordinatorRuntime<TransactionContext>) {
        let mut unchecked = self.unchecked.lock();
        let contexts = runtime.contexts_if_initialized();
        if unchecked.is_empty() {
            return;
        }
        let known = KnownProducers::collect(contexts);
        // A hanging transaction may belong to no shard, so the first context writes the markers for all of them.
        let Some(context) = contexts.first() else { return };
        for (name, transaction) in std::mem::take(&mut *unchecked) {
            let producer = ProducerIdentity { id: transaction.producer_id, epoch: transaction.epoch };
            match known.verdict(producer, &name) {
                Verdict::Tracked => {}
                Verdict::Hanging(result) => {
                    self.queue_marker(context, name, producer, result);
                    runtime.schedule_context(context);
                }
                Verdict::NotKnownYet => unchecked.push((name, transaction)),
            }
        }
    }

    /// Queues the marker that ends the hanging transaction of `producer` in partition `name`.
    fn queue_marker(
        &self,
        context: &Mutex<TransactionContext>,
        name: TopicPartition,
        producer: ProducerIdentity,
        result: TransactionResult,
    ) {
        trace::warn!(
            self.targets.env,
            partition = &name,
            "ending hanging transaction of producer {} in {name} with result {result:?}",
            producer.id.0
        );
        // The marker bumps the epoch (KIP-890). At the maximum epoch it cannot, so it uses the older protocol.
        let version = if producer.epoch.0 < i16::MAX { TransactionVersion::V2 } else { TransactionVersion::V1 };
        let producer = ProducerIdentity { epoch: ProducerEpoch(producer.epoch.0.saturating_add(1)), ..producer };
        let coordinator_epoch = context.lock().inner.driver.coordinator_epoch();
        let marker = TxnMarkerEntry { producer, result, version, coordinator_epoch };
        let markers = LocalMarkers::new(&self.targets, marker, vec![name]);
        context.lock().hanging_markers.push(Box::new(markers));
    }
}

/// What the shards know about a transaction that is open in a partition.
enum Verdict {
    /// A shard tracks the transaction, and will end it.
    Tracked,
    /// No shard will write the marker, which must have this result.
    Hanging(TransactionResult),
    /// The transaction may belong to a shard whose state is not available.
    NotKnownYet,
}

/// The committed state of the shards, by producer id.
struct KnownProducers {
    by_id: SortedMap<ProducerId, TransactionMetadata>,
    /// `false` if a shard with records was left out, because it is not loaded or has uncommitted changes.
    has_all_shards: bool,
}

impl KnownProducers {
    fn collect(contexts: &[Mutex<TransactionContext>]) -> Self {
        let is_empty = |partition: &Partition| partition.log_end_offset() == partition.log_start_offset();
        let mut by_id = SortedMap::new();
        let mut has_all_shards = true;
        for context in contexts {
            let context = context.lock();
            let driver = &context.inner.driver;
            let Some(shard) = driver.committed_shard() else {
                if !driver.partition().is_some_and(is_empty) {
                    has_all_shards = false;
                }
                continue;
            };
            for (_, transaction) in shard.transactions() {
                let metadata = &transaction.metadata;
                by_id.insert(metadata.producer_id, metadata.clone());
                if let Some(previous_id) = metadata.previous_producer_id {
                    by_id.insert(previous_id, metadata.clone());
                }
            }
        }
        Self { by_id, has_all_shards }
    }

    fn verdict(&self, producer: ProducerIdentity, partition: &TopicPartition) -> Verdict {
        match self.by_id.get(&producer.id) {
            Some(metadata) => match metadata.resolve_hanging_txn(producer, partition) {
                Some(result) => Verdict::Hanging(result),
                None => Verdict::Tracked,
            },
            None if self.has_all_shards => Verdict::Hanging(TransactionResult::Aborted),
            None => Verdict::NotKnownYet,
        }
    }
}

/// Waits until the markers of hanging transactions are durable. Until then, a partition's last stable offset is lower
/// than it was before the original marker was lost.
pub(super) fn wait_for_hanging_markers(context: &Mutex<TransactionContext>) {
    let mut writes = Vec::new();
    for markers in &context.lock().hanging_markers {
        writes.extend_from_slice(markers.unsynced_writes());
    }
    for write in writes {
        if let AppendState::Appended(ticket) = write.state {
            // If the sync fails, the next poll sees the error and writes the marker again.
            let _ = write.replica.partition().flusher().wait_durable(ticket);
        }
    }
}
