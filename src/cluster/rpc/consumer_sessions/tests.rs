//! Tests of the session cache, and of the slots that a session reads.

use std::sync::Arc;

use super::cache::{MAX_IDLE_TIME, MAX_PARTITIONS, MAX_SESSIONS, MAX_UNCONFIRMED_IDLE_TIME, SessionError, TopicKey};
use super::{FINAL_EPOCH, INITIAL_EPOCH, NO_SESSION, SessionCache, next_epoch};
use crate::clock::ManualClock;
use crate::config::TopicConfig;
use crate::log::Log;
use crate::protocol::{FetchPartition, FetchRequest, FetchTopic, ForgottenTopic};
use crate::storage::MemoryStorage;

const OWNER: &[u8] = b"owner";

struct Fixture {
    clock: Arc<ManualClock>,
    log: Log,
    cache: SessionCache,
}

impl Fixture {
    fn new(partitions: u32) -> Self {
        let clock = Arc::new(ManualClock::default());
        let builder = Log::builder("/log").storage(MemoryStorage::new(1).shared()).clock(Arc::clone(&clock) as _);
        let log = builder.background_threads(false).open().unwrap();
        log.create_topic("t", TopicConfig::new().partitions(partitions)).unwrap();
        let node = log.node();
        let cache = SessionCache::new(node.env(), node.scheduler().executor(), node.log_manager().topics());
        Self { clock, log, cache }
    }

    /// Returns the session id of the response, and the slots that were ready.
    fn fetch(&self, mut request: FetchRequest) -> Result<(i32, Vec<usize>), SessionError> {
        let mut session = self.cache.begin(OWNER, TopicKey::Name, &mut request)?;
        let ready = session.take_ready();
        Ok((self.cache.finish(session), ready))
    }

    fn open(&self, partitions: u32) -> i32 {
        self.fetch(request(NO_SESSION, INITIAL_EPOCH, 0..partitions)).unwrap().0
    }

    fn notify(&self, partition: u32) {
        self.log.node().local_topics().get("t").unwrap().replica(partition).unwrap().changed().notify();
    }
}

fn request(session_id: i32, session_epoch: i32, partitions: impl IntoIterator<Item = u32>) -> FetchRequest {
    let partitions = partitions.into_iter().map(|partition| FetchPartition { partition, ..Default::default() });
    let topic = FetchTopic { topic: "t".to_owned(), partitions: partitions.collect(), ..Default::default() };
    FetchRequest { session_id, session_epoch, topics: vec![topic], ..Default::default() }
}

#[test]
fn only_listed_and_changed_partitions_are_read() {
    let fixture = Fixture::new(100);
    let id = fixture.open(100);
    assert_eq!(fixture.fetch(request(id, 1, [])), Ok((id, vec![])));
    fixture.notify(43);
    fixture.notify(43);
    assert_eq!(fixture.fetch(request(id, 2, [7])), Ok((id, vec![7, 43])));

    fixture.log.create_topic("other", TopicConfig::new()).unwrap();
    assert_eq!(fixture.fetch(request(id, 3, [])).unwrap().1.len(), 100);
    fixture.notify(99);
    assert_eq!(fixture.fetch(request(id, 4, [])), Ok((id, vec![99])));
}

#[test]
fn forgotten_partition_frees_its_slot() {
    let fixture = Fixture::new(3);
    let id = fixture.open(2);
    let forget = |epoch, partitions| {
        let forgotten = ForgottenTopic { topic: "t".to_owned(), partitions, ..Default::default() };
        fixture.fetch(FetchRequest { forgotten_topics_data: vec![forgotten], ..request(id, epoch, []) })
    };
    fixture.notify(0);
    assert_eq!(forget(1, vec![0]), Ok((id, vec![])));
    assert_eq!(fixture.fetch(request(id, 2, [2])), Ok((id, vec![0])));
    assert_eq!(forget(3, vec![1, 2]), Ok((NO_SESSION, vec![])));
}

