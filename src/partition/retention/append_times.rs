//! Remembers when a partition's records were appended, which is where their age counts from.
//!
//! A record's timestamp does not show that: it belongs to the producer, and a record from last year may have been
//! appended a second ago. The partition therefore keeps *samples*, each of which states that the records below an
//! offset had been appended by a certain time. It takes them around each roll, and every ten minutes. Whatever is
//! unknown makes a record younger, never older. With the samples (offset 100, 9:00) and (offset 250, 9:10), for
//! example, the record at offset 120 counts from 9:10.
//!
//! The monotonic clock measures the age of a sample while the process runs. The wall clock adds the time in which the
//! process was stopped or suspended, as far as the [`ClockMonitor`] trusts it.
//!
//! `append-times.taffrail` is one checksummed frame (see `storage::checkpoint::framed`), with the samples:
//!
//! ```text
//!  0      8              12           20
//!  | time | leader epoch | end offset |
//! ```
//!
//! The file is not synced, and covers only committed records. A truncation need not update it, because records that
//! replace committed ones have a later leader epoch than the sample. A sealed segment that the file does not describe,
//! such as one from an import, counts from its modification time.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut};

use super::clock_monitor::ClockMonitor;
use super::period_behind::{PeriodBehind, UNKNOWN};
use crate::clock::{Clock, ClockReading, JUMP_CONFIRMATION, MAX_DRIFT_MS, MonotonicTime, WallBounds};
use crate::partition::metadata::leader_epochs::end_offset_for;
use crate::partition::metadata::partition_dir::PartitionDir;
use crate::partition::published::{LogSegments, PublishedState};
use crate::segment::SegmentReader;
use crate::storage::checkpoint::{framed, skip_if_disk_full};
use crate::storage::formats;
use crate::types::{LeaderEpoch, Offset, Timestamp};
use crate::util::sync::Mutex;
use crate::util::sync::atomic::{AtomicU64, Ordering};
use crate::util::trace;

const FILE_NAME: &str = formats::APPEND_TIMES.name;
const VERSION: u16 = formats::APPEND_TIMES.version;
const SAMPLE_BYTES: usize = 20;
const MAX_FILE_BYTES: u64 = 64 << 10;
const SAMPLE_INTERVAL: Duration = Duration::from_secs(600);
/// With this many samples, ages of up to ten years are underestimated by less than a sixth.
const MAX_SAMPLES: usize = 256;

/// The append times of one partition. Its lock is acquired last, and is never held during I/O.
pub(crate) struct AppendTimes {
    /// The monotonic time by which all records had been appended. It is stored before the log end offset advances.
    latest_append: AtomicU64,
    state: Mutex<State>,
    opened_at: MonotonicTime,
    dir: Arc<PartitionDir>,
    published: Arc<PublishedState>,
    clock: Arc<dyn Clock>,
    clock_monitor: Arc<ClockMonitor>,
}

struct State {
    /// In ascending order of their offsets.
    samples: Vec<Sample>,
    /// The end of the records from earlier runs, until their samples are loaded.
    unloaded_end: Option<Offset>,
    /// When the next periodic sample is due, and with it the next write of the file.
    next_sample: MonotonicTime,
    /// The end of the records for which the file has correct times. While this equals the high watermark, the periodic
    /// samples and writes are skipped.
    stored_end: Offset,
    /// The wall-clock time at which the monotonic clock read zero, as of the last write of the file in this run. If
    /// that time comes out differently later, the wall clock has jumped.
    stored_origin: Option<Timestamp>,
}

/// States that the records below `end` had been appended by a certain time.
#[derive(Clone, Copy, Debug)]
struct Sample {
    end: Offset,
    /// For a sample from an earlier run, this is the time at which the partition was opened.
    monotonic: MonotonicTime,
    /// The final wall-clock time. Without it, the time is derived from `monotonic` and the current wall clock, so that
    /// a correction of the clock corrects the sample too. It is `None`:
    ///
    /// - for the first hour after the sample was taken
    /// - after that hour, for as long as the wall clock may be behind
    /// - for a sample from an earlier run whose time is [`UNKNOWN`], because the clock was behind then, and still is.
    ///   Such a sample is treated as if it had been taken at the opening.
    wall: Option<Timestamp>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct StoredSample {
    time: Timestamp,
    epoch: LeaderEpoch,
    end: Offset,
}

/// The time from which ages are measured.
#[derive(Clone, Copy)]
struct Now {
    monotonic: MonotonicTime,
    wall: WallBounds,
}

impl Sample {
    /// Returns a lower bound of the age.
    fn age(&self, now: Now) -> Duration {
        let wall_ms = self.wall.map_or(0, |wall| now.wall.earliest.0.saturating_sub(wall.0));
        let wall_age = Duration::from_millis(u64::try_from(wall_ms).unwrap_or(0));
        wall_age.max(now.monotonic.since(self.monotonic))
    }

