//! Delivers transaction markers to the leaders of their partitions (Kafka: `TransactionMarkerChannelManager`).
//!
//! A marker is sent until a leader reports that it is committed, or until this node's metadata shows that the topic was
//! deleted. An unknown-topic error from another node does not prove a deletion, because that node's metadata may be
//! older.

use std::sync::Arc;

use crate::clock::MonotonicTime;
use crate::cluster::rpc::router::Router;
use crate::coordinator::txn_marker::TxnMarkerEntry;
use crate::directory::leader::is_routing_error;
use crate::directory::local_topics::LocalTopics;
use crate::error::{Error, OtherError, Result};
use crate::group::coordinator::GroupCoordinator;
use crate::protocol::{
    WritableTxnMarker, WritableTxnMarkerTopic, WriteTxnMarkersRequest, check_error_field, group_by_topic,
};
use crate::record::control::{TransactionResult, TransactionVersion};
use crate::runtime::executor::race;
use crate::runtime::job_queue::Job;
use crate::transaction::coordinator::wait_limit;
use crate::transaction::marker_write::MarkerWrite;
use crate::transaction::request::TxnRequest;
use crate::types::{NodeId, TopicId, TopicPartition};
use crate::util::collections::{SortedMap, SortedSet};
use crate::util::mutants;
use crate::util::trace::{self, Subject as _};

/// Partitions, by their current leader. The key `None` holds those that have no leader.
type Destinations = SortedMap<Option<NodeId>, Vec<(TopicId, TopicPartition)>>;
type MarkerJob = Job<Result<MarkerWrite>>;
type MarkerResults = Vec<(TopicPartition, Result<()>)>;

/// Sends the markers of this node's coordinator. Also writes markers from any coordinator to the partitions that this
/// node leads.
pub(crate) struct MarkerChannel {
    pub(crate) topics: Arc<LocalTopics>,
    pub(crate) router: Arc<Router>,
    pub(crate) groups: Arc<GroupCoordinator>,
}

impl MarkerChannel {
    /// Waits briefly until this node's metadata has all the partitions that `request` adds to a transaction. Fails if
    /// one is still missing.
    ///
    /// The wait is needed because `send` treats a partition that is not in the metadata as deleted, and gives it no
    /// marker. Once this node knows a partition, so does any later coordinator, because that coordinator's election
    /// comes later in the metadata log.
    pub(crate) async fn wait_for_partitions(&self, request: TxnRequest<'_>, deadline: MonotonicTime) -> Result<()> {
        let check_partitions = || request.check_partitions(&self.topics.snapshot());
        let all_known = self.topics.changed().until(|| check_partitions().ok());
        self.router.executor().timeout_at(wait_limit(self.router.executor().now(), deadline), all_known).await;
        check_partitions()
    }

    /// Retries until the marker is committed in every partition that still exists. Fails only with
    /// [`Error::CoordinatorFenced`].
    pub(super) async fn send(self: &Arc<Self>, marker: TxnMarkerEntry, partitions: Vec<TopicPartition>) -> Result<()> {
        let mut remaining: SortedSet<_> = partitions.into_iter().collect();
        let mut backoff = self.router.backoff();
        let mut has_warned = false;
        loop {
            let mut errors = SortedMap::new();
            for (name, result) in self.send_once(marker, &remaining).await {
                match result {
                    Ok(()) => {
                        remaining.remove(&name);
                    }
                    Err(error @ Error::CoordinatorFenced { .. }) => return Err(error),
                    Err(error) => {
                        // A routing error, such as `NotLeader`, is normal while the leader changes.
                        let is_unexpected = !is_routing_error(&error) && !lacks_replicas(&error);
                        if is_unexpected && !has_warned {
                            has_warned = true;
                            trace::warn!(
                                self.router.env(),
                                partition = &name,
                                error = &error,
                                "failed to write transaction marker to {name}, will retry"
                            );
                        }
                        errors.insert(name, error);
                    }
                }
            }
            let destinations = self.destinations(&remaining);
            // The delivery is finished if no partition remains, apart from deleted ones. Otherwise, log the retry for
            // the first remaining partition.
            let Some((_, name)) = destinations.values().flatten().next() else { return Ok(()) };
            // A partition has no error if it had no leader, or if its leader was replaced or did not respond.
            let no_leader = || Error::LeaderNotAvailable { partition: name.clone() };
            let cause = errors.remove(name).unwrap_or_else(no_leader);
            let delay = backoff.after_failure(
                self.router.env().event_fields().partition(name),
                format_args!("writing a transaction marker to {name}"),
                &cause,
            );
            self.router.executor().sleep(delay).await;
        }
    }

    /// Finds the leaders of `partitions`, omitting deleted partitions.
    fn destinations(&self, partitions: &SortedSet<TopicPartition>) -> Destinations {
        let topics = self.topics.snapshot();
        let mut destinations = Destinations::new();
        for name in partitions {
            if let Some(topic) = topics.get(name.topic.as_str())
                && let Ok(route) = topic.route(name.partition)
            {
                destinations.entry(route.state.leader).or_default().push((topic.id, name.clone()));
            }
        }
        destinations
    }

