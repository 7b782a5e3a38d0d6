//! Finds out how old the state in a directory is, from its markers and the times of its files.

use std::time::Duration;

use crate::config::PartitionConfig;
use crate::directory::backup_dir::backup_info;
use crate::directory::log_dir::META_PROPERTIES_FILE;
use crate::error::{Error, Result};
use crate::node::maintenance::CHECKPOINT_INTERVAL;
use crate::storage::checkpoint::{clean_shutdown_file, properties};
use crate::storage::directory::{LOCK_FILE_NAME, if_exists, is_seen_locked, list, list_if_exists};
use crate::tools::read_only::stored_log::StoredLog;
use crate::types::Timestamp;

/// By default, a running node stores the high watermark of each replica within this time. The replica first passes it
/// to the log, which then saves its checkpoints.
pub(crate) const CHECKPOINT_DELAY: Duration =
    PartitionConfig::DEFAULT_CHECKPOINT_INTERVAL.saturating_add(CHECKPOINT_INTERVAL);

/// How current the answers of a [`ReadOnlyLog`](crate::tools::ReadOnlyLog) are.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Freshness {
    /// What has last happened to the directory.
    pub state: DirectoryState,
    /// The time up to which the directory shows the state of the log. Later records, commits and changes of a group's
    /// members can be missing.
    ///
    /// For a node of a cluster, this allows for the delay with which a node stores its high watermarks at the
    /// default `checkpoint_interval`. A topic with a longer interval can be older by the difference. A voter also shows
    /// when it was last in contact with its cluster. Any other node can be cut off without showing it.
    pub as_of: Timestamp,
}

/// Whether a directory is still being written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum DirectoryState {
    /// A process has the log open. This can be seen only on Linux, and not from another container or machine.
    Running,
    /// The log was closed cleanly.
    Closed,
    /// The log was not closed, and no process is seen to have it open. It has crashed, or is running out of sight.
    NotClosed,
    /// The directory is a backup.
    Backup,
}

pub(super) fn freshness(log: &StoredLog, now: Timestamp) -> Result<Freshness> {
    let (storage, directory) = (&*log.source.storage, &log.source.directory);
    if let Some(backup) = backup_info(storage, directory)? {
        return Ok(Freshness { state: DirectoryState::Backup, as_of: backup.created });
    }
    let (state, mut as_of) = if let Some(closed_at) = modified(log, clean_shutdown_file::NAME)? {
        (DirectoryState::Closed, closed_at)
    } else if is_seen_locked(storage, &directory.join(LOCK_FILE_NAME)) {
        (DirectoryState::Running, now)
    } else {
        (DirectoryState::NotClosed, last_write(log)?)
    };
    if log.is_cluster_node {
        if state != DirectoryState::Closed {
            as_of -= CHECKPOINT_DELAY;
        }
        if let Some(contact) = last_contact(log)? {
            as_of = as_of.min(contact);
        }
    }
    Ok(Freshness { state, as_of: as_of.min(now) })
}

/// Returns the time of the latest write to a file at the top of the directory, or to the last segment of a partition.
fn last_write(log: &StoredLog) -> Result<Timestamp> {
    let (storage, directory) = (&*log.source.storage, &log.source.directory);
    let mut latest = None;
    for entry in list(storage, directory)? {
        let name = if entry.is_directory {
            // A directory such as `lost+found` may be unreadable. Leaving it out can only make the result earlier.
            let Ok(Some(files)) = list_if_exists(storage, &directory.join(&entry.name)) else { continue };
            let segments = files.iter().filter(|file| file.name.rsplit('.').next() == Some("log"));
            let Some(last_segment) = segments.map(|file| &file.name).max() else { continue };
            format!("{}/{last_segment}", entry.name)
        } else {
            entry.name
        };
        latest = latest.max(modified(log, &name)?);
    }
    Ok(latest.unwrap_or_default())
}

/// Returns the time at which a voter last confirmed that it has the cluster's metadata. A voter changes the
/// modification time of `meta.properties` whenever it finds that its metadata log has caught up with the controller's.
/// Returns `None` for the only voter, and for a node that is not a voter.
fn last_contact(log: &StoredLog) -> Result<Option<Timestamp>> {
    let path = log.source.directory.join(META_PROPERTIES_FILE);
    let Some(stored) = properties::read_if_intact(&*log.source.storage, &path)? else { return Ok(None) };
    let voters = log.voters(stored.node_id)?;
    let confirms = voters.len() > 1 && voters.contains(&stored.node_id);
    if confirms { modified(log, META_PROPERTIES_FILE) } else { Ok(None) }
}

fn modified(log: &StoredLog, name: &str) -> Result<Option<Timestamp>> {
    let path = log.source.directory.join(name);
    if_exists(log.source.storage.modified(&path)).map_err(|error| Error::io("inspect", path, error))
}
