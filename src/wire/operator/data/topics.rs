//! Describes topics and partitions, and deletes records.

use std::sync::Arc;

use super::request::{Handle, authorize, find_topic, may_describe};
use crate::admin::records;
use crate::error::{Error, Result};
use crate::metadata::state_machine::is_internal;
use crate::node::fetch::partition_client::RetryPolicy;
use crate::node::fetch::read_service::{LeaderStats, LocateSpec, OffsetSpec, PartitionQuery};
use crate::partition::SegmentSummary;
use crate::types::{IsolationLevel, Offset, Timestamp};
use crate::wire::admin;
use crate::wire::context::RequestContext;
use crate::wire::context::audit::{Scope, audited};
use crate::wire::operator::messages::{DeleteRecords, FindOffset, GetPartitions, GetSegments, GetTopics, Response};
use crate::wire::operator::status::{PartitionInfo, TopicInfo};
use crate::wire::security::{Operation, Resource};

/// Asks a leader for its log start offset, high watermark and other bounds. The offset to locate is beyond the end of
/// every log. The leader therefore reads no records, and confirms that it is still the leader before it responds.
const LOCATE_END: LocateSpec =
    LocateSpec { offset: Offset::MAX, last_epoch: None, cached_offset: None, lists_segments: false };

impl Handle for GetTopics {
    async fn handle(self, context: &RequestContext) -> Result<Vec<TopicInfo>> {
        if let Some(name) = &self.name {
            authorize(context, Operation::Describe, Resource::Topic(name))?;
        }
        admin::sync_metadata(context).await;
        context.node().check_metadata_loaded()?;
        let image = context.node().metadata().image();
        let topics = if let Some(name) = self.name {
            vec![image.topic(&name).ok_or(Error::UnknownTopic { name })?]
        } else {
            context.acquire_scan_permit().await?;
            image.topics().filter(|topic| may_describe(context, &topic.name)).collect()
        };
        let mut described = Vec::with_capacity(topics.len());
        for topic in topics {
            let shows_config = context.is_allowed(Operation::DescribeConfigs, Resource::Topic(&topic.name));
            described.push(TopicInfo {
                name: topic.name.clone(),
                id: topic.id,
                partitions: topic.config.partitions,
                is_internal: is_internal(&topic.name),
                imported: topic.imported,
                owns_remote_records: image.may_write_to_bucket(),
                config: shows_config.then(|| topic.config.in_effect()),
            });
            context.yield_if_due().await;
        }
        Ok(described)
    }
}

impl Handle for GetPartitions {
    async fn handle(self, context: &RequestContext) -> Result<Vec<Response<PartitionInfo>>> {
        let topic = find_topic(context, Operation::Describe, &self.topic, self.index).await?;
        let (indexes, policy) = if let Some(index) = self.index {
            // The high watermark of a new leader can lag. This lookup waits until it has caught up.
            look_up(context, PartitionQuery::new(topic.id, index, OffsetSpec::Latest)).await?;
            (index..index + 1, RetryPolicy::Until(context.deadline()))
        } else {
            (0..topic.partition_count(), RetryPolicy::BestEffort)
        };
        // Each partition needs two queries: one for its statistics, and one for its offsets.
        let mut queries = Vec::new();
        for index in indexes {
            queries.push(PartitionQuery::new(topic.id, index, None));
            queries.push(PartitionQuery::new(topic.id, index, Some(LOCATE_END)));
        }
        let results = leader_stats(context, queries, policy).await?;
        let (pairs, _) = results.as_chunks::<2>();
        Ok(pairs.iter().map(|pair| Response::new(partition_info(pair))).collect())
    }
}

fn partition_info([totals, located]: &[Result<LeaderStats>; 2]) -> Result<PartitionInfo> {
    let LeaderStats { stats, appended, leader_epoch, .. } = totals.as_ref().map_err(Clone::clone)?;
    let LeaderStats { location, .. } = located.as_ref().map_err(Clone::clone)?;
    let info = PartitionInfo {
        log_start_offset: location.log_start_offset,
        last_stable_offset: location.last_stable_offset,
        high_watermark: location.high_watermark,
        log_end_offset: location.log_end_offset,
        segments: stats.segments,
        size_bytes: stats.bytes,
        leader_epoch: *leader_epoch,
        appended_bytes: appended.bytes,
        local_log_start_offset: None,
        tiered_offset: None,
        remote_bytes: None,
    };
    #[cfg(feature = "tiering")]
    if let Some(tier) = stats.tier {
        return Ok(PartitionInfo {
            local_log_start_offset: Some(tier.local_log_start_offset),
            tiered_offset: Some(tier.tiered_offset),
            remote_bytes: tier.remote_bytes,
            ..info
        });
    }
    Ok(info)
}

impl Handle for GetSegments {
    async fn handle(self, context: &RequestContext) -> Result<Vec<(SegmentSummary, Timestamp)>> {
        let name = self.partition;
        let topic = find_topic(context, Operation::Describe, &name.topic, Some(name.partition)).await?;
        let spec = LocateSpec { lists_segments: true, ..LOCATE_END };
        let queries = vec![PartitionQuery::new(topic.id, name.partition, Some(spec))];
        let results = leader_stats(context, queries, RetryPolicy::Until(context.deadline())).await?;
        Ok(only(results)?.segments)
    }
}

impl Handle for FindOffset {
    async fn handle(self, context: &RequestContext) -> Result<Offset> {
        let index = self.partition.partition;
        let topic = find_topic(context, Operation::Describe, &self.partition.topic, Some(index)).await?;
        look_up(context, PartitionQuery::new(topic.id, index, OffsetSpec::Time(self.time))).await
    }
}

impl Handle for DeleteRecords {
    async fn handle(self, context: &RequestContext) -> Result<Offset> {
        let Self { partition, before } = self;
        authorize(context, Operation::Delete, Resource::Topic(&partition.topic))?;
        let action = format!("delete the records of {partition} before offset {before}");
        let name = partition.clone();
        let deletion = context
            .call_blocking(move |node| node.scheduler().block_on(records::delete(Arc::clone(node), name, before))?);
        audited(context, Scope::Partition(&partition.topic, partition.partition), action, deletion).await
    }
}

/// Returns one result for each query.
pub(super) async fn leader_stats(
    context: &RequestContext,
    queries: Vec<PartitionQuery<Option<LocateSpec>>>,
    policy: RetryPolicy,
) -> Result<Vec<Result<LeaderStats>>> {
    context.call_blocking(move |node| node.scheduler().block_on(node.partitions().stats(&queries, policy))).await
}

async fn look_up(context: &RequestContext, query: PartitionQuery<OffsetSpec>) -> Result<Offset> {
    let deadline = context.deadline();
    let results = context.call_blocking_to_completion(move |node| {
        node.scheduler().block_on(node.partitions().list_offsets(&[query], IsolationLevel::ReadCommitted, deadline))
    });
    only(results.await?)
}

/// Returns the result of a call with one query.
fn only<T>(mut results: Vec<Result<T>>) -> Result<T> {
    results.pop().ok_or(Error::Internal { reason: "a query has no result" })?
}
