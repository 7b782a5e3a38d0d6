//! Keeps a node without an object store from using tiered topics, whose older records it could not read.

use std::path::Path;

use super::log_manager::LogManager;
use crate::error::{Error, Result, TierProblem};
use crate::log::metadata::state_machine::{Command, MetadataImage};

impl LogManager {
    /// Fails if this node has no object store, which `topic` needs.
    pub(super) fn require_store(&self, topic: &str) -> Result<()> {
        match self.tier() {
            Some(_) => Ok(()),
            None => Err(no_store_error(&self.log_dir().directory, topic)),
        }
    }

    /// Fails if `command` would enable remote storage, but this node has no object store.
    pub(crate) fn check_store_for_command(&self, command: &Command, image: &MetadataImage) -> Result<()> {
        match topic_enabled_by(command, image) {
            Some(topic) => self.require_store(topic),
            None => Ok(()),
        }
    }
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
