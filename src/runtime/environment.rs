//! The clock, the random number generator, the closed flag and the errors that all components of a node share.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use super::background_errors::BackgroundErrors;
use super::clients::call_order::CallOrder;
use super::clients::client_gauges::ClientGauges;
use crate::clock::{Clock, ClockReading, MonotonicTime};
use crate::config::ClusterConfig;
use crate::error::{CloseReason, Error, Result};
use crate::partition::{ClockMonitor, TimeSource};
use crate::storage::Storage;
use crate::types::{NodeId, TopicId};
use crate::util::backoff::Backoff;
use crate::util::random::Random;
use crate::util::sync::{Mutex, Notify};
use crate::util::trace;

/// Provides the time and random numbers, and tracks whether the node is open.
pub(crate) struct Environment {
    node_id: NodeId,
    cluster: Option<ClusterConfig>,
    directory: PathBuf,
    storage: Arc<dyn Storage>,
    clock: Arc<dyn Clock>,
    clock_monitor: Arc<ClockMonitor>,
    random: Mutex<Random>,
    closed: OnceLock<CloseReason>,
    /// The fatal error that stopped the node, if any.
    failure: OnceLock<Error>,
    /// Fires when `closed` or `failure` is set.
    stopped: Notify,
    background_errors: BackgroundErrors,
    call_order: CallOrder,
    client_gauges: ClientGauges,
}

impl Environment {
    pub(crate) fn new(
        node_id: NodeId,
        cluster: Option<ClusterConfig>,
        directory: PathBuf,
        storage: Arc<dyn Storage>,
        clock: Arc<dyn Clock>,
        seed: u64,
    ) -> Self {
        // The monitor detects jumps of the wall clock. In a cluster, it follows the controller's clock, and has no
        // answer from the controller yet.
        let source = if cluster.is_some() { TimeSource::Cluster(None) } else { TimeSource::OwnClock };
        let clock_monitor = Arc::new(ClockMonitor::new(&directory, source, clock.now()));
        let background_errors = BackgroundErrors::new(Arc::clone(&clock));
        Self {
            node_id,
            cluster,
            directory,
            storage,
            clock,
            clock_monitor,
            random: Mutex::new(Random::seeded(seed)),
            closed: OnceLock::new(),
            failure: OnceLock::new(),
            stopped: Notify::default(),
            background_errors,
            call_order: CallOrder::default(),
            client_gauges: ClientGauges::default(),
        }
    }

    pub(crate) const fn node_id(&self) -> NodeId {
        self.node_id
    }

    /// Returns the id of this node, or `None` if the log is standalone.
    pub(crate) fn cluster_node_id(&self) -> Option<NodeId> {
        self.cluster.is_some().then_some(self.node_id)
    }

    /// Returns the cluster configuration, or `None` if the log is standalone.
    pub(crate) const fn cluster(&self) -> Option<&ClusterConfig> {
        self.cluster.as_ref()
    }

    /// Returns `true` if other nodes can take over this node's partitions and coordinators, even without its knowledge.
    pub(crate) const fn has_failover(&self) -> bool {
        self.cluster.is_some()
    }

    /// Returns a backoff that starts at the cluster's `retry_backoff`.
    pub(crate) fn backoff(&self) -> Backoff {
        match self.cluster() {
            Some(cluster) => Backoff::starting_at(cluster.retry_backoff),
            None => Backoff::new(),
        }
    }

    pub(crate) fn directory(&self) -> &Path {
        &self.directory
    }

    pub(crate) fn storage(&self) -> &dyn Storage {
        &*self.storage
    }

    pub(crate) fn clock(&self) -> &Arc<dyn Clock> {
        &self.clock
    }

    pub(crate) fn clock_monitor(&self) -> &Arc<ClockMonitor> {
        &self.clock_monitor
    }

    pub(crate) fn now(&self) -> ClockReading {
        self.clock.now()
    }

    /// Returns the time at which a call that starts now stops retrying. A standalone log has no such limit.
    pub(crate) fn api_deadline(&self) -> MonotonicTime {
        match self.cluster() {
            Some(cluster) => self.clock.monotonic().after(cluster.api_timeout),
            None => MonotonicTime(u64::MAX),
        }
    }

