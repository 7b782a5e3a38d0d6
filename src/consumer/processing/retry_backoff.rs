//! The delay before a record whose handler has failed is returned again.

use std::time::Duration;

use crate::config::invalid_setting;
use crate::error::Result;

/// The longest backoff in a partition that is being revoked, or whose consumer is closing gracefully. Both wait for the
/// record.
pub(super) const MAX_WHILE_LEAVING: Duration = Duration::from_secs(1);

/// A delay that doubles with each attempt, from `initial` up to `max`.
#[derive(Clone, Copy, Debug)]
pub(in crate::consumer) struct RetryBackoff {
    pub(in crate::consumer) initial: Duration,
    pub(in crate::consumer) max: Duration,
}

impl Default for RetryBackoff {
    fn default() -> Self {
        Self { initial: Duration::from_millis(100), max: Duration::from_secs(5) }
    }
}

impl RetryBackoff {
    pub(super) fn validate(self) -> Result<()> {
        let Self { initial, max } = self;
        if initial < Duration::from_millis(1) {
            return Err(invalid_setting("retry_backoff", format!("must start at 1 ms or more, got {initial:?}")));
        }
        if max < initial {
            let reason = format!("its maximum of {max:?} must not be below its initial delay of {initial:?}");
            return Err(invalid_setting("retry_backoff", reason));
        }
        Ok(())
    }

    /// Returns the delay after a record has failed for the `attempts`th time.
    pub(in crate::consumer) fn delay(self, attempts: u32) -> Duration {
        let factor = 2_u32.saturating_pow(attempts.saturating_sub(1));
        self.initial.saturating_mul(factor).min(self.max)
    }
}
