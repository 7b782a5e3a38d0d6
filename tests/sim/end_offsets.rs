//! Checks that a `poll_to_end` loop reads each partition up to the end that it had at the start, and no further
//! unless the topic is compacted.

use std::collections::BTreeMap;

use taffrail::error::TimeoutReason;
use taffrail::testkit::LogTestExt as _;
use taffrail::{ConsumerRecords, Error, Offset, Result, TopicPartition};

use super::world::World;

/// The high watermark of each open partition at one time.
pub(super) type VisibleEnds = BTreeMap<TopicPartition, u64>;

/// The ends of a `poll_to_end` loop that has not finished. The loop continues across simulation steps.
#[derive(Debug, Default)]
pub(super) struct EndOffsets {
    limits: BTreeMap<TopicPartition, EndLimits>,
}

/// The limits on the end that a client has looked up.
#[derive(Clone, Copy, Debug)]
struct EndLimits {
    /// The end before the first call that could look it up.
    min: u64,
    /// The end after the first call that must have looked it up. A call that fails may not get that far.
    max: Option<u64>,
}

/// One call of `poll_to_end`.
pub(super) struct PollToEnd {
    pub(super) ends_before: VisibleEnds,
    pub(super) ends_after: VisibleEnds,
    /// The topics whose ends compaction may move.
    pub(super) compacted_topics: Vec<String>,
    /// The partitions that are assigned and not paused after the call, with their positions if known.
    pub(super) positions: Vec<(TopicPartition, Option<Offset>)>,
    pub(super) result: Result<Option<ConsumerRecords>>,
}

impl EndOffsets {
    pub(super) fn is_in_loop(&self) -> bool {
        !self.limits.is_empty()
    }

    pub(super) fn clear(&mut self) {
        self.limits.clear();
    }

    /// Records that a partition was assigned, so that the loop looks up its end again.
    pub(super) fn on_assigned(&mut self, topic_partition: &TopicPartition) {
        self.limits.remove(topic_partition);
    }

    /// Checks a call, and returns its result in the form of an ordinary poll's. The checks of an ordinary poll then
    /// show that no record before the positions was missed.
    pub(super) fn check(&mut self, call: PollToEnd) -> Result<ConsumerRecords> {
        let has_looked_up =
            matches!(call.result, Ok(_) | Err(Error::TimedOut { reason: TimeoutReason::Operation, .. }));
        for (name, position) in &call.positions {
            let Some(&end_before) = call.ends_before.get(name) else { continue };
            let limits = self.limits.entry(name.clone()).or_insert(EndLimits { min: end_before, max: None });
            if has_looked_up && limits.max.is_none() {
                limits.max = call.ends_after.get(name).copied();
            }
            match &call.result {
                Ok(None) => assert!(
                    position.is_none_or(|position| position.0 >= limits.min),
                    "poll_to_end stopped at {position:?} in {name}, before the end {limits:?}"
                ),
                Ok(Some(records)) => {
                    let mut partitions = records.partitions().iter();
                    let returned = partitions.find(|records| *name == (records.topic(), records.partition()).into());
                    let last = returned.and_then(|records| records.iter().last()).map(|record| record.offset().0);
                    let is_beyond_end = last.zip(limits.max).is_some_and(|(last, end)| last >= end);
                    let may_move = call.compacted_topics.contains(&name.topic);
                    assert!(
                        !is_beyond_end || may_move,
                        "poll_to_end returned {last:?} of {name}, beyond the end {limits:?}"
                    );
                }
                Err(_) => {}
            }
        }
        match call.result {
            Ok(Some(records)) => Ok(records),
            Ok(None) => {
                self.clear();
                Ok(ConsumerRecords::default())
            }
            // The simulator never lets the call wait.
            Err(Error::TimedOut { reason: TimeoutReason::Operation, .. }) => Ok(ConsumerRecords::default()),
            Err(error) => Err(error),
        }
    }
}

impl World {
    /// Decides whether a client's next poll is a `poll_to_end`.
    pub(super) fn should_poll_to_end(&mut self, is_in_loop: bool) -> bool {
        if self.is_final_phase() {
            return false;
        }
        if is_in_loop { !self.rng.one_in(12) } else { self.rng.one_in(10) }
    }

    pub(super) fn visible_ends(&self) -> VisibleEnds {
        let mut ends = VisibleEnds::new();
        for name in self.topic_names() {
            let Some(topic) = self.describe_topic(name) else { continue };
            for index in (0..).take(topic.partitions.len()) {
                let Ok(partition) = self.log().raw_partition(name, index) else { continue };
                ends.insert((*name, index).into(), partition.high_watermark().max(partition.log_start_offset()).0);
            }
        }
        ends
    }

    pub(super) fn compacted_topics(&self) -> Vec<String> {
        let is_compacted =
            |name: &&&str| self.describe_topic(name).is_some_and(|topic| self.model.is_compacted(topic.id));
        self.topic_names().iter().filter(is_compacted).map(|name| (*name).to_owned()).collect()
    }

    /// Traces a call, and counts it if it has ended its loop.
    pub(super) fn trace_poll_to_end(&mut self, client: &str, call: &PollToEnd) {
        let result = call.result.as_ref().map(|records| records.as_ref().map(ConsumerRecords::len));
        self.trace.log(format_args!("{client} polls to the end: {result:?}"));
        if matches!(call.result, Ok(None)) {
            self.trace.count("polls that reached the end");
        }
    }
}
