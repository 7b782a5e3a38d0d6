//! Command handlers of the transaction coordinator. Each returns events and a reply, or an error. The only state that
//! they modify is timers and connections. A string named `id` is a transactional id.
//!
//! A *bump* increments the producer epoch, which fences the previous one. It happens when a producer acquires the id,
//! and when a transaction ends (KIP-890). A request with the previous epoch may thus be a retry, or come from a
//! producer that timed out or was replaced. The [`BumpReason`] tells these cases apart.
//!
//! The maximum epoch is *reserved* for markers, and is never given to a producer. Once a producer's epoch is one below
//! the maximum, its epochs are *exhausted*, and the producer needs a new producer id for its next transaction.
//!
//! An *embedded* producer is one of this crate, as opposed to a Kafka client. Its transaction has a *lease*, which its
//! process renews. The time since the last renewal is its *silence*, and the transaction is aborted once the silence
//! reaches the lease's period.

use std::time::Duration;

use super::connections::{ConnectionId, ConnectionStatus};
use super::lease::{Lease, LeaseTimer};
use super::state::{
    BumpReason, PartitionsByTopic, TRANSACTION_VERSION, TransactionCoordinatorShard, TransactionEntry,
    TransactionMetadata, TransactionState,
};
use super::{
    Action, Command, EXPIRY_GRACE_PERIOD, EXPIRY_INTERVAL, Event, ID_EXPIRATION, MAX_LEASED_TIMEOUT,
    MAX_TRANSACTION_TIMEOUT, REFRESH_AGE, Reply,
};
use crate::clock::{ClockReading, MonotonicTime};
use crate::error::{Error, Result};
use crate::record::control::{TransactionResult, TransactionVersion};
use crate::state_machine::ProducerIdentity;
use crate::types::{ProducerEpoch, ProducerId, Timestamp, TopicPartition};
use crate::util::collections::SortedMap;

type CommandResult = Result<(Vec<Event>, Reply)>;

/// The maximum number of transactional ids that one `Command::Expire` removes.
const MAX_EXPIRED_PER_BATCH: usize = 1000;
/// The maximum length of a string in Kafka's non-flexible encoding.
const MAX_ID_BYTES: usize = i16::MAX as usize;

const TIMEOUT_REASON: &str = "it exceeded its `transaction_timeout`; raise the timeout, or do less in each \
    transaction, for example with a lower `max_poll_records`";
const LEASE_REASON: &str = "its lease expired, because its process was paused or could not reach the coordinator; \
    begin a new transaction";

pub(super) fn decide(shard: &mut TransactionCoordinatorShard, now: ClockReading, command: Command) -> CommandResult {
    match command {
        Command::InitProducerId { id, timeout, lease, expected, new_producer_id } => {
            init_producer_id(shard, now, id, timeout, lease.map(Lease::new), expected, new_producer_id)
        }
        Command::SetTimeout { id, producer, timeout } => set_timeout(shard, now, id, producer, timeout),
        Command::AddPartitions { id, producer, partitions } => add_partitions(shard, now, id, producer, &partitions),
        Command::EndTxn { id, producer, outcome, new_producer_id } => {
            end_txn(shard, now, id, producer, outcome, new_producer_id)
        }
        Command::EndTxnInEpoch { id, producer, outcome } => end_txn_in_epoch(shard, now, id, producer, outcome),
        Command::FromConnection { connection, command } => decide_for_connection(shard, now, connection, *command),
        Command::VerifyPartitions { id, producer, partitions } => verify_partitions(shard, &id, producer, &partitions),
        Command::Complete { id, producer } => Ok((complete(shard, now, id, producer), Reply::Done)),
        Command::AbortTimedOut { id, producer } => Ok((abort_timed_out(shard, now, id, producer), Reply::Done)),
        Command::CheckLease { id } => Ok((check_lease(shard, now, id), Reply::Done)),
        Command::ReleaseEmbeddedProducers => Ok((release_embedded_producers(shard, now), Reply::Done)),
        Command::Remove { id, producer } => Ok((remove(shard, id, producer), Reply::Done)),
        Command::KeepAlive { id } => Ok((keep_alive(shard, now, id), Reply::Done)),
        Command::Expire { ids } => Ok((expire(shard, now, ids), Reply::Done)),
    }
}

