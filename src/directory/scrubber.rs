//! Verifies the records of all local partitions in the background, at a bounded rate.
//!
//! A *pass* visits all partitions, in the order of their names. The maintenance thread continues the pass in one *run*
//! per second, and a run verifies a part of one segment in each *step*. The progress is kept in `scrub.taffrail`, which
//! is only a hint: without that file, a new pass starts.
//!
//! Version 1 of that file has these fields, with their sizes in bytes:
//!
//! - A flag (1): whether scrubbing has found errors that another pass must report again.
//! - A flag (1): whether a pass is running.
//! - If no pass is running, the time at which the last one ended (8).
//! - Otherwise the topic (a string), the partition (4), the last offset (8) and the byte position (8) of the next
//!   batch, and the offset at which to stop (8).

use std::ops::ControlFlow;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use std::{cmp, mem, ptr};

use super::local_topics::{LocalTopics, Topics};
use crate::clock::MonotonicTime;
use crate::error::{Error, Result};
use crate::partition::{Partition, ScrubCursor, ScrubStep};
use crate::runtime::background_errors::report_error;
use crate::runtime::environment::Environment;
use crate::segment::{IndexEntry, SegmentReader};
use crate::storage::checkpoint::{framed, skip_if_disk_full, write_and_rename};
use crate::storage::formats;
use crate::types::{Offset, Timestamp, TopicPartition};
use crate::util::field_reader::{FieldReader, put_string};
use crate::util::sync::Mutex;
use crate::util::{metrics, trace};

const FILE_NAME: &str = formats::SCRUB.name;
const VERSION: u16 = formats::SCRUB.version;
const MAX_FILE_BYTES: u64 = 1 << 10;
/// The number of runs that are skipped after the log opens, while the disk is busy with catching up.
const STARTUP_RUNS: u64 = 60;
const RUNS_PER_SAVE: u64 = 10;
/// On a slow disk, a run ends after this time, so that it does not delay retention and checkpoints.
const MAX_RUN_TIME: Duration = Duration::from_millis(250);
const MAX_STEP_BYTES: u64 = 4 << 20;
/// A smaller step counts as this many bytes, which limits the number of files that are opened per second.
const MIN_STEP_BYTES: u64 = 16 << 10;
/// The number of runs in which a step must fail before its error is reported and the segment is skipped.
const MAX_ATTEMPTS: u32 = 3;
const MAX_LISTED_ERRORS: usize = 100;

/// The values of `LogBuilder::scrub_interval` and `LogBuilder::scrub_bytes_per_second`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ScrubOptions {
    pub(crate) interval: Option<Duration>,
    pub(crate) bytes_per_second: u64,
}

impl ScrubOptions {
    pub(crate) const DEFAULT: Self = Self { interval: Some(Duration::from_hours(7 * 24)), bytes_per_second: 4 << 20 };
}

pub(crate) struct Scrubber {
    env: Arc<Environment>,
    topics: Arc<LocalTopics>,
    options: ScrubOptions,
    /// Locked for the duration of a run.
    state: Mutex<State>,
    bytes: AtomicU64,
    passes: AtomicU64,
}

#[derive(Default)]
struct State {
    runs: u64,
    progress: Progress,
    /// Set if the previous process had errors. They are not stored, so another whole pass must find them again.
    must_repeat: bool,
    /// The bytes that count against the current run. Each run subtracts one second's worth. At 4 MiB per second, a
    /// batch of 12 MiB thus uses up its own run and the next two.
    spent_bytes: u64,
    /// The number of consecutive runs that have ended with a failed step.
    failed_attempts: u32,
    /// Each error stays listed until its segment is removed or scrubbed again.
    errors: Vec<(Weak<SegmentReader>, TopicPartition, Error)>,
}

#[derive(Default)]
enum Progress {
    #[default]
    NotStarted,
    Running(Pass),
    FinishedAt(Timestamp),
}

/// The place at which a pass continues.
struct Pass {
    topic: String,
    partition: u32,
    cursor: ScrubCursor,
}

