//! The two [`Writer`]s. Both end in the library's producer, which runs in this process or in the server.

use std::collections::VecDeque;
use std::mem;

use taffrail::producer::Delivery;
use taffrail::{Log, Producer};

use super::interface::Writer;
use super::outcome::{Line, Outcome};
use super::session::{OutcomeUnknown, Session};
use crate::interrupt::Interrupt;
use crate::output::record_json::InputRecord;
use crate::{Result, store};

/// The size of the records at which a request is sent. One record can exceed it.
const REQUEST_BYTES: usize = 1 << 20;
const MAX_REQUEST_RECORDS: usize = 20_000;

pub(super) struct DirectoryWriter<'a> {
    log: Log,
    producer: Producer,
    topic: &'a str,
    /// The deliveries that have not been counted yet, with their lines.
    pending: VecDeque<(Line, Delivery)>,
}

impl<'a> DirectoryWriter<'a> {
    pub(super) fn new(log: Log, topic: &'a str) -> Result<Self> {
        Ok(Self { producer: log.producer().open()?, log, topic, pending: VecDeque::new() })
    }

    /// Waits for the oldest pending delivery, and records its result.
    fn wait_for_oldest(&mut self, outcome: &mut Outcome) {
        let Some((line, delivery)) = self.pending.pop_front() else { return };
        match delivery.wait() {
            Ok(_) => outcome.acknowledged += 1,
            Err(error) => outcome.fail(line, &error),
        }
    }
}

impl Writer for DirectoryWriter<'_> {
    fn send(&mut self, line: Line, record: InputRecord, outcome: &mut Outcome) {
        match self.producer.send(self.topic, record.to_record()) {
            Ok(delivery) => self.pending.push_back((line, delivery)),
            Err(error) => outcome.fail(line, &error),
        }
    }

    fn poll(&mut self, _is_idle: bool, outcome: &mut Outcome) {
        while let Some((_, delivery)) = self.pending.front()
            && delivery.try_wait().is_some()
        {
            self.wait_for_oldest(outcome);
        }
    }

    fn finish(mut self: Box<Self>, interrupt: &Interrupt, outcome: &mut Outcome) -> Result<()> {
        while !self.pending.is_empty() {
            self.wait_for_oldest(outcome);
        }
        let uploaded = store::upload_until_interrupted(&self.log, interrupt);
        self.log.close()?;
        uploaded
    }
}

/// Sends one request at a time, and never repeats one. The records therefore keep their order, and are not duplicated.
pub(super) struct ServerWriter<'a, 'b> {
    session: &'a mut Session<'b>,
    topic: &'a str,
    /// The records of the next request.
    records: Vec<(Line, InputRecord)>,
    bytes: usize,
}

impl<'a, 'b> ServerWriter<'a, 'b> {
    pub(super) const fn new(session: &'a mut Session<'b>, topic: &'a str) -> Self {
        Self { session, topic, records: Vec::new(), bytes: 0 }
    }

    fn flush(&mut self, outcome: &mut Outcome) {
        let inputs = mem::take(&mut self.records);
        self.bytes = 0;
        let (Some(&(first_line, _)), Some(&(last_line, _))) = (inputs.first(), inputs.last()) else { return };
        let records: Vec<_> = inputs.iter().map(|(_, record)| record.to_record()).collect();
        match self.session.change(|client| client.produce(self.topic, &records)) {
            Ok(report) => {
                outcome.acknowledged += report.acknowledged as u64;
                if let Some((index, error)) = report.first_failure {
                    let line = inputs.get(index).map_or(first_line, |(line, _)| *line);
                    outcome.fail(line, &*self.session.rejection(error));
                }
            }
            Err(error) => outcome.fail(first_line, &*explain(error, last_line.number)),
        }
    }
}

fn explain(
    error: Box<dyn std::error::Error + Send + Sync>,
    last_line: u64,
) -> Box<dyn std::error::Error + Send + Sync> {
    let Some(OutcomeUnknown { reason }) = error.downcast_ref() else { return error };
    format!("the lines from here to line {last_line} may or may not have been written: {reason}").into()
}

impl Writer for ServerWriter<'_, '_> {
    fn send(&mut self, line: Line, record: InputRecord, outcome: &mut Outcome) {
        self.bytes += record.content_bytes();
        self.records.push((line, record));
        if self.bytes >= REQUEST_BYTES || self.records.len() >= MAX_REQUEST_RECORDS {
            self.flush(outcome);
        }
    }

    fn poll(&mut self, is_idle: bool, outcome: &mut Outcome) {
        if is_idle {
            self.flush(outcome);
        }
    }

    fn finish(mut self: Box<Self>, _interrupt: &Interrupt, outcome: &mut Outcome) -> Result<()> {
        self.flush(outcome);
        Ok(())
    }
}
