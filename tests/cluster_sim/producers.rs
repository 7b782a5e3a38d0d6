//! An actor that produces records, and occasionally reopens its producer on a random node.

use std::time::Duration;

use taffrail::error::TimeoutReason;
use taffrail::producer::Delivery;
use taffrail::types::Compression;
use taffrail::{Acks, Error, Producer, Record};

use crate::model::Process;
use crate::plan::millis;
use crate::rng::Rng;
use crate::world::{Actor, World};

/// The number of pending deliveries at which the producer stops sending.
const MAX_PENDING: usize = 40;

#[derive(Default)]
pub(crate) struct ProducerActor {
    session: Option<Session>,
}

/// One producer, from when it opens until it is dropped.
struct Session {
    id: u64,
    producer: Producer,
    process: Process,
    acks: Acks,
    /// The id and the delivery of each record that has no result yet.
    pending: Vec<(usize, Delivery)>,
    /// Whether the latest records were sent after fault injection ended, and none of them has failed.
    is_working: bool,
}

impl Actor for ProducerActor {
    fn step(&mut self, world: &World, rng: &mut Rng) -> Duration {
        if let Some(session) = &self.session {
            let should_end = !session.process.is_alive() || (world.is_fault_phase() && rng.one_in(80));
            if should_end {
                self.session = None;
            }
        }
        match &mut self.session {
            Some(session) => session.step(world, rng),
            None => self.session = Session::open(world, rng),
        }
        let limit = rng.pick(&[3, 60, 250]);
        millis(rng.between(1, limit))
    }

    fn has_recovered(&self, _: &World) -> bool {
        self.session.as_ref().is_some_and(|session| session.is_working && session.pending.is_empty())
    }
}

impl Session {
    fn open(world: &World, rng: &mut Rng) -> Option<Self> {
        let process = world.random_process(rng)?;
        let id = rng.next_seed();
        let acks = rng.weighted(&[(4, Acks::All), (1, Acks::Leader)]);
        let compression =
            if rng.one_in(5) && cfg!(feature = "snappy") { Compression::Snappy } else { Compression::None };
        let batch_size = rng.pick(&[130, 400]);
        let linger = millis(rng.pick(&[0, 0, 10]));
        let delivery_timeout = millis(rng.pick(&[400, 3_000]));
        let result = process
            .log
            .producer()
            .acks(acks)
            .compression(compression)
            .batch_size(batch_size)
            .linger(linger)
            .delivery_timeout(delivery_timeout)
            .open();
        let producer = world.success(&process, format_args!("producer {id:x} opens with {acks:?}"), result)?;
        Some(Self { id, producer, process, acks, pending: Vec::new(), is_working: false })
    }

    fn step(&mut self, world: &World, rng: &mut Rng) {
        let should_send = if world.is_fault_phase() {
            self.pending.len() < MAX_PENDING
        } else {
            !self.is_working && self.pending.is_empty()
        };
        if should_send {
            self.is_working = !world.is_fault_phase();
            for partition in world.pick_partitions(rng) {
                let try_send = |topic: &str, record: Record<'_>| self.producer.try_send(topic, record);
                let (id, result) = world.send(rng, partition, (self.id, None), &try_send);
                let outcome = world.outcome(
                    &self.process,
                    format_args!("producer {:x} sends record {id} to {partition:?}", self.id),
                    result,
                );
                match outcome {
                    Some(Ok(delivery)) => self.pending.push((id, delivery)),
                    Some(Err(error)) => self.on_error(world, id, &error),
                    None => return,
                }
            }
        }
        if rng.one_in(4)
            && let Some((_, delivery)) = self.pending.last()
        {
            // Act as a caller that starts to wait. The result is checked below.
            let _ = delivery.wait_timeout(Duration::ZERO);
        }
        let is_flushed = if rng.one_in(40) {
            let result = self.producer.flush();
            world.success(&self.process, format_args!("producer {:x} flushes", self.id), result).is_some()
        } else {
            false
        };
        for (id, delivery) in std::mem::take(&mut self.pending) {
            let Some(result) = delivery.try_wait() else {
                assert!(!is_flushed, "record {id} is pending after a flush");
                self.pending.push((id, delivery));
                continue;
            };
            match world.outcome(&self.process, format_args!("record {id} completes"), result) {
                Some(Ok(metadata)) if self.acks == Acks::All => {
                    world.count("acknowledged records");
                    world.model.lock().history.on_acknowledged(id, metadata.offset);
                }
                Some(Err(error)) => self.on_error(world, id, &error),
                Some(Ok(_)) | None => {}
            }
        }
    }

    fn on_error(&mut self, world: &World, id: usize, error: &Error) {
        self.is_working = false;
        if let Error::TimedOut { reason: TimeoutReason::Delivery { is_outcome_unknown: true, .. }, .. }
        | Error::DeliveryUnknown { .. }
        | Error::Closed { .. } = error
        {
            world.count("in-doubt deliveries");
        } else {
            world.count("failed deliveries");
            world.model.lock().history.on_failed(id);
        }
    }
}
