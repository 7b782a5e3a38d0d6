//! Fetches from one partition without a reader, wherever its leader is.
//!
//! Records from any leader are committed, so they are returned at once. A result without records needs more care. The
//! node may have been replaced as the leader, its high watermark may still lag after an election, or it may be
//! downloading the records. The call therefore looks up the end of the partition, which a node returns only after
//! confirming its leadership, and then reads again.

use std::sync::Arc;
use std::time::Duration;

use super::records::{find_topic_id, look_up_end, name_deleted_topic};
use crate::clock::MonotonicTime;
use crate::error::{Error, Result};
use crate::node::Node;
use crate::node::fetch::position::Position;
use crate::node::fetch::read_service::{FetchSpec, PartitionQuery, is_beyond_log};
use crate::partition::{FetchData, ReadLimit, ReadOptions};
use crate::runtime::executor::yield_now;
use crate::types::{Offset, TopicId, TopicPartition};

/// How long one read waits for records that are known to exist, such as those that are being downloaded.
const PENDING_RECORDS_WAIT: Duration = Duration::from_millis(500);

/// Implements [`crate::Log::fetch`].
pub(crate) async fn fetch(
    node: Arc<Node>,
    partition: TopicPartition,
    position: Position,
    options: ReadOptions,
) -> Result<(FetchData, Position)> {
    if options.up_to != ReadLimit::HighWatermark {
        let reason = "a fetch returns only committed records; read the others through `Log::partition`".to_owned();
        return Err(Error::InvalidConfig { setting: "up_to", reason });
    }
    let wait_deadline = node.env().clock().monotonic().after(options.max_wait);
    let deadline = node.env().api_deadline().after(options.max_wait);
    let topic_id = find_topic_id(&node, &partition, position, deadline).await?;
    let position = Position { topic_id: Some(topic_id), ..position };
    let mut call = FetchCall { node: &node, partition: &partition, topic_id, options, position, deadline };
    match call.run(wait_deadline).await {
        Ok(fetched) => Ok((fetched, call.position)),
        Err(error) => Err(name_deleted_topic(error, partition.topic)),
    }
}

/// A fetch that is in progress.
struct FetchCall<'a> {
    node: &'a Node,
    partition: &'a TopicPartition,
    topic_id: TopicId,
    options: ReadOptions,
    /// The position after everything that the call has read or skipped.
    position: Position,
    /// The time at which the call stops retrying.
    deadline: MonotonicTime,
}

impl FetchCall<'_> {
    async fn run(&mut self, wait_deadline: MonotonicTime) -> Result<FetchData> {
        if let Some(fetched) = self.wait_for_records(wait_deadline).await? {
            return Ok(fetched);
        }
        let isolation = self.options.isolation_level;
        let end = look_up_end(self.node, self.topic_id, self.partition.partition, isolation, self.deadline).await?;
        self.read_to_confirmed_end(end).await
    }

    /// Reads at least once. Returns `None` if there are no records by `wait_deadline`, or if the leader rejects the
    /// position with an error that must be confirmed.
    async fn wait_for_records(&mut self, wait_deadline: MonotonicTime) -> Result<Option<FetchData>> {
        loop {
            match self.read(wait_deadline.since(self.now())).await {
                Ok(fetched) if has_records(&fetched) => return Ok(Some(fetched)),
                Ok(_) if self.now() < wait_deadline => {}
                Ok(_) => return Ok(None),
                Err(error) if is_beyond_log(&error) => return Ok(None),
                Err(error) => return Err(error),
            }
            // The reads of a standalone log may never wait, but must not starve the executor's other tasks.
            yield_now().await;
        }
    }

    /// Reads until there are records, or the position has reached `end`. These reads go to the leader that has
    /// confirmed `end` or to a later one, so their errors are final.
    async fn read_to_confirmed_end(&mut self, end: Offset) -> Result<FetchData> {
        loop {
            let max_wait = if self.position.offset < end { PENDING_RECORDS_WAIT } else { Duration::ZERO };
            let fetched = self.read(max_wait).await?;
            if has_records(&fetched) {
                return Ok(fetched);
            }
            if self.position.offset >= end {
                return Ok(fetched.without_batches());
            }
            if self.now() >= self.deadline {
                let condition = format!("the records of {} at offset {}", self.partition, self.position.offset);
                return Err(Error::wait_timed_out(condition));
            }
            yield_now().await;
        }
    }

    /// Reads from the leader once, and advances the position past the result.
    async fn read(&mut self, max_wait: Duration) -> Result<FetchData> {
        let Position { offset, leader_epoch, .. } = self.position;
        let ReadOptions { max_bytes, isolation_level, .. } = self.options;
        let spec = FetchSpec { offset, last_epoch: leader_epoch, max_bytes, from_follower: false };
        let query = PartitionQuery::new(self.topic_id, self.partition.partition, spec);
        let mut result = self.node.partitions().fetch(query, isolation_level, max_wait, self.deadline).await;
        // A request to another node cannot hold an offset above `Offset::MAX`, so the error may name a different
        // offset. Report the one that the caller asked for.
        if let Err(Error::OffsetOutOfRange { requested, .. }) = &mut result {
            *requested = offset;
        }
        let fetched = result?;
        if fetched.next_offset() > offset {
            self.position.offset = fetched.next_offset();
            self.position.leader_epoch = fetched.leader_epoch();
            // Progress extends the deadline. Otherwise no call could get past an aborted transaction that takes longer
            // than the timeout to skip.
            self.deadline = self.deadline.max(self.node.env().api_deadline());
        }
        Ok(fetched)
    }

    fn now(&self) -> MonotonicTime {
        self.node.env().clock().monotonic()
    }
}

fn has_records(fetched: &FetchData) -> bool {
    fetched.records().next().is_some()
}
