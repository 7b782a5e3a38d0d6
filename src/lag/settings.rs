//! Lag monitor settings and their validation.

use std::collections::BTreeSet;
use std::time::Duration;

use super::alert::RetentionMargin;
use crate::error::{Error, Result};

#[derive(Clone, Debug)]
pub(super) struct MonitorSettings {
    /// `None` monitors all groups.
    pub(super) groups: Option<BTreeSet<String>>,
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
        let invalid = |setting, reason: &str| Err(Error::InvalidConfig { setting, reason: reason.to_owned() });
        match () {
            () if self.interval.is_zero() => invalid("interval", "must be greater than zero"),
            () if self.window < self.interval => invalid("window", "must be at least as long as the interval"),
            () if self.hot_partition_threshold.is_some_and(|multiple| multiple.is_nan() || multiple < 1.0) => {
                invalid("hot_partition_threshold", "must be at least 1")
            }
            () if matches!(self.margin, RetentionMargin::Fraction(fraction) if !fraction.is_valid()) => {
                invalid("margin", "the fraction must be between 0 and 1")
            }
            () => Ok(()),
        }
    }
}
