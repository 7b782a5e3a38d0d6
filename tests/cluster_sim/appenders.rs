//! An actor that competes with others to write to [`WAL`]. It also reads up to the end offset, and deletes old records.
//!
//! The `History` checks that each record is committed at its expected offset and after its predecessor, and that no
//! record with a conflict is ever committed.

use std::collections::VecDeque;
use std::time::Duration;

use taffrail::consumer::Position;
use taffrail::producer::{Appender, Delivery};
use taffrail::{Error, ErrorKind, IsolationLevel, Offset, Record};

use crate::model::Process;
use crate::plan::{AppenderPlan, WAL, millis};
use crate::rng::Rng;
use crate::world::{Actor, World};

/// The number of pending appends at which the appender stops sending.
const MAX_PENDING: usize = 8;

#[derive(Default)]
pub(crate) struct AppenderActor {
    session: Option<Session>,
    /// Whether a batch was acknowledged after fault injection ended.
    has_recovered: bool,
}

/// One appender, from when it opens until its batches have failed.
struct Session {
    id: u64,
    appender: Appender,
    process: Process,
    next_offset: Offset,
    last_record: Option<usize>,
    /// The record ids and the delivery of each batch that has no result yet.
    pending: VecDeque<(Vec<usize>, Delivery)>,
    has_failed: bool,
}

impl Actor for AppenderActor {
    fn step(&mut self, world: &World, rng: &mut Rng) -> Duration {
        if world.is_fault_phase() {
            let lagging_leader = world.model.lock().partitions[&WAL].lagging_leader();
            let node = lagging_leader.filter(|node| world.plan.runs_clients(*node));
            let process = node.and_then(|node| world.model.lock().processes.get(&node).cloned());
            if let Some(process) = process {
                end_offset(world, &process);
            } else if rng.one_in(40) {
                delete_records(world, rng);
            }
        }
        let Some(session) = &mut self.session else {
            if !self.has_recovered {
                self.session = Session::open(world, rng);
            }
            return millis(rng.between(1, 20));
        };
        let acknowledged = session.check_results(world);
        self.has_recovered |= acknowledged > 0 && !world.is_fault_phase();
        let is_finished = session.has_failed || self.has_recovered;
        if !session.process.is_alive() || (is_finished && session.pending.is_empty()) {
            self.session = None;
            // Let the rival write for a while.
            return millis(rng.between(1, 400));
        }
        if !is_finished && session.pending.len() < MAX_PENDING {
            // A long burst overfills the send window, so that its last appends share a batch.
            for _ in 0..rng.pick(&[1, 1, 2, 2, 3, 9]) {
                session.append(world, rng);
            }
        }
        millis(rng.between(1, 80))
    }

    fn has_recovered(&self, _: &World) -> bool {
        self.has_recovered && self.session.is_none()
    }
}

impl Session {
    fn open(world: &World, rng: &mut Rng) -> Option<Self> {
        let process = world.random_process(rng)?;
        let id = rng.next_seed();
        let builder = process.log.appender(WAL).delivery_timeout(millis(rng.pick(&[400, 1_500])));
        let position = if rng.one_in(2) { Some(read_to_end(world, rng, &process)?) } else { None };
        let end_before = committed_end(world);
        let result = match position {
            Some(position) => builder.at(position).open(),
            None => builder.open(),
        };
        let appender = world.success(&process, format_args!("appender {id:x} opens at {position:?}"), result)?;
        let next_offset = appender.next_offset();
        if let Some(position) = position {
            assert_eq!(next_offset, position.offset);
        } else {
            world.count("takeovers");
            assert!(end_before < next_offset && next_offset <= committed_end(world), "takeover at {next_offset}");
        }
        Some(Self {
            id,
            appender,
            process,
            next_offset,
            last_record: None,
            pending: VecDeque::new(),
            has_failed: false,
        })
    }

    fn append(&mut self, world: &World, rng: &mut Rng) {
        let start = self.next_offset;
        let mut ids = Vec::new();
        // Most batches have the same length, so that a rival's batch often ends where the next one must start.
        for _ in 0..rng.pick(&[1, 1, 1, 3]) {
            let id = world.model.lock().history.append(WAL, self.id, self.next_offset, self.last_record);
            ids.push(id);
            self.last_record = Some(id);
            self.next_offset = self.next_offset.plus(1);
        }
        let headers: Vec<_> = ids.iter().map(|id| id.to_be_bytes()).collect();
        let records: Vec<_> = headers.iter().map(|id| Record::new("entry").key("key").header("id", id)).collect();
        let result = self.appender.append(&records);
        match world.outcome(&self.process, format_args!("appender {:x} sends {ids:?} at {start}", self.id), result) {
            Some(Ok(delivery)) => self.pending.push_back((ids, delivery)),
            Some(Err(_)) => {
                mark_not_written(world, &ids);
                self.has_failed |= self.pending.is_empty();
            }
            None => {}
        }
    }

