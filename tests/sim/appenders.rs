//! Appenders that compete for one partition. They have their own topic, model and random numbers.
//!
//! A record's value is its index in the model. It may be stored only at the offset that its appender expected, after
//! the record that the appender saw there.

use std::collections::BTreeMap;
use std::time::Duration;

use taffrail::config::Durability;
use taffrail::consumer::Position;
use taffrail::producer::{Appender, Delivery};
use taffrail::{Error, Log, Offset, Record, Result, TopicConfig};

use super::plan::{Plan, new_topic_config, random_compression};
use super::promises::Promises;
use super::rng::Rng;
use super::trace::Trace;
use super::world::World;

pub(super) const WAL: (&str, u32) = ("wal", 0);

pub(super) struct Appenders {
    rng: Rng,
    config: TopicConfig,
    sessions: [Option<Session>; 2],
    records: Vec<Sent>,
    /// The end of the latest read, and the record before it. It is kept across restarts, as in a snapshot.
    snapshot: (Position, Option<usize>),
    /// The highest offset that was passed to `delete_records`.
    deleted_below: Offset,
}

struct Session {
    appender: Appender,
    next_offset: Offset,
    /// The record before `next_offset`, or `None` if that offset has none.
    last_record: Option<usize>,
    pending: Vec<(Vec<usize>, Delivery)>,
}

#[derive(Debug)]
struct Sent {
    offset: Offset,
    predecessor: Option<usize>,
    is_last_of_batch: bool,
    outcome: Outcome,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Unknown,
    Acknowledged,
    NotWritten,
}

impl World {
    pub(super) fn step_appenders(&mut self) {
        let Some(appenders) = &mut self.appenders else { return };
        let log = self.log.as_ref().unwrap();
        let result = match appenders.rng.below(20) {
            0 if !appenders.records.is_empty() => appenders.check(log),
            1..10 => appenders.step(log, &mut self.trace),
            _ => Ok(()),
        };
        if let Err(error) = result {
            self.trace.log(format_args!("an appender fails: {error}"));
            self.assert_error_allowed(&error, "an appender failed");
            // The next failure leads to another attempt.
            let _ = self.log().reopen_partition(WAL);
        }
    }

    /// Checks that an appender works once the faults have stopped, and deletes the topic.
    pub(super) fn finish_appenders(&mut self) {
        let Some(mut appenders) = self.appenders.take() else { return };
        let log = self.log.as_ref().unwrap();
        log.ensure_topic(WAL.0, appenders.config.clone()).unwrap();
        log.reopen_partition(WAL).unwrap();
        let mut session = appenders.take_over(log).unwrap();
        appenders.append(&mut session).unwrap();
        appenders.wait(&mut session, &mut self.trace).unwrap();
        appenders.check(log).unwrap();
        log.delete_topic(WAL.0).unwrap();
    }
}

impl Appenders {
    pub(super) fn new(seed: u64, plan: &Plan) -> Self {
        let mut rng = Rng::seeded(seed.rotate_left(32));
        let durability = rng.pick(&[Durability::Sync, Durability::Sync, Durability::Os]);
        let mut config = new_topic_config(plan.settings, durability)
            .segment_bytes(rng.pick(&[400, 4_000]))
            .compression(random_compression(&mut rng));
        if plan.has_time_faults {
            config = config.max_timestamp_after(None);
        }
        let (sessions, records, snapshot, deleted_below) = Default::default();
        Self { rng, config, sessions, records, snapshot, deleted_below }
    }

    pub(super) fn on_restart(&mut self) {
        self.sessions = Default::default();
    }

