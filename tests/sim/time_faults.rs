//! A wrong wall clock at a start, time that passes between two runs, and wrong timestamps, for half of the seeds. They
//! have their own random numbers.
//!
//! The monotonic clock is never wrong and continues across restarts, so the model uses it as the true time.

use std::time::Duration;

use taffrail::clock::{Clock, MonotonicTime};
use taffrail::{Timestamp, TopicConfig};

use super::promises::Promises;
use super::rng::Rng;
use super::world::{DIRECTORY, World};
use super::wrong_time;

/// A log believes a clock that has been wrong for an hour.
const MAX_WRONG_SECONDS: u64 = 3_500;

pub(super) struct TimeFaults {
    rng: Rng,
    /// How far the clock is ahead while it is wrong.
    error_ms: i64,
    clock: ClockState,
    /// Whether the log had stored no time when the clock was wrong, so that it may have trusted the wrong time.
    was_first_clock_wrong: bool,
}

/// The clock is wrong only once in a run, because a log also believes two wrong readings that are an hour apart.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ClockState {
    NotYetWrong,
    Wrong { until: MonotonicTime },
    Corrected,
}

impl TimeFaults {
    pub(super) fn new(seed: u64) -> Self {
        let mut rng = Rng::seeded(seed.rotate_left(8));
        Self {
            error_ms: wrong_time::clock_error_ms(&mut rng),
            clock: ClockState::NotYetWrong,
            was_first_clock_wrong: false,
            rng,
        }
    }
}

impl World {
    /// Returns the time that a correct wall clock shows.
    pub(super) fn true_wall_time(&self) -> Timestamp {
        match &self.time_faults {
            Some(TimeFaults { error_ms, clock: ClockState::Wrong { .. }, .. }) => {
                Timestamp(self.clock.wall().0 - error_ms)
            }
            _ => self.clock.wall(),
        }
    }

    pub(super) fn wrong_timestamp(&mut self) -> Option<Timestamp> {
        let now = self.true_wall_time();
        wrong_time::timestamp(&mut self.time_faults.as_mut()?.rng, now)
    }

    /// Makes a topic accept any timestamp, and often replaces its age with one that outlasts a wrong clock.
    pub(super) fn with_time_faults(&mut self, config: TopicConfig) -> TopicConfig {
        let Some(TimeFaults { rng, .. }) = &mut self.time_faults else { return config };
        let config = config.max_timestamp_after(None);
        if Promises::of(&config).age.is_none() || rng.one_in(3) {
            return config;
        }
        let age = Duration::from_hours(rng.pick(&[4, 72]));
        config.set("retention.ms", &age.as_millis().to_string()).unwrap()
    }

    /// Changes the clock while the log is closed.
    pub(super) fn change_clock_before_start(&mut self) {
        // A new log has nothing to compare its clock with.
        if self.trace.step == 0 || self.is_final_phase() {
            return;
        }
        let Some(faults) = &mut self.time_faults else { return };
        let downtime = Duration::from_secs(faults.rng.pick(&[0, 0, 0, 30, 7_200]));
        let duration = Duration::from_secs(faults.rng.pick(&[5, 300, MAX_WRONG_SECONDS, MAX_WRONG_SECONDS]));
        let should_change = faults.rng.one_in(2);
        let TimeFaults { error_ms, clock, .. } = *faults;
        // If the clock is behind, the log cannot know for how long it was closed.
        if error_ms > 0 {
            self.trace.log(format_args!("the log stays closed for {downtime:?}"));
            self.advance_clock(downtime);
        }
        // A log that does not trust any time yet cannot notice that the clock is behind.
        let has_stored_time = self.stored_trusted_time().is_some_and(|time| time.0 > self.clock.wall().0 / 2);
        let can_notice = error_ms > 0 || has_stored_time;
        match clock {
            ClockState::NotYetWrong if should_change && can_notice => {
                self.trace.log(format_args!("the clock is wrong by {error_ms} ms, for up to {duration:?}"));
                self.trace.count(if error_ms > 0 { "starts with a clock ahead" } else { "starts with a clock behind" });
                if let Some(faults) = &mut self.time_faults {
                    faults.was_first_clock_wrong = !has_stored_time;
                }
                let wrong_time = Timestamp(self.clock.wall().0 + error_ms);
                self.set_clock(wrong_time, ClockState::Wrong { until: self.clock.monotonic().after(duration) });
            }
            ClockState::Wrong { .. } if should_change => self.correct_clock(),
            _ => {}
        }
    }

    /// Returns the first field of the log's clock file. It counts from the Unix epoch until a clock has lasted, if the
    /// first run has ended before it could store the file.
    fn stored_trusted_time(&self) -> Option<Timestamp> {
        let file = self.storage.contents(format!("{DIRECTORY}/clock.taffrail"))?;
        Some(Timestamp(i64::from_be_bytes(*file.get(10..)?.first_chunk()?)))
    }

    /// Corrects the clock if it would otherwise stay wrong for too long while `duration` passes.
    pub(super) fn correct_clock_before(&mut self, duration: Duration) {
        if let Some(TimeFaults { clock: ClockState::Wrong { until }, .. }) = self.time_faults
            && until <= self.clock.monotonic().after(duration)
        {
            self.correct_clock();
        }
    }

    /// Waits until the log believes the corrected clock. If it has trusted the wrong one, the correction is a jump
    /// backwards, which must last for a week.
    pub(super) fn outlast_wrong_first_clock(&mut self) {
        if self.time_faults.as_ref().is_some_and(|faults| faults.was_first_clock_wrong) {
            self.advance_clock(Duration::from_hours(7 * 24));
        }
    }

    pub(super) fn correct_clock(&mut self) {
        if self.true_wall_time() != self.clock.wall() {
            self.trace.log("the clock is corrected");
            self.set_clock(self.true_wall_time(), ClockState::Corrected);
        }
    }

    fn set_clock(&mut self, time: Timestamp, state: ClockState) {
        self.clock.set_wall(time);
        self.storage.set_time(time);
        self.time_faults.as_mut().unwrap().clock = state;
    }
}
