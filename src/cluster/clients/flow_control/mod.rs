//! Keeps the producers of this node from filling the links that replication and heartbeats need too.
//!
//! A *path* consists of the links that a batch crosses before it is acknowledged: from this node to the leader, and
//! from the leader to its in-sync followers. All producers and partitions with the same path share a limit on the bytes
//! in flight, which follows the speed of the path.
//!
//! A path's *window* tracks its batches, and enforces that limit. A batch takes a *ticket* for the window, and waits
//! for its turn while the limit is reached. The *backlog* is the size of all incomplete batches, sent or not.
//!
//! An acknowledgement shows that a batch has crossed its path. A late one does not show that the links are full,
//! because the batch may be waiting for a disk. If a late batch could lower the limit, or if other batches wait for its
//! place, the node therefore sends [echo requests](echoes), which queue behind the batch on each link but use no disk.
//! Once they have been answered, the batch counts as having crossed, even without an acknowledgement.
//!
//! No guarantee depends on this module, which only delays batches.

mod echoes;
mod limit;
mod window;

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use self::echoes::{ECHO_INTERVAL, Echoes};
use self::window::{PathWindow, Turn};
use crate::clock::MonotonicTime;
use crate::cluster::rpc::appender::Attempt;
use crate::cluster::rpc::router::Router;
use crate::directory::local_topics::LocalTopics;
use crate::error::Result;
use crate::node::produce::Acknowledgement;
use crate::types::{Acks, NodeId, PartitionState, TopicId};
use crate::util::collections::SortedMap;
use crate::util::invariant::debug_invariant;
use crate::util::sync::Mutex;
use crate::util::trace;

/// A partition or path that makes no progress for this long is taken to be unavailable rather than slow.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// A backlog above the limit is logged once it has lasted for this time, and again after each such period.
const BACKLOG_LOG_INTERVAL: Duration = Duration::from_secs(2);

/// The paths of one node.
pub(crate) struct FlowControl {
    router: Arc<Router>,
    topics: Arc<LocalTopics>,
    echoes: Arc<Echoes>,
    paths: Mutex<SortedMap<PathNodes, Arc<Path>>>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct PathNodes {
    leader: NodeId,
    followers: Vec<NodeId>,
}

impl FlowControl {
    pub(crate) fn new(router: &Arc<Router>, topics: &Arc<LocalTopics>) -> Arc<Self> {
        let echoes = Echoes::new(router);
        Arc::new(Self { router: Arc::clone(router), topics: Arc::clone(topics), echoes, paths: Mutex::default() })
    }

    /// Answers the echo requests with which other nodes measure their paths.
    pub(crate) fn serve_echoes(&self) {
        self.echoes.serve();
    }

    /// Returns `None` if the partition is offline, or if its acknowledgements need no other node.
    fn path(&self, state: &PartitionState, acks: Acks) -> Option<Arc<Path>> {
        let leader = state.leader?;
        let mut followers = if acks == Acks::All { state.isr.clone() } else { Vec::new() };
        followers.retain(|node| *node != leader);
        followers.sort_unstable();
        if leader == self.router.env().node_id() && followers.is_empty() {
            return None;
        }
        let nodes = PathNodes { leader, followers };
        let mut paths = self.paths.lock();
        if let Some(path) = paths.get(&nodes) {
            return Some(Arc::clone(path));
        }
        // Forget the paths to which only this map still refers.
        paths.retain(|_, path| Arc::strong_count(path) > 1);
        let window = Mutex::new(PathWindow::new(self.router.executor().now()));
        let echoes = Arc::clone(&self.echoes);
        let path = Arc::new(Path { router: Arc::clone(&self.router), echoes, nodes: nodes.clone(), window });
        paths.insert(nodes, Arc::clone(&path));
        // On a new link, this echo request goes ahead of the first batch, and so measures the empty link.
        self.echoes.request(&path.nodes);
        Some(path)
    }
}

/// One producer's use of the path of one partition.
pub(super) struct PartitionFlow {
    control: Arc<FlowControl>,
    topic_id: TopicId,
    partition: u32,
    acks: Acks,
    /// The version of the metadata from which `path` was taken.
    metadata_version: Option<u64>,
    /// `None` if nothing limits the batches, because the partition is offline or needs no other node.
    path: Option<Arc<Path>>,
    /// The ticket of the next batch to send.
    ticket: Option<Ticket>,
    /// The sizes of the incomplete batches, oldest first.
    batch_sizes: VecDeque<usize>,
    backlog_bytes: usize,
    last_sent_at: MonotonicTime,
}

impl PartitionFlow {
    pub(super) fn new(control: &Arc<FlowControl>, topic_id: TopicId, partition: u32, acks: Acks) -> Self {
        Self {
            control: Arc::clone(control),
            topic_id,
            partition,
            acks,
            metadata_version: None,
            path: None,
            ticket: None,
            batch_sizes: VecDeque::new(),
            backlog_bytes: 0,
            last_sent_at: MonotonicTime::default(),
        }
    }

