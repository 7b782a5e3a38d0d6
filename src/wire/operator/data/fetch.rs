//! Reads a partition, wherever its leader is, within the user's quota and share of memory.

use std::sync::Arc;
use std::time::Duration;

use super::request::find_topic;
use crate::admin;
use crate::error::Result;
use crate::node::fetch::position::Position;
use crate::partition::ReadOptions;
use crate::protocol::Message as _;
use crate::types::TopicPartition;
use crate::wire::context::RequestContext;
use crate::wire::context::quotas::QuotaType;
use crate::wire::fetch::{MEMORY_BACKOFF, affordable_bytes, response_limit};
use crate::wire::operator::messages::{FetchRecords, Fetched, Response};
use crate::wire::outcome::Outcome;
use crate::wire::pool::Reservation;
use crate::wire::security::Operation;

pub(in crate::wire) async fn fetch(context: RequestContext, request: FetchRecords) -> Outcome {
    let mut reservation = Reservation::empty(&context.session.server.record_memory);
    let response = Response::new(fetch_within_limits(&context, request, &mut reservation).await);
    let body = Response::<Fetched>::FORMAT.encode_for_client(&response, context.version);
    Outcome::Records { body, record_bytes: response.value.batches.len(), reservation }
}

async fn fetch_within_limits(
    context: &RequestContext,
    request: FetchRecords,
    reservation: &mut Reservation,
) -> Result<Fetched> {
    let FetchRecords { partition, position, isolation, max_bytes } = request;
    let topic = find_topic(context, Operation::Read, &partition.topic, Some(partition.partition)).await?;
    let quota = context.quota(QuotaType::Fetch);
    let charge = |bytes| quota.map_or(Duration::ZERO, |quota| context.charge(quota, bytes));
    let max_bytes = response_limit(context, max_bytes, quota);
    // The client is above its quota. A response without a next position makes it pause, and repeat the request.
    if max_bytes == 0 {
        return Ok(Fetched { throttle_time: charge(0), ..Fetched::default() });
    }
    loop {
        let options = ReadOptions::new().isolation_level(isolation).max_bytes(max_bytes.min(affordable_bytes(context)));
        let fetched = read(context, partition.clone(), position, options).await?;
        let bytes = fetched.batches.len();
        let cost = reservation.pool().message_cost(bytes);
        let is_reserved = reservation.try_resize(context.session.user(), cost);
        if is_reserved {
            let max_decompressed_bytes = topic.config.partition.max_decompressed_bytes;
            return Ok(Fetched { max_decompressed_bytes, throttle_time: charge(bytes), ..fetched });
        }
        // The user is out of memory. The next read fails if the deadline has passed.
        drop(fetched);
        context.executor().sleep(MEMORY_BACKOFF).await;
    }
}

async fn read(
    context: &RequestContext,
    partition: TopicPartition,
    position: Position,
    options: ReadOptions,
) -> Result<Fetched> {
    let call = context.call_blocking(move |node| {
        let fetch = admin::fetch::fetch(Arc::clone(node), partition, position, options);
        let (fetched, next) = node.scheduler().block_on(fetch)??;
        let mut batches = Vec::with_capacity(fetched.batches().size_bytes());
        for batch in fetched.non_aborted_batches() {
            batches.extend_from_slice(batch.bytes());
        }
        Ok(Fetched {
            next: Some(next),
            batches: batches.into(),
            log_start_offset: fetched.log_start_offset(),
            high_watermark: fetched.high_watermark(),
            ..Fetched::default()
        })
    });
    call.await
}