/// Runs the command of a Kafka client, unless its `connection` shows that it may be a delayed copy from an earlier
/// transaction. Before KIP-890, consecutive transactions share an epoch, so the epoch cannot fence such a copy.
fn decide_for_connection(
    shard: &mut TransactionCoordinatorShard,
    now: ClockReading,
    connection: ConnectionId,
    command: Command,
) -> CommandResult {
    // A late copy of any other command changes nothing, or is fenced by its epoch.
    let (Command::AddPartitions { id, producer, .. } | Command::EndTxnInEpoch { id, producer, .. }) = &command else {
        return decide(shard, now, command);
    };
    let transaction = find_transaction(shard, id)?;
    check_owner(id, transaction, *producer)?;
    let ends_ongoing_transaction =
        matches!(command, Command::EndTxnInEpoch { .. }) && transaction.metadata.state == TransactionState::Ongoing;
    match shard.connections.observe(id, *producer, connection) {
        ConnectionStatus::Replaced => Ok((Vec::new(), Reply::ConnectionReplaced)),
        ConnectionStatus::Unknown if ends_ongoing_transaction => Ok((Vec::new(), Reply::ConnectionUnknown)),
        ConnectionStatus::Unknown | ConnectionStatus::Newest => decide(shard, now, command),
    }
}

/// Gives the transactional id to a producer, after aborting any ongoing transaction. `expected` is the producer's
/// current identity if it is reinitializing (KIP-360), and `None` if it is new.
fn init_producer_id(
    shard: &TransactionCoordinatorShard,
    now: ClockReading,
    id: String,
    timeout: Duration,
    lease: Option<Lease>,
    expected: Option<ProducerIdentity>,
    new_producer_id: Option<ProducerId>,
) -> CommandResult {
    validate_id(&id)?;
    let timeout_ms = timeout_to_millis(timeout, max_timeout(lease))?;
    let Some(transaction) = shard.transaction(&id) else {
        let Some(producer_id) = new_producer_id else { return Ok(NEEDS_PRODUCER_ID) };
        let metadata =
            TransactionMetadata { timeout_ms, lease, ..empty_metadata(producer_id, ProducerEpoch(0), now.wall) };
        return Ok(reply_with_identity(id, metadata, BumpReason::Unknown));
    };
    let metadata = &transaction.metadata;
    if matches!(metadata.state, TransactionState::Prepared(_)) {
        return Err(Error::ConcurrentTransactions);
    }
    let is_ongoing = metadata.state == TransactionState::Ongoing;
    let bump_reason = match Requester::classify(transaction, expected) {
        Requester::New => BumpReason::Takeover,
        Requester::Owner(producer) => BumpReason::OwnerRequest(producer.epoch),
        // The current epoch is never given to a producer, so the epochs are exhausted, and `next_producer_metadata`
        // gives the owner a new producer id.
        Requester::MissedBump(producer) if metadata.is_epoch_reserved() => BumpReason::OwnerRequest(producer.epoch),
        Requester::MissedBump(_) => return Ok((Vec::new(), Reply::Identity(identity(metadata)))),
        Requester::Fenced(producer) => return Err(fenced_error(metadata, producer)),
    };
    if is_ongoing {
        let next = prepare_end(metadata, now, TransactionResult::Aborted, None);
        return Ok((vec![update_event(id, next, Some(bump_reason))], Reply::Aborting));
    }
    let Some(next) = next_producer_metadata(metadata, now, new_producer_id) else { return Ok(NEEDS_PRODUCER_ID) };
    Ok(reply_with_identity(id, TransactionMetadata { timeout_ms, lease, ..next }, bump_reason))
}

/// The producer that sends an `InitProducerId` request for a known transactional id.
#[derive(Clone, Copy)]
enum Requester {
    /// A producer without an identity, which takes over the id.
    New,
    /// The producer with the current producer id and epoch.
    Owner(ProducerIdentity),
    /// The owner, which has not learned the current epoch. For example, its transaction in epoch 4 timed out, and the
    /// abort bumped the epoch to 5. Nobody has used epoch 5, so the producer can have it without another bump.
    MissedBump(ProducerIdentity),
    /// A producer with an outdated epoch, while the current epoch is in use or may belong to another producer.
    Fenced(ProducerIdentity),
}

impl Requester {
    fn classify(transaction: &TransactionEntry, expected: Option<ProducerIdentity>) -> Self {
        let Some(producer) = expected else { return Self::New };
        let metadata = &transaction.metadata;
        if producer == identity(metadata) {
            Self::Owner(producer)
        } else if metadata.state != TransactionState::Ongoing && caused_last_bump(transaction, producer) {
            Self::MissedBump(producer)
        } else {
            Self::Fenced(producer)
        }
    }
}

