//! Runs the offline tools, and provides the bucket of an archive.

use std::fs;
use std::sync::Arc;

use taffrail::Log;
use taffrail::storage::MemoryStorage;
use taffrail::tiering::{DirectoryStore, ObjectStore};
use taffrail::tools::verify::{Problem, RepairMode, Verifier};
use taffrail::tools::{BackupOptions, ReadOnlyLog};
use tempfile::TempDir;

use crate::archive::Archive;

/// A copy of an archive's bucket.
pub(crate) struct Bucket {
    pub(crate) store: Arc<dyn ObjectStore>,
    directory: TempDir,
}

impl Bucket {
    /// Returns `None` if the archive has no bucket.
    pub(crate) fn load(archive: &Archive) -> Option<Self> {
        if !archive.directories().contains(&"bucket") {
            return None;
        }
        let directory = tempfile::tempdir().unwrap();
        for (path, content) in &archive.files {
            let Some(key) = path.strip_prefix("bucket/") else { continue };
            let path = directory.path().join(key);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, content).unwrap();
        }
        Some(Self { store: Arc::new(DirectoryStore::open(directory.path()).unwrap()), directory })
    }

    /// Returns whether every object of `archive` still has its content.
    pub(crate) fn is_unchanged(&self, archive: &Archive) -> bool {
        let mut objects = archive.files.iter().filter_map(|(path, bytes)| Some((path.strip_prefix("bucket/")?, bytes)));
        objects.all(|(key, bytes)| fs::read(self.directory.path().join(key)).is_ok_and(|stored| stored == *bytes))
    }
}

fn verifier<'a>(disk: &MemoryStorage, path: &str, bucket: Option<&Bucket>) -> Verifier<'a> {
    let verifier = Verifier::new(path).storage(disk.shared());
    match bucket {
        Some(bucket) => verifier.object_store(Arc::clone(&bucket.store)),
        None => verifier,
    }
}

/// Checks that verification finds nothing in a partition, log or backup. If records are only in the journal, a repair
/// must restore them first.
pub(crate) fn verify(disk: &MemoryStorage, path: &str, bucket: Option<&Bucket>) {
    let find_problems = || match verifier(disk, path, bucket).verify() {
        Ok(report) => report.problems,
        Err(error) => panic!("verify fails: {error}"),
    };
    let mut problems = find_problems();
    let is_in_journal = |problem: &Problem| problem.description.contains("only in the log's journal");
    if !problems.is_empty() && problems.iter().all(is_in_journal) {
        verifier(disk, path, bucket).repair(RepairMode::Write).expect("a repair should replay the journal");
        problems = find_problems();
    }
    if let Some(problem) = problems.first() {
        panic!("verify finds a problem in {}: {}", problem.path.display(), problem.description);
    }
}

/// Backs up `/log` to `target`.
pub(crate) fn back_up(disk: &MemoryStorage, target: &str, bucket: Option<&Bucket>) {
    let mut builder = Log::builder("/log").storage(disk.shared());
    if let Some(bucket) = bucket {
        builder = builder.object_store(Arc::clone(&bucket.store));
    }
    // Most of the archived nodes were killed, or were not the last of their cluster to be closed.
    let options = |log: &ReadOnlyLog| BackupOptions::new().allow_partial(log.is_cluster_node());
    if let Err(error) = builder.open_read_only().and_then(|log| log.backup_with(target, &options(&log))) {
        panic!("backup fails: {error}");
    }
}

/// Verifies and backs up a copy of the log in `/log`.
pub(crate) fn run_on_log(disk: &MemoryStorage, bucket: Option<&Bucket>) {
    let copy = disk.snapshot();
    verify(&copy, "/log", bucket);
    back_up(&copy, "/new-backup", bucket);
}
