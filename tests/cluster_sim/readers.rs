//! An actor that reads all user partitions, and occasionally reopens its reader on a random node.

use std::collections::BTreeMap;
use std::time::Duration;

use taffrail::consumer::Position;
use taffrail::types::IsolationLevel;
use taffrail::{ConsumerRecords, Error, Offset, ReadOptions, Reader, Result};

use crate::end_offsets::{EndOffsets, visible_end};
use crate::model::{Process, partition_of};
use crate::plan::{CLEANED, EVENTS, PartitionId, USER_PARTITIONS, millis};
use crate::rng::Rng;
use crate::simulation::RECOVERY_TIME;
use crate::world::{Actor, World};

#[derive(Default)]
pub(crate) struct ReaderActor {
    session: Option<Session>,
}

/// One reader, from when it opens until it is dropped.
struct Session {
    reader: Reader,
    process: Process,
    isolation: IsolationLevel,
    positions: BTreeMap<PartitionId, Offset>,
    /// Set until a `poll_to_end` loop finishes.
    end_offsets: Option<EndOffsets>,
}

impl Actor for ReaderActor {
    fn step(&mut self, world: &World, rng: &mut Rng) -> Duration {
        if let Some(session) = &self.session {
            let should_end = !session.process.is_alive() || (world.is_fault_phase() && rng.one_in(30));
            if should_end {
                self.session = None;
            }
        }
        if world.is_fault_phase() {
            read_from_lagging_leader(world, rng);
        }
        match &mut self.session {
            Some(session) if world.is_fault_phase() && rng.one_in(6) => {
                let id = rng.pick(&USER_PARTITIONS);
                session.reposition(world, rng, id);
            }
            Some(session) if world.is_fault_phase() && rng.one_in(8) => {
                let id = rng.pick(&USER_PARTITIONS);
                session.fetch(world, rng, id);
            }
            Some(session) => while session.poll(world, rng).is_some() {},
            None => self.session = world.random_process(rng).and_then(|process| Session::open(world, rng, process)),
        }
        // With a low `max_bytes`, a step reads one batch. The pauses must not use up the time for the recovery.
        let is_late = world.cluster.now() >= world.faults_end.after(RECOVERY_TIME / 2);
        millis(rng.between(1, if is_late { 10 } else { 60 }))
    }

    fn has_recovered(&self, world: &World) -> bool {
        let Some(session) = &self.session else { return false };
        session.positions.iter().all(|(id, position)| {
            let log = &world.model.lock().partitions[id].log;
            log.required_entries(*position..log.end(), session.isolation, world.plan.is_compacted(id.0))
                .next()
                .is_none()
        })
    }
}

/// Briefly opens a reader on a leader whose high watermark is behind, and which could therefore return outdated
/// offsets. The actor's own reader is on a random node, and so is rarely on such a leader.
fn read_from_lagging_leader(world: &World, rng: &mut Rng) -> Option<()> {
    let id = rng.pick(&USER_PARTITIONS);
    let node = world.model.lock().partitions[&id].lagging_leader()?;
    if !world.plan.runs_clients(node) {
        return None;
    }
    let process = world.model.lock().processes.get(&node)?.clone();
    let mut session = Session::open(world, rng, process)?;
    session.reposition(world, rng, id)?;
    while session.poll(world, rng).is_some() {}
    Some(())
}

impl Session {
    fn open(world: &World, rng: &mut Rng, process: Process) -> Option<Self> {
        let isolation = rng.weighted(&[(3, IsolationLevel::ReadCommitted), (1, IsolationLevel::ReadUncommitted)]);
        let builder = process.log.reader().topics([EVENTS, CLEANED]).isolation_level(isolation);
        let result = builder.max_bytes(rng.pick(&[500, 100_000])).open();
        let reader = world.success(&process, format_args!("reader opens with {isolation:?}"), result)?;
        let mut session = Self {
            reader,
            process,
            isolation,
            positions: USER_PARTITIONS.map(|id| (id, Offset::ZERO)).into(),
            end_offsets: None,
        };
        // Set an explicit position, so that the reader reports records that retention deleted instead of skipping them.
        session.seek(world, (CLEANED, 0), Offset::ZERO)?;
        Some(session)
    }