/// Returns `true` if the current epoch resulted from this producer's last request or from the timeout of its
/// transaction. No other producer holds the epoch in that case.
fn caused_last_bump(transaction: &TransactionEntry, producer: ProducerIdentity) -> bool {
    let TransactionEntry { metadata, bump_reason } = transaction;
    let is_same_id = metadata.producer_id == producer.id || metadata.previous_producer_id == Some(producer.id);
    match bump_reason {
        BumpReason::OwnerRequest(epoch) | BumpReason::Timeout(epoch) | BumpReason::LeaseExpiry(epoch) => {
            is_same_id && *epoch == producer.epoch
        }
        BumpReason::Takeover => false,
        BumpReason::Unknown => owns_last_ended_txn(metadata, producer),
    }
}

/// Returns `true` if the persisted state shows that the last ended transaction was this producer's. If another producer
/// had acquired the transactional id since, the state would be `Empty` or describe the other producer's transaction.
fn owns_last_ended_txn(metadata: &TransactionMetadata, producer: ProducerIdentity) -> bool {
    let is_ended = matches!(metadata.state, TransactionState::Prepared(_) | TransactionState::Complete(_));
    is_ended && metadata.bumps_epoch() && metadata.is_successor_of(producer)
}

/// Returns the metadata for the id's next producer instance, or `None` if a new producer id is needed but was not
/// supplied.
fn next_producer_metadata(
    metadata: &TransactionMetadata,
    now: ClockReading,
    new_producer_id: Option<ProducerId>,
) -> Option<TransactionMetadata> {
    if !metadata.is_epoch_exhausted() {
        return Some(empty_metadata(metadata.producer_id, metadata.next_epoch(), now.wall));
    }
    let mut next = empty_metadata(new_producer_id?, ProducerEpoch(0), now.wall);
    next.previous_producer_id = Some(metadata.producer_id);
    Some(next)
}

fn set_timeout(
    shard: &TransactionCoordinatorShard,
    now: ClockReading,
    id: String,
    producer: ProducerIdentity,
    timeout: Duration,
) -> CommandResult {
    let transaction = find_transaction(shard, &id)?;
    check_owner(&id, transaction, producer)?;
    let metadata = &transaction.metadata;
    let timeout_ms = timeout_to_millis(timeout, max_timeout(metadata.lease))?;
    if matches!(metadata.state, TransactionState::Ongoing | TransactionState::Prepared(_)) {
        return Err(Error::ConcurrentTransactions);
    }
    let next = TransactionMetadata { timeout_ms, updated_at: now.wall, ..metadata.clone() };
    Ok((vec![update_event(id, next, None)], Reply::Done))
}

fn add_partitions(
    shard: &mut TransactionCoordinatorShard,
    now: ClockReading,
    id: String,
    producer: ProducerIdentity,
    partitions: &[TopicPartition],
) -> CommandResult {
    let transaction = find_transaction(shard, &id)?;
    check_owner(&id, transaction, producer)?;
    let metadata = &transaction.metadata;
    if matches!(metadata.state, TransactionState::Prepared(_)) {
        return Err(Error::ConcurrentTransactions);
    }
    let is_ongoing = metadata.state == TransactionState::Ongoing;
    // Write nothing if the ongoing transaction already has all the partitions. A request without partitions also ends
    // here, so it starts no transaction.
    if partitions.iter().all(|partition| is_ongoing && metadata.contains(partition)) {
        return Ok((Vec::new(), Reply::Done));
    }
    let mut next = updated_copy(metadata, now);
    if !is_ongoing {
        next.state = TransactionState::Ongoing;
        next.partitions = PartitionsByTopic::new();
        next.started_at = Some(now.wall);
        shard.deadlines.insert(id.clone(), now.monotonic.after(next.timeout()));
        if let Some(lease) = &mut next.lease {
            lease.silence = Duration::ZERO;
            shard.lease_timers.insert(id.clone(), LeaseTimer::start(*lease, now.monotonic));
        }
    }
    for TopicPartition { topic, partition } in partitions {
        next.partitions.entry(topic.clone()).or_default().insert(*partition);
    }
    Ok((vec![update_event(id, next, None)], Reply::Done))
}

