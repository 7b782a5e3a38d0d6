//! Handles clients' requests for records, offsets and partition statistics.

use std::sync::Arc;

use crate::cluster::rpc::fetch_service::{FetchService, MAX_PARTITIONS_PER_REQUEST};
use crate::cluster::rpc::router::Router;
use crate::error::{Error, Result};
use crate::node::fetch::read_service::{LocateSpec, OffsetSpec, PartitionQuery, ReadService};
use crate::protocol::{
    EARLIEST_TIMESTAMP, FetchRequest, FetchResponse, LATEST_TIMESTAMP, ListOffsetsPartition,
    ListOffsetsPartitionResponse, ListOffsetsRequest, ListOffsetsResponse, ListOffsetsTopicResponse,
    PENDING_UPLOAD_TIMESTAMP, PartitionStatsData, PartitionStatsRequest, PartitionStatsResponse,
    START_UPLOAD_TIMESTAMP,
};
use crate::runtime::environment::Environment;
use crate::types::{NodeId, Timestamp};

pub(crate) fn register(router: &Router, env: &Environment, reads: &Arc<ReadService>) {
    let service = Arc::new(FetchService::new(env, reads));
    router.register(move |context, request| fetch(Arc::clone(&service), context.from, request));
    let service = Arc::clone(reads);
    router.register(move |_, request| list_offsets(Arc::clone(&service), request));
    let service = Arc::clone(reads);
    router.register(move |_, request| partition_stats(Arc::clone(&service), request));
}

async fn fetch(service: Arc<FetchService>, client: NodeId, request: FetchRequest) -> Result<FetchResponse> {
    check_partition_count(request.topics.iter().map(|topic| topic.partitions.len()).sum())?;
    if request.replica_state.is_some() {
        return Err(Error::invalid_request("a consumer's fetch cannot have a replica id"));
    }
    service.fetch(client, request).await
}

async fn list_offsets(reads: Arc<ReadService>, request: ListOffsetsRequest) -> Result<ListOffsetsResponse> {
    check_partition_count(request.topics.iter().map(|topic| topic.partitions.len()).sum())?;
    let mut queries = Vec::new();
    for topic in &request.topics {
        let topic_id = topic.topic_id.ok_or_else(|| Error::invalid_request("an offset lookup needs a topic id"))?;
        for partition in &topic.partitions {
            let query = PartitionQuery::new(topic_id, partition.partition_index, offset_spec(partition)?);
            queries.push(PartitionQuery { leader_epoch: partition.current_leader_epoch, ..query });
        }
    }
    let mut results = reads.list_offsets(&queries, request.isolation_level).await.into_iter();
    let mut topics = Vec::with_capacity(request.topics.len());
    for topic in request.topics {
        let mut partitions = Vec::with_capacity(topic.partitions.len());
        for (partition, result) in topic.partitions.iter().zip(&mut results) {
            let mut response = ListOffsetsPartitionResponse {
                partition_index: partition.partition_index,
                offset: None,
                error: None,
                ..ListOffsetsPartitionResponse::default()
            };
            match result {
                Ok(offset) => response.offset = Some(offset),
                Err(error) => response.error = Some(error),
            }
            partitions.push(response);
        }
        topics.push(ListOffsetsTopicResponse { name: topic.name, partitions });
    }
    Ok(ListOffsetsResponse { topics, ..ListOffsetsResponse::default() })
}

fn offset_spec(partition: &ListOffsetsPartition) -> Result<OffsetSpec> {
    if partition.is_search {
        return Ok(OffsetSpec::Time(Timestamp(partition.timestamp)));
    }
    match partition.timestamp {
        EARLIEST_TIMESTAMP => Ok(OffsetSpec::Earliest),
        LATEST_TIMESTAMP => Ok(OffsetSpec::Latest),
        PENDING_UPLOAD_TIMESTAMP => Ok(OffsetSpec::PendingUpload),
        START_UPLOAD_TIMESTAMP => Ok(OffsetSpec::StartUpload),
        other => Err(Error::invalid_request(format!("unsupported offset lookup {other}"))),
    }
}

async fn partition_stats(reads: Arc<ReadService>, request: PartitionStatsRequest) -> Result<PartitionStatsResponse> {
    check_partition_count(request.partitions.len())?;
    let mut queries = Vec::new();
    for query in request.partitions {
        let last_epoch = query.committed_leader_epoch;
        let cached_offset = query.cached_offset;
        let spec = query.committed_offset.map(|offset| LocateSpec {
            offset,
            last_epoch,
            cached_offset,
            lists_segments: query.lists_segments,
        });
        let leader_epoch = query.current_leader_epoch;
        queries.push(PartitionQuery { topic_id: query.topic_id, partition: query.partition, leader_epoch, spec });
    }
    let results = reads.stats(&queries).await;
    let partitions = results.into_iter().map(|result| match result {
        Ok(stats) => stats.into(),
        Err(error) => PartitionStatsData { error: Some(error), ..PartitionStatsData::default() },
    });
    Ok(PartitionStatsResponse { partitions: partitions.collect() })
}

