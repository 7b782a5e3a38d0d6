//! Makes the partition leaders on this node turn their clients away while the node may be cut off from the cluster.
//!
//! A node that is cut off does not learn that other replicas have become the leaders of its partitions. A leader is
//! therefore called *stranded* while its node hears from no controller, and a follower that could replace it has fallen
//! silent. A stranded leader rejects the requests that wait for a commit, and all requests of Kafka clients.
//!
//! This costs no commits if the leader has not been replaced. It could not commit anyway, because only a controller can
//! remove the silent follower from the ISR.

use std::collections::VecDeque;
use std::sync::Arc;

use super::connection::ControllerConnection;
use crate::cluster::replica_manager::ReplicaManager;
use crate::runtime::executor::race;

/// The number of checks for which a follower must have been silent. Counting checks instead of time keeps a pause of
/// this process from looking like silence.
const SILENT_CHECKS: u32 = 8;

/// Checks the leaders whenever there is no controller. Never returns.
pub(super) async fn watch(connection: Arc<ControllerConnection>, replicas: Arc<ReplicaManager>) {
    let locator = connection.locator();
    loop {
        locator.until(&|quorum| !quorum.is_active).await;
        race(locator.until(&|quorum| quorum.is_active), check_leaders(&connection, &replicas)).await;
        // With a controller, no leader is stranded.
        replicas.update_stranded_leaders(None);
    }
}

async fn check_leaders(connection: &ControllerConnection, replicas: &ReplicaManager) {
    let config = connection.config();
    let executor = connection.executor();
    // A leader learns that a follower has received a response only from that follower's next fetch. Idle fetches are up
    // to `max_fetch_wait` apart, so allow extra time for them.
    let max_silence = config.session_timeout.saturating_add(config.max_fetch_wait.saturating_mul(2));
    let mut check_times = VecDeque::new();
    loop {
        check_times.push_back(executor.now());
        if check_times.len() > SILENT_CHECKS as usize {
            // The oldest check is at least `max_silence` ago. A follower counts as silent unless it is known to have
            // followed its leader since then.
            replicas.update_stranded_leaders(check_times.pop_front());
        }
        executor.sleep(max_silence / SILENT_CHECKS).await;
    }
}
