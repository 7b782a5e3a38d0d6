//! Controlled shutdown: moves a node's partition leaderships, and then the controller, to other nodes.

use std::time::Duration;

use super::connection::ControllerConnection;
use super::lifecycle::Lifecycle;
use super::service::ControllerService;
use crate::error::{Error, Result, TimeoutReason};
use crate::metadata::state_machine::MetadataImage;
use crate::protocol::FetchMetadataRequest;
use crate::runtime::executor::race;
use crate::types::NodeId;

/// Transfers the partition leaderships of `node_id`, which is this node. If it is the active controller and the other
/// voters can elect a successor, also resigns. Fails early if a majority of the voters has announced a shutdown,
/// because nothing can be committed then.
pub(super) async fn hand_over(
    node_id: NodeId,
    connection: &ControllerConnection,
    lifecycle: &Lifecycle,
    service: &ControllerService,
) -> Result<()> {
    let config = connection.config();
    let executor = connection.executor();
    let locator = connection.locator();
    let voters = locator.voters();
    // With several voters, allow time for a controller election, which may coincide with the shutdown.
    let election_time = if voters.len() > 1 { config.election_timeout.saturating_mul(2) } else { Duration::ZERO };
    let timeout = config.stop_timeout().max(election_time).min(config.shutdown_timeout);
    let deadline = executor.now().after(timeout);

    // This node is still running, so it counts towards the majority even after it has announced its shutdown.
    let majority_lost = async {
        let lacks_majority = || {
            let image = service.image();
            !is_majority(&voters, |id| id == node_id || !image.has_shut_down(id))
        };
        service.metadata_changed().until_true(lacks_majority).await;
        Err(Error::TimedOut { reason: TimeoutReason::NoController })
    };
    race(lifecycle.shut_down(deadline), majority_lost).await?;

    let is_controller = service.host().leadership().is_ok();
    if !is_controller {
        return Ok(());
    }
    // If no successor can be elected, only give the other nodes time to fetch the new partition leaders.
    if voters.len() == 1 || !majority_stays(&service.image(), &voters) {
        service.wait_for_observers(deadline).await;
        return Ok(());
    }
    // Let the other nodes fetch the new partition leaders first, but keep most of the time for the election.
    let fetch_deadline = deadline.min(executor.now().after(timeout / 4));
    service.wait_for_observers(fetch_deadline).await;
    service.host().resign()?;
    executor.timeout_at(deadline, locator.until_replaced(node_id)).await.ok_or(Error::timed_out())?;
    // Stay until the successor is active. Until then, this node can tell other nodes which voter has succeeded it.
    connection.call(&FetchMetadataRequest::default(), deadline).await?;
    Ok(())
}

fn majority_stays(image: &MetadataImage, voters: &[NodeId]) -> bool {
    is_majority(voters, |id| !image.has_shut_down(id))
}

fn is_majority(voters: &[NodeId], counts: impl Fn(NodeId) -> bool) -> bool {
    voters.iter().filter(|id| counts(**id)).count() > voters.len() / 2
}