    /// Like [`Self::api_deadline`], for a single request.
    pub(crate) fn request_deadline(&self) -> MonotonicTime {
        match self.cluster() {
            Some(cluster) => self.clock.monotonic().after(cluster.request_timeout),
            None => MonotonicTime(u64::MAX),
        }
    }

    /// Returns a seed for a new random number generator.
    pub(crate) fn next_seed(&self) -> u64 {
        self.random.lock().below(u64::MAX)
    }

    /// Generates a random topic id.
    pub(crate) fn new_topic_id(&self) -> TopicId {
        // A log that is created again must get other ids, even if the application fixes the seed. The time goes into
        // the last six bytes, which leaves the UUID's version and variant intact.
        let time = self.clock().wall().0.cast_unsigned() & 0xffff_ffff_ffff;
        let id = u128::from_be_bytes(self.new_uuid()) ^ u128::from(time);
        TopicId(id.to_be_bytes())
    }

    pub(crate) fn new_uuid(&self) -> [u8; 16] {
        self.random.lock().uuid()
    }

    /// Returns [`Error::Forked`] in a forked child process, [`Error::Closed`] once shutdown has begun, or else the
    /// error passed to [`Self::fail`], if any.
    pub(crate) fn check_open(&self) -> Result<()> {
        self.check_not_forked()?;
        match (self.closed.get(), self.failure.get()) {
            (None, None) => Ok(()),
            (Some(reason), _) => Err(Error::closed(self.directory(), *reason)),
            (None, Some(failure)) => Err(failure.clone()),
        }
    }

    /// Makes [`Self::check_open`] return `error` until the node is closed.
    pub(crate) fn fail(&self, error: Error) {
        self.failure.get_or_init(|| error);
        self.stopped.notify();
    }

    pub(crate) fn failure(&self) -> Option<&Error> {
        self.failure.get()
    }

    /// Waits until [`Self::fail`] has been called.
    pub(crate) async fn failed(&self) {
        self.stopped.until(|| self.failure()).await;
    }

    pub(crate) const fn background_errors(&self) -> &BackgroundErrors {
        &self.background_errors
    }

    pub(crate) const fn client_gauges(&self) -> &ClientGauges {
        &self.client_gauges
    }

    pub(super) const fn call_order(&self) -> &CallOrder {
        &self.call_order
    }

    /// Returns the error that stopped the node, if any, followed by the recent errors of background work.
    pub(crate) fn current_errors(&self) -> Vec<Error> {
        let mut errors = Vec::new();
        if let Some(failure) = self.failure() {
            errors.push(failure.clone());
        }
        errors.extend(self.background_errors.list());
        errors
    }

    /// Returns the error for a closed client. The error gives `reason`, unless the log itself is closed or has failed.
    /// In that case, the log's error is returned.
    pub(crate) fn client_closed_error(&self, reason: CloseReason) -> Error {
        match (self.closed.get(), self.failure.get()) {
            (Some(log_reason), _) => Error::closed(self.directory(), *log_reason),
            (None, Some(failure)) => failure.clone(),
            (None, None) => Error::closed(self.directory(), reason),
        }
    }

    pub(crate) fn check_not_forked(&self) -> Result<()> {
        if self.storage.is_forked() { Err(Error::Forked) } else { Ok(()) }
    }

    /// Makes [`Self::check_open`] fail. Returns `false` if the node was already closed.
    pub(crate) fn mark_closed(&self, reason: CloseReason) -> bool {
        let was_open = self.closed.set(reason).is_ok();
        self.stopped.notify();
        self.client_gauges.close();
        was_open
    }

    /// Fires when [`Self::check_open`] starts to fail.
    pub(crate) const fn stopped(&self) -> &Notify {
        &self.stopped
    }
}

impl fmt::Debug for Environment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Environment").field("directory", &self.directory).finish_non_exhaustive()
    }
}

impl trace::Subject for Environment {
    fn event_fields(&self) -> trace::Fields<'_> {
        self.directory.event_fields().node(self.cluster_node_id())
    }
}

/// Derives a different seed for each value of `counter`.
pub(crate) const fn mix_seed(seed: u64, counter: u64) -> u64 {
    // Multiplying by 2^64 divided by the golden ratio spreads consecutive counters over the seed space.
    seed ^ counter.wrapping_mul(0x9e37_79b9_7f4a_7c15)
}
