//! The receiving side of RPCs between nodes. It runs each call at most once, although the transport can lose and
//! duplicate frames, and caches the response for retransmission. Performs no I/O.
//!
//! A *session* holds the state of one caller's outstanding calls. Each request carries a [`Window`], which lists the
//! calls that the caller still waits for. A *status query* asks for the state of one call.

use std::time::Duration;

use super::envelope::{CallId, NO_SESSION, Query, RawRequest, RawResponse, Reply, Window, payload_len, response_len};
use super::status_schedule::{MAX_DELAY, MAX_EXPECTED_DURATION};
use crate::clock::MonotonicTime;
use crate::cluster::transport::MAX_FRAME_BYTES;
use crate::types::NodeId;
use crate::util::collections::{SortedMap, SortedSet};

/// The maximum number of sessions. Opening another one evicts the least recently used session.
pub(super) const MAX_SESSIONS: usize = 1024;
/// The time for which an idle session is kept if its node is not registered, or has used another session since. The
/// session is not closed at once, because its node may be about to register.
pub(super) const UNREGISTERED_SESSION_RETENTION: Duration = Duration::from_secs(30);
/// The maximum number of running handlers per API key. Further requests are dropped, and their callers retransmit them.
pub(super) const MAX_HANDLERS_PER_API: usize = 4096;
/// The maximum total size of the requests that are being handled, per API key. Further requests are dropped.
const MAX_REQUEST_BYTES_PER_API: usize = 2 * MAX_FRAME_BYTES;
/// The time that a response stays cached if the caller never acknowledges it. Responses must expire, because they can
/// keep deleted segments memory-mapped.
pub(super) const RESPONSE_RETENTION: Duration = Duration::from_secs(5);
const _: () = assert!(
    RESPONSE_RETENTION.as_millis() > MAX_DELAY.as_millis()
        && RESPONSE_RETENTION.as_millis() > MAX_EXPECTED_DURATION.as_millis(),
    "a lost response would expire before the first status query"
);
/// The limit on the total size of a session's large responses.
const MAX_CACHED_BYTES: usize = MAX_FRAME_BYTES;
/// A response up to this size is always cached, and is repeated for every status query.
pub(super) const SMALL_RESPONSE_BYTES: usize = 1024;

/// The calls from all peers.
pub(super) struct Inbound {
    last_session_id: u64,
    /// The sessions, keyed by the caller's node id and its *incarnation*, a random id that changes when it restarts.
    sessions: SortedMap<(NodeId, u64), Session>,
    /// The running handlers by API key.
    running: SortedMap<i16, Running>,
}

#[derive(Default)]
struct Running {
    handlers: usize,
    bytes: usize,
}

impl Running {
    const fn has_room_for(&self, permit: Permit) -> bool {
        self.handlers < MAX_HANDLERS_PER_API && self.bytes + permit.bytes <= MAX_REQUEST_BYTES_PER_API
    }
}

/// A request's share of the limits on running handlers.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Permit {
    api_key: i16,
    bytes: usize,
}

#[derive(Debug)]
pub(super) enum Action {
    Reply(Reply),
    /// Run the request's handler, then call [`Inbound::complete`].
    Run {
        request: RawRequest,
        timeout: Duration,
        permit: Permit,
    },
}

impl Inbound {
    /// Creates an empty state. Session ids count up from `incarnation`, a random id for this run of the node, so they
    /// do not repeat after a restart.
    pub(super) const fn new(incarnation: u64) -> Self {
        Self { last_session_id: incarnation, sessions: SortedMap::new(), running: SortedMap::new() }
    }

    /// Handles a frame from a caller. Returns what the router must do, or `None` if it must ignore the frame.
    pub(super) fn on_query(&mut self, from: NodeId, call: CallId, query: Query, now: MonotonicTime) -> Option<Action> {
        let key = (from, call.incarnation);
        // A request runs only if it names the caller's current session, because it may already have run in an earlier
        // one. Otherwise, tell the caller which session id to use.
        let Some(session) = self.sessions.get_mut(&key) else {
            let session_id = self.open_session(key, now);
            return Some(Action::Reply(Reply::NewSession(session_id)));
        };
        session.last_used = now;
        if session.id != call.session {
            return Some(Action::Reply(Reply::NewSession(session.id)));
        }
        let id = call.correlation_id;
        match query {
            Query::Request { window, timeout, request } => {
                session.apply(&window);
                // A call that is not in the session is one that the caller no longer waits for, so it must not run.
                let state = session.calls.get_mut(&id)?;
                // Ignore a duplicate of a request that was already accepted.
                if !matches!(state, CallState::Expected) {
                    return None;
                }
                let running = self.running.entry(request.api_key).or_default();
                let permit = Permit { api_key: request.api_key, bytes: payload_len(&request.payload) };
                if !running.has_room_for(permit) {
                    return None;
                }
                running.handlers += 1;
                running.bytes += permit.bytes;
                *state = CallState::Running;
                Some(Action::Run { request, timeout, permit })
            }
            Query::Status { attempt } => session.status(id, attempt).map(Action::Reply),
            Query::ResendResponse => match session.calls.get_mut(&id)? {
                CallState::Completed { response, expires_at, .. } => {
                    // A response with many fragments can need many transmissions.
                    *expires_at = now.after(RESPONSE_RETENTION);
                    Some(Action::Reply(Reply::Response(response.clone())))
                }
                _ => None,
            },
        }
    }

