//! Converts and validates a topic's settings for tiered storage (KIP-405, KIP-950).

use std::time::Duration;

use super::ParseResult;
use crate::config::{TopicConfig, TopicTiering, invalid_setting};
use crate::error::{Error, Result};

/// Kafka's value for a local limit that equals the topic's retention. The fields hold `None` instead.
const INHERITED: i64 = -2;
/// Kafka's value for no limit. The fields of [`TopicTiering`] hold `u64::MAX` or `Duration::MAX` instead.
const NO_LIMIT: i64 = -1;

impl TopicConfig {
    /// Returns the settings for the topic's partitions, in which an unlimited local retention is `None`.
    pub(crate) fn effective_tiering(&self) -> TopicTiering {
        let mut settings = self.tiering;
        if settings.local_age == Some(Duration::MAX) {
            settings.local_age = None;
        }
        if settings.local_bytes == Some(u64::MAX) {
            settings.local_bytes = None;
        }
        settings
    }

    /// As in Kafka, conflicts between the settings matter only while remote storage is enabled.
    pub(in crate::config) fn validate_tiering(&self) -> Result<()> {
        let tiering = &self.tiering;
        if !tiering.is_enabled {
            return Ok(());
        }
        if tiering.is_copy_disabled && self.partition.cleanup_policy.compacts() {
            let reason = "would stop the compaction of this topic, which cleans only uploaded records".to_owned();
            return Err(Error::InvalidConfig { setting: "remote.log.copy.disable", reason });
        }
        let retention = &self.partition.retention;
        self.check_local_limit("local.retention.ms", tiering.local_age.map(to_millis), retention.age.map(to_millis))?;
        self.check_local_limit("local.retention.bytes", tiering.local_bytes, retention.bytes)
    }

    fn check_local_limit(&self, setting: &'static str, local: Option<u64>, total: Option<u64>) -> Result<()> {
        let Some(local) = local else { return Ok(()) };
        let total = total.unwrap_or(u64::MAX);
        let total_key = setting.trim_start_matches("local.");
        if local > total {
            return Err(invalid_setting(setting, format!("must not exceed {total_key}, which is {total}")));
        }
        if local < total && self.tiering.is_copy_disabled {
            let reason = format!("must be -2 or equal to {total_key} while remote.log.copy.disable is true");
            return Err(Error::InvalidConfig { setting, reason });
        }
        Ok(())
    }
}

pub(super) fn parse_local_age(text: &str) -> ParseResult<Option<Duration>> {
    Ok(parse_local_limit(text, "milliseconds")?.map(from_millis))
}

pub(super) fn parse_local_limit(text: &str, unit: &str) -> ParseResult<Option<u64>> {
    match text.trim().parse::<i64>() {
        Ok(INHERITED) => Ok(None),
        Ok(NO_LIMIT) => Ok(Some(u64::MAX)),
        Ok(value @ 0..) => Ok(Some(value.cast_unsigned())),
        _ => Err(format!("expected a number of {unit}, -1 for unlimited or -2 for the topic's limit, got {text:?}")),
    }
}

pub(super) fn format_local_limit(limit: Option<u64>) -> String {
    match limit {
        None => INHERITED.to_string(),
        Some(u64::MAX) => NO_LIMIT.to_string(),
        Some(value) => value.to_string(),
    }
}

pub(super) fn to_millis(age: Duration) -> u64 {
    u64::try_from(age.as_millis()).unwrap_or(u64::MAX)
}

const fn from_millis(millis: u64) -> Duration {
    if millis == u64::MAX { Duration::MAX } else { Duration::from_millis(millis) }
}
