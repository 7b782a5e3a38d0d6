//! Tests of the transaction coordinator's command handling.

use super::*;
use crate::error::Error;
use crate::types::{Offset, ProducerEpoch, Timestamp};
use crate::util::collections::SortedMap;

mod encoding;
mod leases;
mod model;
mod transitions;

const MINUTE: Duration = Duration::from_secs(60);

/// A coordinator with a manual clock.
struct Fixture {
    coordinator: TransactionCoordinatorShard,
    now: ClockReading,
    last_producer_id: i64,
    /// The lease that new producers ask for.
    lease: Option<Duration>,
}

impl Fixture {
    fn new() -> Self {
        let now = ClockReading { wall: Timestamp(1_000_000), monotonic: MonotonicTime(0) };
        Self { coordinator: TransactionCoordinatorShard::default(), now, last_producer_id: 0, lease: None }
    }

    /// Runs a command, then validates and applies its events.
    fn run(&mut self, command: Command) -> Result<Reply> {
        let decision = self.coordinator.decide(self.now, command);
        assert!(decision.reply.is_ok() || decision.events.is_empty(), "a rejected command must not emit events");
        assert_eq!(decision.producer, None);
        for event in &decision.events {
            transitions::assert_valid(&self.coordinator, event);
            self.apply(event);
        }
        decision.reply
    }

    fn apply(&mut self, event: &Event) {
        self.coordinator.apply(EventContext { offset: Offset::ZERO, timestamp: None, producer: None }, event);
    }

    /// Runs a command, and retries with a new producer id if the coordinator needs one.
    fn run_with_producer_id(&mut self, command: impl Fn(Option<ProducerId>) -> Command) -> Result<Reply> {
        match self.run(command(None))? {
            Reply::NeedsProducerId => {
                self.last_producer_id += 1;
                self.run(command(Some(ProducerId(self.last_producer_id))))
            }
            other => Ok(other),
        }
    }

    fn try_init(&mut self, expected: Option<ProducerIdentity>) -> Result<Reply> {
        let lease = self.lease;
        self.run_with_producer_id(|new_producer_id| Command::InitProducerId {
            id: "tx".to_owned(),
            timeout: MINUTE,
            lease,
            expected,
            new_producer_id,
        })
    }

    fn init(&mut self) -> ProducerIdentity {
        identity(self.try_init(None))
    }

    /// Adds a partition to the transaction of the transactional id `tx`.
    fn add(&mut self, producer: ProducerIdentity, topic: &str, partition: u32) -> Result<Reply> {
        let partitions = vec![TopicPartition { topic: topic.to_owned(), partition }];
        self.run(Command::AddPartitions { id: "tx".to_owned(), producer, partitions })
    }

    fn end(&mut self, producer: ProducerIdentity, outcome: TransactionResult) -> Result<Reply> {
        self.run_with_producer_id(|new_producer_id| Command::EndTxn {
            id: "tx".to_owned(),
            producer,
            outcome,
            new_producer_id,
        })
    }

    /// Runs actions until none are left. Returns the producer, result and partition count of each marker write.
    fn run_actions(&mut self) -> Vec<(ProducerIdentity, TransactionResult, usize)> {
        let mut markers = Vec::new();
        loop {
            let actions = self.coordinator.actions(self.now);
            if actions.is_empty() {
                return markers;
            }
            for action in actions {
                let command = match action {
                    Action::WriteMarkers { id, producer, outcome, partitions, .. } => {
                        markers.push((producer, outcome, partitions.len()));
                        Command::Complete { id, producer }
                    }
                    Action::AbortTimedOut { id, producer } => Command::AbortTimedOut { id, producer },
                    Action::CheckLease { id } => Command::CheckLease { id },
                    Action::Expire { ids } => Command::Expire { ids },
                };
                assert_eq!(self.run(command).unwrap(), Reply::Done);
            }
        }
    }

    fn advance(&mut self, duration: Duration) {
        self.now.monotonic = self.now.monotonic.after(duration);
        self.now.wall.0 += i64::try_from(duration.as_millis()).unwrap();
    }