    /// Records that a handler has finished, and caches its response unless the call was abandoned.
    pub(super) fn complete(
        &mut self,
        from: NodeId,
        call: CallId,
        permit: Permit,
        response: RawResponse,
        now: MonotonicTime,
    ) {
        if let Some(running) = self.running.get_mut(&permit.api_key) {
            running.handlers -= 1;
            running.bytes -= permit.bytes;
        }
        if let Some(session) = self.sessions.get_mut(&(from, call.incarnation))
            && session.id == call.session
        {
            session.cache(call.correlation_id, response, now);
        }
    }

    /// Frees the responses that have been cached for [`RESPONSE_RETENTION`].
    pub(super) fn expire(&mut self, now: MonotonicTime) {
        for state in self.sessions.values_mut().flat_map(|session| session.calls.values_mut()) {
            if matches!(state, CallState::Completed { expires_at, .. } if *expires_at <= now) {
                *state = CallState::Expired;
            }
        }
    }

    /// Closes the idle sessions of the nodes that are not `registered`, and those of a node's earlier processes.
    pub(super) fn forget_unregistered(&mut self, registered: &SortedSet<NodeId>, now: MonotonicTime) {
        let mut latest_uses: SortedMap<NodeId, MonotonicTime> = SortedMap::new();
        for ((node, _), session) in &self.sessions {
            let latest = latest_uses.entry(*node).or_default();
            *latest = session.last_used.max(*latest);
        }
        self.sessions.retain(|(node, _), session| {
            // A node's most recently used session is taken to be that of its current process.
            let is_current = registered.contains(node) && latest_uses.get(node) == Some(&session.last_used);
            is_current || now.since(session.last_used) < UNREGISTERED_SESSION_RETENTION
        });
    }

    fn open_session(&mut self, key: (NodeId, u64), now: MonotonicTime) -> u64 {
        if self.sessions.len() >= MAX_SESSIONS
            && let Some((&oldest, _)) = self.sessions.iter().min_by_key(|(_, session)| session.last_used)
        {
            self.sessions.remove(&oldest);
        }
        // Skip `NO_SESSION` if the ids wrap around.
        let id = self.last_session_id.wrapping_add(1).max(NO_SESSION + 1);
        self.last_session_id = id;
        self.sessions.insert(key, Session { id, last_used: now, next_id: 0, calls: SortedMap::new() });
        id
    }
}

struct Session {
    id: u64,
    last_used: MonotonicTime,
    /// The highest `next_id` of any window. A call with a lower id that is not in `calls` is finished or abandoned, so
    /// its request is ignored.
    next_id: u64,
    /// The calls by correlation id. Only calls in the newest [`Window`] are kept, which bounds the size of the map.
    calls: SortedMap<u64, CallState>,
}

enum CallState {
    /// A window listed the call, but its request has not been accepted.
    Expected,
    Running,
    Completed {
        response: RawResponse,
        len: usize,
        expires_at: MonotonicTime,
    },
    Expired,
}

impl Session {
    /// Forgets the calls that the caller no longer waits for, and adds its new calls. Windows can be applied in any
    /// order, because a finished call never becomes outstanding again.
    ///
    /// Suppose that the session has calls 3 and 4, and a `next_id` of 5. A window with the outstanding calls 4 and 5
    /// and a `next_id` of 6 removes call 3, and adds call 5. If an older window arrives afterwards that lists calls 3
    /// and 4, it changes nothing: call 3 is not new, and call 5 had not started when that window was sent.
    fn apply(&mut self, window: &Window) {
        self.calls.retain(|id, _| {
            let started_after_window = *id >= window.next_id;
            started_after_window || window.outstanding.binary_search(id).is_ok()
        });
        let new_ids = window.outstanding.iter().filter(|id| **id >= self.next_id);
        self.calls.extend(new_ids.map(|id| (*id, CallState::Expected)));
        self.next_id = self.next_id.max(window.next_id);
    }

    /// Returns the reply to a status query, or `None` if the call is still running or the caller no longer waits
    /// for it.
    fn status(&self, id: u64, attempt: u32) -> Option<Reply> {
        match self.calls.get(&id) {
            // The call is finished or abandoned.
            None if id < self.next_id => None,
            None | Some(CallState::Expected) => Some(Reply::Missing { attempt }),
            Some(CallState::Running) => None,
            Some(CallState::Completed { response, len, .. }) if *len <= SMALL_RESPONSE_BYTES => {
                Some(Reply::Response(response.clone()))
            }
            Some(CallState::Completed { .. }) => Some(Reply::Completed { attempt }),
            Some(CallState::Expired) => Some(Reply::Expired),
        }
    }

    fn cache(&mut self, id: u64, response: RawResponse, now: MonotonicTime) {
        let len = response_len(&response);
        let fits = len <= SMALL_RESPONSE_BYTES || self.cached_bytes() + len <= MAX_CACHED_BYTES;
        let Some(state) = self.calls.get_mut(&id) else { return };
        *state = if fits {
            CallState::Completed { response, len, expires_at: now.after(RESPONSE_RETENTION) }
        } else {
            CallState::Expired
        };
    }

    fn cached_bytes(&self) -> usize {
        let mut bytes = 0;
        for state in self.calls.values() {
            if let CallState::Completed { len, .. } = state {
                bytes += len;
            }
        }
        bytes
    }
}
