//! Handles requests to create, change and delete topics.

use crate::config::MAX_PARTITIONS;
use crate::controller::client::{ControllerClient, ControllerMode};
use crate::controller::standalone::AdminGuard;
use crate::directory::log_dir::LogDir;
use crate::error::Result;
use crate::group::coordinator::GroupCoordinator;
use crate::metadata::state_machine::{Command, Reply, check_allowed_topic_name};

/// A stateless handler for topic commands, which involve several components.
pub(crate) struct Admin<'a> {
    pub(crate) controller: &'a ControllerClient,
    pub(crate) groups: &'a GroupCoordinator,
    pub(crate) log_dir: &'a LogDir,
}

impl Admin<'_> {
    /// Commits a controller command for `topic` and updates the local partitions to match.
    pub(crate) fn execute(&self, topic: &str, command: Command) -> Result<Reply> {
        let controller = match self.controller.mode() {
            ControllerMode::Standalone(controller) => controller,
            ControllerMode::Cluster(member) => return member.execute_blocking(command),
        };
        let mut guard = match command {
            Command::CreateTopic { .. } | Command::EnsureTopic { .. } => controller.lock_after_removal(topic)?,
            _ => controller.lock()?,
        };
        self.prepare_new_partitions(&mut guard, topic, &command)?;
        guard.execute_for_topic(topic, command)
    }

    /// Like [`Self::execute`], but does not block the thread while it waits for another node.
    pub(crate) async fn execute_async(
        &self,
        topic: &str,
        command: Command,
        deadline: crate::clock::MonotonicTime,
    ) -> Result<Reply> {
        match self.controller.cluster() {
            Some(member) => member.execute(command, deadline).await,
            None => self.execute(topic, command),
        }
    }

    /// Prepares for a command that creates partitions.
    ///
    /// The directories and committed offsets of a deleted topic with the same name must be gone before the new topic is
    /// visible. The new directory names must also be free, because once the metadata lists the partitions, the log
    /// tries to create their directories every time it is opened.
    fn prepare_new_partitions(&self, guard: &mut AdminGuard<'_>, topic: &str, command: &Command) -> Result<()> {
        let total = match command {
            Command::CreateTopic { config, .. } | Command::EnsureTopic { config, .. } => config.partitions,
            Command::AddPartitions { total, .. } => *total,
            _ => return Ok(()),
        };
        if check_allowed_topic_name(topic).is_err() {
            return Ok(()); // The controller rejects the name.
        }
        // Query the controller rather than the cached image: a deletion that returned an error may still be committed.
        let (reply, mut failures) = guard.execute(Command::CountPartitions { name: topic.to_owned() });
        let Reply::PartitionCount { count: current_count } = reply? else { return Err(Reply::UNEXPECTED) };
        if current_count == 0 {
            if matches!(command, Command::AddPartitions { .. }) {
                return Ok(()); // The controller rejects the unknown topic.
            }
            self.groups.delete_offsets_for_topic(topic)?;
        }
        if total <= current_count {
            return Ok(());
        }
        if let Err(conflict) = self.log_dir.check_paths_available(topic, current_count..total) {
            // A directory may be left over from a failed deletion. If so, that failure is the more useful error.
            let deletion_error = failures.remove(topic);
            return Err(deletion_error.unwrap_or(conflict));
        }
        // Check the disk space first, because a committed partition count cannot be reduced. If the topic has records
        // and its new partitions cannot be created, the log would fail to open. A count above the maximum needs no
        // check, because the controller rejects it.
        let grows_existing_topic = matches!(command, Command::AddPartitions { .. });
        if grows_existing_topic && total <= MAX_PARTITIONS {
            self.log_dir.check_space_for_partitions(total - current_count)?;
        }
        Ok(())
    }
}
