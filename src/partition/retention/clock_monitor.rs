//! Decides how much time has passed, so that a wrong wall clock does not make records expire early.
//!
//! - A *jump* is a change of the wall clock that the monotonic clock does not share. It is *confirmed* once it has
//!   lasted for an hour, or for a week if it goes backwards. Until then, the *trusted time* leaves it out.
//! - The time between two runs of the process is such a jump. It is confirmed once this run has gone on for an hour, or
//!   once a run that starts an hour later reads a time that is no earlier.
//! - A node of a cluster reads its own wall clock only while that agrees with the median of all nodes.
//!
//! For example, suppose that the wall clock jumps from Monday to Friday. For the next hour, the trusted time stays on
//! Monday, so no record expires because of the jump. If the clock is corrected within that hour, nothing was lost.
//!
//! `clock.taffrail` carries this from one run to the next. It is one checksummed frame (see
//! `storage::checkpoint::framed`):
//!
//! ```text
//!  0              8                                 16                             24      32    40
//!  | trusted time | unconfirmed jump in ms, or zero | time when that jump was seen | start | end |
//! ```
//!
//! The last two fields are the [`PeriodBehind`]: the latest period in which the wall clock was behind.
//!
//! Without the file, nothing is known about the time that has passed before this run, until this run's clock is
//! confirmed. Only a clock that is behind shows at once, because the directory's files have later modification times.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::{Buf, BufMut};

use super::period_behind::{PeriodBehind, UNKNOWN};
use crate::clock::{ClockCheckpoint, ClockReading, JumpDetector, MAX_DRIFT_MS, MonotonicTime, WallBounds};
use crate::error::Result;
use crate::storage::checkpoint::{framed, skip_if_disk_full, write_and_rename, write_atomically};
use crate::storage::{Storage, formats};
use crate::types::Timestamp;
use crate::util::sync::Mutex;
use crate::util::sync::atomic::{AtomicI64, Ordering};
use crate::util::trace;

const FILE_NAME: &str = formats::CLOCK.name;
const VERSION: u16 = formats::CLOCK.version;
const MAX_FILE_BYTES: u64 = 1024;
const STORE_INTERVAL: Duration = Duration::from_secs(600);

/// The time of a log, which its partitions and coordinators share, or of a partition that is opened on its own.
#[derive(Debug)]
pub(crate) struct ClockMonitor {
    directory: PathBuf,
    state: Mutex<State>,
    /// [`WallBounds::latest`] of the last reading.
    latest: AtomicI64,
}

/// The wall clock that a [`ClockMonitor`] follows.
#[derive(Clone, Copy, Debug)]
pub(crate) enum TimeSource {
    OwnClock,
    /// The latest answer of the controller and the time of its arrival, once there is one.
    Cluster(Option<(WallBounds, MonotonicTime)>),
}

#[derive(Debug)]
struct State {
    source: TimeSource,
    opened_at: MonotonicTime,
    previous_run: PreviousRun,
    /// `None` before the first reading of the source.
    detector: Option<JumpDetector>,
    behind: PeriodBehind,
    /// `None` until this run has written the file.
    last_write: Option<LastWrite>,
}

/// What was written to the file, and when.
#[derive(Clone, Copy, Debug)]
struct LastWrite {
    checkpoint: ClockCheckpoint,
    behind: PeriodBehind,
    at: MonotonicTime,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PreviousRun {
    /// There is nothing yet that could expire, so the first reading is trusted.
    None,
    Unknown,
    Known(ClockCheckpoint),
}

impl ClockMonitor {
    pub(crate) fn new(directory: &Path, source: TimeSource, now: ClockReading) -> Self {
        let previous_run = PreviousRun::Unknown;
        let behind = PeriodBehind::default();
        let state = State { source, opened_at: now.monotonic, previous_run, detector: None, behind, last_write: None };
        Self { directory: directory.to_path_buf(), state: Mutex::new(state), latest: AtomicI64::new(now.wall.0) }
    }

