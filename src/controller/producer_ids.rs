//! Assigns producer ids from blocks allocated by the controller.
//!
//! A block is committed before its first id is used, so no id is assigned twice, even after a crash. As in Kafka, the
//! unused part of a block is discarded on restart.
//!
//! A standalone log skips the ids found in partitions copied from another log. A cluster does not need to, because it
//! never adopts such partitions.

use std::ops::Range;
use std::sync::Arc;

use super::client::{ControllerClient, ControllerMode, Membership};
use super::standalone::StandaloneController;
use crate::clock::MonotonicTime;
use crate::directory::base_components::BaseComponents;
use crate::directory::local_topics::LocalTopics;
use crate::error::{Error, OtherError, Result};
use crate::metadata::state_machine::{Command, PRODUCER_ID_BLOCK_SIZE, Reply};
use crate::runtime::environment::Environment;
use crate::runtime::scheduler::Scheduler;
use crate::types::ProducerId;
use crate::util::sync::{Mutex, Notify};

/// `skip_known` ignores ids at or above this value, so that an application that appends with one huge producer id
/// cannot exhaust the id space. `allocate_unused` still avoids such ids, because it checks each id that it returns.
const MAX_SKIPPED_ID: i64 = 1 << 62;

/// Assigns producer ids, and requests a new block when the current one is used up.
pub(crate) struct ProducerIdManager {
    env: Arc<Environment>,
    scheduler: Arc<Scheduler>,
    topics: Arc<LocalTopics>,
    controller: Arc<ControllerClient>,
    available: Mutex<AvailableIds>,
    /// Wakes `until_block_is_low`.
    id_taken: Notify,
}

/// The producer ids that this node can assign.
#[derive(Debug, Default)]
struct AvailableIds {
    /// The unused part of the current block.
    block: Range<i64>,
    /// The lowest id to assign. Lower ids may have been assigned elsewhere, for example by the broker that wrote an
    /// imported topic.
    min_id: i64,
}

impl AvailableIds {
    fn take(&mut self) -> Option<ProducerId> {
        self.block.start = self.block.start.max(self.min_id);
        self.block.next().map(ProducerId)
    }
}

impl ProducerIdManager {
    pub(crate) fn new(base: &BaseComponents, controller: Arc<ControllerClient>) -> Self {
        Self {
            env: Arc::clone(&base.env),
            scheduler: Arc::clone(&base.scheduler),
            topics: Arc::clone(base.log_manager.topics()),
            controller,
            available: Mutex::default(),
            id_taken: Notify::default(),
        }
    }

    /// Returns an id that this log has never assigned. Once per [`PRODUCER_ID_BLOCK_SIZE`] calls, waits for the
    /// controller. In a cluster, the caller must be an application thread that holds no locks.
    ///
    /// A partition of a standalone log may already have state for the id. A producer checks for that in each partition
    /// that it writes to. A caller that makes no such check needs [`Self::allocate_unused`].
    pub(crate) fn allocate(&self, deadline: MonotonicTime) -> Result<ProducerId> {
        self.env.check_open()?;
        match self.controller.mode() {
            ControllerMode::Standalone(controller) => self.next_standalone_id(controller),
            ControllerMode::Cluster(member) => self.scheduler.block_on(self.next_cluster_id(&**member, deadline))?,
        }
    }

    /// Returns a new id for which no partition has producer state. Imported partitions, and those that the application
    /// appends to directly, can contain ids that this log never assigned.
    pub(crate) fn allocate_unused(&self) -> Result<ProducerId> {
        loop {
            let id = self.allocate(self.env.api_deadline())?;
            let is_used = self.controller.imports_partitions() && self.has_producer_state(id);
            if !is_used {
                return Ok(id);
            }
        }
    }

    /// Like [`Self::allocate_unused`], but for tasks. In a standalone log it completes on the first poll.
    pub(crate) async fn allocate_unused_async(&self, deadline: MonotonicTime) -> Result<ProducerId> {
        match self.controller.mode() {
            ControllerMode::Standalone(_) => self.allocate_unused(),
            // A cluster adopts no partitions of other logs, so its ids need no check.
            ControllerMode::Cluster(member) => self.next_cluster_id(&**member, deadline).await,
        }
    }

    fn next_standalone_id(&self, controller: &StandaloneController) -> Result<ProducerId> {
        let mut available = self.available.lock();
        if let Some(id) = available.take() {
            return Ok(id);
        }
        // `execute` also updates the local partitions to match the metadata. Errors from that step are ignored, because
        // they do not affect the block and background maintenance retries the update.
        let command = Command::AllocateProducerIds { min_id: ProducerId(available.min_id) };
        let (reply, _) = controller.lock()?.execute(command);
        match reply? {
            Reply::ProducerIds { first } => {
                available.block = first.0.saturating_add(1)..first.0.saturating_add(PRODUCER_ID_BLOCK_SIZE);
                Ok(first)
            }
            _ => Err(Error::Other(OtherError::ProducerIdsExhausted)),
        }
    }

    async fn next_cluster_id(&self, member: &dyn Membership, deadline: MonotonicTime) -> Result<ProducerId> {
        if let Some(id) = self.try_allocate() {
            return Ok(id);
        }
        // Concurrent callers each request a block. The last block to arrive replaces the others, whose remaining ids
        // are never used.
        let block = member.allocate_producer_ids(deadline).await?;
        let mut available = self.available.lock();
        available.block = block;
        available.take().ok_or(Error::Other(OtherError::ProducerIdsExhausted))
    }

    /// Returns an id from the current block, without contacting the controller.
    fn try_allocate(&self) -> Option<ProducerId> {
        let id = self.available.lock().take();
        self.id_taken.notify();
        id
    }

    /// Waits until half of the current block is used.
    pub(crate) async fn until_block_is_low(&self) {
        self.id_taken.until_true(|| self.is_block_low()).await;
    }

    /// Discards the rest of the current block, and continues with `block`.
    pub(crate) fn replace_block(&self, block: Range<i64>) {
        self.available.lock().block = block;
    }

    /// Returns `true` if less than half of the current block is left.
    fn is_block_low(&self) -> bool {
        let available = self.available.lock();
        let remaining = available.block.end.saturating_sub(available.block.start);
        remaining < PRODUCER_ID_BLOCK_SIZE / 2
    }

    /// Returns `true` if any local partition knows the producer.
    fn has_producer_state(&self, id: ProducerId) -> bool {
        let topics = self.topics.snapshot();
        topics.values().any(|topic| topic.local_partitions().any(|partition| partition.has_producer(id)))
    }

    /// Skips past the highest producer id in any partition, which may have been copied from another log.
    pub(crate) fn skip_known(&self) {
        let topics = self.topics.snapshot();
        let mut next_id = 0;
        for topic in topics.values() {
            for partition in topic.local_partitions() {
                if let Some(id) = partition.with_producers(|state| state.max_producer_id(|id| id.0 < MAX_SKIPPED_ID)) {
                    next_id = id.0.saturating_add(1).max(next_id);
                }
            }
        }
        self.skip_below(ProducerId(next_id));
    }

    /// Returns the lowest id that may be assigned. Lower ids may be in use even if the controller never allocated them.
    pub(crate) fn min_id(&self) -> ProducerId {
        ProducerId(self.available.lock().min_id)
    }

    pub(crate) fn skip_below(&self, min_id: ProducerId) {
        let mut available = self.available.lock();
        available.min_id = available.min_id.max(min_id.0);
    }
}
