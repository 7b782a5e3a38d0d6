//! Handles `ListOffsets`, `OffsetForLeaderEpoch` and `DeleteRecords`.

use std::sync::Arc;

use super::codes;
use super::context::RequestContext;
use super::security::Operation;
use crate::error::{ClusterError, Error, Result};
use crate::log::fetch::read_service::PartitionQuery;
use crate::log::manager::local_topics::Topic;
use crate::log::metadata::state_machine::is_internal;
use crate::partition::{OffsetAndTimestamp, Partition};
use crate::protocol::{
    DeleteRecordsPartitionResult, DeleteRecordsRequest, DeleteRecordsResponse, DeleteRecordsTopicResult,
    EARLIEST_TIMESTAMP, LATEST_TIMESTAMP, ListOffsetsPartitionResponse, ListOffsetsRequest, ListOffsetsResponse,
    ListOffsetsTopicResponse, OffsetForLeaderEpochRequest, OffsetForLeaderEpochResponse,
    OffsetForLeaderPartitionResult, OffsetForLeaderTopicResult,
};
use crate::types::{IsolationLevel, LeaderEpoch, Offset, Timestamp};
use crate::util::collections::SortedSet;

/// Requests the record with the largest timestamp (KIP-734).
const MAX_TIMESTAMP: i64 = -3;
/// Requests the first offset that is not in tiered storage (KIP-405), which is always the log start offset.
const EARLIEST_LOCAL_TIMESTAMP: i64 = -4;
/// Requests the last offset in tiered storage (KIP-1005), which never exists.
const LATEST_TIERED_TIMESTAMP: i64 = -5;