    /// Continues from the time that the previous run has stored. `is_empty` tells whether the directory has no records.
    pub(crate) fn resume(&self, storage: &dyn Storage, now: ClockReading, is_empty: impl FnOnce() -> bool) {
        let content = framed::read_framed(storage, &self.directory.join(FILE_NAME), VERSION, MAX_FILE_BYTES);
        if let Err(error) = &content {
            trace::warn!(self.directory, error = error, "ignoring {FILE_NAME}");
        }
        let stored = content.unwrap_or_default().as_deref().and_then(decode);
        let previous_run = match stored {
            Some((checkpoint, _)) => PreviousRun::Known(checkpoint),
            None if is_empty() => PreviousRun::None,
            None => match last_modification(storage, &self.directory) {
                Some(trusted) if is_clearly_before(now.wall, trusted) => {
                    PreviousRun::Known(ClockCheckpoint { trusted, ..ClockCheckpoint::default() })
                }
                _ => PreviousRun::Unknown,
            },
        };
        let mut state = self.state.lock();
        state.previous_run = previous_run;
        state.detector = None;
        let stored_behind = stored.map_or_default(|(_, behind)| behind);
        state.behind = stored_behind;
        drop(state);
        self.observe(now);
        // The next run must learn that the clock was behind, however soon this one ends.
        let has_fallen_behind = self.period_behind().is_ongoing() && !stored_behind.is_ongoing();
        if has_fallen_behind && let Err(error) = self.store(storage, now) {
            trace::warn!(self.directory, error = &error, "failed to write {FILE_NAME}");
            self.state.lock().last_write = None;
        }
    }

    pub(super) fn period_behind(&self) -> PeriodBehind {
        self.state.lock().behind
    }

    /// Returns whether [`WallBounds::latest`] may be earlier than the correct time.
    ///
    /// Besides a clock that is behind, that is so while the cluster's clocks have no majority. One of the two middle
    /// clocks is then wrong, and the other's reading may be from before a pause of its node or of the controller.
    pub(super) fn may_be_behind(&self) -> bool {
        let state = self.state.lock();
        let is_disputed =
            matches!(state.source, TimeSource::Cluster(Some((answer, _))) if !answer.agrees_with(answer.latest));
        is_disputed || state.behind.is_ongoing()
    }

    /// Returns whether the caller may conclude that a time far beyond [`WallBounds::latest`] is wrong.
    ///
    /// That holds if no jump is waiting for confirmation. It also holds once this run has confirmed a forward jump,
    /// such as the time since the previous run. The trusted time then comes from a clock that has lasted, and a further
    /// unconfirmed jump cannot take `latest` below the trusted time.
    pub(super) fn is_upper_bound_reliable(&self, now: MonotonicTime) -> bool {
        let state = self.state.lock();
        let Some(current) = state.checkpoint(now) else { return false };
        // The trusted time gets ahead of the monotonic clock only through a confirmed forward jump.
        let trusted_without_jumps = state.previous_checkpoint().trusted + now.since(state.opened_at);
        let has_confirmed_forward_jump = is_clearly_before(trusted_without_jumps, current.trusted);
        current.jump_ms == 0 || has_confirmed_forward_jump
    }

    /// Sets the time on which the nodes of the cluster agree at `now`.
    pub(crate) fn set_cluster_time(&self, time: WallBounds, now: ClockReading) {
        self.state.lock().source = TimeSource::Cluster(Some((time, now.monotonic)));
        self.observe(now);
    }

    /// Records a clock reading, and returns the earliest and the latest value that the correct time can have.
    pub(crate) fn observe(&self, now: ClockReading) -> WallBounds {
        let mut state = self.state.lock();
        let before = state.detector.as_ref().map(JumpDetector::unconfirmed_ms);
        let bounds = state.observe(now);
        let after = state.detector.as_ref().map_or(0, JumpDetector::unconfirmed_ms);
        self.latest.store(bounds.latest.0, Ordering::Relaxed);
        drop(state);
        if let Some(jump_ms) = new_jump_ms(before, after) {
            trace::warn!(
                self.directory,
                "the wall clock jumped by {jump_ms} ms; retention follows it if the jump lasts"
            );
        }
        bounds
    }

    /// Returns `wall` or the upper bound from the last `observe`, whichever is later, so that a backward jump of the
    /// clock has no effect. Takes no lock.
    pub(crate) fn latest(&self, wall: Timestamp) -> Timestamp {
        wall.max(Timestamp(self.latest.load(Ordering::Relaxed)))
    }

    /// Returns whether the file should be written: once in each run, after a jump, and every ten minutes.
    pub(crate) fn is_store_due(&self, now: ClockReading) -> bool {
        self.observe(now);
        let state = self.state.lock();
        let Some(current) = state.checkpoint(now.monotonic) else { return false };
        let Some(last) = state.last_write else { return true };
        let has_jumped = last.checkpoint.jump_ms.abs_diff(current.jump_ms) > MAX_DRIFT_MS;
        has_jumped || last.behind != state.behind || now.monotonic.since(last.at) >= STORE_INTERVAL
    }

    /// Writes the file, unless the disk is full. The caller must keep the directory locked.
    pub(crate) fn store(&self, storage: &dyn Storage, now: ClockReading) -> Result<()> {
        self.write(storage, now, /* is_durable */ false)
    }