/// Decides the result of a transaction, and replies with the producer's identity for the next one.
fn end_txn(
    shard: &TransactionCoordinatorShard,
    now: ClockReading,
    id: String,
    producer: ProducerIdentity,
    outcome: TransactionResult,
    new_producer_id: Option<ProducerId>,
) -> CommandResult {
    let transaction = find_transaction(shard, &id)?;
    let metadata = &transaction.metadata;
    if is_end_retry(transaction, producer) {
        return handle_end_retry(&id, transaction, producer, outcome);
    }
    check_owner(&id, transaction, producer)?;
    match metadata.state {
        TransactionState::Ongoing => {}
        TransactionState::Prepared(_) => return Err(Error::ConcurrentTransactions),
        TransactionState::Empty | TransactionState::Complete(_) => {
            // An abort is accepted even without an ongoing transaction. It still bumps the epoch, which fences any
            // delayed request.
            if outcome == TransactionResult::Committed {
                return Err(Error::InvalidTransactionState { reason: "there is no ongoing transaction to commit" });
            }
        }
    }
    if metadata.is_epoch_exhausted() && new_producer_id.is_none() {
        return Ok(NEEDS_PRODUCER_ID);
    }
    let next_producer_id = if metadata.is_epoch_exhausted() { new_producer_id } else { None };
    let next = prepare_end(metadata, now, outcome, next_producer_id);
    let next_identity = match next.next_producer_id {
        Some(id) => ProducerIdentity { id, epoch: ProducerEpoch(0) },
        None => identity(&next),
    };
    let event = update_event(id, next, Some(BumpReason::OwnerRequest(producer.epoch)));
    Ok((vec![event], Reply::Identity(next_identity)))
}

/// Decides the result of a transaction without a bump, for a client that predates KIP-890.
fn end_txn_in_epoch(
    shard: &TransactionCoordinatorShard,
    now: ClockReading,
    id: String,
    producer: ProducerIdentity,
    outcome: TransactionResult,
) -> CommandResult {
    let transaction = find_transaction(shard, &id)?;
    check_owner(&id, transaction, producer)?;
    let metadata = &transaction.metadata;
    match metadata.state {
        TransactionState::Ongoing => {
            let state = TransactionState::Prepared(outcome);
            // Transaction version 0 records that the markers have the same epoch as the transaction's records.
            let next = TransactionMetadata { state, version: 0, ..updated_copy(metadata, now) };
            Ok((vec![update_event(id, next, None)], Reply::Done))
        }
        TransactionState::Prepared(decided) if decided == outcome => Err(Error::ConcurrentTransactions),
        TransactionState::Complete(decided) if decided == outcome => Ok((Vec::new(), Reply::Done)),
        _ => Err(Error::InvalidTransactionState { reason: "there is no ongoing transaction to end" }),
    }
}

fn verify_partitions(
    shard: &TransactionCoordinatorShard,
    id: &str,
    producer: ProducerIdentity,
    partitions: &[TopicPartition],
) -> CommandResult {
    let transaction = find_transaction(shard, id)?;
    check_owner(id, transaction, producer)?;
    let metadata = &transaction.metadata;
    if metadata.state == TransactionState::Ongoing && partitions.iter().all(|name| metadata.contains(name)) {
        Ok((Vec::new(), Reply::Done))
    } else {
        Err(Error::InvalidTransactionState { reason: "the partition was not added to an ongoing transaction" })
    }
}

/// Returns `true` if the transaction that `producer` asks to end has already been prepared, as after a lost reply or a
/// timeout. A transaction that was aborted because another producer acquired the id does not count.
fn is_end_retry(transaction: &TransactionEntry, producer: ProducerIdentity) -> bool {
    owns_last_ended_txn(&transaction.metadata, producer) && transaction.bump_reason != BumpReason::Takeover
}

/// Handles a request to end a transaction whose result is already decided.
///
/// For example, a producer commits in epoch 4, which bumps the epoch to 5, and the reply is lost. The retry still has
/// epoch 4. Once the markers are written, it gets the reply that was lost: continue with epoch 5.
fn handle_end_retry(
    id: &str,
    transaction: &TransactionEntry,
    producer: ProducerIdentity,
    outcome: TransactionResult,
) -> CommandResult {
    let metadata = &transaction.metadata;
    if outcome == TransactionResult::Committed
        && let Some(error) = failed_commit_error(id, transaction, producer)
    {
        return Err(error);
    }
    // The request repeats the decided result, or asks to abort a committed transaction. A request to abort a timed-out
    // transaction counts as a repetition.
    match metadata.state {
        // The markers are still being written, so the producer must retry.
        TransactionState::Prepared(decided) if decided == outcome => Err(Error::ConcurrentTransactions),
        TransactionState::Complete(_) if metadata.is_epoch_reserved() => {
            Err(reserved_epoch_error(id, transaction, producer))
        }
        TransactionState::Complete(decided) if decided == outcome => {
            Ok((Vec::new(), Reply::Identity(identity(metadata))))
        }
        _ => {
            Err(Error::InvalidTransactionState { reason: "the transaction has already ended with the opposite result" })
        }
    }
}

/// Returns the error for a request to commit a transaction that was aborted, or `None` if it was committed.
fn failed_commit_error(id: &str, transaction: &TransactionEntry, producer: ProducerIdentity) -> Option<Error> {
    if let Some(error) = timed_out_error(id, transaction, producer) {
        return Some(error);
    }
    let was_aborted = matches!(
        transaction.metadata.state,
        TransactionState::Prepared(TransactionResult::Aborted) | TransactionState::Complete(TransactionResult::Aborted)
    );
    was_aborted.then_some(Error::TransactionAborted)
}

