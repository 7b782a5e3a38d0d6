//! One adapter per library. Each uses the library's default settings, except where a comment gives a reason.

mod commitlog;
mod fjall;
mod okaywal;
mod raft_engine;
mod raw;
mod taffrail;
mod wal_db;
mod writeahead;

use std::path::Path;

use anyhow::{Result, bail};

use crate::measure::{Sample, Tally, measure};
use crate::rows::Row;

/// A handle to the logs of one run. It owns the buffers that a thread reuses between appends.
///
/// Each log numbers its records from 0, and each record starts with its number (see [`crate::measure::record_number`]).
/// Only the methods that [`Store::exclusion`] allows are called.
pub trait Store: Send + Sized {
    /// Returns the reason why the library cannot take part in `row`, if there is one.
    fn exclusion(_row: &Row) -> Option<&'static str> {
        None
    }

    /// Opens the logs for `row` in `directory`, creating them if needed.
    fn open(directory: &Path, row: &Row) -> Result<Self>;

    /// Closes the store and opens it again.
    fn reopen(self, directory: &Path, row: &Row) -> Result<Self> {
        drop(self);
        Self::open(directory, row)
    }

    /// Returns a handle for the thread with the given index.
    fn share(&self, _thread: usize) -> Result<Self> {
        bail!("the library cannot be shared between threads")
    }

    /// Appends `records` with the durability of the row, and leaves them unchanged.
    fn append(&mut self, records: &mut [Vec<u8>]) -> Result<()>;

    /// Finishes buffered and background work before reads are timed.
    fn settle(&mut self) -> Result<()> {
        Ok(())
    }

    /// Adds every record to `tally`, oldest first.
    fn iterate(&self, _tally: &mut Tally) -> Result<()> {
        bail!("the library cannot iterate")
    }

    /// Adds every record to `tally`, newest first.
    fn reverse(&self, _tally: &mut Tally) -> Result<()> {
        bail!("the library cannot iterate backwards")
    }

    /// Adds the record with the given number to `tally`.
    fn get(&self, _number: usize, _tally: &mut Tally) -> Result<()> {
        bail!("the library cannot read single records")
    }
}

/// The reason that `Store::exclusion` gives if the library does not support several logs.
const SINGLE_LOG: &str = "it has one log per instance";
/// The reason that `Store::exclusion` gives if the library addresses records by byte position and has no reverse
/// iterator.
const FORWARDS_ONLY: &str = "it iterates only forwards";

/// A named [`Store`].
pub struct Library {
    pub name: &'static str,
    pub exclusion: fn(&Row) -> Option<&'static str>,
    pub measure: fn(&Path, &Row) -> Result<Sample>,
}

impl Library {
    const fn new<S: Store>(name: &'static str) -> Self {
        Self { name, exclusion: S::exclusion, measure: measure::<S> }
    }
}

pub const TAFFRAIL: Library = Library { name: "taffrail", exclusion: |_| None, measure: taffrail::measure };

/// Reads the log of a `reverse` row with the same iterator, but forwards. It shows the cost of reading backwards, and
/// does not count as a competing library.
pub const TAFFRAIL_FORWARDS: Library =
    Library { name: "taffrail forwards", exclusion: |_| None, measure: taffrail::measure_forwards };

/// Shows what the system calls and the checksums cost, and does not count as a competing library.
pub const RAW_LOOP: Library = Library::new::<raw::RawStore>("raw loop");

pub const PEERS: [Library; 6] = [
    Library::new::<commitlog::CommitLogStore>("commitlog"),
    Library::new::<fjall::FjallStore>("fjall"),
    Library::new::<okaywal::OkayWalStore>("okaywal"),
    Library::new::<raft_engine::RaftEngineStore>("raft-engine"),
    Library::new::<wal_db::WalDbStore>("wal-db"),
    Library::new::<writeahead::WriteAheadStore>("writeahead"),
];
