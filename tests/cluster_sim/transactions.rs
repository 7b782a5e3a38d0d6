//! A transactional producer, which may also consume records and commit their offsets in its transactions.

use std::time::Duration;

use taffrail::consumer::ConsumerTransaction;
use taffrail::producer::{Delivery, Transaction, TransactionalProducer};
use taffrail::types::IsolationLevel::ReadCommitted;
use taffrail::{Consumer, Error, Offset, Record, Result};

use crate::committed_log::record_id;
use crate::groups::final_offsets;
use crate::model::Process;
use crate::plan::{EVENTS, MEMBER_SESSION_TIMEOUT, millis};
use crate::rng::Rng;
use crate::world::{Actor, World};

const GROUP: &str = "processors";

pub(crate) struct TransactionActor {
    /// The index of this actor, 0 or 1, which selects its transactional id. A run has at most two of these actors.
    index: u64,
    session: Option<Session>,
    has_recovered: bool,
}

/// One producer and its optional consumer, from when they open until they are dropped.
struct Session {
    id: u64,
    producer: TransactionalProducer,
    consumer: Option<Consumer>,
    process: Process,
    /// The transaction whose commit has an unknown result.
    in_doubt: Option<usize>,
    is_fenced: bool,
}

/// The open transaction of a [`Session`].
enum OpenTransaction<'a> {
    WithoutInput(Transaction<'a>),
    WithInput(ConsumerTransaction<'a>),
}

impl OpenTransaction<'_> {
    fn output(&self) -> &Transaction<'_> {
        match self {
            Self::WithoutInput(transaction) => transaction,
            Self::WithInput(transaction) => transaction,
        }
    }

    /// Polls once and returns the ids of the records, or `None` if the poll failed or the process died.
    fn poll(&mut self, world: &World, process: &Process, timeout: Duration) -> Option<Vec<usize>> {
        let Self::WithInput(transaction) = self else { return Some(Vec::new()) };
        let records = world.success(process, format_args!("processor polls"), transaction.poll(timeout))?;
        for partition in records.partitions() {
            let first = partition.iter().next().unwrap();
            world.model.lock().check_poll(first.offset(), partition, ReadCommitted);
        }
        Some(records.iter().filter_map(|record| record_id(&record)).collect())
    }

    fn commit(self) -> Result<()> {
        match self {
            Self::WithoutInput(transaction) => transaction.commit(),
            Self::WithInput(transaction) => transaction.commit(),
        }
    }

    fn abort(self) -> Result<()> {
        match self {
            Self::WithoutInput(transaction) => transaction.abort(),
            Self::WithInput(transaction) => transaction.abort(),
        }
    }
}

impl TransactionActor {
    pub(crate) fn new(index: u64) -> Self {
        Self { index, session: None, has_recovered: false }
    }
}

impl Actor for TransactionActor {
    fn step(&mut self, world: &World, rng: &mut Rng) -> Duration {
        let is_fault_phase = world.is_fault_phase();
        if let Some(session) = &self.session {
            let should_end = !session.process.is_alive() || session.is_fenced || (is_fault_phase && rng.one_in(25));
            if should_end {
                self.session = None;
            }
        }
        match &mut self.session {
            _ if self.has_recovered => self.session = None,
            Some(session) => {
                if session.transact(world, rng).is_some() {
                    self.has_recovered = !is_fault_phase;
                }
            }
            None => {
                // Sometimes use the transactional id of the other actor, which fences its producer.
                let index = self.index ^ u64::from(is_fault_phase && rng.one_in(4));
                self.session = Session::open(world, rng, &format!("transactions-{index}"));
            }
        }
        let limit = rng.pick(&[3, 300]);
        millis(rng.between(1, limit))
    }

    fn has_recovered(&self, _: &World) -> bool {
        self.has_recovered
    }
}

impl Session {
    fn open(world: &World, rng: &mut Rng, name: &str) -> Option<Self> {
        let process = world.random_process(rng)?;
        let id = rng.next_seed();
        let transaction_timeout = millis(rng.pick(&[400, 1_500]));
        let batch_size = rng.pick(&[130, 400]);
        let delivery_timeout = millis(rng.pick(&[400, 1_000]));
        let result = process
            .log
            .transactional_producer(name)
            .transaction_timeout(transaction_timeout)
            .batch_size(batch_size)
            .delivery_timeout(delivery_timeout)
            .open();
        let producer = world.success(&process, format_args!("producer {id:x} opens as {name}"), result)?;
        let builder = process.log.consumer(GROUP).subscribe([EVENTS]).session_timeout(MEMBER_SESSION_TIMEOUT);
        let consumer = if rng.one_in(3) { Ok(None) } else { builder.open().map(Some) };
        let consumer = world.success(&process, format_args!("producer {id:x} subscribes"), consumer)?;
        Some(Self { id, producer, consumer, process, in_doubt: None, is_fenced: false })
    }

