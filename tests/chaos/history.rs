//! The operations of all clients and their results.
//!
//! All processes write lines to one pipe. Short writes to a pipe are atomic, so the lines are in real-time order, and
//! a killed process leaves no partial line. Every line is copied to the history file, but only the lines that are
//! events are kept for the checker.

use std::fmt::Display;
use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, PipeWriter, Write as _};
use std::os::fd::AsFd as _;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Instant;

/// The size of the largest write that POSIX requires to be atomic.
const MAX_LINE_BYTES: usize = 512;

macro_rules! events {
    ($($(#[$doc:meta])* $name:ident $({ $($field:ident: $type:ty),* })?,)*) => {
        /// Something that a client did or observed. Partitions are numbered across both topics, input first. Ids of
        /// records and transactions are unique across processes.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(crate) enum Event {
            $($(#[$doc])* $name $({ $($field: $type),* })?,)*
        }

        impl Event {
            /// Parses the `Debug` format.
            fn parse(text: &str) -> Option<Self> {
                let mut numbers = text.split(|c: char| !c.is_ascii_digit()).filter(|number| !number.is_empty());
                match text.split(' ').next()? {
                    $(stringify!($name) => Some(Self::$name $({ $($field: numbers.next()?.parse().ok()?),* })?),)*
                    _ => None,
                }
            }
        }
    };
}

events! {
    /// A node's process has started.
    Listening { port: u16 },
    /// The process was built with the library of the latest release.
    RunsRelease,
    /// The process was built with the library of the working tree.
    RunsWorkingTree,
    /// The node was asked for the active controller.
    Controller { node: u32 },
    /// The node has become ready for the first time since its process started.
    Ready,
    /// The producer is about to send a record.
    Sending { partition: u32, id: u64 },
    Acknowledged { partition: u32, offset: u64, id: u64 },
    Assigned { partition: u32 },
    Revoked { partition: u32 },
    Polled { partition: u32, offset: u64, id: u64 },
    /// The group member has committed its positions.
    OffsetsCommitted,
    /// The pipeline worker is about to commit a transaction.
    Committing { transaction: u64, records: usize },
    Committed { transaction: u64 },
    Aborted { transaction: u64 },
    /// The pipeline worker has polled and processed any records without an error.
    Processed,
    /// The reader at the end of the test has received a record. `transaction` is 0 in the input.
    FinalRead { partition: u32, offset: u64, id: u64, transaction: u64 },
    Reading { register: u32, id: u64 },
    Read { register: u32, id: u64, value: u64 },
    /// A client is about to set a register to `id`, on the condition that its value is `from`.
    Replacing { register: u32, id: u64, from: u64 },
    Replaced { register: u32, id: u64 },
    Conflicted { register: u32, id: u64 },
    /// A client has received an error.
    Failed,
    /// The node cannot complete a round trip to any other node until it is `Reconnected`.
    Isolated { node: u32 },
    Reconnected,
    /// The node has finished a command from the test.
    CommandFinished,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Entry {
    pub(crate) time: Instant,
    pub(crate) node: u32,
    pub(crate) event: Event,
}

/// Adds the events of one node to the history.
#[derive(Clone)]
pub(crate) struct Recorder {
    node: u32,
    pipe: Arc<PipeWriter>,
}

impl Recorder {
    /// Returns the recorder of a child process, whose standard error is the pipe.
    pub(crate) fn in_child(node: u32) -> Self {
        Self { node, pipe: Arc::new(io::stderr().as_fd().try_clone_to_owned().unwrap().into()) }
    }

    pub(crate) fn record(&self, event: Event) {
        self.write(format_args!("{event:?}"));
    }

    /// Adds a comment to the history file.
    pub(crate) fn note(&self, text: impl Display) {
        self.write(format_args!("# {text}"));
    }

    fn write(&self, text: impl Display) {
        let mut line = format!("{} {text}", self.node).replace('\n', " ");
        line.truncate(line.floor_char_boundary(MAX_LINE_BYTES - 1));
        line.push('\n');
        // This fails only if the test process has exited.
        drop((&*self.pipe).write_all(line.as_bytes()));
    }
}

/// Collects the events of all nodes.
pub(crate) struct History {
    recorder: Recorder,
    entries: Arc<Mutex<Vec<Entry>>>,
}

impl History {
    pub(crate) fn create(path: &Path, node: u32) -> Self {
        let (reader, writer) = io::pipe().unwrap();
        let mut file = File::create(path).unwrap();
        let history = Self { recorder: Recorder { node, pipe: Arc::new(writer) }, entries: Arc::default() };
        let entries = Arc::clone(&history.entries);
        let started = Instant::now();
        std::thread::spawn(move || {
            for line in BufReader::new(reader).lines().map(Result::unwrap) {
                file.write_all(format!("{:.3} {line}\n", started.elapsed().as_secs_f64()).as_bytes()).unwrap();
                if let Some((node, text)) = line.split_once(' ')
                    && let (Ok(node), Some(event)) = (node.parse(), Event::parse(text))
                {
                    entries.lock().unwrap().push(Entry { time: Instant::now(), node, event });
                }
            }
        });
        history
    }

    pub(crate) fn recorder(&self) -> &Recorder {
        &self.recorder
    }

    pub(crate) fn pipe(&self) -> PipeWriter {
        self.recorder.pipe.try_clone().unwrap()
    }

    pub(crate) fn since(&self, time: Instant) -> Vec<Entry> {
        let entries = self.entries.lock().unwrap();
        entries[entries.partition_point(|entry| entry.time < time)..].to_vec()
    }

    /// Returns each event with its node.
    pub(crate) fn events(&self) -> Vec<(u32, Event)> {
        self.entries.lock().unwrap().iter().map(|entry| (entry.node, entry.event)).collect()
    }
}

/// Prints the last comments of a history file, which usually tell why a test has failed.
pub(crate) fn print_last_notes(path: &Path) {
    let history = fs::read_to_string(path).unwrap_or_default();
    let notes: Vec<_> =
        history.lines().filter(|line| line.contains(" # ") && !line.contains("# opened partition")).collect();
    println!("{}", notes[notes.len().saturating_sub(40)..].join("\n"));
}