    /// Sends one request to each leader. Returns the results that arrive before the timeout or a change of leader.
    async fn send_once(
        self: &Arc<Self>,
        marker: TxnMarkerEntry,
        partitions: &SortedSet<TopicPartition>,
    ) -> MarkerResults {
        let destinations = self.destinations(partitions);
        let deadline = self.router.env().request_deadline();
        let mut requests = Vec::new();
        for (leader, leader_partitions) in &destinations {
            let Some(leader) = *leader else { continue };
            let request = Arc::clone(self).send_to(leader, marker, leader_partitions.clone(), deadline);
            requests.push(self.router.executor().spawn(request));
        }
        let mut results = Vec::new();
        let all_responded = async {
            for request in &mut requests {
                results.extend(request.await);
            }
        };
        let has_new_leader = || self.destinations(partitions) != destinations;
        let leader_changed = self.topics.changed().until_true(has_new_leader);
        self.router.executor().timeout_at(deadline, race(all_responded, leader_changed)).await;
        // The requests were awaited in order, so later ones may have finished while an earlier one was pending.
        for request in &requests {
            if let Some(finished) = request.try_take() {
                results.extend(finished);
            }
        }
        results
    }

    async fn send_to(
        self: Arc<Self>,
        leader: NodeId,
        marker: TxnMarkerEntry,
        partitions: Vec<(TopicId, TopicPartition)>,
        deadline: MonotonicTime,
    ) -> MarkerResults {
        if leader == self.router.env().node_id() {
            return self.write(marker, partitions).await;
        }
        let request = to_request(marker, &partitions);
        let for_all = |result: Result<()>| partitions.into_iter().map(|(_, name)| (name, result.clone())).collect();
        mutants::inject!(CLUSTER_SKIPPED_REMOTE_MARKER, return for_all(Ok(())));
        let response = match self.router.call(leader, &request, deadline).await {
            Ok(response) => response,
            Err(error) => return for_all(Err(error)),
        };
        let mut results = Vec::new();
        for topic in response.markers.into_iter().flat_map(|marker| marker.topics) {
            // Skip unknown topics, because a peer could send a huge name that would be copied for each partition.
            if self.topics.get(&topic.name).is_err() {
                continue;
            }
            for partition in topic.partitions {
                let name = TopicPartition::from((topic.name.as_str(), partition.partition_index));
                results.push((name, check_error_field(partition.error)));
            }
        }
        results
    }

    /// Appends the marker to partitions that this node leads, and waits until it is committed. Returns one result per
    /// partition, in order.
    pub(crate) async fn write(
        &self,
        marker: TxnMarkerEntry,
        partitions: Vec<(TopicId, TopicPartition)>,
    ) -> MarkerResults {
        // Append all markers before waiting for any, so that they are replicated concurrently.
        let mut writes = Vec::with_capacity(partitions.len());
        for (topic_id, name) in &partitions {
            writes.push(self.append(marker, *topic_id, name));
        }
        let mut results = Vec::new();
        for ((_, name), write) in partitions.into_iter().zip(writes) {
            results.push((name, committed(write).await));
        }
        results
    }

    fn append(&self, marker: TxnMarkerEntry, topic_id: TopicId, name: &TopicPartition) -> Result<MarkerJob> {
        let topic = self.topics.get(&name.topic)?;
        let now = self.router.env().now();
        if topic.id != topic_id {
            return Err(Error::Other(OtherError::UnknownTopicId { id: topic_id }));
        }
        let replica = topic.replica(name.partition)?;
        let epoch = topic.route(name.partition)?.state.leader_epoch;
        replica.check_leader(Some(epoch))?;
        // A marker that ends an open transaction is appended even if the ISR is too small. A follower with a full disk
        // may be unable to free space until the transaction has ended, and could then never rejoin the ISR.
        let ends_open_transaction = replica.partition().open_transaction_epoch(marker.producer.id).is_some();
        if !ends_open_transaction {
            replica.check_min_isr()?;
        }
        let groups = Arc::clone(&self.groups);
        let leader = Arc::clone(replica);
        Ok(replica.io()?.writes.submit(move || {
            let write = MarkerWrite::start(&groups, marker, &leader, Some(epoch), now)?;
            write.request_flush();
            Ok(write)
        }))
    }
}

async fn committed(job: Result<MarkerJob>) -> Result<()> {
    let write = job?.await?;
    write.wait_until_log_committed().await
}

fn to_request(marker: TxnMarkerEntry, partitions: &[(TopicId, TopicPartition)]) -> WriteTxnMarkersRequest {
    let entries = partitions.iter().map(|(id, name)| ((*id, &name.topic), name.partition));
    let topics = group_by_topic(entries).map(|((id, name), partition_indexes)| WritableTxnMarkerTopic {
        name: name.clone(),
        partition_indexes,
        topic_id: Some(id),
    });
    let marker = WritableTxnMarker {
        producer_id: marker.producer.id,
        producer_epoch: marker.producer.epoch,
        transaction_result: marker.result == TransactionResult::Committed,
        topics: topics.collect(),
        coordinator_epoch: marker.coordinator_epoch,
        keeps_epoch: marker.version == TransactionVersion::V1,
    };
    WriteTxnMarkersRequest { markers: vec![marker] }
}

/// Returns `true` if the ISR is too small. The partition's leader warns about that, unless the nodes were closed.
const fn lacks_replicas(error: &Error) -> bool {
    matches!(error, Error::NotEnoughReplicas { .. } | Error::NotEnoughReplicasAfterAppend { .. })
}
