//! The coordinator's side of a *lease*, which ends a transaction soon after its producer's process has died. Only
//! *embedded* producers have leases: those of this crate, as opposed to Kafka clients.
//!
//! A transaction's lease starts with its first write. The producer's process then renews it periodically, and the time
//! since the last renewal is the producer's *silence*. The coordinator aborts the transaction once the silence reaches
//! the lease's period. Unlike a group member's lease, this one is not needed for safety, and only limits how long
//! consumers wait: the abort bumps the epoch, which fences the producer even if it still runs.
//!
//! A renewal changes only a timer. If the producer misses renewals, the coordinator stores the length of that silence,
//! so that the next coordinator does not start the period again. Suppose that the period is 10 s, and that the
//! coordinator changes after 6 s of silence. The new coordinator then waits for 4 s.

use std::time::Duration;

use crate::clock::MonotonicTime;
use crate::config::ClusterConfig;

/// The interval at which a producer renews the lease of its transaction.
pub(crate) const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);

/// The time within which a live producer renews its lease. A shorter silence is not stored, and a new coordinator waits
/// for at least this long.
const GRACE_PERIOD: Duration = Duration::from_secs(3);
const _: () = assert!(GRACE_PERIOD.as_millis() > RENEWAL_INTERVAL.as_millis(), "a live producer would count as silent");
const _: () = assert!(
    GRACE_PERIOD.as_millis() < ClusterConfig::MIN_MEMBER_SESSION_TIMEOUT.as_millis(),
    "the shortest lease in a cluster could store no silence"
);

/// The stored silence is a multiple of this.
const SILENCE_STEP: Duration = Duration::from_secs(1);
const _: () = assert!(SILENCE_STEP.as_millis() == 1000, "`lease_to_store` rounds down to whole seconds");

/// The stored part of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Lease {
    /// The silence after which a transaction is aborted.
    pub(super) period: Duration,
    /// The part of the period that the ongoing transaction is known to have used up.
    pub(super) silence: Duration,
}

impl Lease {
    pub(super) const fn new(period: Duration) -> Self {
        Self { period, silence: Duration::ZERO }
    }

    /// Returns the longest silence that is stored. It leaves the producer [`GRACE_PERIOD`] to reach a new coordinator.
    const fn max_silence(self) -> Duration {
        self.period.saturating_sub(GRACE_PERIOD)
    }
}

/// The part of an ongoing transaction's lease that is not stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LeaseTimer {
    pub(super) expires_at: MonotonicTime,
    /// The time of the next check: when the lease expires, or earlier if the stored silence must be updated.
    pub(super) check_at: MonotonicTime,
}

impl LeaseTimer {
    /// Starts the timer with the part of the period that `lease` has left.
    pub(super) fn start(lease: Lease, now: MonotonicTime) -> Self {
        let expires_at = now.after(lease.period.saturating_sub(lease.silence));
        Self::expiring_at(expires_at, lease, now)
    }

    /// Starts the timer with the whole period.
    pub(super) fn renewed(lease: Lease, now: MonotonicTime) -> Self {
        Self::expiring_at(now.after(lease.period), lease, now)
    }

    /// Returns a timer for a lease that expires at `expires_at`. Its check is due at once if the `stored` silence is
    /// already outdated.
    ///
    /// With a period of 10 s and no renewals, the checks are due after 3, 4, 5, 6 and 7 s, and each stores that
    /// silence. The last check is due after 10 s, when the lease expires.
    pub(super) fn expiring_at(expires_at: MonotonicTime, stored: Lease, now: MonotonicTime) -> Self {
        let mut timer = Self { expires_at, check_at: now };
        if timer.lease_to_store(stored, now) != stored {
            return timer;
        }
        let next_silence = GRACE_PERIOD.max(stored.silence + SILENCE_STEP);
        timer.check_at = if next_silence <= stored.max_silence() {
            now.after(next_silence.saturating_sub(timer.silence(stored, now)))
        } else {
            expires_at
        };
        timer
    }

    /// Returns `stored` with the silence that should be stored at `now`.
    pub(super) fn lease_to_store(self, stored: Lease, now: MonotonicTime) -> Lease {
        let silence = self.silence(stored, now).min(stored.max_silence());
        if silence < GRACE_PERIOD {
            return Lease::new(stored.period);
        }
        Lease { silence: Duration::from_secs(silence.as_secs()), ..stored }
    }

    fn silence(self, lease: Lease, now: MonotonicTime) -> Duration {
        lease.period.saturating_sub(self.expires_at.since(now))
    }

    pub(super) fn postpone(&mut self, pause: Duration) {
        self.expires_at = self.expires_at.after(pause);
        self.check_at = self.check_at.after(pause);
    }
}
