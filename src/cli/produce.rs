//! `taffrail produce`: writes the lines of stdin as records.

use std::collections::VecDeque;
use std::io::{self, BufRead as _, BufReader, Read as _, StdinLock};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};

use clap::builder::NonEmptyStringValueParser;
use serde_json::json;
use taffrail::producer::Delivery;
use taffrail::{Producer, Record};

use crate::arguments::selection::Selector;
use crate::arguments::settings;
use crate::interrupt::{self, Interrupt, Interrupted};
use crate::output::record_json::{self, InputRecord};
use crate::output::{Output, describe_error, plural};
use crate::store::{self, Store};
use crate::{Result, directory};

/// The limit for one input line. It is large enough for the largest record that a producer accepts by default, even in
/// hex.
const MAX_LINE_BYTES: u64 = 128 << 20;
/// The size of a read from stdin. Its lines are passed on together, because waking a thread costs more than a line.
const READ_BYTES: usize = 64 << 10;
/// The number of reads that the stdin thread may be ahead.
const MAX_QUEUED_READS: usize = 4;

/// Write each line of stdin as a record
///
/// The command opens the log as an application does, so retention and compaction run in the meantime. It stops at the
/// end of the input, at the first error or on Ctrl-C, and then prints how many records were acknowledged.
#[derive(Debug, clap::Args)]
pub(crate) struct Arguments {
    /// The log's directory
    dir: PathBuf,
    /// The topic or partition; for a topic, each record's key determines its partition, as in Kafka
    #[arg(value_name = "TOPIC[:PARTITION]")]
    selector: Selector,
    /// The key of all records
    #[arg(long, group = "format")]
    key: Option<String>,
    /// Split each line into a key and a value at the first occurrence of this text
    #[arg(long, value_name = "TEXT", group = "format", value_parser = NonEmptyStringValueParser::new())]
    key_separator: Option<String>,
    /// Write a tombstone for each line, with the line as its key
    #[arg(long, group = "format")]
    tombstones: bool,
    /// Read records in the format of `consume --json`; only the value is required
    #[arg(long, group = "format")]
    json_input: bool,
    /// A header for all records; can be repeated
    #[arg(long, value_name = "NAME=VALUE", value_parser = settings::parse_pair)]
    header: Vec<(String, String)>,
    #[command(flatten)]
    store: Store,
}

pub(crate) fn run(arguments: &Arguments, out: Output) -> Result<ExitCode> {
    // Check that the topic or partition exists before opening the log for writing.
    arguments.selector.open(&directory::preview(&arguments.dir, &arguments.store)?)?;
    let interrupt = Interrupt::register()?;
    let log = directory::builder(&arguments.dir, &arguments.store)?.open()?;
    let producer = log.producer().open()?;
    let input = read_in_background()?;
    let mut outcome = Outcome::default();
    let mut line_number = 0;
    let should_stop = |outcome: &Outcome| outcome.first_failure.is_some() || interrupt.is_requested();
    while !should_stop(&outcome) {
        match input.recv_timeout(interrupt::CHECK_INTERVAL) {
            Ok(Ok(lines)) => {
                for line in lines.split(|byte| *byte == b'\n') {
                    line_number += 1;
                    match send_line(&producer, arguments, line) {
                        Ok(delivery) => outcome.pending.push_back((line_number, delivery)),
                        Err(error) => outcome.fail(line_number, &*error),
                    }
                    if should_stop(&outcome) {
                        break;
                    }
                }
            }
            Ok(Err(error)) => outcome.fail(line_number + 1, &*error),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => break,
        }
        outcome.count_finished();
    }
    outcome.wait_for_all();
    let uploaded = store::upload_until_interrupted(&log, &interrupt);
    let closed = log.close();

    let topic = &arguments.selector.topic;
    out.text(format_args!("wrote {} to {topic}", plural(outcome.acknowledged, "record")))?;
    out.json(&json!({"topic": topic, "records": outcome.acknowledged}))?;
    if let Some(Failure { line_number, error }) = outcome.first_failure {
        // Lines are sent without waiting for earlier ones, so some lines after the failed one may have succeeded.
        let later = outcome.acknowledged - (line_number - 1);
        let later = if later > 0 { format!("; {} after it succeeded", plural(later, "line")) } else { String::new() };
        return Err(format!("line {line_number}: {error}{later}").into());
    }
    closed?;
    uploaded?;
    if interrupt.is_requested() { Err(Interrupted.into()) } else { Ok(ExitCode::SUCCESS) }
}