impl Scrubber {
    pub(crate) fn new(env: Arc<Environment>, topics: Arc<LocalTopics>, options: ScrubOptions) -> Self {
        Self { env, topics, options, state: Mutex::default(), bytes: AtomicU64::new(0), passes: AtomicU64::new(0) }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn passes(&self) -> u64 {
        self.passes.load(Ordering::Relaxed)
    }

    /// Does the work of one second. From time to time, returns the progress to pass to [`Self::save`].
    pub(crate) fn run(&self, now: Timestamp) -> Option<Vec<u8>> {
        let interval = self.options.interval?;
        let state = &mut *self.state.try_lock()?;
        state.runs += 1;
        // If the interval is shorter than the startup delay, the first pass starts after one interval instead.
        let first_run = interval.as_secs().clamp(1, STARTUP_RUNS);
        if state.runs < first_run {
            return None;
        }
        if state.runs == first_run
            && let Err(reason) = self.load(state)
        {
            trace::warn!(self.env, error = &reason, "ignoring {FILE_NAME}");
        }
        state.spent_bytes = state.spent_bytes.saturating_sub(self.options.bytes_per_second);

        // A node of a cluster has no topics until it has reached the controller.
        let topics = self.topics.snapshot();
        let has_work = !topics.is_empty() && state.is_due(now, interval);
        if has_work {
            self.continue_pass(state, &topics, now);
        }
        state.errors.retain(|(segment, ..)| segment.upgrade().is_some_and(|segment| !segment.is_deleted()));
        for (_, name, error) in &state.errors {
            report_error!(self.env, error, partition = name, "failed to verify a segment");
        }
        let is_finished = matches!(state.progress, Progress::FinishedAt(_));
        let should_save = has_work && (is_finished || state.runs.is_multiple_of(RUNS_PER_SAVE));
        if should_save { Some(state.encode()) } else { None }
    }

    fn continue_pass(&self, state: &mut State, topics: &Topics, now: Timestamp) {
        let progress = mem::take(&mut state.progress);
        let mut pass = if let Progress::Running(pass) = progress {
            pass
        } else {
            trace::debug!(self.env, "started to scrub the local partitions");
            state.must_repeat = false;
            // The empty name sorts before every topic.
            Pass { topic: String::new(), partition: 0, cursor: ScrubCursor::START }
        };
        let deadline = self.env.clock().monotonic().after(MAX_RUN_TIME);
        for topic in topics.values() {
            if *topic.name < *pass.topic {
                continue;
            }
            for partition in topic.local_partitions() {
                let index = partition.name().partition;
                match (&*topic.name, index).cmp(&(pass.topic.as_str(), pass.partition)) {
                    // The pass is already beyond this partition.
                    cmp::Ordering::Less => continue,
                    // The previous run stopped in this partition, so continue at its cursor.
                    cmp::Ordering::Equal => {}
                    cmp::Ordering::Greater => {
                        pass = Pass { topic: topic.name.to_string(), partition: index, cursor: ScrubCursor::START };
                    }
                }
                let flow = self.scrub_partition(state, partition, &mut pass.cursor, deadline);
                if flow.is_break() {
                    state.progress = Progress::Running(pass);
                    return;
                }
            }
        }
        state.progress = Progress::FinishedAt(now);
        self.passes.fetch_add(1, Ordering::Relaxed);
        metrics::SCRUB_PASSES.increment(&[], 1);
        trace::debug!(self.env, "finished scrubbing the local partitions");
    }

    /// Breaks if the next run must continue with this partition.
    fn scrub_partition(
        &self,
        state: &mut State,
        partition: &Partition,
        cursor: &mut ScrubCursor,
        deadline: MonotonicTime,
    ) -> ControlFlow<()> {
        let rate = self.options.bytes_per_second;
        while state.spent_bytes < rate && self.env.clock().monotonic() < deadline {
            let max_bytes = (rate - state.spent_bytes).clamp(MIN_STEP_BYTES, MAX_STEP_BYTES);
            let Some(step) = cursor.scrub(partition, max_bytes) else { return ControlFlow::Continue(()) };
            let ScrubStep { segment, bytes, cursor: next, error } = step;
            state.spent_bytes += bytes.max(MIN_STEP_BYTES);
            if error.is_some() {
                state.failed_attempts += 1;
                if state.failed_attempts < MAX_ATTEMPTS {
                    // Leave the cursor unchanged, so that the next run repeats this step.
                    return ControlFlow::Break(());
                }
            }
            state.failed_attempts = 0;
            *cursor = next;
            self.bytes.fetch_add(bytes, Ordering::Relaxed);
            metrics::SCRUBBED_BYTES.increment(&[], bytes);
            let has_finished_segment = cursor.next.position == 0;
            if has_finished_segment {
                // This result replaces the error that an earlier pass may have found in the segment.
                state.errors.retain(|(listed, ..)| !ptr::eq(listed.as_ptr(), Arc::as_ptr(&segment)));
            }
            if let Some(error) = error {
                report_error!(self.env, &error, partition = partition.name(), "failed to verify a segment");
                if state.errors.len() < MAX_LISTED_ERRORS {
                    state.errors.push((Arc::downgrade(&segment), partition.name().clone(), error));
                }
            }
        }
        ControlFlow::Break(())
    }

    /// Stores the result of [`Self::run`]. The log directory must be locked.
    pub(crate) fn save(&self, progress: &[u8]) -> Result<()> {
        let path = self.env.directory().join(FILE_NAME);
        skip_if_disk_full(write_and_rename(self.env.storage(), &path, progress))?;
        Ok(())
    }

    fn load(&self, state: &mut State) -> std::result::Result<(), String> {
        let path = self.env.directory().join(FILE_NAME);
        match framed::read_framed(self.env.storage(), &path, VERSION, MAX_FILE_BYTES) {
            Ok(Some(bytes)) => state.decode(&bytes),
            Ok(None) => Ok(()),
            Err(error) => Err(error.to_string()),
        }
    }
}

impl State {
    fn is_due(&self, now: Timestamp, interval: Duration) -> bool {
        let Progress::FinishedAt(finished_at) = self.progress else { return true };
        // Use the absolute difference, so that a clock that was set far back does not postpone the next pass.
        let elapsed = Duration::from_millis(now.0.abs_diff(finished_at.0));
        self.must_repeat || elapsed >= interval
    }