    /// Either seeks to a visible offset in a partition, or checks the result of `seek_to_end` and then seeks back to
    /// the previous position.
    fn reposition(&mut self, world: &World, rng: &mut Rng, id: PartitionId) -> Option<()> {
        let visible_end = visible_end(world, id, self.isolation)?;
        match rng.below(5) {
            0 => self.seek(world, id, Offset(rng.between(0, visible_end.0))),
            // This tests a seek past the high watermark of a former leader, if the reader still fetches from one.
            1 | 2 => self.seek(world, id, visible_end),
            _ => {
                let result = self.reader.seek_to_end(id).and_then(|()| self.reader.position(id));
                let latest = world.success(&self.process, format_args!("reader looks up the end of {id:?}"), result);
                if let Some(Position { offset, .. }) = latest {
                    let allowed = visible_end..=world.model.lock().partitions[&id].log.end();
                    assert!(allowed.contains(&offset), "the latest offset of {id:?} is {offset}, not in {allowed:?}");
                }
                self.seek(world, id, self.positions[&id])
            }
        }
    }

    fn seek(&mut self, world: &World, id: PartitionId, offset: Offset) -> Option<()> {
        world.success(
            &self.process,
            format_args!("reader seeks to {offset} in {id:?}"),
            self.reader.seek(id, offset),
        )?;
        self.positions.insert(id, offset);
        Some(())
    }

    /// Calls `Log::fetch` at the reader's position, without moving the reader. An empty result must be past all records
    /// that were visible before the call.
    fn fetch(&self, world: &World, rng: &mut Rng, id: PartitionId) -> Option<()> {
        let from = self.positions[&id];
        let visible_end = visible_end(world, id, self.isolation)?;
        let options = ReadOptions::new().isolation_level(self.isolation).max_bytes(rng.pick(&[1, 100_000]));
        let result = self.process.log.fetch(id, from, options.max_wait(millis(rng.pick(&[0, 10]))));
        if let Err(Error::OffsetOutOfRange { requested, log_start_offset, .. }) = &result
            && world.plan.has_retention(id.0)
            && requested < log_start_offset
        {
            return None;
        }
        let (fetched, next) = world.success(&self.process, format_args!("fetch of {id:?} at {from}"), result)?;
        let offsets: Vec<_> = fetched.iter().map(|record| record.offset()).collect();
        world.model.lock().partitions[&id].check_read(from..next.offset, &offsets, self.isolation);
        assert!(
            !offsets.is_empty() || next.offset >= visible_end,
            "an empty fetch of {id:?} ends at {}, before {visible_end}",
            next.offset
        );
        Some(())
    }

    /// Returns `None` if the poll made no progress.
    fn poll(&mut self, world: &World, rng: &mut Rng) -> Option<()> {
        let is_in_loop = self.end_offsets.is_some();
        let result = if world.is_fault_phase() && (is_in_loop || rng.one_in(15)) {
            self.poll_to_end(world)
        } else {
            self.end_offsets = None;
            if rng.one_in(20) { self.reader.poll(millis(10)) } else { self.reader.try_poll() }
        };
        let records = match result {
            Ok(records) if records.is_empty() => return None,
            Err(Error::OffsetOutOfRange { partition, requested, log_start_offset, .. })
                if world.plan.has_retention(&partition.topic) && requested < log_start_offset =>
            {
                world.count("reader out-of-range errors");
                return self.seek(world, (CLEANED, 0), log_start_offset);
            }
            result => world.success(&self.process, format_args!("reader polls"), result)?,
        };
        for partition in records.partitions() {
            let position = self.positions.insert(partition_of(partition), partition.next_offset()).unwrap();
            world.model.lock().check_poll(position, partition, self.isolation);
        }
        Some(())
    }

    /// Returns no records once the loop has finished.
    fn poll_to_end(&mut self, world: &World) -> Result<ConsumerRecords> {
        let ends = self.end_offsets.get_or_insert_with(|| EndOffsets::new(world, &USER_PARTITIONS, self.isolation));
        let records = self.reader.poll_to_end(millis(20))?;
        if !self.process.is_alive() {
            return Ok(ConsumerRecords::default());
        }
        world.model.lock().check();
        if let Some(records) = records {
            ends.check_records(world, &records);
            return Ok(records);
        }
        for (id, position) in &self.positions {
            ends.check_finished(world, *id, *position);
        }
        world.count("polls that reached the end");
        self.end_offsets = None;
        Ok(ConsumerRecords::default())
    }
}
