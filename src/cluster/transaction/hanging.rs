//! Ends the transactions that an unclean election has left open in a partition (see KIP-664).
//!
//! Such an election can lose a transaction's marker, or the coordinator's record of the transaction. No coordinator
//! would then end it, and the partition's last stable offset would never advance again. Such a transaction is
//! *hanging*. A partition with a single replica can also lose a marker without an election, if recovery truncates a
//! damaged tail.
//!
//! The partition's leader therefore asks the coordinators about the transactions that were open after the election,
//! until each has ended. If no coordinator is going to write the marker, the leader writes it.

use std::sync::Arc;
use std::time::Duration;

use super::marker_channel::MarkerChannel;
use super::routing::ClusterTransactions;
use crate::coordinator::txn_marker::TxnMarkerEntry;
use crate::error::{Error, Result};
use crate::ids::PartitionId;
use crate::metadata::state_machine::{MetadataImage, STATE_TOPIC};
use crate::partition::{OpenTransaction, Partition};
use crate::protocol::ResolveTransactionRequest;
use crate::record::control::{TransactionResult, TransactionVersion};
use crate::runtime::executor::join_all;
use crate::state_machine::ProducerIdentity;
use crate::transaction::coordinator::Resolution;
use crate::types::{LeaderEpoch, ProducerEpoch, TopicId, TopicPartition};
use crate::util::collections::SortedMap;
use crate::util::trace;

/// The delay before each check. Most transactions end normally in this time, and then need no request.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The transactions that may be hanging in one partition.
struct Suspects {
    /// The leader epoch in which the transactions were listed.
    leader_epoch: LeaderEpoch,
    transactions: Vec<OpenTransaction>,
}

impl ClusterTransactions {
    /// Finds and ends the hanging transactions in the partitions that this node leads.
    pub(super) async fn end_hanging_transactions(self) {
        let mut suspects = SortedMap::new();
        let mut state_topic_unclean_epochs = Vec::new();
        loop {
            let version = self.markers.topics.version();
            let image = self.metadata.image();
            let latest_unclean_epochs = unclean_coordinator_epochs(&image);
            if latest_unclean_epochs != state_topic_unclean_epochs {
                // A coordinator may have forgotten any transaction that is open now, so list them all again.
                state_topic_unclean_epochs = latest_unclean_epochs;
                suspects.clear();
            }
            suspects = self.find_suspects(&image, suspects);
            if suspects.values().all(|suspects| suspects.transactions.is_empty()) {
                self.markers.topics.changed().until_true(|| self.markers.topics.version() != version).await;
                continue;
            }
            self.markers.router.executor().sleep(CHECK_INTERVAL).await;
            for (id, suspects) in &suspects {
                for transaction in &suspects.transactions {
                    // A failed attempt is repeated in the next round.
                    let _ = self.end_if_hanging(*id, *transaction).await;
                }
            }
        }
    }

    /// Returns the transactions that may be hanging. The first call in a partition's leader epoch lists all its open
    /// transactions. Later calls keep those in `previous` that are still open.
    ///
    /// Only the *affected* partitions that this node leads are examined. A partition is affected if it or
    /// `__transaction_state` has had an unclean election, or if it has a single replica.
    fn find_suspects(
        &self,
        image: &MetadataImage,
        mut previous: SortedMap<PartitionId, Suspects>,
    ) -> SortedMap<PartitionId, Suspects> {
        let state_topic_had_unclean_election = !unclean_coordinator_epochs(image).is_empty();
        let mut suspects = SortedMap::new();
        // An `imported` topic was found on disk and has not been configured since. The application is responsible for
        // ending its transactions.
        for topic in image.topics().filter(|topic| !topic.imported) {
            for (index, metadata) in (0..).zip(&topic.partitions) {
                let is_affected = state_topic_had_unclean_election
                    || metadata.unclean_leader_epoch.is_some()
                    || metadata.state.replicas.len() == 1;
                if !is_affected {
                    continue;
                }
                let id = PartitionId::new(topic.id, index);
                let Ok(partition) = self.local_leader(id) else { continue };
                let leader_epoch = metadata.state.leader_epoch;
                let mut transactions = partition.open_transactions();
                // The same holds for a producer id that the controller did not allocate.
                transactions.retain(|open| open.producer_id < image.next_producer_id());
                let listed = previous.remove(&id);
                if let Some(listed) = listed
                    && listed.leader_epoch == leader_epoch
                {
                    // A transaction that began after the first listing is not affected by the election.
                    transactions.retain(|open| listed.transactions.contains(open));
                }
                suspects.insert(id, Suspects { leader_epoch, transactions });
            }
        }
        suspects
    }

