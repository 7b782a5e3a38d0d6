//! Decides when closing a client stops waiting for other nodes.
//!
//! A fixed timeout would be either too short for a backlog or a failover, or too long for the last node of a cluster.
//! The timer therefore restarts whenever the close makes progress, and is short only during an *outage*: while there is
//! no active controller, or a topic that the close waits for lacks the replicas to commit records.
//!
//! In an outage, the timer expires after `shutdown_timeout` without progress. Otherwise it expires after `api_timeout`,
//! or after `shutdown_timeout` if that is longer.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use super::Node;
use crate::clock::MonotonicTime;
use crate::error::{Error, Result};
use crate::group::client::PendingReply;
use crate::metadata::state_machine::OFFSETS_TOPIC;
use crate::util::sync::Mutex;

const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// If another close has just given up, the outage probably continues, and this close waits in it for only this long
/// unless it makes progress. An application that closes ten clients in turn then does not wait for ten shutdown
/// timeouts.
const REPEATED_WAIT: Duration = Duration::from_secs(1);

/// The timer that the steps of one close share. It runs only while a step waits for [`Self::expired`].
pub(crate) struct CloseTimer {
    node: Arc<Node>,
    waited: Mutex<Waited>,
    /// When the timer expires even if the close makes progress.
    deadline: Option<MonotonicTime>,
}

/// The time since the last progress. Each check adds [`CHECK_INTERVAL`] instead of reading the clock, so a pause of
/// this process does not count.
#[derive(Clone, Copy, Default)]
struct Waited {
    total: Duration,
    in_outage: Duration,
}

impl CloseTimer {
    pub(crate) fn new(node: &Arc<Node>) -> Self {
        let mut waited = Waited::default();
        if let Some(config) = node.env().cluster()
            && let Some(expired_at) = *node.close_expired_at().lock()
            && node.clock().monotonic().since(expired_at) < config.shutdown_timeout
        {
            waited.in_outage = config.shutdown_timeout.saturating_sub(REPEATED_WAIT);
        }
        Self { node: Arc::clone(node), waited: Mutex::new(waited), deadline: None }
    }

    /// Makes the timer expire at `deadline` at the latest.
    pub(crate) fn until(self, deadline: MonotonicTime) -> Self {
        Self { deadline: Some(deadline), ..self }
    }

    /// Records that the close has made progress.
    pub(crate) fn restart(&self) {
        *self.waited.lock() = Waited::default();
    }

    pub(crate) fn has_expired(&self) -> bool {
        let Some(config) = self.node.env().cluster() else { return false };
        if self.deadline.is_some_and(|deadline| deadline <= self.node.clock().monotonic()) {
            return true;
        }
        let Waited { total, in_outage } = *self.waited.lock();
        in_outage > config.shutdown_timeout || total > config.api_timeout.max(config.shutdown_timeout)
    }

    /// Blocks until a request to a group's coordinator has finished. Returns `None` if the timer expires first.
    pub(crate) fn wait_for_reply(&self, reply: PendingReply<()>) -> Option<Result<()>> {
        // The only progress of a request is its success.
        let result = reply.wait_until(self.expired(&[OFFSETS_TOPIC], &|| 0))?;
        if result.is_ok() {
            self.restart();
        }
        Some(result)
    }

    /// Waits until the close should give up, which never happens in a standalone log. The timer restarts whenever the
    /// value of `progress` changes. `topics` are those that the close needs to write to.
    pub(crate) async fn expired(&self, topics: &[&str], progress: &(dyn Fn() -> u64 + Sync)) {
        let Some(member) = self.node.controller().cluster() else { return pending().await };
        while !self.has_expired() {
            let earlier_progress = progress();
            self.node.scheduler().executor().sleep(CHECK_INTERVAL).await;
            if progress() == earlier_progress {
                let has_outage = topics.iter().any(|topic| member.has_outage(topic));
                let mut waited = self.waited.lock();
                waited.total += CHECK_INTERVAL;
                waited.in_outage = if has_outage { waited.in_outage + CHECK_INTERVAL } else { Duration::ZERO };
            } else {
                self.restart();
            }
        }
        *self.node.close_expired_at().lock() = Some(self.node.clock().monotonic());
    }
}

/// Returns the error of a close that has given up. `action` is what the cluster has not done.
pub(crate) fn close_timed_out(action: &str) -> Error {
    let condition = format!("the cluster to {action} before closing; too few of its nodes are running or reachable");
    Error::wait_timed_out(condition)
}