fn check_partition_count(count: usize) -> Result<()> {
    if count > MAX_PARTITIONS_PER_REQUEST {
        return Err(Error::invalid_request(format!(
            "{count} partitions exceed the limit of {MAX_PARTITIONS_PER_REQUEST}"
        )));
    }
    Ok(())
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;
    use crate::clock::{ManualClock, MonotonicTime};
    use crate::cluster::peers::testing::{new_router, router_of};
    use crate::cluster::transport::InProcessNetwork;
    use crate::config::{ClusterConfig, TopicConfig};
    use crate::error::OtherError;
    use crate::log::Log;
    use crate::node::Node;
    use crate::protocol::{FetchPartition, FetchTopic, ListOffsetsTopic, ReplicaState, Request};
    use crate::storage::MemoryStorage;
    use crate::types::{LeaderEpoch, TopicId};

    const UNKNOWN: TopicId = TopicId([9; 16]);

    fn call<R: Request>(request: &R) -> Result<R::Response> {
        let node = Node::new(Arc::new(ManualClock::default()));
        let router = new_router(&node);
        let scheduler = node.scheduler();
        let reads = ReadService::new(scheduler, node.log_manager().topics(), node.controller());
        register(&router, scheduler.env(), &Arc::new(reads));
        node.scheduler().block_on(router.call(NodeId(0), request, MonotonicTime(u64::MAX))).unwrap()
    }

    fn fetch_request(partitions: usize) -> FetchRequest {
        let topic = FetchTopic {
            topic_id: UNKNOWN,
            partitions: vec![FetchPartition::default(); partitions],
            ..Default::default()
        };
        FetchRequest { topics: vec![topic], ..FetchRequest::default() }
    }

    fn list_offsets_request(topic_id: Option<TopicId>, timestamp: i64) -> ListOffsetsRequest {
        let partitions = vec![ListOffsetsPartition { timestamp, ..ListOffsetsPartition::default() }];
        let topic = ListOffsetsTopic { name: "t".to_owned(), partitions, topic_id };
        ListOffsetsRequest { topics: vec![topic], ..ListOffsetsRequest::default() }
    }

    #[test]
    fn invalid_and_oversized_requests_are_rejected() {
        for error in [
            call(&fetch_request(MAX_PARTITIONS_PER_REQUEST + 1)).err(),
            call(&FetchRequest { replica_state: Some(ReplicaState::default()), ..fetch_request(1) }).err(),
            call(&list_offsets_request(None, LATEST_TIMESTAMP)).err(),
            call(&list_offsets_request(Some(UNKNOWN), -7)).err(),
        ] {
            assert!(matches!(error, Some(Error::Other(OtherError::InvalidRequest { .. }))), "{error:?}");
        }
    }

    #[test]
    fn unknown_session_is_rejected() {
        let error = call(&FetchRequest { session_id: 1, session_epoch: 1, ..fetch_request(1) }).err();
        assert!(matches!(error, Some(Error::Other(OtherError::InvalidFetchSession))), "{error:?}");
    }

    #[test]
    fn unknown_topic_is_reported_for_its_partitions() {
        let fetched = call(&fetch_request(1)).unwrap();
        assert!(matches!(
            fetched.responses[0].partitions[0].error,
            Some(Error::Other(OtherError::UnknownTopicId { id: UNKNOWN }))
        ));
        let listed = call(&list_offsets_request(Some(UNKNOWN), LATEST_TIMESTAMP)).unwrap();
        assert!(matches!(
            listed.topics[0].partitions[0].error,
            Some(Error::Other(OtherError::UnknownTopicId { id: UNKNOWN }))
        ));
    }

    #[test]
    fn stale_and_future_leader_epochs_fail_only_their_partitions() {
        let id = NodeId(1);
        let storage = MemoryStorage::new(1);
        let config = ClusterConfig::new("test", [id]);
        let builder = || Log::builder("/log").storage(storage.shared()).background_threads(false);
        builder().format(id, &config).unwrap();
        let open = || {
            let log = builder().cluster(id, config.clone(), InProcessNetwork::new().join(id)).open().unwrap();
            log.cluster().unwrap().wait_for_nodes(1, config.api_timeout).unwrap();
            log
        };
        let topic_id = open().create_topic("t", TopicConfig::new()).unwrap();
        // The restart begins a new leader epoch.
        let log = open();
        let (node, LeaderEpoch(current)) = (log.node(), log.partition_states("t").unwrap()[0].leader_epoch);
        let partition = |epoch| FetchPartition { current_leader_epoch: Some(LeaderEpoch(epoch)), ..Default::default() };
        let partitions = [current - 1, current, current + 1].map(partition).into();
        let request = FetchRequest {
            topics: vec![FetchTopic { topic_id, partitions, ..Default::default() }],
            ..FetchRequest::default()
        };
        let response = node.scheduler().block_on(router_of(node).call(id, &request, MonotonicTime(u64::MAX))).unwrap();
        let errors: Vec<_> = response.unwrap().responses[0].partitions.iter().map(|data| data.error.clone()).collect();
        assert!(
            matches!(
                errors[..],
                [
                    Some(Error::Other(OtherError::FencedLeaderEpoch { .. })),
                    None,
                    Some(Error::Other(OtherError::UnknownLeaderEpoch { .. }))
                ]
            ),
            "{errors:?}"
        );
    }
}
