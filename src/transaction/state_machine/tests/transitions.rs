//! Checks state transitions against Kafka's rules.

use super::*;

/// Asserts that `event` is a valid transition, with the correct epoch change.
pub(super) fn assert_valid(coordinator: &TransactionCoordinatorShard, event: &Event) {
    let Event::Updated { id, metadata, .. } = event else {
        let Event::Removed { id } = event else { unreachable!() };
        let state = coordinator.transaction(id).unwrap().metadata.state;
        assert!(
            matches!(state, TransactionState::Empty | TransactionState::Complete(_)),
            "an id in state {state:?} must not expire"
        );
        return;
    };
    let Some(previous) = coordinator.transaction(id).map(|entry| &entry.metadata) else {
        assert_eq!((metadata.state, metadata.producer_epoch), (TransactionState::Empty, ProducerEpoch(0)));
        return;
    };
    assert!(previous.state.can_transition_to(metadata.state), "{:?} to {:?}", previous.state, metadata.state);
    let epoch_delta = i32::from(metadata.producer_epoch.0) - i32::from(previous.producer_epoch.0);
    let id_changed = metadata.producer_id != previous.producer_id;
    match metadata.state {
        TransactionState::Empty | TransactionState::Complete(_) if id_changed => {
            assert_eq!(
                (metadata.producer_epoch, metadata.previous_producer_id),
                (ProducerEpoch(0), Some(previous.producer_id))
            );
        }
        TransactionState::Empty | TransactionState::Prepared(_) => assert_eq!((epoch_delta, id_changed), (1, false)),
        TransactionState::Ongoing | TransactionState::Complete(_) => assert_eq!((epoch_delta, id_changed), (0, false)),
    }
    assert_eq!(
        // Only `Ongoing` and `Prepared` have partitions. The exception is a `Prepared` abort of a transaction that had
        // no partitions.
        metadata.partitions.is_empty(),
        !matches!(metadata.state, TransactionState::Ongoing | TransactionState::Prepared(_))
            || previous.partitions.is_empty() && metadata.state != TransactionState::Ongoing
    );
}

#[test]
fn transition_table_matches_kafka() {
    use TransactionResult::{Aborted, Committed};
    use TransactionState::{Complete, Empty, Ongoing, Prepared};
    let states = [Empty, Ongoing, Prepared(Committed), Prepared(Aborted), Complete(Committed), Complete(Aborted)];
    // Each state with its valid predecessors.
    let table = [
        (Empty, vec![Empty, Complete(Committed), Complete(Aborted)]),
        (Ongoing, vec![Empty, Ongoing, Complete(Committed), Complete(Aborted)]),
        (Prepared(Committed), vec![Ongoing]),
        (Prepared(Aborted), vec![Empty, Ongoing, Complete(Committed), Complete(Aborted)]),
        (Complete(Committed), vec![Prepared(Committed)]),
        (Complete(Aborted), vec![Prepared(Aborted)]),
    ];
    for (to, predecessors) in table {
        for from in states {
            assert_eq!(from.can_transition_to(to), predecessors.contains(&from), "{from:?} to {to:?}");
        }
    }
}
