//! The caller's side of the calls to one peer. Performs no I/O.
//!
//! A request is sent only within a *session*, whose id the peer assigns in its first reply. While a call is
//! outstanding, the caller sends small *status queries*, which ask whether the request or its response was lost.

use std::sync::{Arc, Weak};
use std::task::{Poll, Waker};
use std::time::Duration;

use super::envelope::{
    Body, CallId, Envelope, MAX_WINDOW_LEN, NO_SESSION, Query, RawRequest, RawResponse, Reply, VERSIONS, Window,
};
use super::status_schedule::{MIN_DELAY, StatusSchedule};
use crate::clock::MonotonicTime;
use crate::cluster::transport::ClusterIdentity;
use crate::protocol::is_bulk;
use crate::util::collections::SortedMap;
use crate::util::sync::slots::Slots;

/// The maximum number of outstanding calls to one peer, per API key. Separate limits keep clients from starving
/// heartbeats or replication. They also prevent a deadlock: some request handlers make calls themselves. With one
/// shared limit, the calls waiting for those handlers could reach the limit, leaving no room for the handlers' own
/// calls.
pub(crate) const MAX_CALLS_PER_API: usize = 256;

/// The outstanding calls to one peer.
#[derive(Default)]
pub(super) struct Outbound {
    /// This node's incarnation: a random id that changes each time it starts.
    incarnation: u64,
    /// The protocol version of the frames for this peer.
    version: u16,
    session: u64,
    next_id: u64,
    calls: SortedMap<u64, Call>,
    /// For each API key, the queue of the calls that wait for the limit. It exists while any of them does.
    queues: SortedMap<i16, Weak<Slots>>,
    schedule: StatusSchedule,
    /// Set if the latest answer came from a node of another cluster.
    pub(super) foreign_cluster: Option<ClusterIdentity>,
    /// The number of replies of any kind.
    pub(super) reply_count: u64,
    last_reply_at: MonotonicTime,
    /// For each API key, the `reply_count` at which a call was last reported as overdue.
    overdue_reports: SortedMap<i16, u64>,
}

struct Call {
    request: RawRequest,
    started_at: MonotonicTime,
    deadline: MonotonicTime,
    /// The number of retransmissions. Each status query carries it, and replies with an older number are ignored, so
    /// one loss causes one retransmission.
    ///
    /// Suppose that the request is lost, and that two status queries go out with attempt 0. The peer replies `Missing`
    /// to both. The first reply starts attempt 1 and resends the request. The second is then outdated.
    attempt: u32,
    is_overdue: bool,
    /// Once this is set, nothing more is sent for the call.
    outcome: Option<Outcome>,
    waker: Option<Waker>,
}

#[derive(Debug)]
pub(super) enum Outcome {
    Response(RawResponse),
    /// The request may have run, but its response will not arrive.
    Unknown,
    /// The peer has another protocol version.
    Rejected {
        version: u16,
    },
}

/// The work that remains after a reply has been processed and locks have been released.
#[derive(Default)]
pub(super) struct Effects {
    pub(super) send: Vec<Envelope>,
    pub(super) wake: Vec<Waker>,
}

impl Outbound {
    pub(super) fn new(incarnation: u64, first_id: u64) -> Self {
        Self { incarnation, version: *VERSIONS.end(), session: NO_SESSION, next_id: first_id, ..Self::default() }
    }

    pub(super) const fn next_id(&self) -> u64 {
        self.next_id
    }

    pub(super) fn has_calls(&self) -> bool {
        !self.calls.is_empty()
    }

    /// Switches to another protocol version. The outstanding calls continue as if their frames had been lost.
    pub(super) const fn set_version(&mut self, version: u16) {
        self.version = version;
    }

    /// Like [`Self::start`], but does not overtake the calls that wait in the [queue](Self::queue).
    pub(super) fn start_unless_queued(
        &mut self,
        request: &RawRequest,
        now: MonotonicTime,
        deadline: MonotonicTime,
    ) -> Option<Envelope> {
        let has_queue = self.queues.get(&request.api_key).is_some_and(|queue| queue.strong_count() > 0);
        if has_queue { None } else { self.start(request, now, deadline) }
    }

    /// Returns the queue for the calls that cannot start because of the limit. It is a semaphore with one permit. Only
    /// the call that holds the permit watches the limit, so that the end of one call does not wake thousands.
    pub(super) fn queue(&mut self, request: &RawRequest) -> Arc<Slots> {
        let stored = self.queues.entry(request.api_key).or_default();
        let queue = stored.upgrade().unwrap_or_else(|| Slots::new(1));
        *stored = Arc::downgrade(&queue);
        queue
    }

