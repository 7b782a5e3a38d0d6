//! Corrects the times that a log noted while its wall clock was behind.
//!
//! Suppose that a log is closed on Monday, and runs on Friday with a clock that shows last year. Its files get last
//! year's date, and the log itself takes the day for Monday. If the clock is right on Saturday, both would make
//! Friday's records too old. They count from Saturday instead.

use crate::types::Timestamp;

/// Stands for a time that is not known yet, because the clock is still behind.
pub(super) const UNKNOWN: Timestamp = Timestamp(i64::MAX);

/// The latest period in which the wall clock was behind. By default, it is empty.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct PeriodBehind {
    /// The earliest append time that the period has affected. [`UNKNOWN`] if it has affected only the times of files.
    pub(super) start: Timestamp,
    /// The time when the clock was seen to be right again, or [`UNKNOWN`].
    pub(super) end: Timestamp,
}

impl PeriodBehind {
    pub(super) fn is_ongoing(self) -> bool {
        self.end == UNKNOWN
    }

    /// Returns an upper bound of the true time of a stored append time.
    pub(super) fn correct_append_time(self, time: Timestamp) -> Timestamp {
        if time >= self.start { time.max(self.end) } else { time }
    }

    /// Returns an upper bound of the true time of a file's modification time.
    pub(super) fn correct_file_time(self, time: Timestamp) -> Timestamp {
        time.max(self.end)
    }
}
