//! `taffrail produce`: writes the lines of stdin as records.

use std::io::{self, BufRead as _, BufReader, ErrorKind, Read};
use std::process::ExitCode;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::Duration;

use serde_json::json;
use taffrail::producer::{DefaultPartitioner, Partitioner as _, PartitionerContext};

use crate::Result;
use crate::arguments::selection::Selector;
use crate::arguments::settings;
use crate::arguments::text::{Decoded, line_content, parse_name};
use crate::backend::outcome::{Failure, Line, Outcome};
use crate::backend::{Access, Backend, Location, Topic};
use crate::interrupt::{self, Interrupt, Interrupted};
use crate::output::record_json::{self, InputRecord};
use crate::output::{Output, plural};

/// The limit for one input line. It is large enough for the largest record that a producer accepts by default, even in
/// hex.
const MAX_LINE_BYTES: u64 = 128 << 20;
/// The size of a read from stdin. Its lines are passed on together, because waking a thread costs more than a line.
const READ_BYTES: usize = 64 << 10;
/// The number of reads that the stdin thread may be ahead. They fill one request to a server.
const MAX_QUEUED_READS: usize = 16;

/// Write each line of stdin as a record
///
/// The input is text in UTF-8, or in UTF-16 with a byte order mark, and its lines end in LF or CRLF. Blank lines are
/// skipped, and so are the spaces around a key. Use --raw to keep every byte.
///
/// The command stops at the end of the input, at the first error or on Ctrl-C, and then prints how many records were
/// acknowledged. It opens a directory as an application does, so retention and compaction run in the meantime.
///
/// With --json-input, a record keeps its partition number. If it comes from a topic with another name, and its key
/// belongs in another partition, the command stops and asks for --by-key or --keep-partitions.
#[derive(Debug, clap::Args)]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag of the command line")]
pub(crate) struct Arguments {
    #[command(flatten)]
    location: Location,
    /// The topic or partition; for a topic, each record's key determines its partition, as in Kafka
    #[arg(value_name = "TOPIC[:PARTITION]")]
    selector: Selector,
    /// The key of all records
    #[arg(long, group = "format", value_parser = parse_name)]
    key: Option<String>,
    /// Split each line into a key and a value at the first occurrence of this text; \t stands for a tab
    #[arg(long, value_name = "TEXT", group = "format", value_parser = parse_separator)]
    key_separator: Option<String>,
    /// Write a tombstone for each line, with the line as its key
    #[arg(long, group = "format")]
    tombstones: bool,
    /// Read records in the format of `consume --json`; only the value is required, and it can be any JSON
    #[arg(long, group = "format")]
    json_input: bool,
    /// Split the input at each LF, and keep all other bytes, including binary data, carriage returns and empty lines
    #[arg(long, conflicts_with = "json_input")]
    raw: bool,
    /// Ignore the partition numbers of --json-input, so that each record goes to the partition of its key
    #[arg(long, requires = "json_input")]
    by_key: bool,
    /// Keep the partition numbers of --json-input, even if that separates a record from the others with its key
    #[arg(long, requires = "json_input", conflicts_with = "by_key")]
    keep_partitions: bool,
    /// A header for all records; can be repeated
    #[arg(long, value_name = "NAME=VALUE", value_parser = settings::parse_pair)]
    header: Vec<(String, String)>,
}

fn parse_separator(text: &str) -> Result<String> {
    match text {
        "" => Err("the separator must not be empty".into()),
        r"\t" => Ok("\t".to_owned()),
        _ => Ok(text.to_owned()),
    }
}