    /// Like [`Self::store`], but syncs the file. If every run of a log ends in a power loss, unsynced writes could all
    /// be lost, and the time between the runs would never be confirmed.
    pub(crate) fn store_durably(&self, storage: &dyn Storage, now: ClockReading) -> Result<()> {
        self.write(storage, now, /* is_durable */ true)
    }

    fn write(&self, storage: &dyn Storage, now: ClockReading, is_durable: bool) -> Result<()> {
        self.observe(now);
        let mut state = self.state.lock();
        let Some(checkpoint) = state.checkpoint(now.monotonic) else { return Ok(()) };
        let behind = state.behind;
        state.last_write = Some(LastWrite { checkpoint, behind, at: now.monotonic });
        drop(state);
        // A sync is normally unnecessary, because a power loss that restores the previous file only makes records
        // younger. But if the next run did not learn that the clock was behind, records would become too old.
        let write = if is_durable || behind.is_ongoing() { write_atomically } else { write_and_rename };
        skip_if_disk_full(write(storage, &self.directory.join(FILE_NAME), &encode(checkpoint, behind)))?;
        Ok(())
    }
}

impl State {
    fn observe(&mut self, now: ClockReading) -> WallBounds {
        let Some(source_time) = self.read_source(now) else {
            // Until the controller answers, only the monotonic clock advances the trusted time.
            let earliest = self.previous_checkpoint().trusted + now.monotonic.since(self.opened_at);
            return WallBounds { earliest, latest: earliest.max(now.wall) };
        };
        let bounds = self.detect_jumps(ClockReading { wall: source_time.earliest, ..now });
        self.track_period_behind(now.wall, source_time, bounds);
        WallBounds { earliest: bounds.earliest, latest: bounds.latest.max(source_time.latest) }
    }

    /// Returns the time that the source shows at `now`, or `None` if the controller has not answered yet.
    fn read_source(&self, now: ClockReading) -> Option<WallBounds> {
        match self.source {
            TimeSource::OwnClock => Some(WallBounds::exactly(now.wall)),
            TimeSource::Cluster(Some((answer, received_at))) => {
                // Shift the answer from its arrival to `now`. That can be a shift backwards, because a thread that the
                // disk has blocked may have read the clock long before the answer arrived.
                let shifted = answer.after(now.monotonic.since(received_at)).before(received_at.since(now.monotonic));
                // The answer was on its way for a while, so a correct clock is more exact.
                Some(if shifted.agrees_with(now.wall) { WallBounds::exactly(now.wall) } else { shifted })
            }
            TimeSource::Cluster(None) => None,
        }
    }

    /// Passes a reading of the source to the detector, which the first reading creates. Returns the earlier and the
    /// later of the reading and the trusted time.
    fn detect_jumps(&mut self, reading: ClockReading) -> WallBounds {
        let initial = match self.previous_run {
            PreviousRun::None => JumpDetector::trusting(reading),
            PreviousRun::Unknown | PreviousRun::Known(_) => {
                JumpDetector::resume(self.previous_checkpoint(), self.opened_at, reading)
            }
        };
        self.detector.get_or_insert(initial).observe(reading)
    }

    /// Begins a [`PeriodBehind`] if `own_time`, the time on this machine's clock, has fallen behind. Ends the period
    /// once that clock has caught up. `bounds` is the result of [`Self::detect_jumps`] for `source_time`.
    fn track_period_behind(&mut self, own_time: Timestamp, source_time: WallBounds, bounds: WallBounds) {
        let (expected, first_affected_append) = match self.source {
            TimeSource::OwnClock => (bounds.latest, Some(bounds.latest)),
            // Append times follow the cluster's time, so the node's own clock affects only the times of its files.
            TimeSource::Cluster(_) => (source_time.earliest, None),
        };
        let was_behind = self.behind.is_ongoing();
        let is_behind = is_clearly_before(own_time, expected);
        if is_behind && !was_behind {
            // `UNKNOWN` is the highest timestamp. As the start, it makes the period affect no append time. As the end,
            // it marks the period as ongoing.
            self.behind = PeriodBehind { start: first_affected_append.unwrap_or(UNKNOWN), end: UNKNOWN };
        } else if was_behind && !is_behind && !is_clearly_before(own_time, source_time.latest) {
            // Without the last condition, the clock would catch up with itself whenever it is one of only two.
            self.behind.end = expected;
        }
    }

    fn previous_checkpoint(&self) -> ClockCheckpoint {
        match self.previous_run {
            PreviousRun::Known(checkpoint) => checkpoint,
            PreviousRun::None | PreviousRun::Unknown => ClockCheckpoint::default(),
        }
    }

