//! Migrates the topics that release `c2674e2a` or an earlier one has created, by storing today's defaults in them.
//!
//! Some defaults were different then. For example, `retention.ms` was seven days, and now there is no age limit. A log
//! migrates its topics once when it opens.
//!
//! Those releases did not store a value that equalled their default, even if the application had set it. A topic
//! whose retention was set to seven days therefore looks like one without a setting, and loses its age limit. To undo
//! that, the log remembers each topic's former configuration while it runs. If the application passes the same value to
//! `Log::ensure_topic`, the topic gets it back.

use std::sync::Arc;
use std::time::Duration;

use super::client::ControllerClient;
use crate::clock::MonotonicTime;
use crate::config::{BucketAccess, TopicConfig};
use crate::error::Result;
use crate::metadata::cache::MetadataCache;
use crate::metadata::internal_topics::internal_topic_config;
use crate::metadata::state_machine::{Command, MetadataImage, TopicImage, is_internal};
use crate::runtime::background_errors::{ERROR_LIFETIME, report_error};
use crate::runtime::scheduler::Scheduler;
use crate::types::TopicId;
use crate::util::collections::SortedMap;
use crate::util::sync::Mutex;
use crate::util::trace;

/// The time between two attempts in a cluster.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
const _: () = assert!(RETRY_INTERVAL.as_millis() < ERROR_LIFETIME.as_millis(), "a lasting error would expire");
/// How long an attempt waits for the controller.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Migrates the topics of a log that has just opened. A standalone log makes one attempt at once. The node of a cluster
/// waits in the background until it is active, and keeps trying until it has succeeded.
pub(crate) fn start(
    scheduler: &Arc<Scheduler>,
    controller: &Arc<ControllerClient>,
    metadata: &Arc<MetadataCache>,
    former_configs: &Arc<FormerConfigs>,
) {
    let has_outdated_topics = |metadata: &MetadataCache| outdated_topics(&metadata.image()).next().is_some();
    if controller.cluster().is_none() {
        if has_outdated_topics(metadata) {
            // A standalone controller answers at once, and only a closed log fails here.
            let _ = scheduler.block_on(store_all(controller, &metadata.image(), former_configs));
        }
        return;
    }
    let executor = Arc::clone(scheduler.executor());
    let controller = Arc::clone(controller);
    let metadata = Arc::clone(metadata);
    let former_configs = Arc::clone(former_configs);
    let migration = async move {
        let node = controller.env().node_id();
        metadata.changed().until_true(|| metadata.image().active_node_epoch(node).is_some()).await;
        while has_outdated_topics(&metadata) {
            store_all(&controller, &metadata.image(), &former_configs).await;
            executor.sleep(RETRY_INTERVAL).await;
        }
    };
    scheduler.executor().spawn(migration).detach();
}

/// Returns the topics that do not store their defaults yet.
fn outdated_topics(image: &MetadataImage) -> impl Iterator<Item = &TopicImage> {
    // A read replica (a log that only reads another log's bucket) takes its settings from the bucket. An imported topic
    // already stores that it has no limits.
    let is_read_replica = image.bucket().is_some_and(|identity| identity.access == BucketAccess::ReadReplica);
    image.topics().filter(move |topic| topic.config.has_unstored_defaults() && !topic.imported && !is_read_replica)
}

/// Stores the defaults of all outdated topics, and reports those for which that fails.
async fn store_all(controller: &ControllerClient, image: &MetadataImage, former_configs: &FormerConfigs) {
    former_configs.remember(image);
    let deadline = controller.env().clock().monotonic().after(TIMEOUT);
    for topic in outdated_topics(image) {
        if let Err(error) = store(controller, topic, deadline).await {
            report_error!(controller.env(), &error, "failed to store the default settings of a topic");
        }
    }
}

async fn store(controller: &ControllerClient, topic: &TopicImage, deadline: MonotonicTime) -> Result<()> {
    let requested = if is_internal(&topic.name) {
        internal_topic_config(&topic.name, controller.env().cluster())
    } else {
        TopicConfig::new()
    };
    let config = topic.config.with_stored_defaults(&requested)?;
    controller.execute_for_topic(&topic.name, update_command(topic, config), deadline).await?;
    let had_age_limit = topic.config.former_defaults().any(|(key, _)| key == "retention.ms");
    if had_age_limit && topic.config.get_cleanup_policy().deletes() {
        trace::warn!(
            controller.env(),
            topic = &topic.name,
            "the topic no longer has a default age limit of seven days; to limit its records' age, name a retention"
        );
    }
    Ok(())
}

/// Returns the command that gives `topic` the `config`, unless its configuration has changed meanwhile.
fn update_command(topic: &TopicImage, config: TopicConfig) -> Command {
    Command::UpdateTopicConfig { name: topic.name.clone(), fingerprint: topic.config.fingerprint(), config }
}

/// The configurations that topics had before they stored their defaults. `Log::ensure_topic` uses them to give a topic
/// a former default back, if the application asks for that value.
#[derive(Debug)]
pub(crate) struct FormerConfigs(Mutex<SortedMap<TopicId, TopicConfig>>);

impl FormerConfigs {
    pub(crate) fn new() -> Self {
        Self(Mutex::new(SortedMap::new()))
    }

    fn remember(&self, image: &MetadataImage) {
        let mut configs = self.0.lock();
        for topic in outdated_topics(image) {
            configs.insert(topic.id, topic.config.clone());
        }
    }

    /// Returns the command that restores those former defaults of the topic `name` that `requested` sets explicitly. If
    /// there is nothing left to restore, or the application has changed the topic since, forgets the topic and returns
    /// `None`.
    pub(crate) fn next_update(
        &self,
        image: &MetadataImage,
        name: &str,
        requested: &TopicConfig,
    ) -> Result<Option<Command>> {
        // The migration may not have seen the topic yet. This adds only topics that do not store their defaults, so it
        // does not bring back a topic that was updated and then forgotten below.
        self.remember(image);
        let Some(topic) = image.topic(name) else { return Ok(None) };
        let mut configs = self.0.lock();
        let Some(former) = configs.get(&topic.id) else { return Ok(None) };
        let restored = former.with_stored_defaults(requested)?;
        // `in_effect` gives the values that this release applies, whether or not they are stored. This release already
        // applies today's defaults to `former`, so storing them makes no difference here. Only a later change does.
        let is_unchanged = former.in_effect() == topic.config.in_effect();
        // A configuration also lists which setters were called. `restored` has no such list, and `to_description` drops
        // it, so that only the settings are compared.
        let needs_update = restored != topic.config.to_description();
        if is_unchanged && needs_update {
            return Ok(Some(update_command(topic, restored)));
        }
        configs.remove(&topic.id);
        Ok(None)
    }
}
