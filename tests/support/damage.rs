//! Ways to damage a file.

use std::path::{Path, PathBuf};

use taffrail::Error;
use taffrail::error::LogDirProblem;
use taffrail::storage::{MemoryStorage, Storage};
use taffrail::tools::verify::Verifier;

/// A change to a file that is made without the log's knowledge.
#[derive(Clone, Copy, Debug)]
pub enum Damage {
    Delete,
    Empty,
    /// Keeps the first half.
    Halve,
    /// Flips the lowest bit at a byte position, which wraps around at the end of the file.
    Flip(usize),
}

impl Damage {
    pub fn apply(self, storage: &MemoryStorage, path: impl AsRef<Path>) {
        let path = path.as_ref();
        let bytes = storage.contents(path).unwrap().to_vec();
        match self {
            Self::Delete => storage.remove(path).unwrap(),
            Self::Empty => storage.set_contents(path, &[]).unwrap(),
            Self::Halve => storage.set_contents(path, &bytes[..bytes.len() / 2]).unwrap(),
            Self::Flip(_) if bytes.is_empty() => {}
            Self::Flip(position) => storage.flip_bit(path, (position % bytes.len()) as u64, 0).unwrap(),
        }
    }
}

/// Returns the files in `directory` and its subdirectories.
pub fn files_in(storage: &MemoryStorage, directory: &str) -> Vec<PathBuf> {
    storage.paths().into_iter().filter(|path| path.starts_with(directory) && storage.contents(path).is_some()).collect()
}

/// Simulates a power loss at a time when all writes happen to have reached the disk. Returns the storage as it is after
/// the reboot.
pub fn reboot(storage: &MemoryStorage) -> MemoryStorage {
    for path in files_in(storage, "") {
        storage.open(&path, 0).unwrap().sync().unwrap();
        storage.sync_directory(path.parent().unwrap()).unwrap();
    }
    storage.crash(0)
}

/// Asserts that the verifier finds no problem in `directory`, which may not have been created completely. After a power
/// loss, the verifier may also ask for a replay of the journal.
#[track_caller]
pub fn assert_verifies(storage: &MemoryStorage, directory: &str, context: &str) {
    if storage.list(directory.as_ref()).is_err() {
        return;
    }
    let mut problems = match Verifier::new(directory).storage(storage.shared()).verify() {
        Err(Error::InvalidLogDir { reason: LogDirProblem::NoPartitions, .. }) => return,
        result => result.unwrap().problems,
    };
    problems.retain(|problem| !problem.description.contains(&LogDirProblem::UnreplayedJournal.to_string()));
    assert!(problems.is_empty(), "{context}: {problems:?}");
}