    /// Checks the batches that have completed, and returns how many of them were acknowledged.
    fn check_results(&mut self, world: &World) -> usize {
        let mut acknowledged = 0;
        while let Some(result) = self.pending.front().and_then(|(_, delivery)| delivery.try_wait()) {
            let (ids, _) = self.pending.pop_front().unwrap();
            let last = ids[ids.len() - 1];
            match world.outcome(&self.process, format_args!("batch {ids:?} completes"), result) {
                Some(Ok(metadata)) => {
                    world.count("conditional appends");
                    world.model.lock().history.on_acknowledged(last, metadata.offset);
                    acknowledged += 1;
                }
                Some(Err(error)) => {
                    check_failure(world, &ids, &error);
                    self.has_failed = true;
                }
                None => {}
            }
        }
        assert!(!self.has_failed || self.pending.is_empty(), "appender {:x} continues after a failure", self.id);
        acknowledged
    }
}

fn check_failure(world: &World, ids: &[usize], error: &Error) {
    match error {
        Error::AppendConflict { expected, .. } => {
            world.count("append conflicts");
            mark_not_written(world, ids);
            let has_rival = committed_end(world) > *expected;
            // After an unclean election, a batch that was deleted cannot be told from one that was replaced.
            let may_report_loss = world.model.lock().partitions[&WAL].may_report_loss;
            let is_unverifiable = may_report_loss && may_be_forgotten(world, *expected);
            assert!(has_rival || is_unverifiable, "conflict without a rival: {ids:?}: {error}");
        }
        Error::DeliveryUnknown { cause, .. } => {
            if let Error::LogEndOffsetMismatch { expected, .. } = **cause {
                world.count("mismatches with an unknown outcome");
                let is_committed = world.model.lock().history.is_committed(ids[0]);
                assert!(!is_committed || may_be_forgotten(world, expected), "unrecognized duplicate: {ids:?}");
            }
        }
        _ if error.kind() == ErrorKind::Retriable => mark_not_written(world, ids),
        _ => {}
    }
}

fn mark_not_written(world: &World, ids: &[usize]) {
    for &id in ids {
        world.model.lock().history.on_failed(id);
    }
}

/// Returns whether a leader may lack the state of an appender that has written up to `offset`.
fn may_be_forgotten(world: &World, offset: Offset) -> bool {
    world.plan.appenders == Some(AppenderPlan::Expiring) || world.model.lock().partitions[&WAL].deleted_below >= offset
}

fn committed_end(world: &World) -> Offset {
    world.model.lock().partitions[&WAL].log.end()
}

/// Checks that the end offset covers everything that was visible anywhere before the call.
fn end_offset(world: &World, process: &Process) -> Option<Offset> {
    world.model.lock().check();
    let visible_end = world.model.lock().partitions[&WAL].visible_end;
    let end = world.success(process, format_args!("appender looks up the end"), process.log.high_watermark(WAL))?;
    world.count("end offsets");
    let allowed = visible_end..=committed_end(world);
    assert!(allowed.contains(&end), "the end offset is {end}, not in {allowed:?}");
    Some(end)
}

/// Reads the last few records, and returns the position after them.
fn read_to_end(world: &World, rng: &mut Rng, process: &Process) -> Option<Position> {
    let end = end_offset(world, process)?;
    let start = Offset(end.0.saturating_sub(rng.below(6)));
    let mut offsets = Vec::new();
    let mut read = || {
        let mut reader = process.log.reader().partitions([WAL]).open()?;
        reader.seek(WAL, start)?;
        while let Some(records) = reader.poll_to(WAL, end, millis(200))? {
            offsets.extend(records.iter().map(|record| record.offset()));
        }
        reader.position(WAL)
    };
    let result = read();
    let may_be_deleted = start < world.model.lock().partitions[&WAL].deleted_below;
    if may_be_deleted && matches!(result, Err(Error::OffsetOutOfRange { .. })) {
        return None;
    }
    let position = world.success(process, format_args!("appender reads {start}..{end}"), result)?;
    for range in [start..end, start..position.offset] {
        world.model.lock().partitions[&WAL].check_read(range, &offsets, IsolationLevel::ReadCommitted);
    }
    Some(position)
}

fn delete_records(world: &World, rng: &mut Rng) -> Option<()> {
    let process = world.random_process(rng)?;
    let mut model = world.model.lock();
    let partition = model.partitions.get_mut(&WAL).unwrap();
    let before = Offset(partition.visible_end.0.saturating_sub(rng.pick(&[0, 1, 10])));
    partition.allow_deletion(before);
    drop(model);
    let result = process.log.delete_records(WAL, before);
    match world.outcome(&process, format_args!("appender deletes below {before}"), result)? {
        Ok(start) => {
            world.count("deletions from any node");
            let allowed = before..=world.model.lock().partitions[&WAL].deleted_below;
            assert!(allowed.contains(&start), "the log starts at {start}, not in {allowed:?}");
        }
        Err(
            error @ (Error::AboveHighWatermark { .. }
            | Error::BelowHighWatermark { .. }
            | Error::OffsetPinned { .. }
            | Error::CleanupPolicyMismatch { .. }
            | Error::ManagedPartition { .. }
            | Error::InvalidLeaderEpoch { .. }),
        ) => panic!("unexpected error: {error}"),
        Err(_) => {}
    }
    Some(())
}