    /// Returns an upper bound of the wall-clock time.
    fn time(&self, now: Now) -> Timestamp {
        self.wall.unwrap_or_else(|| now.wall.latest - now.monotonic.since(self.monotonic))
    }
}

/// The ages of a partition's records at one time.
#[derive(Clone, Copy)]
pub(crate) struct RecordAges<'a> {
    times: &'a AppendTimes,
    now: Now,
}

impl RecordAges<'_> {
    /// Returns an age that every record below `end` has reached.
    pub(crate) fn below(&self, end: Offset) -> Duration {
        let state = self.times.state.lock();
        let index = state.samples.partition_point(|sample| sample.end < end);
        match state.samples.get(index) {
            Some(sample) => sample.age(self.now),
            None => self.now.monotonic.since(self.times.latest_append()),
        }
    }

    /// Returns an offset below which every record has reached `age`, if one is known.
    pub(crate) fn end_of_age(&self, age: Duration) -> Option<Offset> {
        let state = self.times.state.lock();
        let old_samples = state.samples.iter().take_while(|sample| sample.age(self.now) >= age);
        old_samples.last().map(|sample| sample.end)
    }

    /// Returns the ages that the records have if a recent jump of the wall clock turns out to be correct. These ages
    /// may be too high, so they must not be used to delete records.
    pub(crate) const fn unconfirmed(mut self) -> Self {
        self.now.wall.earliest = self.now.wall.latest;
        self
    }

    pub(crate) const fn wall(&self) -> WallBounds {
        self.now.wall
    }
}

impl AppendTimes {
    pub(in crate::partition) fn new(
        dir: &Arc<PartitionDir>,
        published: &Arc<PublishedState>,
        clock: &Arc<dyn Clock>,
        clock_monitor: &Arc<ClockMonitor>,
    ) -> Self {
        let opened_at = clock.monotonic();
        let end = published.log_end();
        let state = State {
            samples: Vec::new(),
            unloaded_end: (end > Offset::ZERO).then_some(end),
            next_sample: opened_at,
            stored_end: Offset::ZERO,
            stored_origin: None,
        };
        let times = Self {
            latest_append: AtomicU64::new(opened_at.0),
            state: Mutex::new(state),
            opened_at,
            dir: Arc::clone(dir),
            published: Arc::clone(published),
            clock: Arc::clone(clock),
            clock_monitor: Arc::clone(clock_monitor),
        };
        times.state.lock().push(end, opened_at);
        times
    }