/// Reads stdin on another thread, because a blocked read cannot be interrupted.
fn read_in_background() -> io::Result<Receiver<Result<Vec<u8>>>> {
    let (sender, receiver) = mpsc::sync_channel(MAX_QUEUED_READS);
    std::thread::Builder::new().spawn(move || {
        let mut stdin = BufReader::with_capacity(READ_BYTES, io::stdin().lock());
        while let Some(lines) = read_lines(&mut stdin).transpose() {
            if sender.send(lines).is_err() {
                return;
            }
        }
    })?;
    Ok(receiver)
}

/// Waits for the next line, and returns it with the complete lines that have already arrived after it. The last newline
/// is removed. Returns `None` at the end of the input.
fn read_lines(stdin: &mut BufReader<StdinLock<'_>>) -> Result<Option<Vec<u8>>> {
    let mut lines = Vec::new();
    let mut limited = stdin.take(MAX_LINE_BYTES);
    let length = limited.read_until(b'\n', &mut lines).map_err(|error| format!("cannot read stdin: {error}"))?;
    if length == 0 {
        return Ok(None);
    }
    if length as u64 == MAX_LINE_BYTES {
        return Err("the line is longer than 128 MiB".into());
    }
    if let Some(last_newline) = stdin.buffer().iter().rposition(|byte| *byte == b'\n') {
        lines.extend_from_slice(&stdin.buffer()[..=last_newline]);
        stdin.consume(last_newline + 1);
    }
    if lines.ends_with(b"\n") {
        lines.pop();
    }
    Ok(Some(lines))
}

fn parse(arguments: &Arguments, line: &[u8]) -> Result<InputRecord> {
    if arguments.json_input {
        return record_json::parse(line);
    }
    let mut record = InputRecord::default();
    if arguments.tombstones {
        record.key = Some(line.to_vec());
    } else if let Some(separator) = &arguments.key_separator {
        let position = line.windows(separator.len()).position(|window| window == separator.as_bytes());
        let position = position.ok_or_else(|| format!("the key separator {separator:?} is missing"))?;
        record.key = Some(line[..position].to_vec());
        record.value = Some(line[position + separator.len()..].to_vec());
    } else {
        record.key = arguments.key.clone().map(String::into_bytes);
        record.value = Some(line.to_vec());
    }
    Ok(record)
}

fn send_line(producer: &Producer, arguments: &Arguments, line: &[u8]) -> Result<Delivery> {
    let input = parse(arguments, line)?;
    let mut record = match &input.value {
        Some(value) => Record::new(value),
        None => Record::null(),
    };
    if let Some(key) = &input.key {
        record = record.key(key);
    }
    if let Some(index) = arguments.selector.partition.or(input.partition) {
        record = record.partition(index);
    }
    if let Some(timestamp) = input.timestamp {
        record = record.timestamp(timestamp);
    }
    for (name, value) in &input.headers {
        record = match value {
            Some(value) => record.header(name, value),
            None => record.null_header(name),
        };
    }
    for (name, value) in &arguments.header {
        record = record.header(name, value);
    }
    Ok(producer.send(&arguments.selector.topic, record)?)
}

/// The results of the lines that have been sent.
#[derive(Default)]
struct Outcome {
    /// The deliveries that have not been counted yet, with their line numbers.
    pending: VecDeque<(u64, Delivery)>,
    acknowledged: u64,
    /// The failure with the lowest line number.
    first_failure: Option<Failure>,
}

struct Failure {
    line_number: u64,
    error: String,
}

impl Outcome {
    /// Counts the pending deliveries, oldest first, up to the first one that has not finished.
    fn count_finished(&mut self) {
        while let Some((_, delivery)) = self.pending.front()
            && delivery.try_wait().is_some()
        {
            self.wait_for_oldest();
        }
    }

    fn wait_for_all(&mut self) {
        while !self.pending.is_empty() {
            self.wait_for_oldest();
        }
    }

    /// Waits for the oldest pending delivery, and records its result.
    fn wait_for_oldest(&mut self) {
        let Some((line_number, delivery)) = self.pending.pop_front() else { return };
        match delivery.wait() {
            Ok(_) => self.acknowledged += 1,
            Err(error) => self.fail(line_number, &error),
        }
    }

    fn fail(&mut self, line_number: u64, error: &(dyn std::error::Error + 'static)) {
        if let Some(first) = &self.first_failure
            && first.line_number <= line_number
        {
            return;
        }
        self.first_failure = Some(Failure { line_number, error: describe_error(error) });
    }
}
