//! Group coordinator configuration.

use std::time::Duration;

use super::invalid_setting;
use crate::error::Result;

/// Configuration shared by all consumer groups of a log.
///
/// ```
/// use std::time::Duration;
/// use taffrail::config::GroupConfig;
/// use taffrail::Log;
/// # let directory = tempfile::tempdir()?;
/// let groups = GroupConfig::new().session_timeout(Duration::from_secs(10)).max_members(100);
/// let log = Log::builder(directory.path().join("data")).groups(groups).open()?;
/// # log.close()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[must_use]
pub struct GroupConfig {
    pub(crate) session_timeout: Duration,
    pub(crate) heartbeat_interval: Duration,
    pub(crate) offsets_retention: Option<Duration>,
    pub(crate) max_members: usize,
    pub(crate) initial_rebalance_delay: Duration,
}

impl Default for GroupConfig {
    fn default() -> Self {
        Self::new()
    }
}

impl GroupConfig {
    /// Creates the default configuration.
    pub const fn new() -> Self {
        Self {
            session_timeout: Duration::from_secs(45),
            heartbeat_interval: Duration::from_secs(5),
            offsets_retention: None,
            max_members: 1000,
            initial_rebalance_delay: Duration::from_secs(3),
        }
    }

    /// Sets how long a member may go without a heartbeat before it is removed and its partitions are reassigned (Kafka:
    /// `group.consumer.session.timeout.ms`). Default: 45 s.
    ///
    /// This is the timeout of Kafka's clients that use the protocol of KIP-848. For a [`Consumer`](crate::Consumer), it
    /// is the upper limit of its own [`session_timeout`](crate::consumer::ConsumerBuilder::session_timeout).
    #[doc(alias = "group.consumer.session.timeout.ms")]
    pub const fn session_timeout(mut self, timeout: Duration) -> Self {
        self.session_timeout = timeout;
        self
    }

    /// Sets the interval between heartbeats (Kafka: `group.consumer.heartbeat.interval.ms`). Default: 5 s.
    ///
    /// A member sends at least three heartbeats per session timeout. In a cluster, a [`Consumer`](crate::Consumer)
    /// sends at least one per second. Members in the coordinator's process are notified of group changes immediately.
    #[doc(alias = "group.consumer.heartbeat.interval.ms")]
    pub const fn heartbeat_interval(mut self, interval: Duration) -> Self {
        self.heartbeat_interval = interval;
        self
    }

    /// Makes unused committed offsets expire after `retention` (Kafka: `offsets.retention.minutes`). By default, a
    /// group and its offsets are kept until [`Log::delete_group`](crate::Log::delete_group) is called, whereas Kafka
    /// keeps them for 7 days. Must be greater than zero.
    ///
    /// With this setting, a group that has neither members nor offsets is deleted, and its next consumer starts at its
    /// [`start_offset`](crate::consumer::ConsumerBuilder::start_offset). A group never expires while any topic names it
    /// in [`Retention::hold_for_groups`](crate::Retention::hold_for_groups).
    ///
    /// For an empty group, the period starts when the last member leaves, or at most ten minutes before the last
    /// [`Consumer`](crate::Consumer) is closed if that is later. For a topic that no member subscribes to any more, it
    /// starts at the commit, or at most an eighth of the period before the subscription ended if that is later.
    ///
    /// Restarts do not affect the period, and downtime counts towards it. If the period ends while the log is down,
    /// consumers have ten minutes after the start to return. Shorter runs add up: if a run lasts for at least 30
    /// seconds, half of it or more counts towards those ten minutes.
    ///
    /// An offset whose last use is unknown gets a whole period from the next start. That is the case if it was
    /// committed without this setting, by Kafka, or by an earlier release.
    #[doc(alias = "offsets.retention.minutes")]
    pub const fn offsets_retention(mut self, retention: Duration) -> Self {
        self.offsets_retention = Some(retention);
        self
    }

    /// Sets the maximum number of members in a group (Kafka: `group.consumer.max.size`). Default: 1,000, whereas
    /// Kafka's is unlimited.
    #[doc(alias = "group.consumer.max.size")]
    pub const fn max_members(mut self, members: usize) -> Self {
        self.max_members = members;
        self
    }

    /// Sets how long an empty group of Kafka clients that use the classic protocol waits for more members before its
    /// first rebalance (Kafka: `group.initial.rebalance.delay.ms`). Default: 3 s.
    ///
    /// Each new member restarts the delay, up to the rebalance timeout of the first member. The delay does not apply to
    /// [`Consumer`](crate::Consumer)s.
    #[doc(alias = "group.initial.rebalance.delay.ms")]
    pub const fn initial_rebalance_delay(mut self, delay: Duration) -> Self {
        self.initial_rebalance_delay = delay;
        self
    }

    /// Returns the value of [`heartbeat_interval`](Self::heartbeat_interval()).
    #[must_use]
    pub const fn get_heartbeat_interval(&self) -> Duration {
        self.heartbeat_interval
    }

    /// Checks the settings without a log. Opening a log runs the same checks.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidConfig`](crate::Error::InvalidConfig) if settings are out of range or conflict with each
    /// other.
    pub fn validate(&self) -> Result<()> {
        if self.heartbeat_interval.is_zero() {
            return Err(invalid_setting("heartbeat_interval", "must be greater than zero"));
        }
        if self.session_timeout <= self.heartbeat_interval {
            let reason = format!(
                "must be greater than heartbeat_interval ({:?}), got {:?}",
                self.heartbeat_interval, self.session_timeout
            );
            return Err(invalid_setting("session_timeout", reason));
        }
        if self.session_timeout > MAX_SESSION_TIMEOUT {
            return Err(invalid_setting("session_timeout", "must be at most 24 hours"));
        }
        if self.initial_rebalance_delay > MAX_SESSION_TIMEOUT {
            return Err(invalid_setting("initial_rebalance_delay", "must be at most 24 hours"));
        }
        if self.offsets_retention.is_some_and(|retention| retention.is_zero()) {
            return Err(invalid_setting("offsets_retention", "must be greater than zero"));
        }
        if self.max_members == 0 {
            return Err(invalid_setting("max_members", "must be at least 1"));
        }
        Ok(())
    }
}

const MAX_SESSION_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
const _: () = assert!(MAX_SESSION_TIMEOUT.as_secs() == 24 * 3600, "the errors of `validate` name this limit");

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Error;

    #[test]
    fn rejects_zero_offsets_retention() {
        let result = GroupConfig::new().offsets_retention(Duration::ZERO).validate();
        assert!(matches!(result, Err(Error::InvalidConfig { setting: "offsets_retention", .. })), "{result:?}");
    }
}