#[test]
fn repeated_reordered_and_foreign_requests_leave_the_session_intact() {
    let fixture = Fixture::new(1);
    let id = fixture.open(1);
    fixture.fetch(request(id, 1, [])).unwrap();
    for epoch in [1, 3, -2] {
        assert_eq!(fixture.fetch(request(id, epoch, [0])), Err(SessionError::InvalidEpoch));
    }
    let begin = |owner, key, epoch| fixture.cache.begin(owner, key, &mut request(id, epoch, [0])).err();
    assert_eq!(begin(OWNER, TopicKey::Id, 2), Some(SessionError::TopicIdMismatch));
    assert_eq!(begin(b"other", TopicKey::Name, 2), Some(SessionError::NotFound));
    assert_eq!(begin(b"other", TopicKey::Name, FINAL_EPOCH), None);
    assert_eq!(fixture.fetch(request(id, 2, [])), Ok((id, vec![])));
    assert_eq!(next_epoch(i32::MAX), 1);
}

#[test]
fn full_request_closes_a_session_whose_request_still_waits() {
    let fixture = Fixture::new(1);
    for epoch in [INITIAL_EPOCH, FINAL_EPOCH] {
        let id = fixture.open(1);
        let waiting = fixture.cache.begin(OWNER, TopicKey::Name, &mut request(id, 1, [])).unwrap();
        assert_eq!(fixture.fetch(request(id, 2, [])), Err(SessionError::InvalidEpoch));
        let (new_id, _) = fixture.fetch(request(id, epoch, [0])).unwrap();
        assert_eq!(new_id == NO_SESSION, epoch == FINAL_EPOCH);
        assert_eq!(fixture.cache.finish(waiting), NO_SESSION);
        assert_eq!(fixture.fetch(request(id, 2, [])), Err(SessionError::NotFound));
    }
}

#[test]
fn full_cache_evicts_only_idle_sessions() {
    let fixture = Fixture::new(1);
    let ids: Vec<_> = (0..MAX_SESSIONS).map(|_| fixture.open(1)).collect();
    for &id in &ids {
        fixture.fetch(request(id, 1, [])).unwrap();
    }
    fixture.clock.advance(MAX_IDLE_TIME / 2);
    assert_eq!(fixture.fetch(request(NO_SESSION, INITIAL_EPOCH, [0])), Ok((NO_SESSION, vec![0])));
    fixture.fetch(request(ids[0], 2, [])).unwrap();
    fixture.clock.advance(MAX_IDLE_TIME / 2);
    assert_ne!(fixture.open(1), NO_SESSION);
    fixture.fetch(request(ids[0], 3, [])).unwrap();
    assert_eq!(fixture.fetch(request(ids[1], 2, [])), Err(SessionError::NotFound));
}

#[test]
fn only_a_crowded_cache_evicts_sessions_without_a_second_request_early() {
    let fixture = Fixture::new(1);
    let slow = fixture.open(1);
    fixture.clock.advance(MAX_UNCONFIRMED_IDLE_TIME);
    fixture.fetch(request(slow, 1, [])).unwrap();

    let abandoned: Vec<_> = (0..MAX_SESSIONS / 2).map(|_| fixture.open(1)).collect();
    fixture.clock.advance(MAX_UNCONFIRMED_IDLE_TIME);
    assert_eq!(fixture.fetch(request(abandoned[0], 1, [])), Err(SessionError::NotFound));
    fixture.fetch(request(slow, 2, [])).unwrap();
}

#[test]
fn oversized_sessions_are_not_cached() {
    let fixture = Fixture::new(1);
    let id = fixture.open(1);
    let too_many = 1..=u32::try_from(MAX_PARTITIONS).unwrap();
    assert_eq!(fixture.fetch(request(id, 1, too_many)), Err(SessionError::NotFound));
    let mut long_name = request(NO_SESSION, INITIAL_EPOCH, [0]);
    long_name.topics[0].topic = "t".repeat(250);
    assert_eq!(fixture.fetch(long_name), Ok((NO_SESSION, vec![0])));
}