    fn encode(&self) -> Vec<u8> {
        let must_repeat = self.must_repeat || !self.errors.is_empty();
        let is_running = matches!(self.progress, Progress::Running(_));
        let mut bytes = vec![u8::from(must_repeat), u8::from(is_running)];
        if let Progress::Running(Pass { topic, partition, cursor }) = &self.progress {
            put_string(topic, &mut bytes);
            bytes.extend(partition.to_be_bytes());
            bytes.extend(cursor.next.offset.0.to_be_bytes());
            bytes.extend(cursor.next.position.to_be_bytes());
            bytes.extend(cursor.end.0.to_be_bytes());
        } else if let Progress::FinishedAt(finished_at) = self.progress {
            bytes.extend(finished_at.0.to_be_bytes());
        }
        framed::frame(VERSION, &bytes)
    }

    fn decode(&mut self, bytes: &[u8]) -> std::result::Result<(), String> {
        let mut reader = FieldReader::new(bytes);
        self.must_repeat = reader.flag("the error flag")?;
        let is_running = reader.flag("the pass flag")?;
        if is_running {
            let topic = reader.string("the topic")?.to_owned();
            let partition = reader.u32("the partition")?;
            let next = IndexEntry::new(Offset(reader.u64("the offset")?), reader.u64("the position")?);
            let end = Offset(reader.u64("the end offset")?);
            self.progress = Progress::Running(Pass { topic, partition, cursor: ScrubCursor { next, end } });
        } else {
            self.progress = Progress::FinishedAt(Timestamp(reader.i64("the time")?));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::util::pinned_bytes::{frame, hex};

    #[test]
    fn progress_of_scrubbing_is_pinned() {
        let running = "01 01 000174 00000001 0000000000000002 0000000000000003 0000000000000004";
        let finished = "00 00 0000000000000005";
        let cursor = ScrubCursor { next: IndexEntry::new(Offset(2), 3), end: Offset(4) };
        let pass = Progress::Running(Pass { topic: "t".to_owned(), partition: 1, cursor });
        for (content, progress, must_repeat) in
            [(running, pass, true), (finished, Progress::FinishedAt(Timestamp(5)), false)]
        {
            assert_eq!(State { progress, must_repeat, ..State::default() }.encode(), frame(1, content));
            let mut decoded = State::default();
            decoded.decode(&hex(content)).unwrap();
            assert_eq!(decoded.encode(), frame(1, content));
        }
    }
}