/// Returns the error for a request to end a transaction that has completed at the reserved epoch.
///
/// The reply would normally carry the current epoch, which is never given to a producer. The error makes the producer
/// reinitialize instead. This happens only after an abort by the coordinator, because [`end_txn`] switches to a new
/// producer id when the epochs are exhausted.
fn reserved_epoch_error(id: &str, transaction: &TransactionEntry, producer: ProducerIdentity) -> Error {
    match timed_out_error(id, transaction, producer) {
        Some(error) => error,
        // The abort happened before this coordinator was loaded, so its reason is not known.
        None if transaction.bump_reason == BumpReason::Unknown => Error::TransactionAborted,
        // An `InitProducerId` request has caused the abort.
        None => fenced_error(&transaction.metadata, producer),
    }
}

/// Completes a prepared transaction whose markers are written, and switches to the next producer id if there is one.
fn complete(
    shard: &TransactionCoordinatorShard,
    now: ClockReading,
    id: String,
    producer: ProducerIdentity,
) -> Vec<Event> {
    let Some(TransactionEntry { metadata, .. }) = shard.transaction(&id) else { return Vec::new() };
    let TransactionState::Prepared(outcome) = metadata.state else { return Vec::new() };
    if identity(metadata) != producer {
        return Vec::new();
    }
    let mut next = TransactionMetadata {
        state: TransactionState::Complete(outcome),
        partitions: PartitionsByTopic::new(),
        version: metadata.version,
        ..updated_copy(metadata, now)
    };
    if let Some(next_id) = metadata.next_producer_id {
        next.producer_id = next_id;
        next.producer_epoch = ProducerEpoch(0);
        next.previous_producer_id = Some(metadata.producer_id);
    }
    vec![update_event(id, next, None)]
}

fn abort_timed_out(
    shard: &TransactionCoordinatorShard,
    now: ClockReading,
    id: String,
    producer: ProducerIdentity,
) -> Vec<Event> {
    let is_past_deadline = shard.deadlines.get(&id).is_some_and(|deadline| *deadline <= now.monotonic);
    if !is_past_deadline {
        return Vec::new();
    }
    let Some(TransactionEntry { metadata, .. }) = shard.transaction(&id) else { return Vec::new() };
    if metadata.state != TransactionState::Ongoing || identity(metadata) != producer {
        return Vec::new();
    }
    let next = prepare_end(metadata, now, TransactionResult::Aborted, None);
    vec![update_event(id, next, Some(BumpReason::Timeout(producer.epoch)))]
}

/// Aborts the transaction if its lease has expired. Otherwise, stores the producer's silence if that has changed, and
/// schedules the next check.
fn check_lease(shard: &mut TransactionCoordinatorShard, now: ClockReading, id: String) -> Vec<Event> {
    let Some(&timer) = shard.lease_timers.get(&id) else { return Vec::new() };
    let Some(TransactionEntry { metadata, .. }) = shard.transaction(&id) else { return Vec::new() };
    let Some(stored) = metadata.lease else { return Vec::new() };
    if timer.expires_at <= now.monotonic {
        let next = prepare_end(metadata, now, TransactionResult::Aborted, None);
        return vec![update_event(id, next, Some(BumpReason::LeaseExpiry(metadata.producer_epoch)))];
    }
    let lease = timer.lease_to_store(stored, now.monotonic);
    let mut events = Vec::new();
    if lease != stored {
        events.push(update_event(id.clone(), TransactionMetadata { lease: Some(lease), ..metadata.clone() }, None));
    }
    shard.lease_timers.insert(id, LeaseTimer::expiring_at(timer.expires_at, lease, now.monotonic));
    events
}

/// Makes all leases expire now, so that their next checks abort the transactions. Also removes the expired ids of
/// embedded producers, which are the ids that have a lease.
fn release_embedded_producers(shard: &mut TransactionCoordinatorShard, now: ClockReading) -> Vec<Event> {
    for timer in shard.lease_timers.values_mut() {
        *timer = LeaseTimer { expires_at: now.monotonic, check_at: now.monotonic };
    }
    let embedded = shard.transactions().filter(|(_, entry)| entry.metadata.lease.is_some());
    let expired = embedded.filter(|(_, entry)| is_unused_for(&entry.metadata, ID_EXPIRATION, now.wall));
    expired.take(MAX_EXPIRED_PER_BATCH).map(|(id, _)| Event::Removed { id: id.clone() }).collect()
}