    fn state(&self) -> TransactionState {
        self.coordinator.transaction("tx").unwrap().metadata.state
    }

    /// Puts `tx` in the `Empty` state at the given epoch.
    fn init_at_epoch(&mut self, epoch: i16) -> ProducerIdentity {
        let ProducerIdentity { id, .. } = self.init();
        let mut metadata = self.coordinator.transaction("tx").unwrap().metadata.clone();
        metadata.producer_epoch = ProducerEpoch(epoch);
        self.apply(&Event::Updated { id: "tx".to_owned(), metadata, bump_reason: Some(BumpReason::Unknown) });
        ProducerIdentity { id, epoch: ProducerEpoch(epoch) }
    }
}

/// Returns the producer id and epoch in `reply`. Panics on any other reply.
fn identity(reply: Result<Reply>) -> ProducerIdentity {
    match reply {
        Ok(Reply::Identity(identity)) => identity,
        other => panic!("{other:?}"),
    }
}

fn producer(id: i64, epoch: i16) -> ProducerIdentity {
    ProducerIdentity { id: ProducerId(id), epoch: ProducerEpoch(epoch) }
}

fn persisted_state(coordinator: &TransactionCoordinatorShard) -> SortedMap<String, TransactionMetadata> {
    coordinator.transactions().map(|(id, transaction)| (id.clone(), transaction.metadata.clone())).collect()
}

#[test]
fn each_transaction_bumps_epoch() {
    let mut fixture = Fixture::new();
    let first = fixture.init();
    assert_eq!(first, producer(1, 0));
    assert_eq!(fixture.add(first, "orders", 0).unwrap(), Reply::Done);
    assert_eq!(fixture.add(first, "orders", 3).unwrap(), Reply::Done);
    let second = identity(fixture.end(first, TransactionResult::Committed));
    assert_eq!((second, fixture.state()), (producer(1, 1), TransactionState::Prepared(TransactionResult::Committed)));
    // New transactions and new producers are rejected until the markers are written.
    assert!(matches!(fixture.add(second, "orders", 0), Err(Error::ConcurrentTransactions)));
    assert!(matches!(fixture.try_init(None), Err(Error::ConcurrentTransactions)));
    assert_eq!(fixture.run_actions(), [(producer(1, 1), TransactionResult::Committed, 2)]);
    assert_eq!(fixture.state(), TransactionState::Complete(TransactionResult::Committed));
    fixture.add(second, "orders", 0).unwrap();
    let third = identity(fixture.end(second, TransactionResult::Aborted));
    assert_eq!((third, fixture.run_actions()), (producer(1, 2), vec![(producer(1, 2), TransactionResult::Aborted, 1)]));
}

#[test]
fn adding_partition_twice_is_a_no_op() {
    let mut fixture = Fixture::new();
    let producer = fixture.init();
    fixture.add(producer, "orders", 0).unwrap();
    let before = fixture.coordinator.clone();
    fixture.advance(Duration::from_secs(1));
    fixture.add(producer, "orders", 0).unwrap();
    assert_eq!(fixture.coordinator, before);
}

#[test]
fn init_fences_previous_producer() {
    let mut fixture = Fixture::new();
    let old = fixture.init();
    let new = fixture.init();
    assert_eq!(new, producer(1, 1));
    let fenced = |result: Result<Reply>| match result {
        Err(Error::ProducerFenced { producer_id, epoch, current }) => (producer_id.0, epoch.0, current.0),
        other => panic!("{other:?}"),
    };
    assert_eq!(fenced(fixture.add(old, "orders", 0)), (1, 0, 1));
    assert_eq!(fenced(fixture.end(old, TransactionResult::Committed)), (1, 0, 1));
    assert_eq!(fenced(fixture.try_init(Some(old))), (1, 0, 1));
    fixture.add(new, "orders", 0).unwrap();
}

