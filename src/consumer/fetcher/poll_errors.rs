//! Remembers where the errors of a client's polls came from.

use crate::clock::MonotonicTime;
use crate::types::TopicPartition;

/// Tells the application which partition has failed, and tells the poll loop whether an error repeats the previous one.
#[derive(Default)]
pub(in crate::consumer) struct PollErrors {
    /// The partition that caused the last poll's error.
    partition: Option<TopicPartition>,
    /// Set if the last poll that could wait has returned an error.
    reported: Option<ReportedError>,
}

/// When a poll has returned an error, and which partition caused it, if any.
struct ReportedError {
    time: MonotonicTime,
    partition: Option<TopicPartition>,
}

impl PollErrors {
    pub(in crate::consumer) fn partition(&self) -> Option<&TopicPartition> {
        self.partition.as_ref()
    }

    pub(in crate::consumer) fn clear_partition(&mut self) {
        self.partition = None;
    }

    pub(in crate::consumer) fn set_partition(&mut self, partition: TopicPartition) {
        self.partition = Some(partition);
    }

    /// Records that the current poll is about to return an error.
    pub(in crate::consumer) fn note_reported(&mut self, now: MonotonicTime) {
        self.reported = Some(ReportedError { time: now, partition: self.partition.clone() });
    }

    /// If the previous poll has returned an error from the same source as the current one, returns when it did.
    pub(in crate::consumer) fn previous_report_time(&self) -> Option<MonotonicTime> {
        let previous = self.reported.as_ref()?;
        if previous.partition == self.partition { Some(previous.time) } else { None }
    }

    pub(in crate::consumer) fn clear_reported(&mut self) {
        self.reported = None;
    }
}
