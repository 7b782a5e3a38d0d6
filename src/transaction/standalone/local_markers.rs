//! Writes the commit or abort markers of a transaction to its partitions, in a standalone log.
//!
//! The transaction completes once every marker is durable, and failed writes are retried until then. A partition needs
//! no marker if its topic was deleted, or if the partition has seen a later producer epoch. After a crash all markers
//! are sent again, and partitions ignore duplicates.
//!
//! Before KIP-890 (`TransactionVersion::V1`), consecutive transactions share a producer epoch. If a power loss dropped
//! the marker between two of them, recovery could not tell which transaction the records belong to. These markers are
//! therefore synced even under `Durability::Os`.

use std::sync::Arc;
use std::time::Duration;

use crate::clock::{ClockReading, MonotonicTime};
use crate::coordinator::txn_marker::TxnMarkerEntry;
use crate::directory::local_topics::LocalTopics;
use crate::directory::replica::Replica;
use crate::error::Error;
use crate::group::coordinator::GroupCoordinator;
use crate::record::control::TransactionVersion;
use crate::runtime::background_errors::{ERROR_LIFETIME, report_error};
use crate::runtime::environment::Environment;
use crate::runtime::scheduler::COMPLETION_POLL_INTERVAL;
use crate::transaction::context::PendingMarkers;
use crate::transaction::marker_write::{AppendState, MarkerWrite};
use crate::types::TopicPartition;

/// The delay before a failed marker write is retried.
const RETRY_BACKOFF: Duration = Duration::from_millis(100);
const _: () = assert!(RETRY_BACKOFF.as_millis() < ERROR_LIFETIME.as_millis(), "a lasting error would expire");

/// The components that markers are written to.
pub(super) struct MarkerTargets {
    pub(super) env: Arc<Environment>,
    pub(super) topics: Arc<LocalTopics>,
    pub(super) groups: Arc<GroupCoordinator>,
}

/// Tracks the markers of one transaction until all are durable.
pub(super) struct LocalMarkers {
    targets: Arc<MarkerTargets>,
    marker: TxnMarkerEntry,
    /// Partitions whose marker has yet to be written or retried.
    unsent: Vec<TopicPartition>,
    /// Markers that are not known to be durable.
    writes: Vec<MarkerWrite>,
    next_poll: MonotonicTime,
}

impl LocalMarkers {
    pub(super) fn new(targets: &Arc<MarkerTargets>, marker: TxnMarkerEntry, partitions: Vec<TopicPartition>) -> Self {
        Self {
            targets: Arc::clone(targets),
            marker,
            unsent: partitions,
            writes: Vec::new(),
            next_poll: MonotonicTime(0),
        }
    }

    /// Returns the replica of a partition, or `None` if its topic is deleted or *unavailable*. An unavailable topic
    /// still exists but could not be opened, so it still needs its marker.
    fn find_replica(&self, name: &TopicPartition) -> Option<Arc<Replica>> {
        let topics = self.targets.topics.snapshot();
        let replica = topics.get(name.topic.as_str())?.replica(name.partition).ok()?;
        Some(Arc::clone(replica))
    }

    fn start_write(&mut self, name: TopicPartition, now: ClockReading) {
        let Some(replica) = self.find_replica(&name) else {
            self.retry_unless_deleted(name);
            return;
        };
        match MarkerWrite::start(&self.targets.groups, self.marker, &replica, None, now) {
            Ok(write) => self.writes.push(write),
            Err(error) => self.on_append_failure(name, &error),
        }
    }

    fn poll_write(&mut self, mut write: MarkerWrite) {
        // A marker for `__consumer_offsets` is *delegated*: the group coordinator appends it.
        let delegated = write.poll_delegated();
        let partition = write.replica.partition();
        if let Err(error) = delegated {
            self.on_append_failure(partition.name().clone(), &error);
            return;
        }
        let ticket = match write.state {
            AppendState::Delegated(_) => return self.writes.push(write),
            AppendState::Appended(ticket) => ticket,
            // A standalone log has no other replica that could lack the batch that made the marker obsolete.
            AppendState::Obsolete => return,
        };
        let result = match self.marker.version {
            TransactionVersion::V1 => partition.flusher().poll_synced(ticket),
            TransactionVersion::V2 => partition.flusher().poll_durable(ticket),
        };
        match result {
            Some(Ok(())) => {}
            None => self.writes.push(write),
            // The marker may have been lost, so write it again.
            Some(Err(_)) => self.retry_unless_deleted(partition.name().clone()),
        }
    }

    fn on_append_failure(&mut self, name: TopicPartition, error: &Error) {
        report_error!(self.targets.env, error, partition = &name, "failed to write a transaction marker");
        self.unsent.push(name);
    }

    fn retry_unless_deleted(&mut self, name: TopicPartition) {
        let is_unavailable = self.targets.topics.check_available(&name.topic).is_err();
        if is_unavailable || self.find_replica(&name).is_some() {
            self.unsent.push(name);
        }
    }
}

impl PendingMarkers for LocalMarkers {
    fn poll(&mut self, now: ClockReading) -> bool {
        for name in std::mem::take(&mut self.unsent) {
            self.start_write(name, now);
        }
        for write in std::mem::take(&mut self.writes) {
            self.poll_write(write);
        }
        let delay = if self.unsent.is_empty() { COMPLETION_POLL_INTERVAL } else { RETRY_BACKOFF };
        self.next_poll = now.monotonic.after(delay);
        self.unsent.is_empty() && self.writes.is_empty()
    }

    fn deadline(&self) -> Option<MonotonicTime> {
        Some(self.next_poll)
    }

    fn unsynced_writes(&self) -> &[MarkerWrite] {
        &self.writes
    }
}