#[test]
fn init_aborts_ongoing_transaction() {
    let mut fixture = Fixture::new();
    let old = fixture.init();
    fixture.add(old, "orders", 0).unwrap();
    assert_eq!(fixture.try_init(None).unwrap(), Reply::Aborting);
    assert!(matches!(fixture.try_init(None), Err(Error::ConcurrentTransactions)));
    // The old producer's request must be fenced, not mistaken for a retry.
    for outcome in [TransactionResult::Aborted, TransactionResult::Committed] {
        assert!(matches!(fixture.end(old, outcome), Err(Error::ProducerFenced { .. })));
    }
    assert_eq!(fixture.run_actions(), [(producer(1, 1), TransactionResult::Aborted, 1)]);
    assert_eq!(fixture.init(), producer(1, 2));
    assert!(matches!(fixture.end(old, TransactionResult::Committed), Err(Error::ProducerFenced { .. })));
}

#[test]
fn reinit_succeeds_unless_fenced() {
    let mut fixture = Fixture::new();
    let first = fixture.init();
    let second = identity(fixture.try_init(Some(first)));
    assert_eq!(second, producer(1, 1));
    let before = fixture.coordinator.clone();
    assert_eq!(identity(fixture.try_init(Some(first))), second, "a retry should return the same identity");
    assert_eq!(fixture.coordinator, before);
    fixture.init();
    for old in [first, second] {
        assert!(matches!(fixture.try_init(Some(old)), Err(Error::ProducerFenced { .. })));
    }
    assert!(matches!(fixture.try_init(Some(producer(9, 0))), Err(Error::ProducerFenced { .. })));
}

#[test]
fn reinit_during_transaction_succeeds_after_abort() {
    let mut fixture = Fixture::new();
    let first = fixture.init();
    fixture.add(first, "orders", 0).unwrap();
    assert_eq!(fixture.try_init(Some(first)).unwrap(), Reply::Aborting);
    fixture.run_actions();
    assert_eq!(identity(fixture.try_init(Some(first))), producer(1, 1));
}

#[test]
fn end_txn_retry_is_idempotent() {
    let mut fixture = Fixture::new();
    let first = fixture.init();
    fixture.add(first, "orders", 0).unwrap();
    let second = identity(fixture.end(first, TransactionResult::Committed));
    assert!(matches!(fixture.end(first, TransactionResult::Committed), Err(Error::ConcurrentTransactions)));
    assert!(matches!(fixture.end(first, TransactionResult::Aborted), Err(Error::InvalidTransactionState { .. })));
    fixture.run_actions();
    let before = fixture.coordinator.clone();
    assert_eq!(identity(fixture.end(first, TransactionResult::Committed)), second);
    assert!(matches!(fixture.end(first, TransactionResult::Aborted), Err(Error::InvalidTransactionState { .. })));
    assert_eq!(fixture.coordinator, before);
    fixture.add(second, "orders", 0).unwrap();
    assert!(matches!(fixture.end(first, TransactionResult::Committed), Err(Error::ProducerFenced { .. })));
}

#[test]
fn empty_transaction_can_abort_but_not_commit() {
    let mut fixture = Fixture::new();
    let first = fixture.init();
    assert!(matches!(fixture.end(first, TransactionResult::Committed), Err(Error::InvalidTransactionState { .. })));
    let second = identity(fixture.end(first, TransactionResult::Aborted));
    assert_eq!(
        (second, fixture.run_actions()),
        (producer(1, 1), vec![(producer(1, 1), TransactionResult::Aborted, 0)])
    );
    assert!(matches!(fixture.end(second, TransactionResult::Committed), Err(Error::InvalidTransactionState { .. })));
}

