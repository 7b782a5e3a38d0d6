//! Scrubs the replicas that remain after a reassignment, which waits for that before it deletes the others.

use std::sync::Arc;
use std::time::Duration;

use super::registry::Registry;
use crate::cluster::replica::ControllerQueues;
use crate::runtime::executor::Executor;
use crate::util::trace;

/// The pause after a round in which no replica could be read.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Reads one replica at a time. The replicas take turns, so a large or unreadable one does not hold up the others.
pub(super) async fn verify_replicas(executor: Arc<Executor>, registry: Arc<Registry>, queues: Arc<ControllerQueues>) {
    loop {
        queues.verifications.ready().await;
        let mut failures = Vec::new();
        let mut has_progressed = false;
        for id in queues.verifications.drain() {
            let Some(replica) = registry.get(id) else { continue };
            let partition = replica.partition().clone();
            match executor.run_scan(move || replica.health().continue_verification()).await {
                Ok(()) => has_progressed = true,
                Err(error) => failures.push((partition, error)),
            }
        }
        if has_progressed || failures.is_empty() {
            continue;
        }
        for (partition, error) in failures {
            trace::warn!(partition, error = &error, "failed to verify the replica for its reassignment, retrying");
        }
        executor.sleep(RETRY_INTERVAL).await;
    }
}