    pub(super) fn push_batch(&mut self, bytes: usize) {
        self.batch_sizes.push_back(bytes);
        self.set_backlog(self.backlog_bytes + bytes);
    }

    /// Records that the oldest batch is complete.
    pub(super) fn pop_batch(&mut self) {
        debug_invariant!(!self.batch_sizes.is_empty(), "each batch completes once");
        let bytes = self.batch_sizes.pop_front().unwrap_or_default();
        self.set_backlog(self.backlog_bytes - bytes);
        if self.batch_sizes.is_empty() {
            debug_invariant!(self.backlog_bytes == 0, "only incomplete batches count towards the backlog");
            self.ticket = None;
        }
    }

    /// Moves to another path if the leader or the ISR has changed.
    pub(super) fn refresh_path(&mut self) {
        let version = Some(self.control.topics.version());
        if version == self.metadata_version {
            return;
        }
        self.metadata_version = version;
        let path = self.find_path();
        if path.as_ref().map(Arc::as_ptr) == self.path.as_ref().map(Arc::as_ptr) {
            return;
        }
        // Take this partition's backlog off the old path, and add it to the new one.
        let backlog_bytes = self.backlog_bytes;
        self.set_backlog(0);
        self.ticket = None;
        self.path = path;
        self.set_backlog(backlog_bytes);
    }

    /// Returns `true` if the incomplete batch at `index` may be sent. Otherwise, wakes `waker` once it may.
    pub(super) fn poll_turn(&mut self, index: usize, waker: &Waker) -> bool {
        let Some(path) = &self.path else { return true };
        let ticket = self.ticket.get_or_insert_with(|| path.add(self.topic_id, self.batch_sizes[index]));
        path.window.lock().poll_turn(ticket.turn, waker)
    }

    /// Counts the batch that has had its turn as in flight, until `attempt` ends.
    pub(super) fn track(&mut self, attempt: Attempt) -> TrackedAttempt {
        let ticket = self.ticket.take();
        if let Some(ticket) = &ticket {
            self.last_sent_at = ticket.path.now();
        }
        TrackedAttempt { attempt, ticket }
    }

    /// Returns `true` if the path is making progress, but has more of a backlog than it will carry soon.
    pub(super) fn is_overloaded(&self) -> bool {
        let Some(path) = &self.path else { return false };
        let window = path.window.lock();
        if window.backlog_bytes <= window.limit.max_backlog_bytes() {
            return false;
        }
        // A stalled path is unavailable rather than overloaded. If this partition waits for its turn, judge by the
        // path's oldest batch in flight. Otherwise, judge by this partition's latest send.
        let is_recent = |sent_at| path.now().since(sent_at) < STALL_TIMEOUT;
        let is_waiting_for_turn = self.ticket.is_some();
        if is_waiting_for_turn { window.oldest_send().is_some_and(is_recent) } else { is_recent(self.last_sent_at) }
    }