    fn step(&mut self, log: &Log, trace: &mut Trace) -> Result<()> {
        if log.partition(WAL).is_err() {
            log.ensure_topic(WAL.0, self.config.clone())?;
        }
        let index = self.rng.index(self.sessions.len());
        let Some(mut session) = self.sessions[index].take() else {
            match self.rng.below(12) {
                0 => self.sessions[index] = Some(self.take_over(log)?),
                1 | 2 => self.sessions[index] = Some(self.resume(log)?),
                3..6 => self.read_to_end(log)?,
                6 if self.rng.one_in(3) => self.delete_records(log)?,
                _ => {}
            }
            return Ok(());
        };
        let start = session.next_offset;
        let last_record = session.last_record;
        let result = if self.rng.one_in(3) { self.wait(&mut session, trace) } else { self.append(&mut session) };
        trace.log(format_args!("appender {index} moves from {start} to {}: {result:?}", session.next_offset));
        match result {
            Ok(()) => self.sessions[index] = Some(session),
            Err(Error::AppendConflict { .. }) => {
                trace.count("append conflicts");
                assert!(!self.ends_with(log, last_record)?, "appender {index} has a conflict without a rival");
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Returns whether the partition ends with `record`.
    fn ends_with(&self, log: &Log, record: Option<usize>) -> Result<bool> {
        let Some(id) = record else { return Ok(false) };
        let is_stored = stored_records(log)?.get(&self.records[id].offset) == Some(&id);
        Ok(is_stored && log.partition(WAL)?.log_end_offset() == self.records[id].offset.plus(1))
    }

    fn take_over(&self, log: &Log) -> Result<Session> {
        let appender = log.appender(WAL).open()?;
        let next_offset = appender.next_offset();
        assert!(next_offset > self.acknowledged_end(), "takeover at {next_offset}");
        Ok(Session { appender, next_offset, last_record: None, pending: Vec::new() })
    }

    fn resume(&self, log: &Log) -> Result<Session> {
        let (position, last_record) = self.snapshot;
        let appender = log.appender(WAL).at(position).open()?;
        Ok(Session { appender, next_offset: position.offset, last_record, pending: Vec::new() })
    }

    fn append(&mut self, session: &mut Session) -> Result<()> {
        let count = self.rng.pick(&[1, 1, 1, 3]);
        let ids: Vec<_> = (self.records.len()..).take(count).collect();
        for &id in &ids {
            let predecessor = session.last_record.replace(id);
            let is_last_of_batch = Some(&id) == ids.last();
            self.records.push(Sent {
                offset: session.next_offset,
                predecessor,
                is_last_of_batch,
                outcome: Outcome::NotWritten,
            });
            session.next_offset = session.next_offset.plus(1);
        }
        let values: Vec<_> = ids.iter().map(usize::to_string).collect();
        let records: Vec<_> = values.iter().map(Record::new).collect();
        let delivery = session.appender.append(&records)?;
        if let Some(Err(conflict @ Error::AppendConflict { .. })) = delivery.try_wait() {
            return Err(conflict);
        }
        self.set_outcome(&ids, Outcome::Unknown);
        session.pending.push((ids, delivery));
        Ok(())
    }

    fn wait(&mut self, session: &mut Session, trace: &mut Trace) -> Result<()> {
        for (ids, delivery) in std::mem::take(&mut session.pending) {
            assert_eq!(delivery.wait()?.offset, self.records[ids[ids.len() - 1]].offset);
            trace.count("conditional appends");
            // Without syncs, faults can lose acknowledged batches.
            if Promises::of(&self.config).syncs {
                self.set_outcome(&ids, Outcome::Acknowledged);
            }
        }
        Ok(())
    }

    fn set_outcome(&mut self, ids: &[usize], outcome: Outcome) {
        for &id in ids {
            self.records[id].outcome = outcome;
        }
    }

    fn acknowledged_end(&self) -> Offset {
        let acknowledged = self.records.iter().filter(|sent| sent.outcome == Outcome::Acknowledged);
        acknowledged.map(|sent| sent.offset.plus(1)).max().unwrap_or_default()
    }

    fn read_to_end(&mut self, log: &Log) -> Result<()> {
        let end = log.high_watermark(WAL)?;
        assert!(end >= self.acknowledged_end(), "the end offset {end} lacks acknowledged records");
        let mut reader = log.reader().partitions([WAL]).open()?;
        let mut read = BTreeMap::new();
        while let Some(records) = reader.poll_to(WAL, end, Duration::ZERO)? {
            read.extend(records.iter().map(|record| (record.offset(), parse_id(record.value_str()))));
        }
        assert!(read.iter().eq(stored_records(log)?.range(..end)), "a read up to {end} returns {read:?}");
        let position = reader.position(WAL)?;
        if position.leader_epoch.is_some() {
            self.snapshot = (position, read.get(&Offset(position.offset.0 - 1)).copied());
        }
        Ok(())
    }

    fn delete_records(&mut self, log: &Log) -> Result<()> {
        let before = Offset(log.high_watermark(WAL)?.0.saturating_sub(self.rng.pick(&[0, 1, 10])));
        self.deleted_below = self.deleted_below.max(before);
        assert!(log.delete_records(WAL, before)? >= before);
        Ok(())
    }

    fn check(&self, log: &Log) -> Result<()> {
        let stored = stored_records(log)?;
        for (&offset, &id) in &stored {
            let sent = &self.records[id];
            assert!(sent.offset == offset && sent.outcome != Outcome::NotWritten, "{sent:?} is stored at {offset}");
            if offset > self.deleted_below {
                let previous = stored.get(&Offset(offset.0 - 1)).copied();
                assert_eq!(previous, sent.predecessor, "{sent:?} follows another record");
            }
            assert!(sent.is_last_of_batch || stored.get(&offset.plus(1)) == Some(&(id + 1)), "torn batch: {sent:?}");
        }
        for (id, sent) in self.records.iter().enumerate() {
            let is_required = sent.outcome == Outcome::Acknowledged && sent.offset >= self.deleted_below;
            assert!(!is_required || stored.get(&sent.offset) == Some(&id), "lost write: {sent:?}");
        }
        Ok(())
    }
}

/// Returns the id of the record at each offset, up to the log end offset.
fn stored_records(log: &Log) -> Result<BTreeMap<Offset, usize>> {
    let mut stored = BTreeMap::new();
    for record in log.partition(WAL)?.range(..) {
        let record = record?;
        stored.insert(record.offset(), parse_id(record.value_str()));
    }
    Ok(stored)
}

fn parse_id(value: Option<&str>) -> usize {
    value.unwrap().parse().unwrap()
}