pub(super) async fn list_offsets(context: RequestContext, request: ListOffsetsRequest) -> ListOffsetsResponse {
    let mut topics = Vec::new();
    let mut queries = Vec::new();
    let mut seen = SortedSet::new();
    for wanted in request.topics {
        let topic_id = context.topic(Operation::Describe, &wanted.name).map(|topic| topic.id);
        let mut partitions = Vec::with_capacity(wanted.partitions.len());
        for query in &wanted.partitions {
            let partition = query.partition_index;
            let mut response = ListOffsetsPartitionResponse { partition_index: partition, ..Default::default() };
            match topic_id.clone() {
                Ok(topic_id) => {
                    let is_new = seen.insert((topic_id, partition));
                    if is_new {
                        let leader_epoch = query.current_leader_epoch;
                        queries.push(PartitionQuery { topic_id, partition, leader_epoch, spec: query.timestamp });
                    } else {
                        response.error = Some(codes::INVALID_REQUEST);
                    }
                }
                Err(error) => response.error = Some(error),
            }
            partitions.push(response);
        }
        topics.push(ListOffsetsTopicResponse { name: wanted.name, partitions });
    }

    let isolation = request.isolation_level;
    // A lookup that depends on the end of the log succeeds only if the leader's end offsets are up to date.
    let uses_end = |timestamp| !matches!(timestamp, EARLIEST_TIMESTAMP | EARLIEST_LOCAL_TIMESTAMP);
    let find = move |partition: &Partition, timestamp| find_offset(partition, timestamp, isolation);
    let results = context.node().reads().look_up(&queries, uses_end, find).await;

    // There is one result for each partition that has no error yet.
    let partitions = topics.iter_mut().flat_map(|topic| &mut topic.partitions);
    let pending = partitions.filter(|partition| partition.error.is_none());
    for (partition, result) in pending.zip(results) {
        match result {
            Ok(Some(found)) => {
                partition.timestamp = Some(found.timestamp);
                partition.offset = Some(found.offset);
                partition.leader_epoch = found.leader_epoch;
            }
            Ok(None) => {}
            // Clients know `OFFSET_NOT_AVAILABLE` since version 5.
            Err(Error::Cluster(ClusterError::OffsetNotAvailable { .. })) if context.version < 5 => {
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
        EARLIEST_TIMESTAMP | EARLIEST_LOCAL_TIMESTAMP => state.local_log_start,
        LATEST_TIMESTAMP if isolation == IsolationLevel::ReadCommitted => state.last_stable.max(state.local_log_start),
        LATEST_TIMESTAMP => state.high_watermark.max(state.local_log_start),
        MAX_TIMESTAMP => return find_max_timestamp(partition, isolation),
        LATEST_TIERED_TIMESTAMP => return Ok(None),
        ..0 => return Err(codes::UNSUPPORTED_VERSION),
        _ => return partition.offset_for_timestamp_with(Timestamp(timestamp), isolation),
    };
    let leader_epoch = state.epochs().iter().rfind(|(_, start)| *start <= offset).map(|(epoch, _)| *epoch);
    Ok(Some(OffsetAndTimestamp { timestamp: Timestamp(-1), offset, leader_epoch }))
}

/// Finds the first visible record with the largest timestamp, by bisecting the range of timestamps. The steps that try
/// a timestamp above the largest one are cheap, because they read no records.
fn find_max_timestamp(partition: &Partition, isolation: IsolationLevel) -> Result<Option<OffsetAndTimestamp>> {
    let mut low = 0;
    let mut high = i64::MAX;
    let mut best = None;
    while low <= high {
        let middle = low + (high - low) / 2;
        match partition.offset_for_timestamp_with(Timestamp(middle), isolation)? {
            Some(found) if found.timestamp.0 == i64::MAX => return Ok(Some(found)),
            Some(found) => {
                low = found.timestamp.0.max(middle).saturating_add(1);
                best = Some(found);
            }
            None => high = middle - 1,
        }
    }
    Ok(best)
}

pub(super) async fn offset_for_leader_epoch(
    context: RequestContext,
    request: OffsetForLeaderEpochRequest,
) -> OffsetForLeaderEpochResponse {
    let mut topics = Vec::with_capacity(request.topics.len());
    for wanted in request.topics {
        let topic = context.topic(Operation::Describe, &wanted.topic);
        let mut partitions = Vec::with_capacity(wanted.partitions.len());
        for query in &wanted.partitions {
            let found = with_leader(&topic, query.partition, query.current_leader_epoch, |partition| {
                Ok(query.leader_epoch.and_then(|epoch| find_end_of_epoch(partition, epoch)))
            });
            let mut result = OffsetForLeaderPartitionResult {
                error: None,
                partition: query.partition,
                leader_epoch: None,
                end_offset: None,
            };
            match found {
                Ok(Some((leader_epoch, end_offset))) => {
                    result.leader_epoch = Some(leader_epoch);
                    result.end_offset = Some(end_offset);
                }
                Ok(None) => {}
                Err(error) => result.error = Some(error),
            }
            partitions.push(result);
        }
        topics.push(OffsetForLeaderTopicResult { topic: wanted.topic, partitions });
    }
    OffsetForLeaderEpochResponse { topics, ..OffsetForLeaderEpochResponse::default() }
}

fn find_end_of_epoch(partition: &Partition, epoch: LeaderEpoch) -> Option<(LeaderEpoch, Offset)> {
    if let Some(found) = partition.end_offset_for_epoch(epoch) {
        return Some(found);
    }
    // The current epoch may have no records yet.
    if epoch == partition.leader_epoch() { Some((epoch, partition.log_end_offset())) } else { None }
}

pub(super) async fn delete_records(context: RequestContext, request: DeleteRecordsRequest) -> DeleteRecordsResponse {
    let mut topics = Vec::with_capacity(request.topics.len());
    for wanted in request.topics {
        let topic = context.topic(Operation::Delete, &wanted.name);
        let mut partitions = Vec::with_capacity(wanted.partitions.len());
        for query in &wanted.partitions {
            let partition_index = query.partition_index;
            let deleted = with_leader(&topic, partition_index, None, |partition| {
                delete_before(&wanted.name, partition, query.offset)
            });
            let result = match deleted {
                Ok(start) => DeleteRecordsPartitionResult { partition_index, low_watermark: Some(start), error: None },
                Err(error) => DeleteRecordsPartitionResult { partition_index, low_watermark: None, error: Some(error) },
            };
            partitions.push(result);
        }
        topics.push(DeleteRecordsTopicResult { name: wanted.name, partitions });
    }
    DeleteRecordsResponse { topics, ..DeleteRecordsResponse::default() }
}

/// Deletes the records before `offset`, or before the high watermark if it is −1. Returns the new log start offset.
fn delete_before(topic: &str, partition: &Partition, offset: i64) -> Result<Offset> {
    if is_internal(topic) {
        return Err(codes::INVALID_TOPIC_EXCEPTION);
    }
    if offset == -1 {
        return partition.delete_records(None);
    }
    let offset = Offset::from_i64(offset).ok_or(codes::OFFSET_OUT_OF_RANGE)?;
    partition.delete_records(Some(offset))
}

/// Calls `operation` if this node leads the partition. An error is reduced to the code that clients expect.
fn with_leader<T>(
    topic: &Result<Arc<Topic>>,
    index: u32,
    epoch: Option<LeaderEpoch>,
    operation: impl FnOnce(&Partition) -> Result<T>,
) -> Result<T> {
    let topic = topic.as_ref().map_err(Clone::clone)?;
    let replica = topic.replica(index).map_err(|error| codes::for_partition(&error))?;
    replica.check_leader(epoch).map_err(|error| codes::for_partition(&error))?;
    operation(replica.partition()).map_err(|error| codes::for_partition(&error))
}