pub(crate) fn run(arguments: &Arguments, out: Output) -> Result<ExitCode> {
    if arguments.by_key && arguments.selector.partition.is_some() {
        return Err("--by-key chooses the partitions, so name only the topic".into());
    }
    let mut log = arguments.location.open(Access::Write)?;
    // Check that the topic or partition exists before opening the log for writing.
    log.select(&arguments.selector)?;
    let topic = log.topic(&arguments.selector.topic)?;
    let interrupt = Interrupt::register()?;
    let Written { outcome, finished } = write_input(&mut *log, arguments, &topic, &interrupt)?;

    let topic = &topic.name;
    out.text(format_args!("wrote {} to {topic}", plural(outcome.acknowledged, "record")))?;
    out.json(&json!({"topic": topic, "records": outcome.acknowledged}))?;
    if let Some(Failure { line, error }) = outcome.first_failure {
        // Lines are sent without waiting for earlier ones, so some lines after the failed one may have succeeded.
        // If 7 records came before the failed line, and 9 were acknowledged, 2 of them came after it.
        let later_count = outcome.acknowledged - line.earlier_records;
        let later = match later_count {
            0 => String::new(),
            count => format!("; {} after it succeeded", plural(count, "line")),
        };
        return Err(format!("line {}: {error}{later}", line.number).into());
    }
    finished?;
    if interrupt.is_requested() { Err(Interrupted.into()) } else { Ok(ExitCode::SUCCESS) }
}

struct Written {
    /// The results of the records.
    outcome: Outcome,
    /// The result of the steps after the writes, such as closing the log.
    finished: Result<()>,
}

/// Writes the lines of stdin, until the input ends, a line fails, or the process is interrupted. Then waits for the
/// results.
fn write_input(log: &mut dyn Backend, arguments: &Arguments, topic: &Topic, interrupt: &Interrupt) -> Result<Written> {
    let mut writer = log.writer(&topic.name)?;
    let input = read_in_background(arguments.raw)?;
    let mut outcome = Outcome::default();
    let mut line = Line { number: 1, earlier_records: 0 };
    let mut wait = interrupt::CHECK_INTERVAL;
    let should_stop = |outcome: &Outcome| outcome.first_failure.is_some() || interrupt.is_requested();
    while !should_stop(&outcome) {
        let received = input.recv_timeout(wait);
        let is_idle = matches!(received, Err(RecvTimeoutError::Timeout));
        match received {
            Ok(Ok(lines)) => {
                for bytes in lines.split(|byte| *byte == b'\n') {
                    match prepare(arguments, topic, bytes) {
                        Ok(Some(record)) => {
                            writer.send(line, record, &mut outcome);
                            line.earlier_records += 1;
                        }
                        // A blank line.
                        Ok(None) => {}
                        Err(error) => outcome.fail(line, &*error),
                    }
                    line.number += 1;
                    if should_stop(&outcome) {
                        break;
                    }
                }
            }
            Ok(Err(read_error)) => outcome.fail(line, &*read_error),
            Err(RecvTimeoutError::Timeout) => {}
            // The input has ended.
            Err(RecvTimeoutError::Disconnected) => break,
        }
        writer.poll(is_idle, &mut outcome);
        // After some lines have arrived, check for more without waiting. If there are none, the writer learns at once
        // that the input is idle, and sends its records instead of waiting for a full request.
        wait = if is_idle { interrupt::CHECK_INTERVAL } else { Duration::ZERO };
    }
    let finished = writer.finish(interrupt, &mut outcome);
    Ok(Written { outcome, finished })
}

