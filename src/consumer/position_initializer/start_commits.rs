//! Stores where a group starts in the partitions that have no committed offset.
//!
//! Otherwise the group would start at the log start offset again after a crash, and would not notice if retention had
//! deleted its first records meanwhile. A partition therefore returns no records until its start is stored. The
//! coordinator ignores the start if the partition has an offset by then, so a late request cannot undo a commit.

use crate::consumer::committed_offset::CommittedOffset;
use crate::consumer::fetcher::Fetcher;
use crate::error::Result;
use crate::group::client::PendingReply;
use crate::types::TopicPartition;
use crate::util::trace;

/// The requests that store start offsets, and have not finished yet.
#[derive(Debug, Default)]
pub(in crate::consumer) struct StartCommits {
    in_flight: Vec<(Vec<TopicPartition>, PendingReply<()>)>,
}

impl StartCommits {
    /// Sends the start offsets that are due, and lets the partitions be read whose requests have finished. In a
    /// standalone log, this waits for the requests.
    pub(in crate::consumer) fn poll(&mut self, fetcher: &mut Fetcher, group: &str) {
        if fetcher.assignment().has_due_start_commits() {
            self.send(fetcher, group);
        }
        for (partitions, reply) in std::mem::take(&mut self.in_flight) {
            match reply.try_take() {
                Some(result) => finish(fetcher, group, &partitions, &result),
                None => self.in_flight.push((partitions, reply)),
            }
        }
    }

    fn send(&mut self, fetcher: &mut Fetcher, group: &str) {
        let mut partitions = Vec::new();
        let mut offsets = Vec::new();
        let mut topic_ids = Vec::new();
        for index in fetcher.assignment_mut().take_due_start_commits() {
            let state = &fetcher.assignment().states()[index];
            partitions.push(state.topic_partition());
            // The position is unresolved if the topic was deleted. A fetch then reports the partition's error.
            if let Some(position) = state.resolved_position() {
                offsets.push((state.topic_partition(), CommittedOffset::from(position).into()));
                topic_ids.push(state.topic_id());
            }
        }
        if offsets.is_empty() {
            return finish(fetcher, group, &partitions, &Ok(()));
        }
        match fetcher.node().groups().begin_initialize_offsets(group, (offsets, &topic_ids), fetcher.signal()) {
            Ok(reply) => {
                reply.drive();
                self.in_flight.push((partitions, reply));
            }
            Err(error) => finish(fetcher, group, &partitions, &Err(error)),
        }
    }
}

/// Lets `partitions` be read. They are read even if the request has failed, because a full disk must not stop
/// consumers. The next commit then stores their positions.
fn finish(fetcher: &mut Fetcher, group: &str, partitions: &[TopicPartition], result: &Result<()>) {
    fetcher.assignment_mut().finish_start_commits(partitions);
    if let Err(error) = result {
        trace::warn!(
            fetcher.node().env(),
            error = error,
            group = group,
            "failed to store the start of group {group:?}"
        );
    }
}
