//! Keeps fetch sessions between requests, and checks their ids and epochs.
//!
//! A session is evicted once it has been idle for [`MAX_IDLE_TIME`] or, in some cases, [`MAX_UNCONFIRMED_IDLE_TIME`].
//! While the cache is full, new consumers are served without a session. Evicting an active session instead would only
//! make its consumer open a new session, which would evict yet another. The exception concerns a session's *owner*, the
//! client that opened it: if one owner has more than half of the cache, its sessions are evicted to make room for those
//! of other owners.
//!
//! A *full* request lists all of its partitions, and can open a session. An *incremental* request continues a session,
//! and lists only the changes (KIP-227).

use std::sync::Arc;
use std::time::Duration;

use super::session::FetchSession;
use crate::clock::MonotonicTime;
use crate::directory::local_topics::LocalTopics;
use crate::protocol::FetchRequest;
use crate::runtime::environment::{Environment, mix_seed};
use crate::runtime::executor::Executor;
use crate::util::collections::SortedMap;
use crate::util::random::Random;
use crate::util::sync::Mutex;

/// The session id of a request or response that has no session.
pub(crate) const NO_SESSION: i32 = 0;
/// The epoch of a full request that closes the session that it names, and opens a new one.
pub(crate) const INITIAL_EPOCH: i32 = 0;
/// The epoch of a full request that closes the session that it names, and opens none.
pub(crate) const FINAL_EPOCH: i32 = -1;

/// Kafka: `max.incremental.fetch.session.cache.slots`.
pub(super) const MAX_SESSIONS: usize = 1000;
/// The limit on the partitions of all sessions. Each takes about 400 bytes.
pub(super) const MAX_PARTITIONS: usize = 250_000;
pub(super) const MAX_IDLE_TIME: Duration = Duration::from_secs(120);
/// The idle time limit for a session that has had only its first request, while the cache is more than half full. Its
/// consumer may never have received the session's id, and then cannot close it.
pub(super) const MAX_UNCONFIRMED_IDLE_TIME: Duration = Duration::from_secs(10);
const EVICTION_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum length of a topic name. A request with a longer name gets no session, which bounds a session's memory.
const MAX_TOPIC_NAME_BYTES: usize = 249;

/// Returns the epoch of the request that follows one with `epoch`.
pub(crate) fn next_epoch(epoch: i32) -> i32 {
    epoch.checked_add(1).unwrap_or(1)
}

/// How the requests of a session identify topics.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum TopicKey {
    Id,
    Name,
}

/// The reason for rejecting an incremental request. The consumer must send a full one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SessionError {
    NotFound,
    InvalidEpoch,
    /// The session identifies topics by id and the request by name, or the other way round.
    TopicIdMismatch,
}

/// The fetch sessions of one server.
pub(crate) struct SessionCache {
    executor: Arc<Executor>,
    topics: Arc<LocalTopics>,
    state: Mutex<State>,
}

struct State {
    entries: SortedMap<i32, Entry>,
    /// The sum of the entries' sizes.
    total_size: usize,
    next_eviction: MonotonicTime,
    random: Random,
}

struct Entry {
    /// Identifies the client that opened the session.
    owner: Vec<u8>,
    topic_key: TopicKey,
    next_epoch: i32,
    last_used: MonotonicTime,
    /// The number of partitions that the session counts towards [`MAX_PARTITIONS`].
    size: usize,
    /// `None` while a request has the session, and after that request was cancelled.
    session: Option<FetchSession>,
}

/// A part of the cache, such as that of one owner.
#[derive(Default)]
struct Share {
    sessions: usize,
    size: usize,
}

impl Share {
    const fn exceeds_half(&self) -> bool {
        self.sessions > MAX_SESSIONS / 2 || self.size > MAX_PARTITIONS / 2
    }
}

impl SessionCache {
    pub(crate) fn new(env: &Environment, executor: &Arc<Executor>, topics: &Arc<LocalTopics>) -> Self {
        // Ids must differ after a restart, even if the application opens the log with the same seed every time.
        let seed = mix_seed(env.next_seed(), env.now().wall.0.cast_unsigned());
        let state = State {
            entries: SortedMap::new(),
            total_size: 0,
            next_eviction: MonotonicTime::default(),
            random: Random::seeded(seed),
        };
        Self { executor: Arc::clone(executor), topics: Arc::clone(topics), state: Mutex::new(state) }
    }

    /// Moves the partitions of `request` into its session, and lends the session until [`Self::finish`]. A request
    /// without a session gets a temporary one. Only the `owner` that has opened a session can use or close it.
    pub(crate) fn begin(
        &self,
        owner: &[u8],
        topic_key: TopicKey,
        request: &mut FetchRequest,
    ) -> Result<FetchSession, SessionError> {
        let now = self.executor.now();
        let added = added_size(request);
        let mut state = self.state.lock();
        state.evict_idle(now);
        let is_owner = state.entries.get(&request.session_id).is_some_and(|entry| entry.owner == owner);

        let mut session = match request.session_epoch {
            // A full request.
            epoch @ (INITIAL_EPOCH | FINAL_EPOCH) => {
                if is_owner {
                    state.remove(request.session_id);
                }
                let id = if epoch == INITIAL_EPOCH { state.open(owner, topic_key, added, now) } else { None };
                FetchSession::new(id, &self.executor, &self.topics)
            }
            // An incremental request.
            _ if is_owner => state.resume(request, topic_key, added, now)?,
            _ => return Err(SessionError::NotFound),
        };
        drop(state);
        session.apply(request);
        Ok(session)
    }