fn remove(shard: &TransactionCoordinatorShard, id: String, producer: ProducerIdentity) -> Vec<Event> {
    let Some(TransactionEntry { metadata, .. }) = shard.transaction(&id) else { return Vec::new() };
    if metadata.state != TransactionState::Empty || identity(metadata) != producer {
        return Vec::new();
    }
    vec![Event::Removed { id }]
}

fn keep_alive(shard: &TransactionCoordinatorShard, now: ClockReading, id: String) -> Vec<Event> {
    let Some(TransactionEntry { metadata, .. }) = shard.transaction(&id) else { return Vec::new() };
    if !is_unused_for(metadata, REFRESH_AGE, now.wall) {
        return Vec::new();
    }
    vec![update_event(id, TransactionMetadata { updated_at: now.wall, ..metadata.clone() }, None)]
}

fn expire(shard: &mut TransactionCoordinatorShard, now: ClockReading, ids: Vec<String>) -> Vec<Event> {
    // After a full batch, more ids may have expired, so the next scan stays due.
    if ids.len() < MAX_EXPIRED_PER_BATCH {
        shard.next_expiry = now.monotonic.after(EXPIRY_INTERVAL);
    }
    let mut events = Vec::new();
    for id in ids {
        if shard.transaction(&id).is_some_and(|entry| is_unused_for(&entry.metadata, ID_EXPIRATION, now.wall)) {
            events.push(Event::Removed { id });
        }
    }
    events
}

fn is_unused_for(metadata: &TransactionMetadata, duration: Duration, wall: Timestamp) -> bool {
    let is_idle = matches!(metadata.state, TransactionState::Empty | TransactionState::Complete(_));
    is_idle && metadata.updated_at + duration <= wall
}

impl TransactionCoordinatorShard {
    /// Returns the marker writes, timeouts and expirations that are due at `now`.
    pub(super) fn pending_actions(&self, now: ClockReading) -> Vec<Action> {
        let mut actions: Vec<_> =
            self.prepared().filter_map(|(id, entry)| write_markers_action(id, &entry.metadata)).collect();
        for (id, deadline) in &self.deadlines {
            if *deadline <= now.monotonic
                && let Some(entry) = self.transaction(id)
            {
                actions.push(Action::AbortTimedOut { id: id.clone(), producer: identity(&entry.metadata) });
            }
        }
        actions.extend(self.due_leases(now.monotonic).map(|id| Action::CheckLease { id: id.clone() }));
        if self.has_ids() && self.next_expiry <= now.monotonic {
            actions.push(Action::Expire { ids: self.expired_ids(now) });
        }
        actions
    }

    /// Returns the transactional ids whose leases must be checked at `now`.
    fn due_leases(&self, now: MonotonicTime) -> impl Iterator<Item = &String> {
        self.lease_timers.iter().filter(move |(_, timer)| timer.check_at <= now).map(|(id, _)| id)
    }

    /// Renews the lease of the ongoing transaction of `producer`. Fails if that transaction has ended. Does nothing if
    /// the shard does not know of it yet.
    pub(crate) fn renew_lease(&mut self, now: MonotonicTime, id: &str, producer: ProducerIdentity) -> Result<()> {
        let Some(TransactionEntry { metadata, .. }) = self.transaction(id) else { return Ok(()) };
        let has_later_epoch = metadata.producer_id == producer.id && metadata.producer_epoch > producer.epoch;
        if has_later_epoch || metadata.previous_producer_id == Some(producer.id) {
            return Err(fenced_error(metadata, producer));
        }
        if identity(metadata) == producer
            && let Some(lease) = metadata.lease
            && let Some(timer) = self.lease_timers.get_mut(id)
        {
            *timer = LeaseTimer::renewed(lease, now);
        }
        Ok(())
    }

    /// Renews the leases that are due for a check, if `is_alive` returns `true` for their producers.
    pub(crate) fn renew_due_leases(&mut self, now: MonotonicTime, is_alive: impl Fn(ProducerIdentity) -> bool) {
        let due: Vec<_> = self.due_leases(now).cloned().collect();
        for id in due {
            if let Some(TransactionEntry { metadata, .. }) = self.transaction(&id)
                && let Some(lease) = metadata.lease
                && is_alive(identity(metadata))
            {
                self.lease_timers.insert(id, LeaseTimer::renewed(lease, now));
            }
        }
    }

