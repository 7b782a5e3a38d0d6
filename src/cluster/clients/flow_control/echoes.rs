//! Measures the links to other nodes with *echo requests*, which queue behind records but use no disk.
//!
//! A *path* consists of the links that a batch crosses before it is acknowledged: from this node to the leader, and
//! from the leader to its in-sync followers.
//!
//! A link carries one echo request at a time, however many paths cross it. The request names the followers that those
//! paths continue to. The leader responds at once with what it knows about its own links to them, and then measures
//! those links again. A slow follower thus does not delay the news about the others.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use super::PathNodes;
use crate::clock::MonotonicTime;
use crate::cluster::rpc::router::Router;
use crate::protocol::{FollowerEcho, PathEchoRequest, PathEchoResponse};
use crate::types::NodeId;
use crate::util::collections::{SortedMap, SortedSet};
use crate::util::sync::Mutex;

/// The time from the response to an echo request until the next request on the same link.
pub(super) const ECHO_INTERVAL: Duration = Duration::from_millis(50);
/// The estimated round trip rises by at most the elapsed time divided by this number. It thus follows a change of the
/// network, but not a queue. If the estimate is 2 ms, and a request that ends 100 ms after the previous one was sent
/// takes 40 ms, the estimate rises only to 3 ms.
const ROUND_TRIP_RISE_DIVISOR: u32 = 100;
/// The measurements of a link can be forgotten once they are this old.
const RETENTION: Duration = Duration::from_secs(600);

/// The links from this node to the others.
pub(super) struct Echoes {
    router: Arc<Router>,
    links: Mutex<SortedMap<NodeId, Link>>,
}

#[derive(Default)]
struct Link {
    /// Whether [`Echoes::send_while_needed`] is running for this link.
    has_task: bool,
    /// Whether an echo request has been asked for since the last one was sent.
    needs_request: bool,
    /// The followers to name in the next echo request.
    next_followers: SortedSet<NodeId>,
    latest: Option<Echo>,
    /// The time at which the echo request before `latest` was sent.
    previous_sent_at: Option<MonotonicTime>,
    /// What the other node has reported about the way to each of its followers, by this node's clock.
    followers: SortedMap<NodeId, Measurement>,
}

/// An echo request that has ended.
#[derive(Clone, Copy)]
struct Echo {
    sent_at: MonotonicTime,
    /// The estimated round trip of the empty link.
    round_trip: Duration,
}

/// What echo requests have shown about a link or a path.
#[derive(Clone, Copy, Default)]
pub(super) struct Measurement {
    /// The round trip without any queue, as far as it is known.
    pub(super) round_trip: Duration,
    /// The batches that were sent by this time have crossed. `None` if no batch is known to have crossed.
    pub(super) crossed_until: Option<MonotonicTime>,
}

impl Echoes {
    pub(super) fn new(router: &Arc<Router>) -> Arc<Self> {
        Arc::new(Self { router: Arc::clone(router), links: Mutex::default() })
    }

    /// Answers the echo requests of other nodes.
    pub(super) fn serve(self: &Arc<Self>) {
        let echoes = Arc::clone(self);
        self.router.register(move |_, request: PathEchoRequest| ready(Ok(echoes.respond(&request))));
    }

    /// Makes sure that another echo request crosses each link of `path` soon.
    pub(super) fn request(self: &Arc<Self>, path: &PathNodes) {
        if path.leader != self.router.env().node_id() {
            self.request_on_link(path.leader, &path.followers);
            return;
        }
        for &follower in &path.followers {
            self.request_on_link(follower, &[]);
        }
    }

    pub(super) fn measurement(&self, path: &PathNodes) -> Measurement {
        let links = self.links.lock();
        if path.leader == self.router.env().node_id() {
            let to_followers = path.followers.iter().map(|follower| Link::measurement(links.get(follower)));
            return to_followers.reduce(Measurement::slower).unwrap_or_default();
        }
        let Some(link @ Link { followers, .. }) = links.get(&path.leader) else { return Measurement::default() };
        let to_followers = path.followers.iter().map(|follower| followers.get(follower).copied().unwrap_or_default());
        to_followers.fold(Link::measurement(Some(link)), Measurement::slower)
    }

    fn respond(self: &Arc<Self>, request: &PathEchoRequest) -> PathEchoResponse {
        let now = self.router.executor().now();
        let mut followers = Vec::new();
        for &node in &request.followers {
            let Measurement { round_trip, crossed_until } = Link::measurement(self.links.lock().get(&node));
            let lag = crossed_until.map(|time| now.since(time));
            followers.push(FollowerEcho { round_trip, lag });
            self.request_on_link(node, &[]);
        }
        PathEchoResponse { followers }
    }

