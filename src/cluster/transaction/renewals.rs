//! Renews the *lease* of an open transaction at its coordinator. The coordinator aborts the transaction if it receives
//! no renewal for a whole lease period, because the producer has then probably died.
//!
//! The first renewal is due one interval after the transaction's first write, so a short transaction sends none. Only
//! one renewal is in flight at a time, so a slower coordinator gets fewer.

use std::sync::Arc;

use crate::cluster::rpc::router::Router;
use crate::coordinator::runtime::shard_index;
use crate::directory::leader::Leader;
use crate::error::{Error, Result};
use crate::protocol::RenewLeaseRequest;
use crate::state_machine::ProducerIdentity;
use crate::transaction::coordinator::TransactionCoordinator;
use crate::transaction::state_machine::RENEWAL_INTERVAL;
use crate::util::trace;

/// Renews the lease of `producer`, whose transactional id is `id`, until the coordinator has ended its transaction.
pub(super) async fn run(
    router: Arc<Router>,
    coordinator: Arc<TransactionCoordinator>,
    id: String,
    producer: ProducerIdentity,
) {
    let executor = router.executor();
    let mut sent_at = executor.now();
    loop {
        executor.sleep_until(sent_at.after(RENEWAL_INTERVAL)).await;
        sent_at = executor.now();
        // Most transactions never get here, so the box keeps their tasks small.
        match Box::pin(renew(&router, &coordinator, &id, producer)).await {
            Ok(()) => {}
            Err(Error::ProducerFenced { .. }) => return,
            Err(error) => trace::debug!(router.env(), error = &error, "failed to renew the lease of transaction {id}"),
        }
    }
}

/// Sends one renewal, and follows the coordinator if it moves.
async fn renew(
    router: &Router,
    coordinator: &Arc<TransactionCoordinator>,
    id: &str,
    producer: ProducerIdentity,
) -> Result<()> {
    let runtime = coordinator.runtime();
    let deadline = router.env().request_deadline();
    let topic = runtime.state_topic(deadline).await?;
    let index = shard_index(id, topic.routes.len());
    let attempt = |leader: Leader| async move {
        if leader.replica.is_some() {
            return coordinator.renew_lease(id, producer);
        }
        let request = RenewLeaseRequest {
            transactional_id: id.to_owned(),
            producer_id: producer.id,
            producer_epoch: producer.epoch,
        };
        router.call(leader.node, &request, deadline).await?;
        Ok(())
    };
    runtime.call_coordinator(&topic, index, deadline, attempt).await
}
