//! Keeps a node without an object store from using tiered topics, whose older records it could not read. Also keeps the
//! application from changing the topics of a *read replica*, a log that only reads another log's bucket.

use std::path::Path;

use super::log_dir::LogDir;
use super::log_manager::LogManager;
use crate::config::BucketAccess;
use crate::error::{Error, Result, TierProblem};
use crate::metadata::state_machine::{Command, MetadataImage, is_internal};

impl LogManager {
    /// Fails if this node has no object store, which `topic` needs.
    pub(super) fn require_store(&self, topic: &str) -> Result<()> {
        match self.tier() {
            Some(_) => Ok(()),
            None => Err(no_store_error(&self.log_dir().directory, topic)),
        }
    }

    /// Fails if `command` would enable remote storage, but this node has no object store, or if it would change a
    /// topic of a read replica.
    pub(crate) fn check_store_for_command(&self, command: &Command, image: &MetadataImage) -> Result<()> {
        let is_read_replica = image.bucket().is_some_and(|identity| identity.access == BucketAccess::ReadReplica);
        if is_read_replica && let Some(topic) = topic_changed_by(command, image) {
            let detail = format!("a read replica cannot create, change or delete topic {topic}");
            return Err(Error::local_tier(&self.log_dir().directory, TierProblem::NotOwner, detail));
        }
        let Some(topic) = topic_enabled_by(command, image) else { return Ok(()) };
        self.require_store(topic)
    }
}

/// Fails if the directory has a tiered replica. A node without an object store calls this when it opens. It has no
/// metadata at that point, so this looks at the partitions' files.
pub(crate) fn check_no_tiered_replica(log_dir: &LogDir) -> Result<()> {
    // An unreadable directory must not stop the whole node. It is reported when the replicas are opened.
    for name in log_dir.list_partitions().unwrap_or_default() {
        if matches!(log_dir.is_tiered(&name), Ok(true)) {
            return Err(no_store_error(&log_dir.directory, &name.topic));
        }
    }
    Ok(())
}

/// Returns the error for a node that has no object store, but needs one for `topic`.
pub(crate) fn no_store_error(directory: &Path, topic: &str) -> Error {
    let detail = format!("topic {topic} needs remote storage, but this node has no object store");
    Error::Tier { location: directory.display().to_string(), problem: TierProblem::NoStore, detail }
}

/// Returns the name of the topic whose remote storage `command` would enable.
fn topic_enabled_by<'c>(command: &'c Command, image: &MetadataImage) -> Option<&'c str> {
    let (Command::CreateTopic { name, config, .. }
    | Command::EnsureTopic { name, config, .. }
    | Command::SetTopicConfig { name, config }
    | Command::UpdateTopicConfig { name, config, .. }) = command
    else {
        return None;
    };
    let was_enabled = image.topic(name).is_some_and(|topic| topic.config.tiering.is_enabled);
    if config.tiering.is_enabled && !was_enabled { Some(name) } else { None }
}

/// Returns the name of the topic that an application's `command` would change, unless that is an internal topic.
fn topic_changed_by<'a>(command: &'a Command, image: &'a MetadataImage) -> Option<&'a str> {
    let name = match command {
        Command::EnsureTopic { name, .. } if image.topic(name).is_some() => return None,
        Command::CreateTopic { name, .. }
        | Command::EnsureTopic { name, .. }
        | Command::DeleteTopic { name }
        | Command::AddPartitions { name, .. }
        | Command::SetTopicConfig { name, .. }
        | Command::UpdateTopicConfig { name, .. } => name,
        Command::DeleteTopicById { id } => image.topic_name(*id)?,
        _ => return None,
    };
    if is_internal(name) { None } else { Some(name) }
}
