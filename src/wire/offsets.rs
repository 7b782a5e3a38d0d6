//! Handles `ListOffsets`, `OffsetForLeaderEpoch` and `DeleteRecords`.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::codes;
use super::context::RequestContext;
use super::security::Operation;
use crate::controller::is_internal;
use crate::error::Result;
use crate::node::{PartitionQuery, Topic};
use crate::partition::{OffsetAndTimestamp, Partition};
use crate::protocol::{
    DeleteRecordsPartitionResult, DeleteRecordsRequest, DeleteRecordsResponse, DeleteRecordsTopicResult,
    EARLIEST_TIMESTAMP, LATEST_TIMESTAMP, ListOffsetsPartitionResponse, ListOffsetsRequest, ListOffsetsResponse,
    ListOffsetsTopicResponse, OffsetForLeaderEpochRequest, OffsetForLeaderEpochResponse,
    OffsetForLeaderPartitionResult, OffsetForLeaderTopicResult,
};
use crate::types::{IsolationLevel, LeaderEpoch, Offset, Timestamp};

/// Requests the record with the largest timestamp (KIP-734).
const MAX_TIMESTAMP: i64 = -3;
/// Requests the first offset that is not in tiered storage (KIP-405), which is always the log start offset.
const EARLIEST_LOCAL_TIMESTAMP: i64 = -4;
/// Requests the last offset in tiered storage (KIP-1005), which never exists.
const LATEST_TIERED_TIMESTAMP: i64 = -5;

pub(super) async fn list_offsets(context: RequestContext, request: ListOffsetsRequest) -> ListOffsetsResponse {
    let (mut topics, mut queries, mut seen) = (Vec::new(), Vec::new(), BTreeSet::new());
    for wanted in request.topics {
        let topic_id = context.topic(Operation::Describe, &wanted.name).map(|topic| topic.id);
        let partitions = wanted.partitions.iter().map(|query| {
            let (partition, leader_epoch) = (query.partition_index, query.current_leader_epoch);
            let error = match topic_id.clone() {
                Ok(topic_id) if seen.insert((topic_id, partition)) => {
                    queries.push(PartitionQuery { topic_id, partition, leader_epoch, spec: query.timestamp });
                    None
                }
                Ok(_) => Some(codes::INVALID_REQUEST),
                Err(error) => Some(error),
            };
            ListOffsetsPartitionResponse { partition_index: partition, error, ..Default::default() }
        });
        topics.push(ListOffsetsTopicResponse { partitions: partitions.collect(), name: wanted.name });
    }
    let isolation = request.isolation_level;
    let uses_end = |timestamp| !matches!(timestamp, EARLIEST_TIMESTAMP | EARLIEST_LOCAL_TIMESTAMP);
    let find = move |partition: &Partition, timestamp| find_offset(partition, timestamp, isolation);
    let results = context.node().reads().look_up(&queries, uses_end, find).await;
    let partitions = topics.iter_mut().flat_map(|topic| &mut topic.partitions);
    for (partition, result) in partitions.filter(|partition| partition.error.is_none()).zip(results) {
        match result {
            Ok(Some(found)) => {
                partition.timestamp = Some(found.timestamp);
                (partition.offset, partition.leader_epoch) = (Some(found.offset), found.leader_epoch);
            }
            Ok(None) => {}
            // Clients know `OFFSET_NOT_AVAILABLE` since version 5.
            Err(crate::error::Error::OffsetNotAvailable { .. }) if context.version < 5 => {
                partition.error = Some(codes::LEADER_NOT_AVAILABLE);
            }
            Err(error) => partition.error = Some(codes::for_partition(&error)),
        }
    }
    ListOffsetsResponse { topics, ..ListOffsetsResponse::default() }
}

