//! Tests `QuorumController` with a mock quorum, whose outputs each test supplies.

use std::path::Path;

use super::*;
use crate::clock::{Clock, ManualClock};
use crate::config::TopicConfig;
use crate::error::OtherError;
use crate::metadata::feed::Snapshot;
use crate::metadata::quorum::{HardState, InvalidMessage, NotLeader};
use crate::metadata::state_machine::{Event, SettingChange};
use crate::partition::OffsetCheckpoints;
use crate::storage::MemoryStorage;
use crate::storage::directory::list_or_create;
use crate::types::TopicId;
use crate::util::sync::Mutex;

const LOCAL: NodeId = NodeId(1);
const PEER: NodeId = NodeId(2);

#[derive(Debug, Default)]
struct Script {
    outputs: VecDeque<Output>,
    next_index: Offset,
    ticks: usize,
    received: Vec<(NodeId, Vec<u8>)>,
    snapshots: Vec<EntryId>,
}

/// Persists every proposal, and otherwise emits only what the test tells it to.
#[derive(Debug)]
struct ScriptedQuorum(Arc<Mutex<Script>>);

impl MetadataQuorum for ScriptedQuorum {
    fn tick(&mut self, _: MonotonicTime) {
        self.0.lock().ticks += 1;
    }

    fn step(&mut self, from: NodeId, message: &[u8]) -> std::result::Result<(), InvalidMessage> {
        self.0.lock().received.push((from, message.to_vec()));
        Ok(())
    }

    fn propose(&mut self, epoch: LeaderEpoch, payload: Bytes) -> std::result::Result<Offset, NotLeader> {
        let mut script = self.0.lock();
        let index = script.next_index;
        script.next_index = index.plus(1);
        script.outputs.push_back(persist(epoch.0, vec![Entry { index, epoch, payload, voter_set: None }]));
        Ok(index)
    }

    fn resign(&mut self, _: LeaderEpoch, _: Option<NodeId>) {}

    fn on_snapshot_created(&mut self, id: EntryId, _: Bytes) {
        self.0.lock().snapshots.push(id);
    }

    fn on_synced(&mut self, _: PersistSeq) {}

    fn on_storage_error(&mut self, _: Error) {
        self.0.lock().outputs.clear();
    }

    fn poll(&mut self) -> Option<Output> {
        self.0.lock().outputs.pop_front()
    }

    fn deadline(&self) -> Option<MonotonicTime> {
        Some(MonotonicTime(7))
    }

    fn status(&self) -> QuorumStatus {
        unreachable!("the controller follows the outputs")
    }
}

struct Fixture {
    controller: QuorumController,
    script: Arc<Mutex<Script>>,
    storage: MemoryStorage,
}

impl Fixture {
    fn new() -> Self {
        Self::open(MemoryStorage::new(1))
    }

    fn open(storage: MemoryStorage) -> Self {
        let (path, clock): (_, Arc<dyn Clock>) = (Path::new("/log"), Arc::new(ManualClock::default()));
        list_or_create(&storage, path).unwrap();
        let checkpoints =
            Arc::new(OffsetCheckpoints::open(storage.shared(), path, /* clean shutdown */ false).unwrap());
        let log = MetadataLog::open(&storage.shared(), path, &checkpoints, &clock).unwrap();
        let script = Arc::default();
        let shared = Arc::clone(&script);
        let factory: QuorumFactory = Box::new(move |_, _| Ok(Box::new(ScriptedQuorum(Arc::clone(&shared)))));
        Self {
            controller: QuorumController::with_quorum(log, LOCAL, Arc::default(), factory).unwrap(),
            script,
            storage,
        }
    }

    fn emit(&mut self, outputs: impl IntoIterator<Item = Output>) -> Vec<Outbound> {
        self.script.lock().outputs.extend(outputs);
        self.controller.process(now(), [])
    }

    fn submit(&mut self, command: Command) -> Responder {
        let responder = Arc::new(Completion::new());
        self.controller.process(now(), [Input::Command(Box::new(command), Arc::clone(&responder))]);
        responder
    }

    /// Returns the published topic names, concatenated.
    fn topics(&self) -> String {
        self.controller.image().topics().map(|topic| topic.name.as_str()).collect()
    }
}

fn now() -> ClockReading {
    ManualClock::default().now()
}

fn create(name: &str) -> Command {
    Command::CreateTopic {
        name: name.to_owned(),
        id: TopicId([name.as_bytes()[0]; 16]),
        config: TopicConfig::new(),
        assignments: Vec::new(),
    }
}

