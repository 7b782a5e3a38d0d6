//! The history of a log with tiered storage, and of its bucket.

use std::sync::Arc;
use std::time::Duration;

use taffrail::TopicConfig;
use taffrail::config::TieringConfig;
use taffrail::tiering::{DirectoryStore, RestoreMode};
use tempfile::TempDir;

use crate::contents::{Expected, LogContents};
use crate::files::Files;
use crate::standalone::{DAY, Machine, Standalone};
use crate::workload::{Deployment, Workload};
use crate::{Archive, Result};

pub(super) fn tiered_log() -> Result<Vec<Archive>> {
    let mut workload = Workload::new(TopicConfig::new().remote_storage(true));
    let bucket = Bucket::new(&Files::default())?;
    let first = bucket.attach(Machine::new())?.open()?;
    workload.begin(&first)?;
    let orders = first.log.describe_topic("orders")?.config;
    first.log.set_topic_config("orders", orders.local_retention_bytes(Some(1)))?;
    upload(&first)?;

    // With objects this small, the manifest gets pages.
    let small_objects = Machine { tiering: TieringConfig::new().object_bytes(512), ..first.close()? }.open()?;
    workload.produce(&small_objects.log, ("orders", 0), 32)?;
    upload(&small_objects)?;

    let last = Machine { tiering: TieringConfig::new(), ..small_objects.close()? }.open()?;
    workload.write_more(&last.log)?;
    upload(&last)?;
    let restore = archive_bucket(bucket.files()?, workload.expected_contents(&last)?)?;

    last.log.create_topic("untiered", workload.topic_config())?;
    workload.produce(&last.log, ("untiered", 0), 4)?;
    upload(&last)?;
    let untiered = last.log.describe_topic("untiered")?.config.remote_storage(false);
    last.log.set_topic_config("untiered", untiered.set("remote.log.delete.on.disable", "true")?)?;
    last.run_for(Duration::from_secs(10 * 60));
    let orders = last.log.partition(("orders", 0))?;
    assert!(orders.local_log_start_offset() > orders.log_start_offset(), "some records are only in the bucket");

    workload.leave_transactions_open(&last.log)?;
    let contents = workload.expected_contents(&last)?;
    let killed = archive("tiered-killed", last.machine.files(), bucket.files()?, contents.clone())?;
    let machine = last.close()?;
    let closed = archive("tiered-closed", machine.files(), bucket.files()?, contents)?;
    Ok(vec![restore, killed, closed])
}

/// Uploads everything, once the markers of the finished transactions are written.
fn upload(standalone: &Standalone) -> Result {
    standalone.run_for(Duration::from_secs(1));
    Ok(standalone.log.upload(Duration::from_secs(120))?)
}

/// The directory of a `DirectoryStore`, which needs a real disk.
struct Bucket {
    directory: TempDir,
}

impl Bucket {
    fn new(files: &Files) -> Result<Self> {
        let directory = TempDir::new()?;
        files.write_to_disk(directory.path())?;
        Ok(Self { directory })
    }

    fn attach(&self, machine: Machine) -> Result<Machine> {
        Ok(Machine { store: Some(Arc::new(DirectoryStore::open(self.directory.path())?)), ..machine })
    }

    fn files(&self) -> Result<Files> {
        Files::read_from_disk(self.directory.path())
    }
}

/// Checks that copies of the log and the bucket open with the given contents.
fn archive(name: &'static str, log: Files, bucket: Files, contents: LogContents) -> Result<Archive> {
    let bucket_copy = Bucket::new(&bucket)?;
    let copy = bucket_copy.attach(Machine::with_copy(&log)?)?.open()?;
    let reopened = contents.check(&copy.log)?;
    let contents = contents.or_aborted(reopened, &[&log])?;
    let directories = [("log".into(), log), ("bucket".into(), bucket)].into();
    Ok(Archive { name, directories, expected: Expected::Log(contents) })
}

/// Checks that a log that is restored from a copy of the bucket has the given contents.
fn archive_bucket(bucket: Files, contents: LogContents) -> Result<Archive> {
    let bucket_copy = Bucket::new(&bucket)?;
    let machine = bucket_copy.attach(Machine::new())?;
    machine.clock.advance(DAY);
    let (restored, _) = machine.builder().restore_from_store(RestoreMode::TakeOver)?;
    contents.check(&restored)?;
    let directories = [("bucket".into(), bucket)].into();
    Ok(Archive { name: "tiered-restore", directories, expected: Expected::Log(contents) })
}