    /// Returns the ages at `now`. Until [`Self::load`] is called, older records count from the partition's opening.
    pub(crate) fn ages(&self, now: ClockReading) -> RecordAges<'_> {
        RecordAges { times: self, now: self.observe(now) }
    }

    fn observe(&self, now: ClockReading) -> Now {
        Now { monotonic: now.monotonic, wall: self.clock_monitor.observe(now) }
    }

    fn latest_append(&self) -> MonotonicTime {
        MonotonicTime(self.latest_append.load(Ordering::Acquire))
    }

    /// Notes an append whose offsets are about to be published. The caller must hold the writer lock.
    #[inline]
    pub(crate) fn record_append(&self) {
        self.latest_append.store(self.clock.monotonic().0, Ordering::Release);
    }

    /// Like [`Self::record_append`], for the first append to a segment or after a truncation. It ends at `end`.
    #[cold]
    pub(crate) fn record_first_append(&self, end: Offset) {
        // The first sample covers the earlier records, and the second one covers this append.
        self.sample_at_log_end();
        let mut state = self.state.lock();
        let now = self.latest_append();
        state.push(end, now);
    }

    /// Takes a sample at the log end offset, so that later appends do not make the existing records younger. Forgets
    /// any samples beyond that offset, and then sets `latest_append` to the current time, as [`Self::record_append`]
    /// does. The caller must hold the writer lock.
    pub(crate) fn sample_at_log_end(&self) {
        let end = self.published.log_end();
        let now = self.observe(self.clock.now());
        let mut state = self.state.lock();
        state.truncate(end);
        state.push(end, self.latest_append());
        state.thin(now);
        self.latest_append.store(now.monotonic.0, Ordering::Release);
    }

    /// Updates the wall-clock times of the samples, and takes the periodic sample if it is due. The caller must hold
    /// the writer lock.
    ///
    /// Returns whether [`Self::store`] is due. It is after a periodic sample, and after a jump of the wall clock that
    /// has made the stored times wrong.
    pub(crate) fn update_samples(&self, now: ClockReading) -> bool {
        let now = self.observe(now);
        let may_be_behind = self.clock_monitor.may_be_behind();
        let is_upper_bound_reliable = self.clock_monitor.is_upper_bound_reliable(now.monotonic);
        let mut state = self.state.lock();
        // A sample must not get its final time from a wall clock that is behind, or its records would seem too old.
        if !may_be_behind {
            state.settle(now);
        }
        // If the clock has jumped back by mistake, correct times seem to be in the future. So wait for confirmation.
        if is_upper_bound_reliable {
            state.correct_future_times(now);
        }
        if state.has_outdated_times(now) {
            return true;
        }
        let is_sample_due = now.monotonic >= state.next_sample && state.stored_end != self.published.high_watermark();
        if !is_sample_due {
            return false;
        }
        state.next_sample = now.monotonic.after(SAMPLE_INTERVAL);
        state.push(self.published.log_end(), self.latest_append());
        state.forget_below(self.published.view().log_start());
        state.thin(now);
        true
    }

    /// Stores the times of the records that this run has appended. The caller must hold the writer lock.
    pub(crate) fn store_before_close(&self) {
        // Skip the write if this run has appended nothing, and has only the sample that it took at the opening.
        if self.latest_append() == self.opened_at && self.state.lock().samples.len() <= 1 {
            return;
        }
        let now = self.clock.now();
        self.load(now);
        // Do not wait for the rest of the sample interval.
        self.state.lock().next_sample = now.monotonic;
        if self.update_samples(now) {
            self.store(now);
        }
    }

    /// Writes the file, after [`Self::load`]. The caller must hold the removal lock. A failure is only logged.
    pub(crate) fn store(&self, now: ClockReading) {
        let now = self.observe(now);
        let (view, offsets) = self.published.load();
        let mut stored = Vec::new();
        let mut state = self.state.lock();
        for sample in &state.samples {
            let end = sample.end.min(offsets.high_watermark);
            stored.push(StoredSample {
                time: sample.time(now),
                epoch: view.epoch_before(end).unwrap_or_default(),
                end,
            });
        }
        state.stored_end = stored.last().map_or(Offset::ZERO, |sample| sample.end);
        state.stored_origin = Some(origin(now));
        drop(state);
        if let Err(error) = skip_if_disk_full(self.dir.write_unsynced(FILE_NAME, &encode(&stored))) {
            trace::warn!(self.dir, error = &error, "failed to write {FILE_NAME}");
        }
    }

    /// Finds out when the records of earlier runs were appended. Only the first call does anything.
    pub(crate) fn load(&self, now: ClockReading) {
        if self.state.lock().unloaded_end.is_none() {
            return;
        }
        let wall = self.clock_monitor.observe(now);
        let (view, offsets) = self.published.load();
        let stored = self.read(&view, offsets.log_end);
        let behind = self.clock_monitor.period_behind();
        let corrected: Vec<_> = stored.iter().map(|&(end, time)| (end, behind.correct_append_time(time))).collect();
        // If any time was corrected, the file counts as covering no records, so that it is written again. That is
        // necessary because the monitor remembers only the latest period in which the clock was behind.
        let stored_end = match stored.last() {
            Some(&(end, _)) if corrected == stored => end,
            _ => Offset::ZERO,
        };
        let times = add_modification_times(corrected, &view, behind);

        let mut state = self.state.lock();
        let Some(unloaded_end) = state.unloaded_end.take() else { return };
        state.prepend_earlier_runs(times, unloaded_end, self.opened_at);
        state.stored_end = stored_end.min(unloaded_end);
        state.thin(Now { monotonic: now.monotonic, wall });
    }

    /// Returns the end offset and the time of each stored sample that applies to this log. A failure is only logged.
    fn read(&self, view: &LogSegments, log_end: Offset) -> Vec<(Offset, Timestamp)> {
        let dir = &self.dir;
        let content = match framed::read_framed(&*dir.storage, &dir.join(FILE_NAME), VERSION, MAX_FILE_BYTES) {
            Ok(content) => content.unwrap_or_default(),
            Err(error) => {
                trace::warn!(dir, error = &error, "ignoring {FILE_NAME}");
                return Vec::new();
            }
        };
        let mut times = Vec::new();
        for sample in decode(&content) {
            // The records after the end of the sample's epoch may have replaced those that the sample described. If a
            // sample of epoch 3 ends at offset 250, but epoch 4 starts at 200, the sample applies only below 200.
            let epoch_end = match end_offset_for(&view.epochs, sample.epoch, log_end) {
                Some((_, epoch_end)) => epoch_end,
                None if view.epochs.is_empty() => log_end,
                None => continue,
            };
            times.push((sample.end.min(epoch_end), sample.time));
        }
        times
    }
}