fn entry(index: u64, epoch: i32, topic: &str) -> Entry {
    let payload = encode_entry(&MetadataImage::default().decide(now(), create(topic)).events);
    Entry { index: Offset(index), epoch: LeaderEpoch(epoch), payload, voter_set: None }
}

fn persist(epoch: i32, entries: Vec<Entry>) -> Output {
    let hard_state = Some(HardState { epoch: LeaderEpoch(epoch), vote: None, quorum_id: None });
    Output::Persist(Persist { seq: PersistSeq(1), hard_state, entries })
}

fn leader(epoch: i32, node: NodeId) -> Output {
    Output::Leadership { epoch: LeaderEpoch(epoch), leader: Some(node) }
}

fn committed(index: u64) -> Output {
    Output::Committed { range: Offset(index)..Offset(index + 1) }
}

fn snapshot_of_a_and_b() -> Snapshot {
    let feed = MetadataFeed::default();
    feed.append(&[entry(0, 1, "a"), entry(1, 1, "b")]).unwrap();
    feed.snapshot().unwrap()
}

#[test]
fn follower_rejects_commands() {
    let mut fixture = Fixture::new();
    fixture.emit([leader(1, PEER)]);
    assert!(matches!(
        fixture.submit(create("a")).try_take(),
        Some(Err(Error::Other(OtherError::NotController { node: LOCAL })))
    ));
    assert_eq!(fixture.script.lock().next_index, Offset::ZERO);
}

#[test]
fn messages_and_ticks_are_passed_on() {
    let mut fixture = Fixture::new();
    let outbound = fixture.emit([Output::Send { to: PEER, message: "append".into() }]);
    assert_eq!(outbound, [Outbound { to: PEER, message: "append".into() }]);

    fixture.controller.process(now(), [Input::Message(PEER, "vote".into())]);
    assert_eq!(fixture.script.lock().received, [(PEER, b"vote".to_vec())]);
    assert_eq!(fixture.script.lock().ticks, 2);
    assert_eq!(fixture.controller.deadline(), Some(MonotonicTime(7)));
}

#[test]
fn only_committed_entries_are_published_even_after_a_restart() {
    let mut fixture = Fixture::new();
    fixture.emit([leader(1, PEER), persist(1, vec![entry(0, 1, "a"), entry(1, 1, "b")]), committed(0)]);
    assert_eq!(fixture.topics(), "a");
    assert_eq!(fixture.controller.feed.read(Offset::ZERO, usize::MAX), [entry(0, 1, "a")]);

    let mut fixture = Fixture::open(fixture.storage.crash(1));
    assert_eq!(fixture.topics(), "");
    fixture.emit([persist(2, vec![entry(1, 2, "c")]), committed(0), committed(1)]);
    assert_eq!(fixture.topics(), "ac");
}

#[test]
fn commits_are_published_while_later_proposals_are_in_flight() {
    let mut fixture = Fixture::new();
    fixture.emit([leader(1, LOCAL)]);
    let [a, b, duplicate] = ["a", "b", "b"].map(|name| fixture.submit(create(name)));
    assert!(a.try_take().is_none());
    fixture.emit([committed(0)]);
    assert_eq!(fixture.topics(), "a");
    assert!(a.try_take().unwrap().is_ok() && b.try_take().is_none() && duplicate.try_take().is_none());
    fixture.emit([committed(1)]);
    assert!(matches!(duplicate.try_take(), Some(Err(Error::TopicExists { .. }))));
}

#[test]
fn deposed_leader_fails_and_forgets_its_proposals() {
    for announcement in [Some(leader(2, PEER)), None] {
        let mut fixture = Fixture::new();
        fixture.emit([leader(1, LOCAL)]);
        let lost = fixture.submit(create("a"));
        fixture.emit(announcement.into_iter().chain([persist(2, vec![entry(0, 2, "b")]), committed(0)]));
        assert!(matches!(lost.try_take(), Some(Err(Error::Other(OtherError::NotController { .. })))));

        fixture.emit([leader(3, LOCAL)]);
        let retry = fixture.submit(create("a"));
        fixture.emit([committed(1)]);
        assert!(retry.try_take().unwrap().is_ok());
        assert_eq!(fixture.topics(), "ab");
    }
}

