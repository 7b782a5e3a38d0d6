//! Stops the nodes of a cluster that was *superseded*, that is, replaced by another cluster. This happens in two ways:
//!
//! - The cluster has lost its majority, and an operator has *recovered* some of its nodes, the *survivors*, into a new
//!   cluster. The other nodes are *lost*, but may come back.
//! - The cluster has met another one with the same cluster id, and has [yielded](rivalry) to it.
//!
//! Whenever a survivor rejects a frame from another cluster, it includes the ids of the metadata logs that it has left.
//! It also sends such rejections to the lost nodes unasked. A node that follows one of those logs *retires*: it marks
//! its directory, stops, and tells the rest of its cluster.

pub(super) mod rivalry;

use std::sync::Arc;

use super::MemberContext;
use super::connection::ControllerConnection;
use crate::cluster::rpc::router::Router;
use crate::directory::log_dir::LogDir;
use crate::directory::log_manager::LogManager;
use crate::error::{Error, LogDirProblem, Result};
use crate::metadata::feed::MetadataFeed;
use crate::storage::checkpoint::write_atomically;
use crate::storage::directory::file_exists;
use crate::util::trace;

/// Keeps a node of a superseded cluster from starting. It is empty, so that it fits on a full disk.
pub(super) const SUPERSEDED_FILE: &str = "superseded.taffrail";

/// Keeps telling the lost nodes that their cluster was superseded. Runs on a survivor, and never returns. The survivor
/// cannot wait to be contacted, because the lost nodes may have no reason to send it anything, for example if it was
/// not a voter.
pub(super) async fn notify_lost_nodes(connection: &ControllerConnection, router: &Router, feed: &MetadataFeed) {
    loop {
        for &node in feed.image().unregistered_nodes().keys() {
            router.other_clusters().announce_superseded(node);
        }
        connection.executor().sleep(connection.config().heartbeat_interval).await;
    }
}

/// Stops this node for good if its cluster turns out to be superseded.
pub(super) struct Retirement {
    connection: Arc<ControllerConnection>,
    router: Arc<Router>,
    log_manager: Arc<LogManager>,
}

impl Retirement {
    pub(super) fn new(context: &MemberContext<'_>, connection: Arc<ControllerConnection>) -> Self {
        Self { connection, router: Arc::clone(context.router), log_manager: Arc::clone(context.log_manager) }
    }

    /// Returns `true` if this node has learned that its cluster was superseded.
    pub(super) fn is_required(&self) -> bool {
        self.connection.locator().log_id().is_some_and(|log_id| self.router.other_clusters().is_superseded(log_id))
    }

    /// Waits until [`Self::is_required`] holds, and returns the error with which the node stops.
    pub(super) async fn until_required(&self) -> Error {
        self.router.other_clusters().superseded_logs_changed().until_true(|| self.is_required()).await;
        self.log_manager.log_dir().error(LogDirProblem::Superseded)
    }

    /// Marks the directory, and starts to tell the other nodes, which may not reach any survivor.
    pub(super) async fn retire(self) {
        let executor = Arc::clone(self.connection.executor());
        let log_manager = Arc::clone(&self.log_manager);
        // The node must stop even if its disk does not respond.
        let deadline = executor.now().after(self.connection.config().stop_timeout());
        executor.spawn_control(self.notify_own_cluster()).detach();
        let marked = executor.run_blocking(move || mark_superseded(log_manager.log_dir()));
        executor.timeout_at(deadline, marked).await;
    }

    async fn notify_own_cluster(self) {
        let locator = self.connection.locator();
        let Some(log_id) = locator.log_id() else { return };
        self.router.other_clusters().set_former_log_ids(vec![log_id]);
        loop {
            for &node in &locator.known_nodes() {
                self.router.other_clusters().announce_superseded(node);
            }
            self.connection.executor().sleep(self.connection.config().heartbeat_interval).await;
        }
    }
}

/// Returns whether the directory's node has learned that its cluster was superseded.
pub(super) fn is_superseded(log_dir: &LogDir) -> Result<bool> {
    file_exists(&*log_dir.storage, &log_dir.path(SUPERSEDED_FILE))
}

fn mark_superseded(log_dir: &LogDir) {
    if let Err(error) = write_atomically(&*log_dir.storage, &log_dir.path(SUPERSEDED_FILE), &[]) {
        trace::warn!(
            log_dir.directory,
            error = &error,
            "failed to mark the directory as superseded; do not start this node again"
        );
    }
}