fn find_offset(partition: &Partition, timestamp: i64, isolation: IsolationLevel) -> Result<Option<OffsetAndTimestamp>> {
    let state = partition.log_state();
    let offset = match timestamp {
        EARLIEST_TIMESTAMP | EARLIEST_LOCAL_TIMESTAMP => state.log_start,
        LATEST_TIMESTAMP if isolation == IsolationLevel::ReadCommitted => state.last_stable.max(state.log_start),
        LATEST_TIMESTAMP => state.high_watermark.max(state.log_start),
        MAX_TIMESTAMP => return find_max_timestamp(partition, isolation),
        LATEST_TIERED_TIMESTAMP => return Ok(None),
        ..0 => return Err(codes::UNSUPPORTED_VERSION),
        _ => return partition.offset_for_timestamp_with(Timestamp(timestamp), isolation),
    };
    let leader_epoch = state.epochs().iter().rfind(|(_, start)| *start <= offset).map(|(epoch, _)| *epoch);
    Ok(Some(OffsetAndTimestamp { timestamp: Timestamp(-1), offset, leader_epoch }))
}

/// Finds the first visible record with the largest timestamp, by bisecting the range of timestamps. A search above
/// the largest timestamp reads no records.
fn find_max_timestamp(partition: &Partition, isolation: IsolationLevel) -> Result<Option<OffsetAndTimestamp>> {
    let (mut low, mut high, mut best) = (0, i64::MAX, None);
    while low <= high {
        let middle = low + (high - low) / 2;
        match partition.offset_for_timestamp_with(Timestamp(middle), isolation)? {
            Some(found) if found.timestamp.0 == i64::MAX => return Ok(Some(found)),
            Some(found) => (low, best) = (found.timestamp.0.max(middle).saturating_add(1), Some(found)),
            None => high = middle - 1,
        }
    }
    Ok(best)
}

pub(super) async fn offset_for_leader_epoch(
    context: RequestContext,
    request: OffsetForLeaderEpochRequest,
) -> OffsetForLeaderEpochResponse {
    let topics = request.topics.into_iter().map(|wanted| {
        let topic = context.topic(Operation::Describe, &wanted.topic);
        let partitions = wanted.partitions.iter().map(|query| {
            let found = with_leader(&topic, query.partition, query.current_leader_epoch, |partition| {
                // The current epoch may have no records yet.
                let current = |epoch| (epoch == partition.leader_epoch()).then(|| (epoch, partition.log_end_offset()));
                Ok(query
                    .leader_epoch
                    .and_then(|epoch| partition.end_offset_for_epoch(epoch).or_else(|| current(epoch))))
            });
            let (leader_epoch, end_offset) = found.as_ref().ok().copied().flatten().unzip();
            OffsetForLeaderPartitionResult { error: found.err(), partition: query.partition, leader_epoch, end_offset }
        });
        OffsetForLeaderTopicResult { partitions: partitions.collect(), topic: wanted.topic }
    });
    OffsetForLeaderEpochResponse { topics: topics.collect(), ..OffsetForLeaderEpochResponse::default() }
}

pub(super) async fn delete_records(context: RequestContext, request: DeleteRecordsRequest) -> DeleteRecordsResponse {
    let topics = request.topics.into_iter().map(|wanted| {
        let topic = context.topic(Operation::Delete, &wanted.name);
        let partitions = wanted.partitions.iter().map(|query| {
            let start = with_leader(&topic, query.partition_index, None, |partition| match query.offset {
                _ if is_internal(&wanted.name) => Err(codes::INVALID_TOPIC_EXCEPTION),
                -1 => partition.delete_records(None),
                offset => partition.delete_records(Some(Offset::from_i64(offset).ok_or(codes::OFFSET_OUT_OF_RANGE)?)),
            });
            let low_watermark = start.as_ref().ok().copied();
            DeleteRecordsPartitionResult { partition_index: query.partition_index, low_watermark, error: start.err() }
        });
        DeleteRecordsTopicResult { partitions: partitions.collect(), name: wanted.name }
    });
    DeleteRecordsResponse { topics: topics.collect(), ..DeleteRecordsResponse::default() }
}

/// Calls `operation` if this node leads the partition. Errors are bare.
fn with_leader<T>(
    topic: &Result<Arc<Topic>>,
    index: u32,
    epoch: Option<LeaderEpoch>,
    operation: impl FnOnce(&Partition) -> Result<T>,
) -> Result<T> {
    let replica = topic.as_ref().map_err(Clone::clone)?.replica(index);
    let result = replica.and_then(|replica| replica.check_leader(epoch).and_then(|()| operation(replica.partition())));
    result.map_err(|error| codes::for_partition(&error))
}
