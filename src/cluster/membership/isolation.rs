//! Makes the leaders of a node give up their clients if it is cut from its peers.
//!
//! Such a node does not learn that it was replaced. A leader is *stranded* while it hears from no controller, and has
//! lost a follower that could replace it. It then rejects whatever waits for a commit, and all requests of Kafka
//! clients. If it has not been replaced, it could not commit anyway, because only a controller can shrink the ISR.

use std::collections::VecDeque;
use std::sync::Arc;

use super::connection::ControllerConnection;
use crate::cluster::replica_manager::ReplicaManager;
use crate::runtime::executor::race;

/// The number of checks for which the followers must have been silent. Counting them excludes pauses of this node.
const SILENT_CHECKS: u32 = 8;

/// Checks the leaders whenever there is no controller. Never returns.
pub(super) async fn watch(connection: Arc<ControllerConnection>, replicas: Arc<ReplicaManager>) {
    let locator = connection.locator();
    loop {
        locator.until(&|quorum| !quorum.is_active).await;
        race(locator.until(&|quorum| quorum.is_active), check_leaders(&connection, &replicas)).await;
        replicas.update_stranded_leaders(None);
    }
}

async fn check_leaders(connection: &ControllerConnection, replicas: &ReplicaManager) {
    let config = connection.config();
    let executor = connection.executor();
    // An idle follower confirms the time of a response only with its next fetch.
    let max_silence = config.session_timeout.saturating_add(config.max_fetch_wait.saturating_mul(2));
    let mut check_times = VecDeque::new();
    loop {
        check_times.push_back(executor.now());
        if check_times.len() > SILENT_CHECKS as usize {
            replicas.update_stranded_leaders(check_times.pop_front());
        }
        executor.sleep(max_silence / SILENT_CHECKS).await;
    }
}
