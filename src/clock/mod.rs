//! The crate's only source of time: wall-clock time for timestamps, and [`MonotonicTime`] for timeouts.
//!
//! Wall-clock time can move backwards, so it is never used to decide how long to wait.
//!
//! If the wall clock jumps ahead by more than 10 seconds relative to the monotonic clock, nothing is deleted or expired
//! because of the jump until the jump has lasted for an hour. The jump is then *confirmed*, and the new time is
//! trusted. In a cluster, the nodes follow the median of their clocks.
//!
//! The time in which a log was closed counts as such a jump, because no monotonic clock has measured it. Suppose that a
//! topic retains records for one day, and that the log is closed for three days just after an append. For the first
//! hour after the log is opened again, the record counts as less than a day old, and is kept. The jump is then
//! confirmed, and the record expires.

mod jumps;

use std::fmt;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::thread::{self, ThreadId};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use crate::types::Timestamp;
use crate::util::sync::StaticMutex;

pub(crate) use jumps::{ClockCheckpoint, JUMP_CONFIRMATION, JumpDetector, MAX_DRIFT_MS, WallBounds};

/// A point on the monotonic clock, in nanoseconds since an arbitrary origin. Only differences are meaningful.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MonotonicTime(pub u64);

impl MonotonicTime {
    /// Returns the time `duration` after this one, saturating on overflow.
    #[must_use]
    pub fn after(self, duration: Duration) -> Self {
        let nanos = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        Self(self.0.saturating_add(nanos))
    }

    /// Returns the time elapsed since `earlier`, or zero if `earlier` is later than `self`.
    #[must_use]
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

/// A reading of both clocks, passed to functions that take the current time as an argument.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct ClockReading {
    /// Wall-clock time, for timestamps and retention.
    pub wall: Timestamp,
    /// Monotonic time, for intervals and timeouts.
    pub monotonic: MonotonicTime,
}

impl ClockReading {
    /// Creates a reading from the times of the two clocks.
    #[must_use]
    pub const fn new(wall: Timestamp, monotonic: MonotonicTime) -> Self {
        Self { wall, monotonic }
    }
}

/// Measures *running time*, which excludes pauses of the process. It is for timeouts that decide whether another party
/// has failed, such as a session timeout, because a paused process cannot receive heartbeats. A lease must expire even
/// during a pause, so it uses the monotonic clock instead.
///
/// The owner calls [`step`](Self::step) regularly, and each step adds at most `max_step`. With a maximum of one second,
/// a pause of a minute counts as one second. It counts as more than zero so that repeated pauses cannot postpone a
/// deadline for ever.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SteppedClock {
    max_step: Duration,
    last_step: MonotonicTime,
    elapsed: Duration,
}

impl SteppedClock {
    /// Starts a clock whose steps are at most one second.
    pub(crate) const fn new(now: MonotonicTime) -> Self {
        Self { max_step: Duration::from_secs(1), last_step: now, elapsed: Duration::ZERO }
    }

    /// Sets the expected interval between steps. `max_step` becomes twice that, so a slightly late step counts in full.
    pub(crate) const fn with_interval(self, interval: Duration) -> Self {
        Self { max_step: interval.saturating_mul(2), ..self }
    }

    /// Adds the time since the last step, up to `max_step`.
    pub(crate) fn step(&mut self, now: MonotonicTime) {
        self.elapsed = self.elapsed_at(now);
        self.last_step = self.last_step.max(now);
    }

    /// Returns the time counted up to the last step.
    pub(crate) const fn elapsed(&self) -> Duration {
        self.elapsed
    }

    /// Returns the time that would be counted after a step at `now`.
    pub(crate) fn elapsed_at(&self, now: MonotonicTime) -> Duration {
        self.elapsed + now.since(self.last_step).min(self.max_step)
    }

    /// Returns when to step next.
    pub(crate) fn next_step(&self) -> MonotonicTime {
        self.last_step.after(self.max_step / 2)
    }
}