#[test]
fn producer_id_is_replaced_when_its_epochs_are_exhausted() {
    let mut fixture = Fixture::new();
    let last = fixture.init_at_epoch(i16::MAX - 1);
    fixture.add(last, "orders", 0).unwrap();
    let command = |new_producer_id| Command::EndTxn {
        id: "tx".to_owned(),
        producer: last,
        outcome: TransactionResult::Committed,
        new_producer_id,
    };
    assert_eq!(fixture.run(command(None)).unwrap(), Reply::NeedsProducerId);
    let next = identity(fixture.run(command(Some(ProducerId(77)))));
    assert_eq!(next, producer(77, 0));
    assert!(matches!(fixture.add(next, "orders", 0), Err(Error::ConcurrentTransactions)));
    assert_eq!(fixture.run_actions(), [(producer(1, i16::MAX), TransactionResult::Committed, 1)]);
    assert_eq!(
        identity(fixture.end(last, TransactionResult::Committed)),
        next,
        "a retry should return the same identity"
    );
    fixture.add(next, "orders", 0).unwrap();
    assert!(matches!(fixture.end(last, TransactionResult::Committed), Err(Error::InvalidProducerIdMapping { .. })));

    let mut fixture = Fixture::new();
    let last = fixture.init_at_epoch(i16::MAX - 1);
    let next = identity(fixture.try_init(Some(last)));
    assert_eq!(next, producer(2, 0));
    assert_eq!(identity(fixture.try_init(Some(last))), next, "a retry should return the same identity");
    assert_eq!(fixture.init(), producer(2, 1));
    assert!(matches!(fixture.try_init(Some(last)), Err(Error::ProducerFenced { .. })));
}

#[test]
fn timeout_aborts_transaction_and_is_reported() {
    let mut fixture = Fixture::new();
    let first = fixture.init();
    fixture.add(first, "orders", 0).unwrap();
    fixture.advance(Duration::from_millis(59_999));
    fixture.add(first, "orders", 1).unwrap();
    fixture.run_actions();
    assert_eq!(
        (fixture.state(), fixture.coordinator.deadline().unwrap().0),
        (TransactionState::Ongoing, 60_000_000_000)
    );
    fixture.advance(Duration::from_millis(1));
    assert_eq!(fixture.run_actions(), [(producer(1, 1), TransactionResult::Aborted, 2)]);
    let timed_out = |result: Result<Reply>| matches!(result, Err(Error::TransactionTimedOut { .. }));
    assert!(timed_out(fixture.add(first, "orders", 0)));
    assert!(timed_out(fixture.end(first, TransactionResult::Committed)));
    assert_eq!(identity(fixture.end(first, TransactionResult::Aborted)), producer(1, 1), "the abort should succeed");
    assert_eq!(identity(fixture.try_init(Some(first))), producer(1, 1));
    // After a takeover, the producer is fenced instead.
    fixture.init();
    assert!(matches!(fixture.add(first, "orders", 0), Err(Error::ProducerFenced { .. })));
}

/// The bump reason is not persisted. After a reload, the producer of a timed-out transaction must still be able to
/// recover, rather than get `InvalidTransactionState` forever.
#[test]
fn timeout_is_reported_as_abort_after_reload() {
    for is_last_epoch in [false, true] {
        let mut fixture = Fixture::new();
        let first = if is_last_epoch { fixture.init_at_epoch(i16::MAX - 1) } else { fixture.init() };
        fixture.add(first, "orders", 0).unwrap();
        fixture.advance(MINUTE);
        fixture.run_actions();
        let metadata = fixture.coordinator.transaction("tx").unwrap().metadata.clone();
        fixture.apply(&Event::Updated { id: "tx".to_owned(), metadata, bump_reason: Some(BumpReason::Unknown) });
        let is_aborted = |result: Result<Reply>| matches!(result, Err(Error::TransactionAborted));
        assert!(is_aborted(fixture.add(first, "orders", 0)));
        assert!(is_aborted(fixture.end(first, TransactionResult::Committed)));
        if is_last_epoch {
            assert!(
                is_aborted(fixture.end(first, TransactionResult::Aborted)),
                "the producer should have to reinitialize"
            );
            assert_eq!(identity(fixture.try_init(Some(first))).epoch, ProducerEpoch(0));
            continue;
        }
        assert_eq!(
            identity(fixture.end(first, TransactionResult::Aborted)),
            producer(1, 1),
            "the abort should succeed"
        );
        assert_eq!(identity(fixture.try_init(Some(first))), producer(1, 1));
        // After a takeover, the producer is fenced instead.
        fixture.init();
        for result in [
            fixture.add(first, "orders", 0),
            fixture.end(first, TransactionResult::Committed),
            fixture.try_init(Some(first)),
        ] {
            assert!(matches!(result, Err(Error::ProducerFenced { .. })), "{result:?}");
        }
    }
}