    /// Starts a call and returns its first envelope, or `None` if too many calls are outstanding.
    pub(super) fn start(
        &mut self,
        request: &RawRequest,
        now: MonotonicTime,
        deadline: MonotonicTime,
    ) -> Option<Envelope> {
        let same_api = self.calls.values().filter(|call| call.request.api_key == request.api_key);
        if self.calls.len() >= MAX_WINDOW_LEN || same_api.count() >= MAX_CALLS_PER_API {
            return None;
        }
        let id = self.next_id;
        self.next_id += 1;
        let call = Call {
            request: request.clone(),
            started_at: now,
            deadline,
            attempt: 0,
            is_overdue: false,
            outcome: None,
            waker: None,
        };
        self.calls.insert(id, call);
        // A request needs a session. The peer opens one in reply to a status query, and `on_reply` then sends the
        // request.
        if self.session == NO_SESSION { self.status_query(id) } else { self.request(id, now) }
    }

    /// Returns the time after which a new call should first use [`Self::status_queries`].
    pub(super) fn first_status_query_delay(&self, request: &RawRequest, now: MonotonicTime) -> Duration {
        self.schedule.first_delay(request.api_key, now)
    }

    /// Returns the status queries for a late call, and for the other calls of its class. The two classes are the *bulk*
    /// calls, which transfer records, and all others. Returns none if that class was queried a moment ago.
    pub(super) fn status_queries(&mut self, late: &RawRequest, now: MonotonicTime) -> Vec<Envelope> {
        let is_late_bulk = is_bulk(late.api_key);
        let may_query = self.schedule.try_query(is_late_bulk, now);
        if !may_query {
            return Vec::new();
        }
        let mut queries = Vec::new();
        for (&id, call) in &self.calls {
            if is_bulk(call.request.api_key) == is_late_bulk && now.since(call.started_at) >= MIN_DELAY {
                queries.extend(self.status_query(id));
            }
        }
        queries
    }

    /// Returns a status query for a call, or `None` if it has finished.
    fn status_query(&self, id: u64) -> Option<Envelope> {
        let call = self.unfinished(id)?;
        Some(self.envelope(id, Query::Status { attempt: call.attempt }))
    }

    /// Marks a call as overdue once it has taken `limit`, and returns `Some` if the caller should log that. The value
    /// is the time since the peer's last reply to any call, or since the start of this call if that is later.
    ///
    /// Each call is reported at most once. While a peer is silent, only one call per API key is reported.
    pub(super) fn mark_overdue(&mut self, id: u64, limit: Duration, now: MonotonicTime) -> Option<Duration> {
        let call = self.calls.get_mut(&id)?;
        if call.is_overdue || now.since(call.started_at) < limit {
            return None;
        }
        call.is_overdue = true;
        let previous_report = self.overdue_reports.insert(call.request.api_key, self.reply_count);
        // The peer has not replied since the previous report for this API key.
        if previous_report == Some(self.reply_count) {
            return None;
        }
        Some(now.since(self.last_reply_at.max(call.started_at)))
    }

    /// Returns a status query that belongs to no call and no session. The peer replies to it at once, by naming the
    /// session.
    pub(super) fn ping(&self) -> Envelope {
        let mut envelope = self.envelope(u64::MAX, Query::Status { attempt: 0 });
        envelope.call.session = NO_SESSION;
        envelope
    }

    /// Takes the outcome of a call, or stores `waker` until there is one.
    pub(super) fn poll(&mut self, id: u64, waker: &Waker) -> Poll<Outcome> {
        if let Some(call) = self.calls.get_mut(&id)
            && call.outcome.is_none()
        {
            call.waker = Some(waker.clone());
            return Poll::Pending;
        }
        let Some(call) = self.calls.remove(&id) else { return Poll::Ready(Outcome::Unknown) };
        Poll::Ready(call.outcome.unwrap_or(Outcome::Unknown))
    }

    /// Forgets a call. Each request lists the calls that are still outstanding, so the next one tells the peer not to
    /// start this call.
    pub(super) fn abandon(&mut self, id: u64) {
        self.calls.remove(&id);
    }

    /// Like [`Self::on_reply`], for a reply that is known to answer a status query.
    pub(super) fn on_status_reply(&mut self, call: CallId, reply: Reply, now: MonotonicTime) -> Effects {
        // The peer answers a status query with a response only if it has sent that response before. If the call is
        // still unfinished, the first copy was therefore lost, so record the loss.
        if self.is_current(call)
            && matches!(reply, Reply::Response(_))
            && let Some(attempt) = self.unfinished(call.correlation_id).map(|call| call.attempt)
        {
            self.begin_attempt_after(call.correlation_id, attempt, now);
        }
        self.on_reply(call, reply, now)
    }