/// Reads stdin on another thread, because a blocked read cannot be interrupted.
fn read_in_background(is_raw: bool) -> io::Result<Receiver<Result<Vec<u8>>>> {
    let (sender, receiver) = mpsc::sync_channel(MAX_QUEUED_READS);
    std::thread::Builder::new().spawn(move || {
        let bytes = BufReader::with_capacity(READ_BYTES, io::stdin().lock());
        let input: Box<dyn Read> = if is_raw { Box::new(bytes) } else { Box::new(Decoded::new(bytes)) };
        let mut stdin = BufReader::with_capacity(READ_BYTES, input);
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
fn read_lines(stdin: &mut BufReader<impl Read>) -> Result<Option<Vec<u8>>> {
    let mut lines = Vec::new();
    let mut limited = stdin.take(MAX_LINE_BYTES);
    let length = limited.read_until(b'\n', &mut lines).map_err(|error| describe_input_error(&error))?;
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

fn describe_input_error(error: &io::Error) -> String {
    match error.kind() {
        ErrorKind::InvalidData => format!("{error}, or use --raw if it is binary data"),
        _ => format!("cannot read stdin: {error}"),
    }
}

/// Returns `None` for a line that is skipped.
fn parse(arguments: &Arguments, line: &[u8]) -> Result<Option<InputRecord>> {
    if arguments.raw {
        return split(arguments, line).map(Some);
    }
    let text = line_content(str::from_utf8(line)?).map_err(|error| describe_input_error(&error))?;
    if text.trim_start().is_empty() {
        return Ok(None);
    }
    let record = if arguments.json_input { record_json::parse(text)? } else { split(arguments, text.as_bytes())? };
    Ok(Some(record))
}

/// Divides a line into a key and a value.
fn split(arguments: &Arguments, line: &[u8]) -> Result<InputRecord> {
    let to_key = |bytes: &[u8]| if arguments.raw { Ok(bytes.to_vec()) } else { parse_key(str::from_utf8(bytes)?) };
    let mut record = InputRecord::default();
    if arguments.tombstones {
        record.key = Some(to_key(line)?);
    } else if let Some(separator) = &arguments.key_separator {
        // The indentation of a line is not a separator.
        let indentation = if arguments.raw { 0 } else { line.iter().take_while(|byte| **byte == b' ').count() };
        let line = &line[indentation..];
        let position = line.windows(separator.len()).position(|window| window == separator.as_bytes());
        let position = position.ok_or_else(|| format!("the key separator {separator:?} is missing"))?;
        record.key = Some(to_key(&line[..position])?);
        record.value = Some(line[position + separator.len()..].to_vec());
    } else {
        record.key = arguments.key.clone().map(String::into_bytes);
        record.value = Some(line.to_vec());
    }
    Ok(record)
}

/// Removes the spaces around a key, because they are easy to overlook and would make it a different key. Values keep
/// their spaces.
fn parse_key(text: &str) -> Result<Vec<u8>> {
    let key = text.trim();
    if key.starts_with('"') {
        return Err(
            "the key starts with a quote, as in CSV; remove the quotes, or use --raw if they belong to it".into()
        );
    }
    Ok(key.into())
}

/// Returns the record of a line if it has one, with the partition and the headers that the options give it.
fn prepare(arguments: &Arguments, topic: &Topic, line: &[u8]) -> Result<Option<InputRecord>> {
    let Some(mut record) = parse(arguments, line)? else { return Ok(None) };
    if arguments.by_key {
        record.partition = None;
    } else if let Some(index) = arguments.selector.partition {
        record.partition = Some(index);
    } else if !arguments.keep_partitions {
        check_partition(&record, topic)?;
    }
    for (name, value) in &arguments.header {
        record.headers.push((name.clone(), Some(value.clone().into_bytes())));
    }
    Ok(Some(record))
}

/// Refuses a record from another topic if its partition number would separate it from the other records of its key.
fn check_partition(record: &InputRecord, topic: &Topic) -> Result<()> {
    let (Some(source), Some(key), Some(index)) = (&record.topic, &record.key, record.partition) else { return Ok(()) };
    let name = &topic.name;
    let expected = DefaultPartitioner.partition(&PartitionerContext::new(name, Some(key), topic.partition_count));
    if source == name || index == expected {
        return Ok(());
    }
    let message = format!(
        "the record is from partition {index} of {source:?}, but its key belongs in partition {expected} of {name}; \
         add --by-key to send it there, or --keep-partitions"
    );
    Err(message.into())
}