#[test]
fn stale_timeout_and_completion_are_ignored() {
    let mut fixture = Fixture::new();
    let first = fixture.init();
    fixture.add(first, "orders", 0).unwrap();
    let timeout = Command::AbortTimedOut { id: "tx".to_owned(), producer: first };
    fixture.run(timeout.clone()).unwrap();
    assert_eq!(fixture.state(), TransactionState::Ongoing);
    let second = identity(fixture.end(first, TransactionResult::Committed));
    fixture.advance(2 * MINUTE);
    fixture.run(timeout).unwrap();
    assert_eq!(fixture.run_actions(), [(second, TransactionResult::Committed, 1)]);
    // The completion of an earlier transaction must not complete a later one.
    fixture.add(second, "orders", 0).unwrap();
    identity(fixture.end(second, TransactionResult::Aborted));
    fixture.run(Command::Complete { id: "tx".to_owned(), producer: second }).unwrap();
    assert_eq!(fixture.state(), TransactionState::Prepared(TransactionResult::Aborted));
}

#[test]
fn wall_clock_jump_cannot_extend_timeout() {
    let mut fixture = Fixture::new();
    let first = fixture.init();
    fixture.add(first, "orders", 0).unwrap();
    let remaining_ms = |wall: i64| {
        let mut coordinator = fixture.coordinator.clone();
        coordinator.on_loaded(ClockReading { wall: Timestamp(wall), monotonic: MonotonicTime(0) });
        coordinator.deadlines["tx"].0 / 1_000_000
    };
    let started = fixture.now.wall.0;
    assert_eq!(
        [remaining_ms(started), remaining_ms(started + 20_000), remaining_ms(started + 90_000)],
        [60_000, 40_000, 0]
    );
    assert_eq!(remaining_ms(started - 1_000_000), 60_000);
}

#[test]
fn unused_ids_expire() {
    let mut fixture = Fixture::new();
    let first = fixture.init();
    fixture.add(first, "orders", 0).unwrap();
    let second = identity(fixture.end(first, TransactionResult::Committed));
    fixture.run_actions();
    fixture.advance(ID_EXPIRATION.saturating_sub(Duration::from_secs(1)));
    fixture.run_actions();
    assert_eq!(fixture.state(), TransactionState::Complete(TransactionResult::Committed));
    fixture.advance(EXPIRY_INTERVAL);
    fixture.run_actions();
    assert_eq!((fixture.coordinator.transaction("tx"), fixture.coordinator.deadline()), (None, None));
    assert!(matches!(fixture.add(second, "orders", 0), Err(Error::InvalidProducerIdMapping { .. })));
    assert_eq!(fixture.init(), producer(2, 0), "the expired producer id must not be reused");
}

#[test]
fn rejects_invalid_id_and_timeout() {
    let mut fixture = Fixture::new();
    let mut init = |id: &str, timeout| {
        fixture.run(Command::InitProducerId {
            id: id.to_owned(),
            timeout,
            lease: None,
            expected: None,
            new_producer_id: Some(ProducerId(1)),
        })
    };
    assert!(matches!(init("", MINUTE), Err(Error::InvalidName { .. })));
    assert!(matches!(init(&"n".repeat(32_768), MINUTE), Err(Error::InvalidName { .. })));
    for timeout in
        [Duration::ZERO, Duration::from_micros(900), MAX_TRANSACTION_TIMEOUT + Duration::from_millis(1), Duration::MAX]
    {
        assert!(matches!(init("tx", timeout), Err(Error::InvalidConfig { setting: "transaction_timeout", .. })));
    }
    init(&"n".repeat(32_767), MAX_TRANSACTION_TIMEOUT).unwrap();
    assert!(matches!(fixture.add(producer(1, 0), "orders", 0), Err(Error::InvalidProducerIdMapping { .. })));
}