impl State {
    /// Adds a sample, unless an earlier one covers the records below `end`.
    fn push(&mut self, end: Offset, monotonic: MonotonicTime) {
        if self.samples.last().is_none_or(|last| last.end < end) {
            self.samples.push(Sample { end, monotonic, wall: None });
        }
    }

    /// Puts samples for the records of earlier runs, which end at `unloaded_end`, before the samples of this run.
    fn prepend_earlier_runs(
        &mut self,
        times: Vec<(Offset, Timestamp)>,
        unloaded_end: Offset,
        opened_at: MonotonicTime,
    ) {
        let mut samples: Vec<Sample> = Vec::new();
        for (end, time) in times {
            let end = end.min(unloaded_end);
            if samples.last().is_none_or(|last| last.end < end) {
                samples.push(Sample { end, monotonic: opened_at, wall: (time != UNKNOWN).then_some(time) });
            }
        }
        let loaded_end = samples.last().map(|last| last.end);
        samples.extend(self.samples.iter().filter(|sample| loaded_end.is_none_or(|end| sample.end > end)));
        self.samples = samples;
    }

    /// Forgets the records from `end` on, so that those which replace them do not inherit their age.
    fn truncate(&mut self, end: Offset) {
        let count = self.samples.partition_point(|sample| sample.end < end);
        self.samples.truncate(count + 1);
        if let Some(sample) = self.samples.get_mut(count) {
            sample.end = end;
        }
        self.unloaded_end = self.unloaded_end.map(|unloaded_end| unloaded_end.min(end));
        self.stored_end = self.stored_end.min(end);
    }

    /// Removes the samples of deleted records, except the last. Without that one, the next run would fall back on the
    /// modification time for each segment that ends before the first remaining sample.
    fn forget_below(&mut self, log_start: Offset) {
        let count = self.samples.partition_point(|sample| sample.end <= log_start);
        self.samples.drain(..count.saturating_sub(1));
    }

    /// Gives the samples that are an hour old their wall-clock time.
    fn settle(&mut self, now: Now) {
        for sample in self.samples.iter_mut().rev().take_while(|sample| sample.wall.is_none()) {
            if now.monotonic.since(sample.monotonic) >= JUMP_CONFIRMATION {
                sample.wall = Some(sample.time(now));
            }
        }
    }

    /// Replaces the times that lie more than an hour in the future, and makes the file due for a write. Such times come
    /// from a clock that was ahead, and has since been corrected.
    fn correct_future_times(&mut self, now: Now) {
        let limit = now.wall.latest + JUMP_CONFIRMATION;
        let mut has_corrected = false;
        for sample in self.samples.iter_mut().filter(|sample| sample.wall.is_some_and(|wall| wall > limit)) {
            sample.wall = Some(now.wall.latest - now.monotonic.since(sample.monotonic));
            has_corrected = true;
        }
        if has_corrected {
            self.invalidate_file(now);
        }
    }

    /// Notes that the file has correct times for no records, and makes the next sample and write due at once.
    const fn invalidate_file(&mut self, now: Now) {
        self.stored_end = Offset::ZERO;
        self.next_sample = now.monotonic;
    }

    /// Returns whether the file has outdated times: the wall clock has jumped since the last write, and the newest
    /// sample still derives its time from that clock.
    fn has_outdated_times(&self, now: Now) -> bool {
        let has_jumped = self.stored_origin.is_some_and(|stored| stored.0.abs_diff(origin(now).0) > MAX_DRIFT_MS);
        has_jumped && self.samples.last().is_some_and(|last| last.wall.is_none())
    }

