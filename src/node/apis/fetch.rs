//! Handles clients' requests for records, offsets and partition statistics.

use std::sync::Arc;

use crate::error::{Error, Result};
use crate::node::read_service::{
    FetchLimits, FetchSpec, MAX_PARTITIONS_PER_REQUEST, OffsetSpec, PartitionQuery, ReadService,
};
use crate::node::router::Router;
use crate::partition::{AbortedRange, RawFetch};
use crate::protocol::{
    AbortedTransaction, EARLIEST_TIMESTAMP, FetchPartitionData, FetchRequest, FetchResponse, FetchableTopicResponse,
    LATEST_TIMESTAMP, ListOffsetsPartition, ListOffsetsPartitionResponse, ListOffsetsRequest, ListOffsetsResponse,
    ListOffsetsTopicResponse,
};
use crate::types::{NodeId, Timestamp};

pub(crate) fn register(router: &Router, reads: &Arc<ReadService>) {
    let service = Arc::clone(reads);
    router.register(move |context, request| fetch(Arc::clone(&service), context.from, request));
    let service = Arc::clone(reads);
    router.register(move |_, request| list_offsets(Arc::clone(&service), request));
}

async fn fetch(reads: Arc<ReadService>, client: NodeId, request: FetchRequest) -> Result<FetchResponse> {
    check_partition_count(request.topics.iter().map(|topic| topic.partitions.len()).sum())?;
    if request.replica_state.is_some() || request.session_id != 0 {
        return Err(invalid("a consumer's fetch cannot have a replica id or a fetch session"));
    }
    let mut queries = Vec::new();
    for topic in &request.topics {
        queries.extend(topic.partitions.iter().map(|partition| PartitionQuery {
            topic_id: topic.topic_id,
            partition: partition.partition,
            leader_epoch: partition.current_leader_epoch,
            spec: FetchSpec {
                offset: partition.fetch_offset,
                last_epoch: partition.last_fetched_epoch,
                max_bytes: partition.partition_max_bytes as usize,
            },
        }));
    }
    let (isolation, max_bytes) = (request.isolation_level, request.max_bytes as usize);
    let limits = FetchLimits { isolation, max_bytes, max_wait: request.max_wait };
    let mut results = reads.fetch(client, &queries, limits).await.into_iter();
    let responses = request.topics.iter().map(|topic| {
        let results = topic.partitions.iter().zip(&mut results);
        let partitions = results.map(|(partition, result)| partition_data(partition.partition, result)).collect();
        FetchableTopicResponse { topic_id: topic.topic_id, partitions }
    });
    Ok(FetchResponse { responses: responses.collect(), ..FetchResponse::default() })
}

fn partition_data(partition_index: u32, result: Result<RawFetch>) -> FetchPartitionData {
    let empty = FetchPartitionData { partition_index, ..FetchPartitionData::default() };
    let to_message = |AbortedRange { producer_id, first_offset, last_offset }| AbortedTransaction {
        producer_id,
        first_offset,
        last_offset: Some(last_offset),
    };
    match result {
        Ok(fetched) => FetchPartitionData {
            high_watermark: Some(fetched.high_watermark),
            last_stable_offset: Some(fetched.last_stable_offset),
            log_start_offset: Some(fetched.log_start_offset),
            aborted_transactions: Some(fetched.aborted.into_iter().map(to_message).collect()),
            records: fetched.records,
            next_offset: Some(fetched.next_offset),
            last_fetched_epoch: fetched.leader_epoch,
            ..empty
        },
        Err(error) => FetchPartitionData { error: Some(error), ..empty },
    }
}

async fn list_offsets(reads: Arc<ReadService>, request: ListOffsetsRequest) -> Result<ListOffsetsResponse> {
    check_partition_count(request.topics.iter().map(|topic| topic.partitions.len()).sum())?;
    let mut queries = Vec::new();
    for topic in &request.topics {
        let topic_id = topic.topic_id.ok_or_else(|| invalid("an offset lookup needs a topic id"))?;
        for partition in &topic.partitions {
            let query = PartitionQuery::new(topic_id, partition.partition_index, offset_spec(partition)?);
            queries.push(PartitionQuery { leader_epoch: partition.current_leader_epoch, ..query });
        }
    }
    let mut results = reads.list_offsets(&queries, request.isolation_level).await.into_iter();
    let topics = request.topics.into_iter().map(|topic| {
        let results = topic.partitions.iter().zip(&mut results);
        let partitions = results.map(|(partition, result)| ListOffsetsPartitionResponse {
            partition_index: partition.partition_index,
            offset: result.as_ref().ok().copied(),
            error: result.err(),
            ..ListOffsetsPartitionResponse::default()
        });
        ListOffsetsTopicResponse { name: topic.name, partitions: partitions.collect() }
    });
    Ok(ListOffsetsResponse { topics: topics.collect(), ..ListOffsetsResponse::default() })
}

fn offset_spec(partition: &ListOffsetsPartition) -> Result<OffsetSpec> {
    match partition.timestamp {
        timestamp if partition.is_search => Ok(OffsetSpec::Time(Timestamp(timestamp))),
        EARLIEST_TIMESTAMP => Ok(OffsetSpec::Earliest),
        LATEST_TIMESTAMP => Ok(OffsetSpec::Latest),
        other => Err(invalid(format!("unsupported offset lookup {other}"))),
    }
}

fn check_partition_count(count: usize) -> Result<()> {
    if count > MAX_PARTITIONS_PER_REQUEST {
        return Err(invalid(format!("{count} partitions exceed the limit of {MAX_PARTITIONS_PER_REQUEST}")));
    }
    Ok(())
}

fn invalid(reason: impl Into<String>) -> Error {
    Error::InvalidRequest { reason: reason.into() }
}
