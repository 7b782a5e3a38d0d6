//! Handles requests to delete the oldest records of a partition.

use std::sync::Arc;

use crate::admin::records::check_records_deletable;
use crate::cluster::rpc::router::Router;
use crate::error::Result;
use crate::node::fetch::read_service::{PartitionQuery, ReadService};
use crate::protocol::{AdvanceLogStartRequest, AdvanceLogStartResponse};

pub(crate) fn register(router: &Router, reads: &Arc<ReadService>) {
    let reads = Arc::clone(reads);
    router.register(move |_, request| advance(Arc::clone(&reads), request));
}

async fn advance(reads: Arc<ReadService>, request: AdvanceLogStartRequest) -> Result<AdvanceLogStartResponse> {
    let AdvanceLogStartRequest { topic_id, partition, current_leader_epoch, offset } = request;
    let query = PartitionQuery { topic_id, partition, leader_epoch: current_leader_epoch, spec: () };
    let replica = query.leader(reads.topics())?;
    check_records_deletable(&replica.partition().name().topic)?;
    replica.until_deletable(offset).await?;
    if offset > replica.partition().high_watermark() {
        // The offset seems to be out of range, but a newer leader may have committed it. Confirm that this node still
        // leads before the deletion rejects the offset.
        reads.confirm_end(query).await?;
    }
    let leader = replica.partition().clone();
    let log_start_offset = reads.submit(query, move |_| leader.delete_records_if_policy_allows(offset)).await?;
    // Wait for the in-sync followers, so that the deleted records do not reappear under the next leader.
    if let Some(replica) = replica.cluster() {
        replica.as_leader().until_deleted(offset).await?;
    }
    Ok(AdvanceLogStartResponse { log_start_offset })
}