    /// Removes samples down to [`MAX_SAMPLES`], starting where that changes the ages by the smallest fraction.
    fn thin(&mut self, now: Now) {
        while self.samples.len() > MAX_SAMPLES {
            let mut smallest_error = f64::INFINITY;
            let mut least_useful = 1;
            for (index, [previous, _, next]) in self.samples.array_windows().enumerate() {
                // Without the middle sample, records as old as `previous` would count from `next`.
                let next_age = next.age(now);
                let error = previous.age(now).saturating_sub(next_age).div_duration_f64(next_age + SAMPLE_INTERVAL);
                if error < smallest_error {
                    smallest_error = error;
                    least_useful = index + 1;
                }
            }
            self.samples.remove(least_useful);
        }
    }
}

/// Returns the wall-clock time of the monotonic clock's origin. It changes only if the wall clock jumps or drifts.
fn origin(now: Now) -> Timestamp {
    now.wall.latest - now.monotonic.since(MonotonicTime::default())
}

/// Adds a time for each sealed segment that ends before the first of the `stored` samples, or after the last.
fn add_modification_times(
    stored: Vec<(Offset, Timestamp)>,
    view: &LogSegments,
    behind: PeriodBehind,
) -> Vec<(Offset, Timestamp)> {
    let first = stored.first().copied();
    let last_end = stored.last().map(|(end, _)| *end);
    let mut times = stored;
    for (index, segment) in view.segments.iter().enumerate() {
        let Some(end) = view.next_base(index) else { break };
        let upper_bound = match first {
            Some((first_end, first_time)) if end < first_end => first_time,
            _ if last_end.is_none_or(|last_end| end > last_end) => Timestamp(i64::MAX),
            _ => continue,
        };
        if let Some(time) = last_write(segment) {
            times.push((end, behind.correct_file_time(time).min(upper_bound)));
        }
    }
    times.sort_by_key(|(end, _)| *end);
    times
}

/// Returns when a sealed segment was last written, if its file shows that. The file system's clock is not the log's, so
/// a later timestamp of a record takes precedence.
fn last_write(segment: &SegmentReader) -> Option<Timestamp> {
    // After an error, the segment counts as young as the next one. Whatever reads the segment reports the error.
    let modified = segment.modified().ok()?;
    let largest = segment.largest_timestamp().ok()?;
    let is_known = modified > Timestamp(0) && !segment.is_incomplete();
    is_known.then(|| modified.max(largest.unwrap_or(modified)))
}

fn decode(content: &[u8]) -> Vec<StoredSample> {
    let mut samples = Vec::new();
    for sample in content.as_chunks::<SAMPLE_BYTES>().0 {
        let mut bytes = sample.as_slice();
        let time = Timestamp(bytes.get_i64());
        let epoch = LeaderEpoch(bytes.get_i32());
        let end = Offset(bytes.get_u64());
        samples.push(StoredSample { time, epoch, end });
    }
    samples
}

fn encode(samples: &[StoredSample]) -> Vec<u8> {
    let mut content = Vec::new();
    for sample in samples {
        content.put_i64(sample.time.0);
        content.put_i32(sample.epoch.0);
        content.put_u64(sample.end.0);
    }
    framed::frame(VERSION, &content)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::util::pinned_bytes::{frame, hex};

    #[test]
    fn append_times_are_pinned() {
        let content = "0000000000000001 00000002 0000000000000003";
        let samples = [StoredSample { time: Timestamp(1), epoch: LeaderEpoch(2), end: Offset(3) }];
        assert_eq!(encode(&samples), frame(1, content));
        assert_eq!(decode(&hex(content)), samples);
    }

    #[test]
    fn thinning_underestimates_ages_by_less_than_a_sixth() {
        const STEP: Duration = Duration::from_hours(24);
        const STEPS: u32 = 3650;
        let time = |step: u32| MonotonicTime::default().after(STEP * step);
        let now = |step| Now { monotonic: time(step), wall: WallBounds::exactly(Timestamp(0)) };
        let mut state = State {
            samples: Vec::new(),
            unloaded_end: None,
            next_sample: time(0),
            stored_end: Offset::ZERO,
            stored_origin: None,
        };
        for step in 0..=STEPS {
            state.push(Offset(step.into()), time(step));
            state.thin(now(step));
        }
        assert_eq!(state.samples.len(), MAX_SAMPLES);
        for step in 0..=STEPS {
            let sample = state.samples.iter().find(|sample| sample.end >= Offset(step.into())).unwrap();
            let true_age = STEP * (STEPS - step);
            assert!((true_age * 5 / 6..=true_age).contains(&sample.age(now(STEPS))), "step {step}");
        }
    }
}
