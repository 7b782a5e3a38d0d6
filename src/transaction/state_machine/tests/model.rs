//! A randomized model test of the transaction coordinator. It checks that epochs increase, that each transaction has
//! one result, and that replay restores the state.

use super::*;
use crate::util::collections::{SortedMap, SortedSet};
use crate::util::random::Random;

const IDS: [&str; 3] = ["a", "b", "c"];

/// The observed history of one transactional id. An *identity* is a producer id and epoch.
#[derive(Default)]
struct IdHistory {
    issued: SortedSet<ProducerIdentity>,
    /// The most recently issued identity.
    owner: Option<ProducerIdentity>,
    /// The result acknowledged for each identity's transaction.
    acknowledged: SortedMap<ProducerIdentity, TransactionResult>,
    /// The markers written at least once, keyed by the identity that they carry.
    markers: SortedMap<ProducerIdentity, TransactionResult>,
}

struct Model {
    fixture: Fixture,
    random: Random,
    histories: SortedMap<&'static str, IdHistory>,
    /// All records written, in encoded form.
    log: Vec<CoordinatorRecord>,
}

impl Model {
    fn new(seed: u64) -> Self {
        let histories = IDS.into_iter().map(|id| (id, IdHistory::default())).collect();
        Self { fixture: Fixture::new(), random: Random::seeded(seed), histories, log: Vec::new() }
    }

    fn random_below(&mut self, bound: u64) -> usize {
        usize::try_from(self.random.below(bound)).unwrap()
    }

    fn run(&mut self, command: Command) -> Result<Reply> {
        let decision = self.fixture.coordinator.decide(self.fixture.now, command);
        assert!(decision.reply.is_ok() || decision.events.is_empty());
        for event in &decision.events {
            transitions::assert_valid(&self.fixture.coordinator, event);
            self.log.push(TransactionCoordinatorShard::encode(event));
            self.fixture.apply(event);
        }
        decision.reply
    }

    fn run_with_producer_id(&mut self, command: impl Fn(Option<ProducerId>) -> Command) -> Result<Reply> {
        match self.run(command(None))? {
            Reply::NeedsProducerId => {
                self.fixture.last_producer_id += 1;
                let id = ProducerId(self.fixture.last_producer_id);
                self.run(command(Some(id)))
            }
            other => Ok(other),
        }
    }

    /// Returns the owner's identity most of the time, and otherwise an old or made-up one.
    fn pick_identity(&mut self, id: &'static str) -> ProducerIdentity {
        let choice = self.random_below(10);
        let history = &self.histories[id];
        let issued: Vec<_> = history.issued.iter().copied().collect();
        match (choice, history.owner) {
            (0..=6, Some(owner)) => owner,
            (7..=8, _) if !issued.is_empty() => issued[self.random_below(issued.len() as u64)],
            _ => producer(i64::try_from(choice).unwrap(), 0),
        }
    }

    fn step(&mut self) {
        let id = IDS[self.random_below(3)];
        match self.random_below(12) {
            0 => self.init(id),
            1..=4 => self.add(id),
            5..=7 => self.end(id),
            8..=9 => self.run_random_action(),
            10 => {
                let millis = self.random.below(50_000);
                self.fixture.advance(Duration::from_millis(millis));
            }
            _ => self.restart(),
        }
        self.maybe_skip_epochs(id);
    }

    /// Occasionally jumps close to the maximum epoch, to exercise epoch exhaustion.
    fn maybe_skip_epochs(&mut self, id: &'static str) {
        let Some(metadata) = self.fixture.coordinator.transaction(id).map(|entry| entry.metadata.clone()) else {
            return;
        };
        if metadata.state != TransactionState::Empty || metadata.producer_epoch.0 > 100 || self.random_below(8) > 0 {
            return;
        }
        let metadata = TransactionMetadata { producer_epoch: ProducerEpoch(i16::MAX - 4), ..metadata };
        let identity = ProducerIdentity { id: metadata.producer_id, epoch: metadata.producer_epoch };
        let event = Event::Updated { id: id.to_owned(), metadata, bump_reason: Some(BumpReason::Takeover) };
        self.log.push(TransactionCoordinatorShard::encode(&event));
        self.fixture.apply(&event);
        self.record_issued(id, identity);
    }

    fn record_issued(&mut self, id: &'static str, identity: ProducerIdentity) {
        let history = self.histories.get_mut(id).unwrap();
        let is_new = history.issued.iter().all(|issued| *issued < identity);
        assert!(is_new, "{identity:?} of {id} is not greater than {:?}", history.issued.last());
        history.issued.insert(identity);
        history.owner = Some(identity);
    }

    fn init(&mut self, id: &'static str) {
        let expected = (self.random_below(3) == 0).then(|| self.pick_identity(id));
        let owner = self.histories[id].owner;
        let lease = (self.random_below(2) == 0).then_some(MINUTE / 2);
        let reply = self.run_with_producer_id(|new_producer_id| Command::InitProducerId {
            id: id.to_owned(),
            timeout: MINUTE,
            lease,
            expected,
            new_producer_id,
        });
        match reply {
            Ok(Reply::Identity(identity)) if self.histories[id].issued.contains(&identity) => {
                assert!(
                    expected.is_some() && Some(identity) == owner,
                    "only the current identity may be returned again"
                );
            }
            Ok(Reply::Identity(identity)) => self.record_issued(id, identity),
            Ok(Reply::Aborting) | Err(Error::ConcurrentTransactions) => {}
            Err(Error::ProducerFenced { .. }) => assert!(expected.is_some()),
            other => panic!("{other:?}"),
        }
    }

