//! Guards the controller's commands in a cluster that has just started, and so may be an old copy of the log, such as a
//! restored backup.
//!
//! To find out, each leader compares its log with the *manifest*, the bucket's list of the partition's uploads. A
//! mismatch is stored in the metadata as a *conflict*. The node's *startup barrier* opens once the comparisons have
//! finished or timed out.
//!
//! A command that deletes a topic's uploads waits for the comparisons of that topic, because nobody can make them once
//! the topic is gone.

use std::time::Duration;

use crate::directory::tier::catalog_gate::{CatalogGate, LeaderProgress};
use crate::directory::tier::trust::conflicts;
use crate::directory::tier::trust::startup_barrier::COMPARISON_BUDGET;
use crate::error::{Error, Result, TierProblem};
use crate::metadata::state_machine::{Command, MetadataImage, TopicImage};
use crate::tiering::bucket::is_fault;
use crate::tiering::format::CATALOG_KEY;

const STORE_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns `command`. While the startup barrier is closed, any conflict that the command stores for one partition
/// becomes a conflict of the whole log, because the other disks may be old too.
pub(crate) fn widen_conflicts(gate: &CatalogGate, mut command: Command) -> Command {
    if let Command::ChangeSettings { changes } = &mut command
        && !gate.startup.is_open()
    {
        conflicts::widen(changes);
    }
    command
}

/// Returns once the controller may execute `command`. Fails if the store keeps the leaders from comparing.
pub(crate) async fn wait_for_leaders(gate: &CatalogGate, command: &Command, image: &MetadataImage) -> Result<()> {
    let Some(topic) = topic_that_loses_its_tier(command, image) else { return Ok(()) };
    let remote = &gate.remote;
    let executor = remote.executor();
    let partitions: Vec<_> = (0..topic.config.partitions).map(|index| (topic, index)).collect();
    loop {
        // The time limit applies only once the barrier is open, and counts from the store's first answer. While the
        // catalog is unreadable, the barrier stays closed, and the leaders cannot compare either.
        let usable_since = if gate.startup.is_open() { gate.first_answer.get() } else { None };
        let has_waited_enough = usable_since.is_some_and(|time| executor.now().since(*time) >= COMPARISON_BUDGET);
        if has_waited_enough || remote.conflicts.blocking_key().is_some() {
            return Ok(());
        }
        let progress = gate.leader_progress(&partitions).await;
        if progress == LeaderProgress::Compared {
            return Ok(());
        }
        if usable_since.is_none() {
            let response = executor.timeout_at(executor.now().after(STORE_TIMEOUT), gate.load(image)).await;
            match response {
                Some(Ok(_)) => {}
                // A restored log has taken over the bucket, so the command affects only this log's disks.
                Some(Err(Error::Tier { problem: TierProblem::Fenced, .. })) => return Ok(()),
                Some(Err(error)) if is_fault(&error) => return Err(error),
                // The catalog's writer reports these errors.
                Some(Err(_)) | None => {
                    let detail =
                        format!("cannot delete the uploads of topic {} before the store has responded", topic.name);
                    return Err(remote.bucket.raise(CATALOG_KEY, TierProblem::Unavailable, detail));
                }
            }
        }
        executor.sleep(POLL_INTERVAL).await;
    }
}

fn topic_that_loses_its_tier<'a>(command: &Command, image: &'a MetadataImage) -> Option<&'a TopicImage> {
    let topic = match command {
        Command::DeleteTopic { name } => image.topic(name)?,
        Command::DeleteTopicById { id } => image.topic_by_id(*id)?,
        Command::SetTopicConfig { name, config } | Command::UpdateTopicConfig { name, config, .. }
            if !config.tiering.is_enabled =>
        {
            image.topic(name)?
        }
        _ => return None,
    };
    if topic.config.tiering.is_enabled && image.bucket()?.is_published { Some(topic) } else { None }
}
