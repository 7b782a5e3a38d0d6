//! Writes the commit or abort markers of a transaction to its partitions, in a standalone log.
//!
//! The transaction completes once every marker is durable, and failed writes are retried until then. A partition needs
//! no marker if its topic was deleted, or if the partition has seen a later producer epoch. After a crash all markers
//! are sent again, and partitions ignore duplicates.
//!
//! Before KIP-890, consecutive transactions share a producer epoch. If a power loss dropped such a marker, recovery could
//! not tell which transaction the records belong to. These markers are therefore synced even under `Durability::Os`.
//!
//! Markers for `__consumer_offsets` are appended by the group coordinator, which tracks the partition's end offset and
//! must apply each marker to its pending offsets.

use std::time::Duration;

use crate::clock::{ClockReading, MonotonicTime};
use crate::error::Result;
use crate::log::coordinator::txn_marker::{MarkerResponder, TxnMarkerEntry};
use crate::log::group::coordinator::GroupCoordinator;
use crate::log::manager::local_topics::{LocalTopics, Topics};
use crate::log::runtime::background_errors::BackgroundErrors;
use crate::log::runtime::scheduler::COMPLETION_POLL_INTERVAL;
use crate::log::state_machine::ProducerIdentity;
use crate::partition::{AppendTicket, Partition};
use crate::record::control::{TransactionResult, TransactionVersion};
use crate::types::{LeaderEpoch, TopicPartition};

/// The delay before a failed marker write is retried.
const RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// The components that markers are written to.
#[derive(Clone, Copy)]
pub(super) struct MarkerTargets<'a> {
    pub(super) topics: &'a LocalTopics,
    pub(super) groups: &'a GroupCoordinator,
    pub(super) errors: &'a BackgroundErrors,
}

/// Tracks the markers of one transaction until all are durable.
#[derive(Debug)]
pub(super) struct PendingTxnMarkers {
    pub(super) producer: ProducerIdentity,
    result: TransactionResult,
    version: TransactionVersion,
    /// Partitions whose marker has yet to be written or retried.
    unsent: Vec<TopicPartition>,
    /// Markers submitted to the group coordinator that have no result yet.
    delegated: Vec<(TopicPartition, MarkerResponder)>,
    /// Markers that are appended but not known to be durable, each with the ticket for polling its durability.
    written: Vec<(Partition, AppendTicket)>,
    /// The time at which [`Self::advance`] must be called again.
    pub(super) deadline: MonotonicTime,
}

impl PendingTxnMarkers {
    pub(super) fn new(
        producer: ProducerIdentity,
        result: TransactionResult,
        epoch_bumped: bool,
        partitions: Vec<TopicPartition>,
    ) -> Self {
        let version = if epoch_bumped { TransactionVersion::V2 } else { TransactionVersion::V1 };
        Self {
            producer,
            result,
            version,
            unsent: partitions,
            delegated: Vec::new(),
            written: Vec::new(),
            deadline: MonotonicTime(0),
        }
    }

    /// Writes and polls the markers without waiting for syncs. Returns `true` once all are durable.
    pub(super) fn advance(
        &mut self,
        targets: MarkerTargets<'_>,
        coordinator_epoch: LeaderEpoch,
        now: ClockReading,
    ) -> bool {
        let topics = targets.topics.snapshot();
        let marker =
            TxnMarkerEntry { producer: self.producer, result: self.result, version: self.version, coordinator_epoch };
        let unsent = std::mem::take(&mut self.unsent);
        self.deadline = now.monotonic.after(COMPLETION_POLL_INTERVAL);
        for name in unsent {
            let topic = topics.get(name.topic.as_str());
            let Some(partition) = topic.and_then(|topic| topic.partition(name.partition).ok()) else {
                // The topic is either unavailable or deleted. Only a deleted topic needs no marker.
                if let Err(error) = targets.topics.check_available(&name.topic) {
                    self.on_write_result(&topics, targets.errors, name, now, Err(error));
                }
                continue;
            };
            if let Some(responder) = targets.groups.submit_marker(&name, marker, now) {
                self.delegated.push((name, responder));
            } else {
                let result = marker.write(partition, None, now, |_, _| {});
                self.on_write_result(&topics, targets.errors, name, now, result);
            }
        }
        for (name, responder) in std::mem::take(&mut self.delegated) {
            match responder.try_take() {
                Some(result) => self.on_write_result(&topics, targets.errors, name, now, result),
                None => self.delegated.push((name, responder)),
            }
        }
        self.poll_written(&topics, now);
        self.unsent.is_empty() && self.delegated.is_empty() && self.written.is_empty()
    }

    /// Returns the markers that were not durable in the last call to [`Self::advance`].
    pub(super) fn written(&self) -> Vec<(Partition, AppendTicket)> {
        self.written.clone()
    }

    pub(super) fn delegated(&self) -> Vec<(TopicPartition, MarkerResponder)> {
        self.delegated.clone()
    }

    /// Records the result of a marker write, and schedules a retry if it failed. `Ok(None)` means that the partition
    /// needed no marker.
    fn on_write_result(
        &mut self,
        topics: &Topics,
        errors: &BackgroundErrors,
        name: TopicPartition,
        now: ClockReading,
        result: Result<Option<AppendTicket>>,
    ) {
        let topic = topics.get(name.topic.as_str());
        let partition = topic.and_then(|topic| topic.partition(name.partition).ok());
        match result {
            Ok(Some(ticket)) => {
                if let Some(partition) = partition {
                    self.written.push((partition.clone(), ticket));
                }
            }
            Ok(None) => {}
            Err(error) => {
                if partition.is_some() {
                    errors.report("write a transaction marker", &error);
                }
                self.unsent.push(name);
                self.deadline = now.monotonic.after(RETRY_BACKOFF);
            }
        }
    }

    fn poll_written(&mut self, topics: &Topics, now: ClockReading) {
        for (partition, ticket) in std::mem::take(&mut self.written) {
            let result = match self.version {
                TransactionVersion::V1 => partition.poll_synced(ticket),
                TransactionVersion::V2 => partition.poll_durable(ticket),
            };
            match result {
                Some(Ok(())) => {}
                None => self.written.push((partition, ticket)),
                // The marker may have been lost, so write it again.
                Some(Err(_)) => {
                    if let Some(name) = find_topic_partition(topics, &partition) {
                        self.unsent.push(name);
                    }
                    self.deadline = now.monotonic.after(RETRY_BACKOFF);
                }
            }
        }
    }
}

/// Returns the partition's name, or `None` if its topic was deleted.
fn find_topic_partition(topics: &Topics, partition: &Partition) -> Option<TopicPartition> {
    topics.values().find_map(|topic| {
        let index = topic.local_partitions().position(|other| other.path() == partition.path())?;
        let index = u32::try_from(index).ok()?;
        Some(TopicPartition { topic: topic.name.to_string(), partition: index })
    })
}