    fn local_leader(&self, PartitionId { topic_id, index }: PartitionId) -> Result<Partition> {
        let replica = Arc::clone(self.markers.topics.get_by_id(topic_id)?.replica(index)?);
        replica.check_leader(None)?;
        Ok(replica.partition().clone())
    }

    async fn end_if_hanging(&self, id: PartitionId, transaction: OpenTransaction) -> Result<()> {
        let partition = self.local_leader(id)?;
        let OpenTransaction { producer_id, epoch } = transaction;
        // Before KIP-890, a producer's next transaction has the same epoch, so compare the first offset too.
        let first_offset = partition.open_transaction_offset(producer_id);
        let is_open = || {
            partition.open_transaction_epoch(producer_id) == Some(epoch)
                && partition.open_transaction_offset(producer_id) == first_offset
        };
        if !is_open() {
            return Ok(());
        }
        let resolution = self.ask_coordinators(ProducerIdentity { id: producer_id, epoch }, partition.name()).await?;
        let Resolution::Hanging(result) = resolution else { return Ok(()) };
        // The transaction may have ended while the coordinators were asked.
        if !is_open() {
            return Ok(());
        }
        // The marker has the next producer epoch, which fences any late batches of the transaction.
        let producer = ProducerIdentity { id: producer_id, epoch: ProducerEpoch(epoch.0.saturating_add(1)) };
        self.write_ending_marker(producer, result, id.topic_id, &partition).await?;
        trace::warn!(partition, "ended the hanging transaction of producer {} with result {result:?}", producer_id.0);
        Ok(())
    }

    /// Asks about the transaction that `producer` has open in `partition`. A partition does not know the transactional
    /// id, so all coordinators are asked.
    pub(super) async fn ask_coordinators(
        &self,
        producer: ProducerIdentity,
        partition: &TopicPartition,
    ) -> Result<Resolution> {
        let MarkerChannel { router, topics, .. } = &*self.markers;
        let state_topic = topics.get(STATE_TOPIC)?;
        let deadline = router.env().request_deadline();
        let ask = |state_partition| {
            router.call_leader(topics, state_topic.id, state_partition, deadline, move |leader| async move {
                let request = ResolveTransactionRequest {
                    state_partition,
                    producer_id: producer.id,
                    producer_epoch: producer.epoch,
                    topic: partition.topic.clone(),
                    partition: partition.partition,
                };
                router.call(leader.node, &request, deadline).await
            })
        };
        let responses = join_all((0..state_topic.partition_count()).map(ask).collect()).await;
        // One coordinator's record of a commit is enough, even if others have not responded.
        for response in &responses {
            if let Ok(response) = response
                && response.is_committed
            {
                return Ok(Resolution::Hanging(TransactionResult::Committed));
            }
        }
        // An abort is safe only if every coordinator has responded, and none is still handling the transaction.
        let mut resolution = Resolution::Hanging(TransactionResult::Aborted);
        for response in responses {
            let response = response?;
            if response.is_pending {
                resolution = Resolution::Pending { id: response.transactional_id };
            }
        }
        Ok(resolution)
    }

    /// Writes the marker of a hanging transaction, in place of its coordinator.
    ///
    /// A marker has a coordinator epoch. The partition rejects an epoch below that of the producer's previous marker,
    /// and a higher epoch could fence the real coordinator. This node therefore first tries epoch 0. If the previous
    /// marker had epoch 7, the rejection says so, and the second attempt uses exactly 7.
    async fn write_ending_marker(
        &self,
        producer: ProducerIdentity,
        result: TransactionResult,
        topic_id: TopicId,
        partition: &Partition,
    ) -> Result<()> {
        let mut marker =
            TxnMarkerEntry { producer, result, version: TransactionVersion::V2, coordinator_epoch: LeaderEpoch(0) };
        match self.write_marker(marker, topic_id, partition).await {
            Err(Error::CoordinatorFenced { current, .. }) => {
                marker.coordinator_epoch = LeaderEpoch(current);
                self.write_marker(marker, topic_id, partition).await
            }
            written => written,
        }
    }

    async fn write_marker(&self, marker: TxnMarkerEntry, topic_id: TopicId, partition: &Partition) -> Result<()> {
        let write = self.markers.write(marker, vec![(topic_id, partition.name().clone())]);
        let router = &self.markers.router;
        let results =
            router.executor().timeout_at(router.env().request_deadline(), write).await.ok_or(Error::timed_out())?;
        for (_, result) in results {
            result?;
        }
        Ok(())
    }
}

/// Returns the epoch of the latest unclean election of each partition of `__transaction_state` that has had one.
fn unclean_coordinator_epochs(image: &MetadataImage) -> Vec<LeaderEpoch> {
    let Some(topic) = image.topic(STATE_TOPIC) else { return Vec::new() };
    topic.partitions.iter().filter_map(|partition| partition.unclean_leader_epoch).collect()
}