    /// Runs one transaction. Returns `None` unless it is known to have committed. The consumer must then move back by
    /// itself.
    fn transact(&mut self, world: &World, rng: &mut Rng) -> Option<()> {
        let process = &self.process;
        let decide = |id, is_commit| world.model.lock().history.decide(id, is_commit);
        let has_partitions = self.consumer.as_ref().is_some_and(|consumer| !consumer.assignment().is_empty());
        let poll_timeout = if has_partitions { millis(15) } else { Duration::ZERO };
        let result = match &mut self.consumer {
            Some(consumer) => consumer.begin_transaction(&mut self.producer).map(OpenTransaction::WithInput),
            None => self.producer.begin().map(OpenTransaction::WithoutInput),
        };
        let result = world.outcome(process, format_args!("producer {:x} begins", self.id), result)?;
        match &result {
            Ok(_) | Err(Error::TransactionAborted | Error::TransactionTimedOut { .. }) => {
                // `begin` reveals the result of an in-doubt commit: it succeeds only if that transaction committed.
                if let Some(id) = self.in_doubt.take() {
                    decide(id, result.is_ok());
                }
            }
            Err(Error::ProducerFenced { .. }) => {
                world.count("producers fenced");
                self.is_fenced = true;
            }
            Err(_) => {}
        }
        let mut transaction = result.ok()?;
        let mut inputs = transaction.poll(world, process, poll_timeout)?;
        let id = world.model.lock().history.begin(inputs.clone());
        world.log(format_args!("transaction {id} has {:?} and the inputs {inputs:?}", transaction.output().identity()));
        for partition in world.pick_partitions(rng) {
            let send_in_transaction =
                |topic: &str, record: Record<'_>| transaction.output().send(topic, record).map(Delivery::from);
            let (record, sent) = world.send(rng, partition, (self.id, Some(id)), &send_in_transaction);
            let result = sent.and_then(|delivery| {
                if rng.one_in(3) {
                    delivery.wait()?;
                }
                Ok(())
            });
            world.success(process, format_args!("transaction {id} sends record {record} to {partition:?}"), result)?;
        }
        while has_partitions && world.is_fault_phase() && rng.one_in(2) {
            // The other actors run meanwhile, so that the next poll can find a rebalance.
            world.cluster.run_for(millis(rng.below(60)));
            let Some(more_inputs) = transaction.poll(world, process, poll_timeout) else {
                // The transaction may still be able to commit its earlier input.
                if process.is_alive() && rng.one_in(2) {
                    break;
                }
                return None;
            };
            world.log(format_args!("transaction {id} has the further inputs {more_inputs:?}"));
            world.model.lock().history.add_inputs(id, &more_inputs);
            if !inputs.is_empty() {
                world.count("transactions with several polls");
            }
            inputs.extend(more_inputs);
        }
        if world.is_fault_phase() && rng.one_in(4) {
            world.cluster.run_for(millis(rng.below(150)));
        }
        if world.is_fault_phase() && rng.one_in(4) {
            world.count("transactions aborted");
            if !rng.one_in(3) {
                world.success(process, format_args!("transaction {id} aborts"), transaction.abort());
            }
            return None;
        }
        world.model.lock().history.request_commit(id);
        let result = world.outcome(process, format_args!("transaction {id} commits"), transaction.commit())?;
        if let Err(Error::CommitOutcomeUnknown { .. }) = result {
            world.count("in-doubt transaction commits");
            self.in_doubt = Some(id);
        } else {
            decide(id, result.is_ok());
        }
        result.ok()?;
        world.count("transactions committed");
        if !inputs.is_empty() {
            world.count("transactional offset commits");
        }
        Some(())
    }
}

/// Checks that committed transactions consumed exactly the records below the committed offsets.
pub(crate) fn check_final_offsets(world: &World) {
    for (id, offset) in final_offsets(world, GROUP) {
        let model = world.model.lock();
        let log = &model.partitions[&id].log;
        for entry in log.required_entries(Offset::ZERO..log.end(), ReadCommitted, /* is compacted */ false) {
            assert!(
                model.history.is_consumed(entry.id.unwrap()) == (entry.offset < offset),
                "exactly once: the committed offset {offset} of {id:?} is wrong about {entry:?}"
            );
        }
    }
}
