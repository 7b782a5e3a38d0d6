//! Keeps the settings of one topic from harming the server, and the users of other topics.

use crate::config::TopicConfig;
use crate::error::{Error, Result};
use crate::log::metadata::internal_topics::internal_topic_config;
use crate::wire::codes;
use crate::wire::context::RequestContext;
use crate::wire::security::{Operation, Resource};

/// The settings of an internal topic that cannot make its coordinator's writes too large, or delete its records.
const INTERNAL_TOPIC_SETTINGS: [&str; 6] = [
    "max.compaction.lag.ms",
    "min.cleanable.dirty.ratio",
    "min.compaction.lag.ms",
    "min.insync.replicas",
    "segment.ms",
    "unclean.leader.election.enable",
];

/// Returns the closest value that a client may choose for a setting that Kafka does not have. `value` is normalized.
pub(super) fn limit_own_setting(name: &str, value: String, max_decompressed_bytes: usize) -> Result<String> {
    let (min, max) = match name {
        "taffrail.decompressed.bytes.max" => (0, max_decompressed_bytes as u64),
        // Short intervals keep the background threads busy, and long ones keep memory and files in use.
        "taffrail.checkpoint.interval.ms" | "taffrail.idle.after.ms" => (1000, 3_600_000),
        "taffrail.flush.interval.ms" => (0, 60_000),
        "remote.upload.interval.ms" => (100, u64::MAX),
        "taffrail.commits" if value != "when-stored" => {
            let reason = "only the application can advance the high watermark".to_owned();
            return Err(Error::InvalidConfig { setting: "taffrail.commits", reason });
        }
        _ => return Ok(value),
    };
    Ok(value.parse().unwrap_or(max).clamp(min, max).to_string())
}

/// Checks a change to an internal topic. All users depend on it, so the permission for the topic does not suffice.
pub(super) fn check_internal_topic(
    context: &RequestContext,
    name: &str,
    current: &TopicConfig,
    requested: &TopicConfig,
) -> Result<()> {
    context.authorize(Operation::AlterConfigs, Resource::Cluster).map_err(|_| codes::TOPIC_AUTHORIZATION_FAILED)?;
    let deviations = internal_topic_config(name).differences(requested);
    for change in current.differences(requested) {
        let restores_default = deviations.iter().all(|deviation| deviation.setting != change.setting);
        if !restores_default && !INTERNAL_TOPIC_SETTINGS.contains(&change.setting) {
            let reason = "it cannot be changed for an internal topic".to_owned();
            return Err(Error::InvalidConfig { setting: change.setting, reason });
        }
    }
    Ok(())
}
