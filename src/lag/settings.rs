//! Lag monitor settings and their validation.

use std::time::Duration;

use super::alert::RetentionMargin;
use crate::config::invalid_setting;
use crate::error::Result;
use crate::util::collections::SortedSet;

#[derive(Clone, Debug)]
pub(super) struct MonitorSettings {
    /// `None` monitors all groups.
    pub(super) groups: Option<SortedSet<String>>,
    /// The time between checks.
    pub(super) interval: Duration,
    /// The sliding window over which rates are averaged.
    pub(super) window: Duration,
    pub(super) margin: RetentionMargin,
    /// The multiple of its topic's mean record rate above which a partition is hot. `None` disables the detection.
    pub(super) hot_partition_threshold: Option<f64>,
}

impl MonitorSettings {
    pub(super) fn validate(&self) -> Result<()> {
        if self.interval.is_zero() {
            return Err(invalid_setting("interval", "must be greater than zero"));
        }
        if self.window < self.interval {
            return Err(invalid_setting("window", "must be at least as long as the interval"));
        }
        if let Some(multiple) = self.hot_partition_threshold
            && (multiple.is_nan() || multiple < 1.0)
        {
            return Err(invalid_setting("hot_partition_threshold", "must be at least 1"));
        }
        if let RetentionMargin::Fraction(fraction) = self.margin
            && !fraction.is_valid()
        {
            return Err(invalid_setting("margin", "the fraction must be between 0 and 1"));
        }
        Ok(())
    }

    pub(super) fn monitors_group(&self, group: &str) -> bool {
        self.groups.as_ref().is_none_or(|groups| groups.contains(group))
    }
}