    pub(super) fn on_reply(&mut self, call: CallId, reply: Reply, now: MonotonicTime) -> Effects {
        let id = call.correlation_id;
        let mut effects = Effects::default();
        self.reply_count += 1;
        self.last_reply_at = now;
        if !self.is_current(call) {
            return effects;
        }
        self.foreign_cluster = None;
        match reply {
            Reply::Response(response) => {
                // The duration of a call that has lost a frame says nothing about the usual duration.
                if let Some(call) = self.unfinished(id)
                    && call.attempt == 0
                {
                    self.schedule.record_duration(call.request.api_key, now.since(call.started_at), now);
                }
                let waker = self.finish(id, Outcome::Response(response));
                effects.wake.extend(waker);
            }
            Reply::Expired => {
                let waker = self.finish(id, Outcome::Unknown);
                effects.wake.extend(waker);
            }
            // The peer has not received the request.
            Reply::Missing { attempt } => {
                let is_new_attempt = self.begin_attempt_after(id, attempt, now);
                if is_new_attempt && let Some(request) = self.request(id, now) {
                    effects.send.push(request);
                }
            }
            // The peer has run the request, but the response has not arrived.
            Reply::Completed { attempt } => {
                let is_new_attempt = self.begin_attempt_after(id, attempt, now);
                if is_new_attempt {
                    effects.send.push(self.envelope(id, Query::ResendResponse));
                }
            }
            Reply::NewSession(session) => {
                let is_first_session = self.session == NO_SESSION;
                self.session = session;
                if is_first_session {
                    effects.send.extend(self.calls.keys().filter_map(|id| self.request(*id, now)));
                } else {
                    // The peer has forgotten the old session. Do not resend the outstanding calls, because it may have
                    // run them already.
                    effects.wake = self.fail_all();
                    // The peer may have restarted for an upgrade.
                    self.version = *VERSIONS.end();
                }
            }
        }
        effects
    }

    /// Sets the outcome of a call, unless it has one, and returns its waker.
    pub(super) fn finish(&mut self, id: u64, outcome: Outcome) -> Option<Waker> {
        self.calls.get_mut(&id)?.finish(outcome)
    }

    /// Finishes all calls with an unknown outcome, and returns their wakers.
    pub(super) fn fail_all(&mut self) -> Vec<Waker> {
        let mut wakers = Vec::new();
        for call in self.calls.values_mut() {
            if let Some(waker) = call.finish(Outcome::Unknown) {
                wakers.push(waker);
            }
        }
        wakers
    }

    const fn is_current(&self, call: CallId) -> bool {
        call.incarnation == self.incarnation && call.session == self.session
    }

    /// Starts a call's next attempt, because a frame was lost. Does nothing and returns `false` if the call has
    /// finished or `attempt` is outdated.
    fn begin_attempt_after(&mut self, id: u64, attempt: u32, now: MonotonicTime) -> bool {
        match self.calls.get_mut(&id) {
            Some(call) if call.outcome.is_none() && call.attempt == attempt => {
                call.attempt = attempt.wrapping_add(1);
                self.schedule.record_loss(now);
                true
            }
            _ => false,
        }
    }

    fn unfinished(&self, id: u64) -> Option<&Call> {
        self.calls.get(&id).filter(|call| call.outcome.is_none())
    }

    fn request(&self, id: u64, now: MonotonicTime) -> Option<Envelope> {
        let call = self.unfinished(id)?;
        let outstanding = self.calls.iter().filter(|(_, call)| call.outcome.is_none()).map(|(id, _)| *id).collect();
        let window = Window { next_id: self.next_id, outstanding };
        let timeout = call.deadline.since(now);
        let request = call.request.clone();
        Some(self.envelope(id, Query::Request { window, timeout, request }))
    }

    fn envelope(&self, correlation_id: u64, query: Query) -> Envelope {
        let is_bulk = self.calls.get(&correlation_id).is_some_and(|call| is_bulk(call.request.api_key));
        let call = CallId {
            version: self.version,
            incarnation: self.incarnation,
            session: self.session,
            correlation_id,
            is_bulk,
        };
        Envelope { call, body: Body::Query(query) }
    }
}

impl Call {
    fn finish(&mut self, outcome: Outcome) -> Option<Waker> {
        if self.outcome.is_none() {
            self.outcome = Some(outcome);
        }
        self.waker.take()
    }
}
