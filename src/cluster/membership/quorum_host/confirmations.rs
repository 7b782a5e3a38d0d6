//! Shows other processes that this voter's metadata log is up to date.
//!
//! The files of a voter that is cut off or paused look like those of a healthy voter in an idle cluster, so a backup
//! could not tell that they are outdated. Each voter therefore keeps asking the controller for the end of the metadata
//! log. When its own log has reached that end, it *confirms* so by changing the modification time of `meta.properties`.
//! That needs no space and no sync.
//!
//! A backup waits for two confirmations. The first may answer a request from before the backup began. The voter sends
//! its next request only after that confirmation, so the second one shows that the metadata log has everything that was
//! committed when the backup began.

use std::sync::Arc;
use std::time::Duration;

use super::QuorumHost;
use crate::cluster::membership::publisher::MetadataPublisher;
use crate::directory::log_dir::META_PROPERTIES_FILE;
use crate::error::{Error, Result};
use crate::protocol::{FetchMetadataRequest, QuorumState};
#[cfg(feature = "tools")]
use crate::tools::backup::source_node::OTHER_PROCESS_TIMEOUT;
use crate::types::Offset;
use crate::util::trace;

const INTERVAL: Duration = Duration::from_secs(2);
#[cfg(feature = "tools")]
const _: () = assert!(2 * INTERVAL.as_millis() < OTHER_PROCESS_TIMEOUT.as_millis(), "a backup would give up too soon");

/// Never returns.
pub(in crate::cluster::membership) async fn run(host: Arc<QuorumHost>, publisher: Arc<MetadataPublisher>) {
    let connection = &host.connection;
    let node_id = connection.env().node_id();
    let mut has_warned = false;
    loop {
        // Nothing is committed without the only voter, so its log needs no confirmation.
        let is_needed = |quorum: &QuorumState| {
            quorum.is_active && quorum.voters.len() > 1 && quorum.voters.iter().any(|voter| voter.node_id == node_id)
        };
        connection.locator().until(&is_needed).await;
        // An error only skips this confirmation. It is not logged, because failed heartbeats already report a
        // controller that does not respond.
        let end = committed_end(&host, &publisher).await;
        connection.executor().sleep(INTERVAL).await;
        let stored_end = host.state.lock().committed_end;
        if !end.is_ok_and(|end| end <= stored_end) {
            continue;
        }
        let confirming = Arc::clone(&host);
        if let Err(error) = connection.executor().run_blocking(move || confirm(&confirming)).await
            && !has_warned
        {
            trace::warn!(connection.env(), error = &error, "other processes cannot back up this node");
            has_warned = true;
        }
    }
}

/// Returns an index that is above all entries that were committed before the call.
async fn committed_end(host: &QuorumHost, publisher: &MetadataPublisher) -> Result<Offset> {
    let deadline = host.connection.request_deadline();
    let version = host.connection.call_once(&FetchMetadataRequest::default(), deadline).await?.metadata_version;
    publisher.wait_for(deadline, &|image| image.version() >= version).await?;
    Ok(host.history.feed.end())
}

fn confirm(host: &QuorumHost) -> Result<()> {
    let log_dir = host.log_manager.log_dir();
    let path = log_dir.path(META_PROPERTIES_FILE);
    let now = host.connection.env().clock().wall();
    log_dir.storage.set_modified(&path, now).map_err(|error| Error::io("set the modification time of", path, error))
}