    fn request_on_link(self: &Arc<Self>, node: NodeId, followers: &[NodeId]) {
        let mut links = self.links.lock();
        if !links.contains_key(&node) {
            let now = self.router.executor().now();
            links.retain(|_, link| link.is_in_use(now));
        }
        let link = links.entry(node).or_default();
        link.needs_request = true;
        link.next_followers.extend(followers.iter().copied());
        let had_task = std::mem::replace(&mut link.has_task, true);
        drop(links);
        if !had_task {
            self.router.executor().spawn(Arc::clone(self).send_while_needed(node)).detach();
        }
    }

    async fn send_while_needed(self: Arc<Self>, node: NodeId) {
        let executor = self.router.executor();
        while let Some(request) = self.with_link(node, Link::next_request) {
            let sent_at = executor.now();
            let response = self.router.call(node, &request, self.router.env().request_deadline()).await;
            // A failed request counts like an answered one. An error response has crossed the link too. After a
            // timeout, the batches before the echo request have timed out as well, and are no longer in flight.
            let response = response.unwrap_or_default();
            self.with_link(node, |link| link.record(&request, response, sent_at, executor.now()));
            executor.sleep(ECHO_INTERVAL).await;
        }
    }

    fn with_link<T>(&self, node: NodeId, operation: impl FnOnce(&mut Link) -> T) -> T {
        operation(self.links.lock().entry(node).or_default())
    }
}

impl Link {
    /// Returns what the echo requests have shown about a link. A batch has crossed it once two consecutive echo
    /// requests have followed the batch. One is not enough: a follower fetches the batch only after it has received the
    /// response to its previous fetch, so the first echo request can cross the link ahead of the batch. If the last two
    /// requests were sent at 100 ms and 160 ms, the batches that were sent by 100 ms have thus crossed.
    fn measurement(link: Option<&Self>) -> Measurement {
        let Some(Self { latest: Some(latest), previous_sent_at, .. }) = link else { return Measurement::default() };
        Measurement { round_trip: latest.round_trip, crossed_until: *previous_sent_at }
    }

    fn is_in_use(&self, now: MonotonicTime) -> bool {
        self.has_task || self.latest.is_some_and(|echo| now.since(echo.sent_at) < RETENTION)
    }

    /// Takes the request that is needed. If there is none, the link's task must end.
    fn next_request(&mut self) -> Option<PathEchoRequest> {
        if !self.needs_request {
            self.has_task = false;
            return None;
        }
        self.needs_request = false;
        let followers = std::mem::take(&mut self.next_followers);
        Some(PathEchoRequest { followers: followers.into_iter().collect() })
    }

    fn record(
        &mut self,
        request: &PathEchoRequest,
        response: PathEchoResponse,
        sent_at: MonotonicTime,
        now: MonotonicTime,
    ) {
        let duration = now.since(sent_at);
        let round_trip = match self.latest {
            Some(echo) => duration.min(echo.round_trip + now.since(echo.sent_at) / ROUND_TRIP_RISE_DIVISOR),
            None => duration,
        };
        self.previous_sent_at = self.latest.map(|echo| echo.sent_at);
        self.latest = Some(Echo { sent_at, round_trip });
        for (&node, follower) in request.followers.iter().zip(response.followers) {
            // `lag` means that the follower had all batches that reached the leader at least that long before the echo
            // request did. The request took about as long to reach the leader as those batches, so they are the ones
            // that this node sent by `sent_at - lag`. For a request sent at 500 ms and a lag of 80 ms, the follower has
            // the batches that were sent by 420 ms.
            let crossed_until = follower.lag.and_then(|lag| earlier_by(sent_at, lag));
            self.followers.insert(node, Measurement { round_trip: round_trip + follower.round_trip, crossed_until });
        }
    }
}

impl Measurement {
    /// Combines two branches of a path. A batch has crossed the path only once it has crossed both.
    fn slower(self, other: Self) -> Self {
        let crossed_until = match (self.crossed_until, other.crossed_until) {
            (Some(first), Some(second)) => Some(first.min(second)),
            (None, _) | (_, None) => None,
        };
        Self { round_trip: self.round_trip.max(other.round_trip), crossed_until }
    }
}

fn earlier_by(time: MonotonicTime, duration: Duration) -> Option<MonotonicTime> {
    let nanos = u64::try_from(duration.as_nanos()).ok()?;
    time.0.checked_sub(nanos).map(MonotonicTime)
}
