//! Validates group ids and member settings, for both the client and the coordinator.

use std::time::Duration;

use super::protocol::MemberDetails;
use super::topics::compile_pattern;
use crate::error::{Error, Result};
use crate::types::check_topic_name;

/// Maximum length of a string in Kafka's non-flexible encoding.
const MAX_NAME_BYTES: usize = i16::MAX as usize;

/// Maximum total size of a subscription's topic names and pattern. The member record must fit in a batch.
const MAX_SUBSCRIPTION_BYTES: usize = 256 * 1024;

/// Checks that `group` is a valid group id.
pub(crate) fn check_group_id(group: &str) -> Result<()> {
    check_name(group, "group id must not be empty", "group id must not exceed 32,767 bytes")
}

pub(super) fn check_name(name: &str, empty_reason: &'static str, too_long_reason: &'static str) -> Result<()> {
    let invalid = |reason| Err(Error::InvalidName { name: name.to_owned(), reason });
    match name.len() {
        0 => invalid(empty_reason),
        length if length > MAX_NAME_BYTES => invalid(too_long_reason),
        _ => Ok(()),
    }
}

/// Validates a member's details, except for the session timeout. That is validated separately, after the coordinator
/// has capped it.
pub(crate) fn check_details(details: &MemberDetails) -> Result<()> {
    let MemberDetails { instance_id, rack, client_id, client_host, subscription, .. } = details;
    let too_long_reason = "instance id, rack, client id and client host must not exceed 32,767 bytes";
    for name in [instance_id.as_ref(), rack.as_ref()].into_iter().flatten() {
        check_name(name, "instance id and rack must not be empty", too_long_reason)?;
    }
    for name in [client_id, client_host].into_iter().filter(|name| !name.is_empty()) {
        check_name(name, "", too_long_reason)?;
    }
    for topic in &subscription.topics {
        check_topic_name(topic).map_err(|reason| Error::InvalidName { name: topic.clone(), reason })?;
    }
    let bytes = subscription.topics.iter().chain(&subscription.pattern).map(String::len).sum::<usize>();
    if bytes > MAX_SUBSCRIPTION_BYTES {
        let reason =
            format!("topic names and pattern total {bytes} bytes, above the limit of {MAX_SUBSCRIPTION_BYTES}");
        return Err(Error::InvalidConfig { setting: "subscription", reason });
    }
    if let Some(pattern) = &subscription.pattern {
        compile_pattern(pattern)?;
    }
    check_timeout("max_poll_interval", details.rebalance_timeout)
}

/// Checks that `timeout` is a positive `i32` in milliseconds, as Kafka's records require.
pub(crate) fn check_timeout(setting: &'static str, timeout: Duration) -> Result<()> {
    let millis = i32::try_from(timeout.as_millis()).ok().filter(|millis| *millis > 0);
    let reason = || format!("{timeout:?} is not between 1 ms and {} ms", i32::MAX);
    millis.map(|_| ()).ok_or_else(|| Error::InvalidConfig { setting, reason: reason() })
}