    /// Returns the next batch of expired transactional ids.
    fn expired_ids(&self, now: ClockReading) -> Vec<String> {
        // The wall clock may be wrong. Take the earliest time that may be true, so that no id expires early.
        let earliest = self.wall_bounds.map_or(now.wall, |bounds| bounds.earliest);
        // If the scan is late, judge the ids by the time at which it was due. The node may have been paused since then,
        // and could not receive keep-alives during the pause.
        let delay = now.monotonic.since(self.next_expiry);
        let wall = earliest - delay;
        let expired = self.transactions().filter(|(_, entry)| is_unused_for(&entry.metadata, ID_EXPIRATION, wall));
        expired.map(|(id, _)| id.clone()).take(MAX_EXPIRED_PER_BATCH).collect()
    }

    /// Postpones the timeouts and leases by the node's pauses since the previous call, in which no producer could reach
    /// the coordinator. `paused_time` is the total length of all pauses.
    pub(crate) fn exclude_pauses(&mut self, paused_time: Duration) {
        let pause = match self.paused_time {
            Some(previous_total) => paused_time.saturating_sub(previous_total),
            // The first call only records the total from which later pauses count.
            None => Duration::ZERO,
        };
        self.paused_time = Some(paused_time);
        if !pause.is_zero() {
            for deadline in self.deadlines.values_mut() {
                *deadline = deadline.after(pause);
            }
            for timer in self.lease_timers.values_mut() {
                timer.postpone(pause);
            }
        }
    }

    /// Rebuilds the timers after loading. Elapsed wall-clock time is deducted from each timeout. A transaction whose
    /// start time is in the future gets its full timeout. Only the stored silence is deducted from a lease, because no
    /// producer could renew it while the shard had no coordinator.
    pub(super) fn restore_deadlines(&mut self, now: ClockReading) {
        let mut deadlines = SortedMap::new();
        let mut lease_timers = SortedMap::new();
        let ongoing = self.transactions().filter(|(_, entry)| entry.metadata.state == TransactionState::Ongoing);
        for (id, TransactionEntry { metadata, .. }) in ongoing {
            deadlines.insert(id.clone(), timeout_deadline(metadata, now));
            if let Some(lease) = metadata.lease {
                lease_timers.insert(id.clone(), LeaseTimer::start(lease, now.monotonic));
            }
        }
        self.deadlines = deadlines;
        self.lease_timers = lease_timers;
        self.next_expiry = now.monotonic.after(EXPIRY_GRACE_PERIOD);
    }
}

fn timeout_deadline(metadata: &TransactionMetadata, now: ClockReading) -> MonotonicTime {
    let started = metadata.started_at.unwrap_or(now.wall);
    let elapsed_ms = u64::try_from(now.wall.0.saturating_sub(started.0)).unwrap_or(0);
    let remaining = metadata.timeout().saturating_sub(Duration::from_millis(elapsed_ms));
    now.monotonic.after(remaining)
}

fn write_markers_action(id: &str, metadata: &TransactionMetadata) -> Option<Action> {
    let TransactionState::Prepared(outcome) = metadata.state else { return None };
    Some(Action::WriteMarkers {
        id: id.to_owned(),
        producer: identity(metadata),
        outcome,
        partitions: metadata.topic_partitions().collect(),
        version: if metadata.bumps_epoch() { TransactionVersion::V2 } else { TransactionVersion::V1 },
    })
}

/// Returns the metadata for the `Prepared` state. The epoch is bumped so that the markers fence late records (KIP-890).
fn prepare_end(
    metadata: &TransactionMetadata,
    now: ClockReading,
    outcome: TransactionResult,
    next_producer_id: Option<ProducerId>,
) -> TransactionMetadata {
    let started_at = match metadata.started_at {
        Some(started_at) if metadata.state == TransactionState::Ongoing => started_at,
        _ => now.wall,
    };
    TransactionMetadata {
        state: TransactionState::Prepared(outcome),
        producer_epoch: metadata.next_epoch(),
        next_producer_id,
        started_at: Some(started_at),
        ..updated_copy(metadata, now)
    }
}

/// Returns the base for a transition: a copy of `metadata` with the current time and protocol version, and without a
/// previous or next producer id.
fn updated_copy(metadata: &TransactionMetadata, now: ClockReading) -> TransactionMetadata {
    TransactionMetadata {
        previous_producer_id: None,
        next_producer_id: None,
        updated_at: now.wall,
        version: TRANSACTION_VERSION,
        ..metadata.clone()
    }
}

fn empty_metadata(producer_id: ProducerId, producer_epoch: ProducerEpoch, wall: Timestamp) -> TransactionMetadata {
    TransactionMetadata {
        producer_id,
        producer_epoch,
        previous_producer_id: None,
        next_producer_id: None,
        timeout_ms: 0,
        lease: None,
        state: TransactionState::Empty,
        partitions: PartitionsByTopic::new(),
        updated_at: wall,
        started_at: None,
        version: TRANSACTION_VERSION,
    }
}

