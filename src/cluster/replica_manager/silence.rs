//! Notices the followers that have stopped responding to this node, long before they reach the lag limit.
//!
//! A follower *responds* by sending the fetch that follows a response, or by replying to any call. Its other frames do
//! not count, because they keep arriving if only the link to the follower is cut. A follower that is merely slow is
//! sent pings, which neither queue behind records nor wait for its disk or its tasks.

use std::sync::Arc;
use std::time::Duration;

use super::fetch_sessions::FetchSessions;
use crate::clock::MonotonicTime;
use crate::cluster::rpc::router::Router;
use crate::runtime::executor::Executor;
use crate::types::NodeId;
use crate::util::collections::{SortedMap, SortedSet};
use crate::util::sync::{Mutex, Notify};

const SAMPLES_PER_SESSION_TIMEOUT: u32 = 6;
/// A little more than the session timeout, so that the controller fences a node that has died before any leader reports
/// it.
const SAMPLES_UNTIL_SILENT: u32 = SAMPLES_PER_SESSION_TIMEOUT + 1;
/// An idle follower's fetches are about one sample apart, so it needs no pings.
const SAMPLES_UNTIL_PING: u32 = 2;
const _: () = assert!(SAMPLES_UNTIL_PING < SAMPLES_UNTIL_SILENT, "a follower would count as silent without a ping");

/// Counts samples rather than time, so that a pause of this node does not look like the silence of others.
#[derive(Default)]
pub(crate) struct SilenceDetector {
    followers: Mutex<SortedMap<NodeId, Responses>>,
    changed: Notify,
}

/// The signs of life of one follower, as of the latest sample.
#[derive(Default)]
struct Responses {
    /// The number of this node's calls to which the follower has replied.
    replies: u64,
    /// The time of the latest fetch response that the follower is known to have received.
    followed_at: Option<MonotonicTime>,
    /// The number of samples since the other fields last changed.
    missed_samples: u32,
}

impl SilenceDetector {
    pub(super) fn set_followers(&self, nodes: &SortedSet<NodeId>) {
        let mut followers = self.followers.lock();
        followers.retain(|node, _| nodes.contains(node));
        for &node in nodes {
            followers.entry(node).or_default();
        }
    }

    pub(crate) fn silent_followers(&self) -> SortedSet<NodeId> {
        let followers = self.followers.lock();
        let silent = followers.iter().filter(|(_, responses)| responses.missed_samples >= SAMPLES_UNTIL_SILENT);
        silent.map(|(node, _)| *node).collect()
    }

    /// Waits until [`Self::silent_followers`] differs from `known`.
    pub(crate) async fn until_changed(&self, known: &SortedSet<NodeId>) {
        self.changed.until_true(|| self.silent_followers() != *known).await;
    }

    pub(super) async fn run(
        self: Arc<Self>,
        executor: Arc<Executor>,
        router: Arc<Router>,
        sessions: Arc<FetchSessions>,
        session_timeout: Duration,
    ) {
        loop {
            executor.sleep(session_timeout / SAMPLES_PER_SESSION_TIMEOUT).await;
            self.sample(&router, &sessions);
            self.changed.notify();
        }
    }

    fn sample(&self, router: &Router, sessions: &FetchSessions) {
        for (&node, responses) in self.followers.lock().iter_mut() {
            let latest = (router.reply_count(node), sessions.followed_at(node));
            let has_responded = latest != (responses.replies, responses.followed_at);
            (responses.replies, responses.followed_at) = latest;
            responses.missed_samples = if has_responded { 0 } else { responses.missed_samples.saturating_add(1) };
            if responses.missed_samples >= SAMPLES_UNTIL_PING {
                router.ping(node);
            }
        }
    }
}
