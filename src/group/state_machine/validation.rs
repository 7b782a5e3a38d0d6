//! Validates group ids and member settings, for both the client and the coordinator.

use std::time::Duration;

use super::protocol::{MemberDetails, PatternScope, Subscription};
use super::topics::compile_pattern;
use crate::config::invalid_setting;
use crate::error::{Error, Result};
use crate::types::{TopicId, check_topic_name};

/// Maximum length of a string in Kafka's non-flexible encoding.
const MAX_NAME_BYTES: usize = i16::MAX as usize;

/// Maximum total size of a subscription's topic names and pattern. The member record must fit in a batch.
const MAX_SUBSCRIPTION_BYTES: usize = 256 * 1024;

/// Checks that `group` is a valid group id.
pub(crate) fn check_group_id(group: &str) -> Result<()> {
    check_name(group, "group id must not be empty", "group id must not exceed 32,767 bytes")
}

pub(super) fn check_name(name: &str, empty_reason: &'static str, too_long_reason: &'static str) -> Result<()> {
    if name.is_empty() {
        return Err(Error::InvalidName { name: name.to_owned(), reason: empty_reason });
    }
    check_name_length(name, too_long_reason)
}

/// Checks a name that may be empty.
pub(super) fn check_name_length(name: &str, too_long_reason: &'static str) -> Result<()> {
    if name.len() > MAX_NAME_BYTES {
        return Err(Error::InvalidName { name: name.to_owned(), reason: too_long_reason });
    }
    Ok(())
}

/// Validates a member's details, except for the session timeout. That is validated separately, after the coordinator
/// has capped it.
pub(crate) fn check_details(details: &MemberDetails) -> Result<()> {
    let MemberDetails { instance_id, rack, client_id, client_host, subscription, .. } = details;
    let too_long_reason = "instance id, rack, client id and client host must not exceed 32,767 bytes";
    let empty_reason = "instance id and rack must not be empty";
    if let Some(instance_id) = instance_id {
        check_name(instance_id, empty_reason, too_long_reason)?;
    }
    if let Some(rack) = rack {
        check_name(rack, empty_reason, too_long_reason)?;
    }
    check_name_length(client_id, too_long_reason)?;
    check_name_length(client_host, too_long_reason)?;
    check_subscription(subscription)?;
    check_timeout("max_poll_interval", details.rebalance_timeout)
}

fn check_subscription(subscription: &Subscription) -> Result<()> {
    for topic in &subscription.topics {
        check_topic_name(topic).map_err(|reason| Error::InvalidName { name: topic.clone(), reason })?;
    }
    let mut bytes: usize = subscription.topics.iter().map(String::len).sum();
    if let Some(pattern) = &subscription.pattern {
        bytes += pattern.len();
    }
    if let PatternScope::Authorized(ids) = &subscription.pattern_scope {
        bytes += ids.len() * size_of::<TopicId>();
    }
    if bytes > MAX_SUBSCRIPTION_BYTES {
        let reason =
            format!("topic names and pattern total {bytes} bytes, above the limit of {MAX_SUBSCRIPTION_BYTES}");
        return Err(Error::InvalidConfig { setting: "subscription", reason });
    }
    if let Some(pattern) = &subscription.pattern
        && !matches!(subscription.pattern_scope, PatternScope::Authorized(_))
    {
        compile_pattern(pattern)?;
    }
    Ok(())
}

/// Checks that `timeout` is a positive `i32` in milliseconds, as Kafka's records require.
pub(crate) fn check_timeout(setting: &'static str, timeout: Duration) -> Result<()> {
    if let Ok(millis) = i32::try_from(timeout.as_millis())
        && millis > 0
    {
        return Ok(());
    }
    Err(invalid_setting(setting, format!("{timeout:?} is not between 1 ms and {} ms", i32::MAX)))
}