    /// Takes a session back, and returns the session id for the response.
    pub(crate) fn finish(&self, session: FetchSession) -> i32 {
        let Some(id) = session.id() else { return NO_SESSION };
        let state = &mut *self.state.lock();
        if session.is_empty() {
            state.remove(id);
        }
        // The session may also have been closed or evicted while the request waited.
        let Some(entry) = state.entries.get_mut(&id) else { return NO_SESSION };
        // `begin` counted every listed partition as new. Replace that estimate with the actual size.
        state.total_size = state.total_size - entry.size + session.slot_count();
        entry.size = session.slot_count();
        entry.last_used = self.executor.now();
        entry.session = Some(session);
        id
    }
}

impl State {
    /// Returns the id of a new entry, or `None` if there is no room for it.
    fn open(&mut self, owner: &[u8], topic_key: TopicKey, size: usize, now: MonotonicTime) -> Option<i32> {
        while self.entries.len() >= MAX_SESSIONS || self.total_size + size > MAX_PARTITIONS {
            let evicted = self.find_session_to_evict(owner, size)?;
            self.remove(evicted);
        }
        let mut id = NO_SESSION;
        while id == NO_SESSION || self.entries.contains_key(&id) {
            id = i32::try_from(self.random.below(1 << 31)).unwrap_or(NO_SESSION);
        }
        let entry = Entry { owner: owner.to_vec(), topic_key, next_epoch: 1, last_used: now, size, session: None };
        self.entries.insert(id, entry);
        self.total_size += size;
        Some(id)
    }

    /// Returns the least recently used session of the owner that has more than half of the cache. Returns `None` if
    /// there is no such owner, or if a new session of `size` would give `requester` itself more than half.
    ///
    /// Suppose that A has 700 of the 1,000 sessions, and B has 300. A new session of B evicts one of A's. A new session
    /// of A is refused.
    fn find_session_to_evict(&self, requester: &[u8], size: usize) -> Option<i32> {
        let mut shares = SortedMap::from([(requester, Share { sessions: 1, size })]);
        for entry in self.entries.values() {
            let share = shares.entry(entry.owner.as_slice()).or_default();
            share.sessions += 1;
            share.size += entry.size;
        }
        if shares[&requester].exceeds_half() {
            return None;
        }
        let (owner, _) = shares.iter().find(|(_, share)| share.exceeds_half())?;
        let sessions = self.entries.iter().filter(|(_, entry)| entry.owner == *owner);
        sessions.min_by_key(|(_, entry)| entry.last_used).map(|(id, _)| *id)
    }

    /// Takes the session of an incremental request. Evicts the session if it has no room to grow by `added`.
    fn resume(
        &mut self,
        request: &FetchRequest,
        topic_key: TopicKey,
        added: usize,
        now: MonotonicTime,
    ) -> Result<FetchSession, SessionError> {
        let Some(entry) = self.entries.get_mut(&request.session_id) else { return Err(SessionError::NotFound) };
        if entry.next_epoch != request.session_epoch {
            return Err(SessionError::InvalidEpoch);
        }
        if entry.topic_key != topic_key {
            return Err(SessionError::TopicIdMismatch);
        }
        if self.total_size + added > MAX_PARTITIONS {
            self.remove(request.session_id);
            return Err(SessionError::NotFound);
        }
        // Another request is using the session, or was cancelled while it did.
        let Some(session) = entry.session.take() else { return Err(SessionError::InvalidEpoch) };
        entry.next_epoch = next_epoch(entry.next_epoch);
        entry.last_used = now;
        entry.size += added;
        self.total_size += added;
        Ok(session)
    }

    fn remove(&mut self, id: i32) {
        if let Some(entry) = self.entries.remove(&id) {
            self.total_size -= entry.size;
        }
    }

    fn evict_idle(&mut self, now: MonotonicTime) {
        if now < self.next_eviction {
            return;
        }
        self.next_eviction = now.after(EVICTION_INTERVAL);
        let is_crowded = Share { sessions: self.entries.len(), size: self.total_size }.exceeds_half();
        let mut idle = Vec::new();
        for (&id, entry) in &self.entries {
            let is_unconfirmed = entry.next_epoch == next_epoch(INITIAL_EPOCH);
            let max_idle_time = if is_crowded && is_unconfirmed { MAX_UNCONFIRMED_IDLE_TIME } else { MAX_IDLE_TIME };
            if now.since(entry.last_used) >= max_idle_time {
                idle.push(id);
            }
        }
        for id in idle {
            self.remove(id);
        }
    }
}

/// Returns the most that `request` can add to the size of a session. A request with an overlong name never fits.
fn added_size(request: &FetchRequest) -> usize {
    let mut size = 0;
    for topic in &request.topics {
        if topic.topic.len() > MAX_TOPIC_NAME_BYTES {
            return MAX_PARTITIONS + 1;
        }
        size += topic.partitions.len();
    }
    size
}
