//! Converts the per-partition parts of a follower's fetch and the leader's response to and from Kafka's Fetch messages.
//!
//! The messages have tagged fields that Kafka lacks. For example, a follower reports two more offsets. Its *synced*
//! offset is how far its log is synced to disk, or zero while the log is corrupt or being scrubbed (`intact_offset` in
//! `PartitionFetch`). Its *durable* offset is how far its log meets the topic's `Durability`, which may not require a
//! sync. See `PartitionFetch` and `PartitionResponse` for the other fields.

use crate::cluster::replica::{LeaderTier, PartitionFetch, PartitionResponse};
use crate::cluster::replication::{FetchDecision, FetchPosition, FetchResponse};
use crate::error::{Error, OtherError, Result};
use crate::partition::CatchUpPoint;
use crate::protocol::{EpochEndOffset, FetchPartition, FetchPartitionData};
use crate::types::Offset;

pub(super) fn encode_fetch(partition: u32, fetch: &PartitionFetch) -> FetchPartition {
    let has_evicted = fetch.log_start < fetch.position.log_start_offset;
    FetchPartition {
        partition,
        current_leader_epoch: Some(fetch.leader_epoch),
        fetch_offset: fetch.position.offset.to_i64(),
        last_fetched_epoch: fetch.position.last_fetched_epoch,
        log_start_offset: Some(fetch.position.log_start_offset),
        tiered_log_start_offset: if has_evicted { Some(fetch.log_start) } else { None },
        partition_max_bytes: fetch.max_bytes,
        durable_offset: Some(fetch.position.durable_offset),
        synced_offset: Some(fetch.intact_offset),
        caught_up_epoch: fetch.caught_up_epoch,
        stays_out_of_isr: fetch.stays_out_of_isr,
        tier_fault: fetch.tier_fault,
        ..FetchPartition::default()
    }
}

pub(super) fn decode_fetch(fetch: &FetchPartition) -> Result<PartitionFetch> {
    let offset = require(Offset::from_i64(fetch.fetch_offset), "fetch offset")?;
    let position = FetchPosition {
        offset,
        last_fetched_epoch: fetch.last_fetched_epoch,
        durable_offset: require(fetch.durable_offset.filter(|durable| *durable <= offset), "durable offset")?,
        log_start_offset: require(fetch.log_start_offset, "log start offset")?,
    };
    let leader_epoch = require(fetch.current_leader_epoch, "leader epoch")?;
    let intact_offset = fetch.synced_offset.unwrap_or_default().min(position.durable_offset);
    Ok(PartitionFetch {
        leader_epoch,
        position,
        log_start: fetch.tiered_log_start_offset.unwrap_or(position.log_start_offset),
        intact_offset,
        caught_up_epoch: fetch.caught_up_epoch,
        max_bytes: fetch.partition_max_bytes,
        stays_out_of_isr: fetch.stays_out_of_isr,
        tier_fault: fetch.tier_fault,
    })
}

pub(super) fn encode_response(partition_index: u32, response: Result<PartitionResponse>) -> FetchPartitionData {
    let empty = FetchPartitionData { partition_index, ..FetchPartitionData::default() };
    let response = match response {
        Ok(response) => response,
        Err(error) => return FetchPartitionData { error: Some(error), ..empty },
    };
    let PartitionResponse { summary, fully_replicated_offset, required, tombstone_horizon, .. } = response;
    let diverging_epoch = match summary.decision {
        FetchDecision::Diverging { epoch, end_offset } => Some(EpochEndOffset { epoch: Some(epoch), end_offset }),
        FetchDecision::Serve | FetchDecision::OutOfRange => None,
    };
    let mut data = FetchPartitionData {
        log_start_offset: Some(summary.log_start_offset),
        high_watermark: Some(summary.high_watermark),
        log_end_offset: Some(summary.log_end_offset),
        fully_replicated_offset: Some(fully_replicated_offset),
        required_epoch: required.map(|point| EpochEndOffset { epoch: Some(point.epoch), end_offset: point.offset }),
        tombstone_horizon: (tombstone_horizon > Offset::ZERO).then_some(tombstone_horizon),
        is_out_of_range: summary.decision == FetchDecision::OutOfRange,
        diverging_epoch,
        records: response.records,
        producer_snapshot: response.producer_snapshot,
        ..empty
    };
    if let Some(tier) = response.tier {
        // The local log start offset has its own field, so that a follower that ignores the tier never adopts it.
        data.local_log_start_offset = Some(summary.log_start_offset);
        data.log_start_offset = Some(tier.log_start);
        data.tier_id = tier.id;
        data.tiered_offset = Some(tier.tiered_offset);
        data.evictable_offset = Some(tier.evictable_end);
        data.tier_fault = tier.fault;
    }
    data
}

/// Returns `None` if the partition is not tiered.
fn decode_tier(data: &FetchPartitionData) -> Option<LeaderTier> {
    Some(LeaderTier {
        id: data.tier_id,
        log_start: data.log_start_offset?,
        tiered_offset: data.tiered_offset?,
        evictable_end: data.evictable_offset.unwrap_or_default(),
        fault: data.tier_fault,
    })
}

pub(super) fn decode_response(data: FetchPartitionData) -> Result<PartitionResponse> {
    if let Some(error) = data.error {
        return Err(error);
    }
    let decision = match data.diverging_epoch {
        Some(EpochEndOffset { epoch, end_offset }) => {
            FetchDecision::Diverging { epoch: require(epoch, "diverging epoch")?, end_offset }
        }
        None if data.is_out_of_range => FetchDecision::OutOfRange,
        None => FetchDecision::Serve,
    };
    let mut summary = FetchResponse {
        decision,
        log_start_offset: require(data.log_start_offset, "log start offset")?,
        log_end_offset: require(data.log_end_offset, "log end offset")?,
        high_watermark: require(data.high_watermark, "high watermark")?,
    };
    let tier = if cfg!(feature = "tiering") { decode_tier(&data) } else { None };
    if tier.is_some() {
        // The replication protocol sees only the records on the leader's disk.
        summary.log_start_offset = require(data.local_log_start_offset, "local log start offset")?;
    }
    let fully_replicated_offset = data.fully_replicated_offset.unwrap_or_default();
    let required = match data.required_epoch {
        Some(EpochEndOffset { epoch: Some(epoch), end_offset }) => Some(CatchUpPoint { epoch, offset: end_offset }),
        _ => None,
    };
    let tombstone_horizon = data.tombstone_horizon.unwrap_or_default();
    let FetchPartitionData { records, producer_snapshot, .. } = data;
    Ok(PartitionResponse {
        summary,
        fully_replicated_offset,
        required,
        tombstone_horizon,
        records,
        producer_snapshot,
        tier,
    })
}

pub(super) fn require<T>(field: Option<T>, name: &str) -> Result<T> {
    field.ok_or_else(|| {
        Error::Other(OtherError::InvalidRequest { reason: format!("a follower fetch has no valid {name}") })
    })
}