    pub(super) fn max_batch_bytes(&self) -> usize {
        let Some(path) = &self.path else { return usize::MAX };
        path.window.lock().limit.max_batch_bytes(self.backlog_bytes)
    }

    fn find_path(&self) -> Option<Arc<Path>> {
        let topic = self.control.topics.get_by_id(self.topic_id).ok()?;
        let route = topic.route(self.partition).ok()?;
        self.control.path(&route.state, self.acks)
    }

    fn set_backlog(&mut self, bytes: usize) {
        if let Some(path) = &self.path {
            let mut window = path.window.lock();
            window.backlog_bytes = window.backlog_bytes - self.backlog_bytes + bytes;
        }
        self.backlog_bytes = bytes;
    }
}

/// An attempt to send a batch, which keeps its place on the path until it ends or is dropped.
pub(super) struct TrackedAttempt {
    attempt: Attempt,
    ticket: Option<Ticket>,
}

impl TrackedAttempt {
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<Acknowledgement>> {
        let result = ready!(self.attempt.as_mut().poll(cx));
        let ticket = self.ticket.take();
        if let Some(ticket) = ticket
            && result.is_ok()
        {
            ticket.acknowledge();
        }
        Poll::Ready(result)
    }
}

struct Path {
    router: Arc<Router>,
    echoes: Arc<Echoes>,
    nodes: PathNodes,
    window: Mutex<PathWindow>,
}

impl Path {
    fn now(&self) -> MonotonicTime {
        self.router.executor().now()
    }

    fn add(self: &Arc<Self>, topic: TopicId, bytes: usize) -> Ticket {
        let mut window = self.window.lock();
        let turn = window.add(topic, bytes, self.now());
        let had_task = std::mem::replace(&mut window.has_task, true);
        drop(window);
        if !had_task {
            self.router.executor().spawn(Arc::clone(self).watch_until_idle()).detach();
        }
        Ticket { path: Arc::clone(self), turn }
    }

    /// Passes the results of echo requests to the window, and asks for more while it needs them.
    async fn watch_until_idle(self: Arc<Self>) {
        let mut backlog_since = self.now();
        loop {
            self.router.executor().sleep(ECHO_INTERVAL).await;
            let measurement = self.echoes.measurement(&self.nodes);
            let mut window = self.window.lock();
            window.limit.set_round_trip(measurement.round_trip);
            if let Some(time) = measurement.crossed_until {
                window.confirm_sent_by(time, self.now());
            }
            if window.oldest_send().is_none() {
                window.has_task = false;
                return;
            }
            let needs_echo = window.needs_echo(self.now());
            drop(window);
            if needs_echo {
                self.echoes.request(&self.nodes);
            }
            backlog_since = self.log_lasting_backlog(backlog_since);
        }
    }

    /// Logs the backlog if it has exceeded the limit for [`BACKLOG_LOG_INTERVAL`]. `since` is the last time at which
    /// the backlog was within the limit or was logged. Returns the new value of `since`.
    fn log_lasting_backlog(&self, since: MonotonicTime) -> MonotonicTime {
        let now = self.now();
        let window = self.window.lock();
        let backlog = window.backlog_bytes;
        let limit = window.limit.bytes();
        drop(window);
        if backlog <= limit {
            return now;
        }
        if now.since(since) < BACKLOG_LOG_INTERVAL {
            return since;
        }
        trace::debug!(
            self.router.env(),
            "producers have a backlog of {backlog} bytes, because the links to leader {} and its followers {:?} are \
             limited to {limit} bytes in flight",
            self.nodes.leader,
            self.nodes.followers.iter().map(|node| node.0).collect::<Vec<_>>()
        );
        now
    }
}

/// A batch's place in the window of a path. Dropping it frees the place.
struct Ticket {
    path: Arc<Path>,
    turn: Turn,
}

impl Ticket {
    fn acknowledge(self) {
        self.path.window.lock().acknowledge(self.turn, self.path.now());
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.path.window.lock().cancel(self.turn, self.path.now());
    }
}