#[test]
fn entry_fetched_from_a_successor_does_not_complete_a_proposal() {
    let mut fixture = Fixture::new();
    fixture.emit([leader(1, LOCAL)]);
    let lost = fixture.submit(create("a"));
    fixture.controller.feed.append(&[entry(0, 2, "b")]).unwrap();
    fixture.emit([]);
    assert!(lost.try_take().is_none());
}

#[test]
fn snapshot_excludes_uncommitted_entries() {
    let mut fixture = Fixture::new();
    let interval = MetadataFeed::default().snapshot_interval();
    let empty = (0..interval).map(|index| Entry { payload: Bytes::new(), ..entry(index, 1, "a") });
    let entries = empty.chain([entry(interval, 1, "a")]).collect();
    fixture.emit([persist(1, entries), Output::Committed { range: Offset::ZERO..Offset(interval) }]);
    assert_eq!(fixture.script.lock().snapshots.len(), 1);

    let mut fixture = Fixture::open(fixture.storage.crash(1));
    assert_eq!(fixture.topics(), "");
    fixture.emit([committed(interval)]);
    assert_eq!(fixture.topics(), "a");
}

#[test]
fn restore_is_atomic_across_power_loss() {
    for step in 0.. {
        let (mut fixture, (last_included, snapshot)) = (Fixture::new(), snapshot_of_a_and_b());
        fixture.emit([persist(1, Vec::new())]);
        fixture.storage.crash_at(fixture.storage.operation_count() + step);
        fixture.emit([Output::Restore { last_included, voter_set: None, snapshot }]);
        let is_complete = !fixture.storage.has_lost_power();
        let recovered = Fixture::open(fixture.storage.crash(step)).topics();
        assert!(recovered == "ab" || recovered == fixture.topics(), "step {step}");
        if is_complete {
            return assert_eq!(fixture.topics(), "ab");
        }
    }
}

#[test]
fn invalid_snapshot_is_not_installed() {
    let (mut fixture, (last_included, bytes)) = (Fixture::new(), snapshot_of_a_and_b());
    fixture
        .emit([persist(1, Vec::new()), Output::Restore { last_included, voter_set: None, snapshot: bytes.slice(1..) }]);
    fixture.controller.recover();
    assert_eq!(fixture.topics(), "");
    fixture.emit([Output::Restore { last_included, voter_set: None, snapshot: bytes }]);
    assert_eq!(fixture.topics(), "ab");
}

/// The end of a reassignment can rewrite the configuration of every topic in one entry.
#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn entry_with_many_large_configurations_is_stored() {
    let mut fixture = Fixture::new();
    let change = SettingChange { key: "large".to_owned(), value: Some("x".repeat(20 << 20)) };
    let payload = encode_entry(&[Event::SettingChanged(change)]);
    fixture.emit([persist(1, vec![Entry { index: Offset::ZERO, epoch: LeaderEpoch(1), payload, voter_set: None }])]);
    assert!(!fixture.controller.has_failed(), "{:?}", fixture.controller.failure);
    assert_eq!(Fixture::open(fixture.storage.crash(1)).controller.raft_log().end_index(), Offset(1));
}

#[test]
fn entries_that_were_applied_before_a_restart_are_not_replaced() {
    let mut fixture = Fixture::new();
    fixture.emit([persist(1, vec![entry(0, 1, "a"), entry(1, 1, "b")]), committed(0)]);
    let applied = fixture.controller.image().position();

    let mut fixture = Fixture::open(fixture.storage.snapshot());
    fixture.controller.publish_applied_entries(applied).unwrap();
    assert_eq!(fixture.topics(), "a");
    fixture.emit([persist(2, vec![entry(0, 2, "x")])]);
    assert!(fixture.controller.has_failed());

    fixture.controller.recover();
    fixture.emit([persist(2, vec![entry(1, 2, "c")]), committed(1)]);
    assert_eq!(fixture.topics(), "ac");
    assert_eq!(fixture.controller.raft_log().entry(Offset::ZERO), Some(&entry(0, 1, "a")));
}

#[test]
fn histories_differ_from_their_first_separate_election() {
    let [original, copy] = [(1 << 64, "a"), (2 << 64, "b")].map(|(seed, topic)| {
        let mut fixture = Fixture::new();
        fixture.controller.record_elections(seed);
        fixture.emit([leader(1, LOCAL)]);
        fixture.submit(create(topic));
        fixture.emit([committed(0), committed(1)]);
        fixture.controller.image()
    });
    assert_eq!(original.version(), copy.version());
    assert!(copy.contradicts(original.position()));
}