impl Default for SteppedClock {
    fn default() -> Self {
        Self::new(MonotonicTime::default())
    }
}

/// A source of wall-clock and monotonic time.
///
/// If a method panics, the log or partition catches the panic and fails. Close it and open it again.
pub trait Clock: Send + Sync + fmt::Debug {
    /// Returns the wall-clock time, which may jump forwards or backwards.
    fn wall(&self) -> Timestamp;

    /// Returns the monotonic time, which must never decrease.
    fn monotonic(&self) -> MonotonicTime;

    /// Reads both clocks.
    fn now(&self) -> ClockReading {
        ClockReading { wall: self.wall(), monotonic: self.monotonic() }
    }

    /// Returns the [`ManualClock`] whose monotonic time this clock returns, if any. The default is `None`.
    ///
    /// In a log without background threads, a blocked call such as `poll` advances the manual clock itself, and finds
    /// that clock with this method. A clock that wraps a manual one must therefore override this method. Otherwise, the
    /// call does not time out until another thread advances the manual clock.
    fn as_manual(&self) -> Option<&ManualClock> {
        None
    }
}

/// The operating system's clocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct SystemClock;

/// Reads a monotonic clock that can lag by 10 ms, but is several times cheaper to read than [`SystemClock`]. The two
/// clocks have different origins, so their times must not be compared.
#[cfg(target_os = "linux")]
#[inline]
pub(crate) fn coarse_monotonic() -> MonotonicTime {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::MonotonicCoarse);
    let nanos = u64::try_from(time.tv_nsec).unwrap_or(0);
    MonotonicTime(time.tv_sec.unsigned_abs() * 1_000_000_000 + nanos)
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn coarse_monotonic() -> MonotonicTime {
    SystemClock.monotonic()
}

impl Clock for SystemClock {
    fn wall(&self) -> Timestamp {
        Timestamp::from(SystemTime::now()).max(Timestamp(0))
    }

    fn monotonic(&self) -> MonotonicTime {
        static START: OnceLock<Instant> = OnceLock::new();
        let start = START.get_or_init(Instant::now);
        MonotonicTime::default().after(start.elapsed())
    }
}

/// Rounds down to a whole millisecond, and saturates if the time is out of range.
impl From<SystemTime> for Timestamp {
    fn from(time: SystemTime) -> Self {
        match time.duration_since(UNIX_EPOCH) {
            Ok(since_epoch) => Self(0) + since_epoch,
            // The time is before 1970. Rounding its distance up rounds the time down: −0.5 ms becomes −1 ms.
            Err(error) => Self(0) - error.duration().saturating_add(Duration::from_nanos(999_999)),
        }
    }
}

/// On Windows, saturates outside the years 1601 to 30828.
impl From<Timestamp> for SystemTime {
    fn from(timestamp: Timestamp) -> Self {
        // Windows counts units of 100 ns since 1601, in 63 bits. On Unix, `SystemTime` has 64 bits of seconds.
        const WINDOWS_MIN: i64 = -11_644_473_600_000;
        const WINDOWS_MAX: i64 = WINDOWS_MIN + i64::MAX / 10_000;
        let millis = if cfg!(windows) { timestamp.0.clamp(WINDOWS_MIN, WINDOWS_MAX) } else { timestamp.0 };
        let distance = Duration::from_millis(millis.unsigned_abs());
        if millis < 0 { UNIX_EPOCH - distance } else { UNIX_EPOCH + distance }
    }
}