fn update_event(id: String, metadata: TransactionMetadata, bump_reason: Option<BumpReason>) -> Event {
    Event::Updated { id, metadata, bump_reason }
}

fn reply_with_identity(id: String, metadata: TransactionMetadata, bump_reason: BumpReason) -> (Vec<Event>, Reply) {
    let reply = Reply::Identity(identity(&metadata));
    (vec![update_event(id, metadata, Some(bump_reason))], reply)
}

/// The result that asks the caller to retry the command with an unused producer id.
const NEEDS_PRODUCER_ID: (Vec<Event>, Reply) = (Vec::new(), Reply::NeedsProducerId);

const fn identity(metadata: &TransactionMetadata) -> ProducerIdentity {
    ProducerIdentity { id: metadata.producer_id, epoch: metadata.producer_epoch }
}

fn find_transaction<'a>(shard: &'a TransactionCoordinatorShard, id: &str) -> Result<&'a TransactionEntry> {
    shard.transaction(id).ok_or_else(|| Error::InvalidProducerIdMapping { id: id.to_owned() })
}

/// Checks that `producer` currently holds the transactional id. The error tells the producer why it does not.
fn check_owner(id: &str, transaction: &TransactionEntry, producer: ProducerIdentity) -> Result<()> {
    let metadata = &transaction.metadata;
    if identity(metadata) == producer {
        return Ok(());
    }
    if let Some(error) = timed_out_error(id, transaction, producer) {
        return Err(error);
    }
    // The reason for the bump is not persisted, so it was lost when the coordinator reloaded its state. No other
    // producer has acquired the id since. Assume that the coordinator aborted the transaction.
    if transaction.bump_reason == BumpReason::Unknown && owns_last_ended_txn(metadata, producer) {
        return Err(Error::TransactionAborted);
    }
    // The producer already uses its new producer id, which takes effect only when the transaction completes.
    if metadata.next_producer_id == Some(producer.id) && producer.epoch == ProducerEpoch(0) {
        return Err(Error::ConcurrentTransactions);
    }
    if metadata.producer_id == producer.id {
        return Err(fenced_error(metadata, producer));
    }
    Err(Error::InvalidProducerIdMapping { id: id.to_owned() })
}

/// Returns the error for `producer` if its transaction was aborted because its timeout or its lease expired.
fn timed_out_error(id: &str, transaction: &TransactionEntry, producer: ProducerIdentity) -> Option<Error> {
    let TransactionEntry { metadata, bump_reason } = transaction;
    if metadata.producer_id != producer.id {
        return None;
    }
    let (timeout, reason) = match *bump_reason {
        BumpReason::Timeout(epoch) if epoch == producer.epoch => (metadata.timeout(), TIMEOUT_REASON),
        BumpReason::LeaseExpiry(epoch) if epoch == producer.epoch => (metadata.lease?.period, LEASE_REASON),
        _ => return None,
    };
    Some(Error::TransactionTimedOut { id: id.to_owned(), timeout, reason })
}

const fn fenced_error(metadata: &TransactionMetadata, producer: ProducerIdentity) -> Error {
    Error::ProducerFenced { producer_id: producer.id, epoch: producer.epoch, current: metadata.producer_epoch }
}

pub(crate) fn validate_id(id: &str) -> Result<()> {
    let invalid = |reason| Err(Error::InvalidName { name: id.to_owned(), reason });
    match id.len() {
        0 => invalid("transactional id must not be empty"),
        length if length > MAX_ID_BYTES => invalid("transactional id must be at most 32,767 bytes long"),
        _ => Ok(()),
    }
}

/// Checks a timeout that an application or a Kafka client has configured, and returns it in milliseconds.
///
/// The handlers use [`max_timeout`] instead, which allows more with a lease. An embedded producer needs that when it
/// raises its own timeout to a consumer's `max_poll_interval`.
pub(crate) fn validate_timeout(timeout: Duration) -> Result<u32> {
    timeout_to_millis(timeout, MAX_TRANSACTION_TIMEOUT)
}

const fn max_timeout(lease: Option<Lease>) -> Duration {
    if lease.is_some() { MAX_LEASED_TIMEOUT } else { MAX_TRANSACTION_TIMEOUT }
}

fn timeout_to_millis(timeout: Duration, max: Duration) -> Result<u32> {
    if timeout <= max
        && let Ok(millis) = u32::try_from(timeout.as_millis())
        && millis > 0
    {
        return Ok(millis);
    }
    let reason = format!("must be between 1 ms and {max:?}, got {timeout:?}");
    Err(Error::InvalidConfig { setting: "transaction_timeout", reason })
}
