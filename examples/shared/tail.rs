//! Argument parsing and the read loop of the `tail` example.
//!
//! ```text
//! --data DIR SOURCE... [--since MILLIS | --latest] [--follow]
//! SOURCE: TOPIC, TOPIC:PARTITION or TOPIC:PARTITION@OFFSET
//! ```
//!
//! Each output line has the tab-separated topic, partition, offset, timestamp (milliseconds since the Unix epoch), key
//! and value. A null field is printed as `-`. Requesting a deleted offset fails with an error that includes the log
//! start offset.

use std::borrow::Cow;
use std::error::Error;
use std::io::Write;
use std::path::PathBuf;
use std::time::Duration;

use taffrail::consumer::{ConsumerRecords, StartOffset};
use taffrail::record::RecordView;
use taffrail::{Log, Offset, Reader, Timestamp};

type AppResult<T> = Result<T, Box<dyn Error + Send + Sync>>;

const POLL_TIMEOUT: Duration = Duration::from_secs(1);

/// Parsed command-line arguments.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Arguments {
    pub(crate) directory: PathBuf,
    /// The topics and partitions to read. Never empty.
    pub(crate) sources: Vec<Source>,
    /// The start position for sources without an explicit offset.
    pub(crate) start: StartOffset,
    /// Whether to wait for new records at the end of the log.
    pub(crate) follow: bool,
}

/// A topic, or one partition of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Source {
    pub(crate) topic: String,
    pub(crate) partition: Option<u32>,
    /// The start offset. Requires `partition`.
    pub(crate) offset: Option<Offset>,
}

impl Arguments {
    /// Parses the command line, excluding the program name.
    pub(crate) fn parse(arguments: impl IntoIterator<Item = String>) -> AppResult<Self> {
        let (mut directory, mut sources, mut starts, mut follow) = (None, Vec::new(), Vec::new(), false);
        let mut arguments = arguments.into_iter();
        while let Some(argument) = arguments.next() {
            match argument.as_str() {
                "--data" => directory = Some(arguments.next().ok_or("--data needs a directory")?.into()),
                "--follow" => follow = true,
                "--latest" => starts.push(StartOffset::Latest),
                "--since" => {
                    starts.push(StartOffset::Time(Timestamp(parse_number("--since", arguments.next().as_deref())?)));
                }
                flag if flag.starts_with("--") => return Err(format!("unknown flag {flag}").into()),
                source => sources.push(Source::parse(source)?),
            }
        }
        let directory = directory.ok_or("--data DIR is required")?;
        if sources.is_empty() {
            return Err("a topic is required: TOPIC, TOPIC:PARTITION or TOPIC:PARTITION@OFFSET".into());
        }
        let start = match starts[..] {
            [] => StartOffset::Earliest,
            [start] => start,
            _ => return Err("--since and --latest are mutually exclusive".into()),
        };
        Ok(Self { directory, sources, start, follow })
    }

    /// Opens a reader on the sources and seeks to their start positions.
    pub(crate) fn open_reader(&self, log: &Log) -> AppResult<Reader> {
        let topics = self.sources.iter().filter(|source| source.partition.is_none()).map(|source| &source.topic);
        let partitions = self.sources.iter().filter_map(|source| Some((&source.topic, source.partition?)));
        let mut reader = log.reader().topics(topics).partitions(partitions).start_offset(self.start).open()?;
        for source in &self.sources {
            if let (Some(partition), Some(offset)) = (source.partition, source.offset) {
                reader.seek(&source.topic, partition, offset)?;
            }
        }
        Ok(reader)
    }
}

impl Source {
    fn parse(argument: &str) -> AppResult<Self> {
        let (topic_partition, offset) = match argument.split_once('@') {
            Some((topic_partition, offset)) => {
                (topic_partition, Some(Offset(parse_number("the offset", Some(offset))?)))
            }
            None => (argument, None),
        };
        let (topic, partition) = match topic_partition.split_once(':') {
            Some((topic, partition)) => (topic, Some(parse_number("the partition", Some(partition))?)),
            None => (topic_partition, None),
        };
        if offset.is_some() && partition.is_none() {
            return Err(format!("an offset requires a partition: {topic}:PARTITION@OFFSET").into());
        }
        Ok(Self { topic: topic.to_owned(), partition, offset })
    }
}

fn parse_number<T: std::str::FromStr>(name: &str, argument: Option<&str>) -> AppResult<T> {
    let argument = argument.ok_or_else(|| format!("{name} needs a number"))?;
    argument.parse().map_err(|_| format!("invalid number {argument:?} for {name}").into())
}

/// Prints records up to the end of the log and returns their count. With `follow`, returns only on error.
pub(crate) fn run(reader: &mut Reader, follow: bool, out: &mut impl Write) -> AppResult<usize> {
    let mut count = 0;
    loop {
        let records = if follow { reader.poll(POLL_TIMEOUT)? } else { reader.try_poll()? };
        if records.is_empty() && !follow {
            return Ok(count);
        }
        count += write_records(&records, out)?;
    }
}

/// Writes one line per record and returns the record count.
pub(crate) fn write_records(records: &ConsumerRecords, out: &mut impl Write) -> AppResult<usize> {
    let mut count = 0;
    for record in records {
        writeln!(out, "{}\t{}\t{}", records.topic(), records.partition(), format_record(&record))?;
        count += 1;
    }
    out.flush()?;
    Ok(count)
}

fn format_record(record: &RecordView<'_>) -> String {
    let timestamp = record.timestamp().map_or_else(|| "-".to_owned(), |timestamp| timestamp.to_string());
    format!("{}\t{timestamp}\t{}\t{}", record.offset(), format_field(record.key()), format_field(record.value()))
}

fn format_field(bytes: Option<&[u8]>) -> Cow<'_, str> {
    bytes.map_or("-".into(), String::from_utf8_lossy)
}
