//! Runs admin commands through the controller and applies the results to the log directory.

use std::collections::VecDeque;
use std::sync::Arc;

use super::Node;
use super::completion::Completion;
use super::controller::{Input, Task};
use super::log_manager::TopicErrors;
use crate::controller::{Command, MetadataImage, Reply, check_allowed_topic_name};
use crate::error::Result;
use crate::sync;
use crate::types::TopicId;

impl Node {
    /// Returns the committed cluster metadata.
    pub(crate) fn metadata_image(&self) -> sync::Arc<MetadataImage> {
        self.image.load()
    }

    /// Generates a random topic id.
    pub(crate) fn new_topic_id(&self) -> TopicId {
        TopicId(self.random.lock().uuid())
    }

    /// Commits a controller command for `topic` and updates the local partitions to match.
    pub(crate) fn execute_admin(&self, topic: &str, command: Command) -> Result<Reply> {
        let _admin_guard = self.lock_admin()?;
        self.prepare_new_partitions(topic, &command)?;
        let reply = self.call_controller(command);
        // Reconcile even after a rejection: the command may have reloaded the metadata log and revealed that an
        // earlier, failed command was committed.
        let failure = self.reconcile().remove(topic);
        let reply = reply?;
        failure.map_or(Ok(reply), Err)
    }

    /// Submits a command to the controller and waits for the reply, without updating the local partitions.
    pub(super) fn call_controller(&self, command: Command) -> Result<Reply> {
        let completion = Arc::new(Completion::new());
        let tasks =
            self.controller.lock().step(self.clock.now(), Input::Command(Box::new(command), Arc::clone(&completion)));
        self.run_controller_tasks(tasks);
        completion.wait()
    }

    /// Runs `tasks`, and any tasks that they produce, on the calling thread.
    pub(super) fn run_controller_tasks(&self, tasks: Vec<Task>) {
        let mut tasks = VecDeque::from(tasks);
        while let Some(task) = tasks.pop_front() {
            let input = match task {
                Task::Snapshot => {
                    self.controller.lock().maybe_snapshot();
                    continue;
                }
                Task::Sync(token, append_ticket) => match self.metadata_partition.wait_durable(append_ticket) {
                    Ok(()) => Input::Synced(token),
                    Err(error) => Input::SyncFailed(token, error),
                },
            };
            let next_tasks = self.controller.lock().step(self.clock.now(), input);
            tasks.extend(next_tasks);
        }
    }

    /// Prepares for a command that creates partitions.
    ///
    /// The directories and committed offsets of a deleted topic with the same name must be gone before the new topic is
    /// visible. The new directory names must also be free, because once the metadata lists the partitions, every open
    /// tries to create them.
    fn prepare_new_partitions(&self, topic: &str, command: &Command) -> Result<()> {
        let total = match command {
            Command::CreateTopic { config, .. } | Command::EnsureTopic { config, .. } => config.partitions,
            Command::AddPartitions { total, .. } => *total,
            _ => return Ok(()),
        };
        if check_allowed_topic_name(topic).is_err() {
            return Ok(()); // The controller rejects the name.
        }
        // Query the controller rather than the cached image: a deletion that returned an error may still be committed.
        let count_command = Command::CountPartitions { name: topic.to_owned() };
        let current_count = match self.call_controller(count_command)? {
            Reply::PartitionCount { count } => count,
            _ => 0,
        };
        let mut failures = self.reconcile_if_needed();
        if current_count == 0 {
            self.delete_offsets_for_topic(topic)?;
        }
        let available = if current_count < total {
            self.log_dir.check_paths_available(topic, current_count..total)
        } else {
            Ok(())
        };
        available.map_err(|conflict| failures.remove(topic).unwrap_or(conflict))
    }

    /// Updates the local partitions to match the metadata, and records whether that succeeded. The maintenance thread
    /// retries failures.
    pub(super) fn reconcile(&self) -> TopicErrors {
        let image = self.image.load();
        let failures = self.apply_metadata();
        *self.reconciled_image.lock() = Some(image).filter(|_| failures.is_empty());
        failures
    }

    /// Reconciles if the last attempt failed or the metadata has changed since, which can happen even for a command
    /// that returned an error. The caller must hold the admin lock.
    pub(super) fn reconcile_if_needed(&self) -> TopicErrors {
        let image = self.image.load();
        let is_current =
            self.reconciled_image.lock().as_ref().is_some_and(|reconciled| sync::Arc::ptr_eq(reconciled, &image));
        if is_current { TopicErrors::new() } else { self.reconcile() }
    }
}