/// A clock that is advanced manually, for tests and simulation.
///
/// Blocking calls measure their timeouts on this clock. In a log with background threads, they wait until you advance
/// it. Without background threads, **a blocked call advances the clock itself**, and ticks the other nodes of a cluster
/// that share it. An idle `poll` with a timeout of one second thus returns one second later on this clock.
///
/// Another thread of the test may be about to wake the blocked call or to advance the clock, so the call is delayed in
/// two ways. `testkit::TestCluster` has neither delay.
///
/// - For its first two seconds, the call advances the clock no faster than real time. Only then does it skip ahead to
///   its timeout. An idle `poll` with a timeout of one minute thus takes about two seconds of real time.
/// - If another thread was the last to advance the clock, the call leaves the clock alone for one second of real time.
///   Creating the clock counts as advancing it.
///
/// ```
/// use std::time::Duration;
/// use taffrail::clock::{Clock, ManualClock};
/// use taffrail::Timestamp;
/// let clock = ManualClock::at(Timestamp(1_000));
/// clock.advance(Duration::from_millis(5));
/// assert_eq!(clock.wall(), Timestamp(1_005));
/// ```
pub struct ManualClock {
    wall: AtomicI64,
    monotonic: AtomicU64,
    users: AssertUnwindSafe<StaticMutex<ClockUsers>>,
}

impl fmt::Debug for ManualClock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ManualClock")
            .field("wall", &self.wall())
            .field("monotonic", &self.monotonic())
            .finish_non_exhaustive()
    }
}

#[derive(Debug)]
struct ClockUsers {
    /// The thread that last advanced the clock, or else the one that created it.
    driver: ThreadId,
    nodes: Vec<Weak<dyn Tick>>,
}

/// A node of a cluster that runs only when it is ticked.
pub(crate) trait Tick: Send + Sync {
    fn tick(&self);
}

impl ManualClock {
    /// Creates a clock with the given wall-clock time.
    #[must_use]
    pub fn at(wall: Timestamp) -> Self {
        let users = StaticMutex::new(ClockUsers { driver: thread::current().id(), nodes: Vec::new() });
        Self { wall: AtomicI64::new(wall.0), monotonic: AtomicU64::new(0), users: AssertUnwindSafe(users) }
    }

    /// Advances both clocks by `duration`.
    ///
    /// The wall clock moves by whole milliseconds only, and the remainder is dropped. Two steps of 1.5 ms advance the
    /// monotonic clock by 3 ms, but the wall clock by 2 ms.
    ///
    /// After a large step, a log assumes that its process was paused, and could not receive heartbeats. A step of one
    /// minute therefore counts as only one second towards the session timeout of a group's member. To make the session
    /// time out, advance by at most one second at a time, and tick the log after each step.
    pub fn advance(&self, duration: Duration) {
        let millis = i64::try_from(duration.as_millis()).unwrap_or(i64::MAX);
        let nanos = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        self.users.lock().driver = thread::current().id();
        self.wall.fetch_add(millis, Ordering::SeqCst);
        self.monotonic.fetch_add(nanos, Ordering::SeqCst);
    }

    /// Sets the wall-clock time, possibly to an earlier value. Monotonic time is unaffected.
    ///
    /// A log treats this as a [clock jump](crate::clock). Use [`advance`](Self::advance) to make records expire.
    pub fn set_wall(&self, wall: Timestamp) {
        self.wall.store(wall.0, Ordering::SeqCst);
    }
}

impl ManualClock {
    pub(crate) fn is_driven_by_current_thread(&self) -> bool {
        self.users.lock().driver == thread::current().id()
    }

    pub(crate) fn add_node(&self, node: Weak<dyn Tick>) {
        let nodes = &mut self.users.lock().nodes;
        nodes.retain(|node| node.strong_count() > 0);
        nodes.push(node);
    }

    /// Returns the nodes that use this clock, in the order in which they were opened.
    pub(crate) fn nodes(&self) -> Vec<Arc<dyn Tick>> {
        self.users.lock().nodes.iter().filter_map(Weak::upgrade).collect()
    }
}

impl Default for ManualClock {
    fn default() -> Self {
        Self::at(Timestamp(0))
    }
}

impl Clock for ManualClock {
    fn wall(&self) -> Timestamp {
        Timestamp(self.wall.load(Ordering::SeqCst))
    }

    fn monotonic(&self) -> MonotonicTime {
        MonotonicTime(self.monotonic.load(Ordering::SeqCst))
    }

    fn as_manual(&self) -> Option<&ManualClock> {
        Some(self)
    }
}
