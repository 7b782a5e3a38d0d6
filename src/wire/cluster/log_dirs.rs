//! Handles `DescribeLogDirs` and `AlterReplicaLogDirs`. A node has exactly one log directory.

use std::path::Path;

use super::PartitionFilter;
use crate::error::Result;
use crate::protocol::{
    AlterReplicaLogDirTopicResult, AlterReplicaLogDirsRequest, AlterReplicaLogDirsResponse, DescribeLogDirsPartition,
    DescribeLogDirsRequest, DescribeLogDirsResponse, DescribeLogDirsResult, DescribeLogDirsTopic, PartitionError,
};
use crate::wire::context::RequestContext;
use crate::wire::security::{Operation, Resource};
use crate::wire::{admin, codes};

pub(in crate::wire) async fn describe(
    context: RequestContext,
    request: DescribeLogDirsRequest,
) -> DescribeLogDirsResponse {
    if let Err(error) = context.authorize(Operation::Describe, Resource::Cluster) {
        return DescribeLogDirsResponse { error: Some(error), ..Default::default() };
    }
    let requested = request.topics.map(|topics| topics.into_iter().map(|topic| (topic.topic, topic.partitions)));
    let filter = PartitionFilter(requested.map(admin::distinct_partitions));
    let mut topics = Vec::new();
    for topic in context.node().local_topics().snapshot().values() {
        let mut partitions = Vec::new();
        for partition in topic.local_partitions() {
            let partition_index = partition.name().partition;
            if filter.matches(&topic.name, partition_index) {
                let partition_size = partition.stats().bytes.try_into().unwrap_or(i64::MAX);
                partitions.push(DescribeLogDirsPartition { partition_index, partition_size, ..Default::default() });
            }
        }
        if !partitions.is_empty() {
            topics.push(DescribeLogDirsTopic { name: topic.name.to_string(), partitions });
        }
    }
    let log_dir = context.node().directory().display().to_string();
    let result = DescribeLogDirsResult { log_dir, topics, ..Default::default() };
    DescribeLogDirsResponse { results: vec![result], ..Default::default() }
}

pub(in crate::wire) async fn alter(
    context: RequestContext,
    request: AlterReplicaLogDirsRequest,
) -> AlterReplicaLogDirsResponse {
    let mut results = Vec::new();
    for directory in request.dirs {
        let checked = check_directory(&context, &directory.path);
        for wanted in directory.topics {
            let topic = context.node().local_topics().get(&wanted.name);
            let has_replica = |index| topic.as_ref().is_ok_and(|topic| topic.replica(index).is_ok());
            let mut partitions = Vec::with_capacity(wanted.partitions.len());
            for partition_index in wanted.partitions {
                let error = match &checked {
                    Err(error) => Some(error.clone()),
                    Ok(()) if has_replica(partition_index) => None,
                    Ok(()) => Some(codes::REPLICA_NOT_AVAILABLE),
                };
                partitions.push(PartitionError { partition_index, error });
            }
            results.push(AlterReplicaLogDirTopicResult { topic_name: wanted.name, partitions });
        }
    }
    AlterReplicaLogDirsResponse { results, ..Default::default() }
}

fn check_directory(context: &RequestContext, path: &str) -> Result<()> {
    context.authorize(Operation::Alter, Resource::Cluster)?;
    if Path::new(path) != context.node().directory() {
        return Err(codes::LOG_DIR_NOT_FOUND);
    }
    Ok(())
}