    fn checkpoint(&self, now: MonotonicTime) -> Option<ClockCheckpoint> {
        self.detector.as_ref().map(|detector| detector.checkpoint(now))
    }
}

/// Returns the size of the jump that a clock reading has revealed, if any. `before` and `after` are the unconfirmed
/// milliseconds before and after that reading. `before` is `None` at the first reading.
fn new_jump_ms(before: Option<i64>, after: i64) -> Option<i64> {
    let jump_ms = match before {
        Some(before) => after.saturating_sub(before),
        // At the first reading, a forward jump is just the time since the previous run.
        None => after.min(0),
    };
    // A confirmation also changes the unconfirmed amount, but moves it towards zero.
    let has_grown = after.unsigned_abs() > before.unwrap_or(0).unsigned_abs();
    if jump_ms.unsigned_abs() > MAX_DRIFT_MS && has_grown { Some(jump_ms) } else { None }
}

/// Returns whether `time` is earlier than `expected` by more than a drift.
fn is_clearly_before(time: Timestamp, expected: Timestamp) -> bool {
    time < expected && time.0.abs_diff(expected.0) > MAX_DRIFT_MS
}

/// Returns the latest modification time of the files in `directory`. Whatever needs a file reports its errors.
fn last_modification(storage: &dyn Storage, directory: &Path) -> Option<Timestamp> {
    let files = storage.list(directory).ok()?.into_iter().filter(|entry| !entry.is_directory);
    files.filter_map(|file| storage.modified(&directory.join(file.name)).ok()).max()
}

fn encode(checkpoint: ClockCheckpoint, behind: PeriodBehind) -> Vec<u8> {
    let mut content = Vec::new();
    content.put_i64(checkpoint.trusted.0);
    content.put_i64(checkpoint.jump_ms);
    content.put_i64(checkpoint.jump_seen_at.0);
    content.put_i64(behind.start.0);
    content.put_i64(behind.end.0);
    framed::frame(VERSION, &content)
}

fn decode(mut content: &[u8]) -> Option<(ClockCheckpoint, PeriodBehind)> {
    let trusted = Timestamp(content.try_get_i64().ok()?);
    let jump_ms = content.try_get_i64().ok()?;
    let jump_seen_at = Timestamp(content.try_get_i64().ok()?);
    let start = Timestamp(content.try_get_i64().ok()?);
    let end = Timestamp(content.try_get_i64().ok()?);
    Some((ClockCheckpoint { trusted, jump_ms, jump_seen_at }, PeriodBehind { start, end }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::util::pinned_bytes::{frame, hex};

    #[test]
    fn old_reading_is_not_taken_for_a_clock_that_is_behind() {
        let at = |seconds: u64| {
            let elapsed = Duration::from_secs(seconds);
            ClockReading::new(Timestamp(1 << 40) + elapsed, MonotonicTime::default().after(elapsed))
        };
        let monitor = ClockMonitor::new(Path::new("log"), TimeSource::Cluster(None), at(0));
        monitor.set_cluster_time(WallBounds::exactly(at(100).wall), at(100));
        assert_eq!(monitor.observe(at(40)).latest, at(40).wall);
        assert_eq!(monitor.period_behind(), PeriodBehind::default());
    }

    #[test]
    fn time_may_be_behind_while_the_clocks_have_no_majority() {
        let now = ClockReading::new(Timestamp(1 << 40), MonotonicTime::default());
        let monitor = ClockMonitor::new(Path::new("log"), TimeSource::Cluster(None), now);
        monitor.set_cluster_time(WallBounds { earliest: now.wall, latest: now.wall + Duration::from_hours(1) }, now);
        assert!(monitor.may_be_behind());
        monitor.set_cluster_time(WallBounds::exactly(now.wall), now);
        assert!(!monitor.may_be_behind());

        let correct = now.wall + Duration::from_hours(1);
        monitor.set_cluster_time(WallBounds::exactly(correct), now);
        monitor.set_cluster_time(WallBounds { earliest: now.wall, latest: correct }, now);
        assert!(monitor.period_behind().is_ongoing());
    }

    #[test]
    fn clock_checkpoint_is_pinned() {
        let content = "0000000000000001 0000000000000002 0000000000000003 0000000000000004 0000000000000005";
        let checkpoint = ClockCheckpoint { trusted: Timestamp(1), jump_ms: 2, jump_seen_at: Timestamp(3) };
        let behind = PeriodBehind { start: Timestamp(4), end: Timestamp(5) };
        assert_eq!(encode(checkpoint, behind), frame(1, content));
        assert_eq!(decode(&hex(content)), Some((checkpoint, behind)));
    }
}