    fn add(&mut self, id: &'static str) {
        let producer = self.pick_identity(id);
        let partition = u32::try_from(self.random_below(3)).unwrap();
        let partitions = vec![TopicPartition { topic: "t".to_owned(), partition }];
        let reply = self.run(Command::AddPartitions { id: id.to_owned(), producer, partitions });
        let history = &self.histories[id];
        match reply {
            Ok(reply) => {
                assert_eq!(reply, Reply::Done);
                assert_eq!(history.owner, Some(producer), "a fenced producer added a partition");
                assert!(!history.acknowledged.contains_key(&producer), "an epoch was used for two transactions");
            }
            Err(
                Error::InvalidProducerIdMapping { .. }
                | Error::TransactionAborted
                | Error::TransactionTimedOut { .. }
                | Error::ConcurrentTransactions
                | Error::ProducerFenced { .. },
            ) => {}
            other => panic!("{other:?}"),
        }
    }

    fn end(&mut self, id: &'static str) {
        let producer = self.pick_identity(id);
        let outcome = if self.random_below(2) == 0 { TransactionResult::Committed } else { TransactionResult::Aborted };
        let reply = self.run_with_producer_id(|new_producer_id| Command::EndTxn {
            id: id.to_owned(),
            producer,
            outcome,
            new_producer_id,
        });
        let Ok(Reply::Identity(next)) = reply else {
            assert!(
                matches!(
                    reply,
                    Err(Error::InvalidTransactionState { .. }
                        | Error::InvalidProducerIdMapping { .. }
                        | Error::TransactionAborted
                        | Error::TransactionTimedOut { .. }
                        | Error::ConcurrentTransactions
                        | Error::ProducerFenced { .. })
                ),
                "{reply:?}"
            );
            return;
        };
        let history = self.histories.get_mut(id).unwrap();
        let previous = history.acknowledged.insert(producer, outcome);
        assert!(
            previous.is_none_or(|previous| previous == outcome),
            "{producer:?} of {id} was acknowledged with both results"
        );
        if !history.issued.contains(&next) {
            self.record_issued(id, next);
        }
    }

    /// Runs one pending action. Sometimes skips the completion, so that the markers are written again.
    fn run_random_action(&mut self) {
        let actions = self.fixture.coordinator.actions(self.fixture.now);
        if actions.is_empty() {
            return;
        }
        let action = actions[self.random_below(actions.len() as u64)].clone();
        let command = match action {
            Action::WriteMarkers { id, producer, outcome, version, .. } => {
                assert_eq!(version, crate::record::control::TransactionVersion::V2);
                let history = self.histories.get_mut(id.as_str()).unwrap();
                let previous = history.markers.insert(producer, outcome);
                assert!(previous.is_none_or(|previous| previous == outcome), "conflicting markers for one transaction");
                // A marker's epoch is one above that of the transaction's records.
                let writer = ProducerIdentity { epoch: ProducerEpoch(producer.epoch.0 - 1), ..producer };
                let acknowledged = history.acknowledged.get(&writer);
                assert!(
                    acknowledged.map_or(outcome == TransactionResult::Aborted, |acknowledged| *acknowledged == outcome)
                );
                if self.random_below(3) == 0 {
                    return;
                }
                Command::Complete { id, producer }
            }
            Action::AbortTimedOut { id, producer } => Command::AbortTimedOut { id, producer },
            Action::CheckLease { id } => Command::CheckLease { id },
            Action::Expire { ids } => Command::Expire { ids },
        };
        assert_eq!(self.run(command).unwrap(), Reply::Done);
    }

    /// Reloads the coordinator, and checks that the full log and the compacted log yield the same state.
    fn restart(&mut self) {
        let mut latest = SortedMap::new();
        for (index, record) in self.log.iter().enumerate() {
            latest.insert(&record.key, index);
        }
        let full = replay(&self.log);
        let compacted: Vec<_> = self
            .log
            .iter()
            .enumerate()
            .filter(|(index, record)| latest[&record.key] == *index)
            .map(|(_, record)| record.clone())
            .collect();
        let compacted = replay(&compacted);
        assert_eq!(persisted_state(&full), persisted_state(&self.fixture.coordinator));
        assert_eq!(persisted_state(&compacted), persisted_state(&full));
        let now = self.fixture.now;
        let mut reloaded = if self.random_below(2) == 0 { full } else { compacted };
        reloaded.on_loaded(now);
        let markers = |coordinator: &TransactionCoordinatorShard| {
            let actions = coordinator.actions(now).into_iter();
            actions.filter(|action| matches!(action, Action::WriteMarkers { .. })).collect::<Vec<_>>()
        };
        assert_eq!(markers(&reloaded), markers(&self.fixture.coordinator));
        self.fixture.coordinator = reloaded;
    }

    /// Checks that all transactions complete without further producer requests.
    fn assert_all_complete(&mut self) {
        self.fixture.advance(2 * MINUTE);
        self.fixture.run_actions();
        for (_, entry) in self.fixture.coordinator.transactions() {
            assert!(matches!(entry.metadata.state, TransactionState::Empty | TransactionState::Complete(_)));
        }
    }
}

fn replay(log: &[CoordinatorRecord]) -> TransactionCoordinatorShard {
    let mut coordinator = TransactionCoordinatorShard::default();
    for CoordinatorRecord { key, value } in log {
        let event = TransactionCoordinatorShard::decode(key, value.as_deref()).unwrap().unwrap();
        coordinator.apply(EventContext { offset: Offset::ZERO, timestamp: None, producer: None }, &event);
    }
    coordinator
}

#[test]
fn random_commands_end_each_transaction_once() {
    for seed in crate::util::counts::SEEDS.seeds() {
        let mut model = Model::new(seed);
        for _ in 0..300 {
            model.step();
        }
        model.restart();
        model.assert_all_complete();
    }
}
