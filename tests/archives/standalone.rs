//! A standalone log, which is opened or restored.

use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use taffrail::clock::{Clock, ManualClock};
use taffrail::error::LogDirProblem;
use taffrail::storage::MemoryStorage;
use taffrail::tiering::RestoreMode;
use taffrail::{Error, Log, LogBuilder, Result};

use crate::archive::Archive;
use crate::contents::{self, Contents, Nodes};
use crate::rows::array;
use crate::subject::Subject;
use crate::tools::{self, Bucket};

/// What the first open starts from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Source {
    Log,
    Backup,
    /// The archive's backup, after this version has updated it from the archive's log.
    UpdatedBackup,
    Bucket,
}

pub(crate) struct Standalone {
    process: Process,
    /// [`Source::Log`] once a restore has succeeded.
    source: Source,
    disk: MemoryStorage,
    bucket: Option<Bucket>,
    contents: Contents,
    /// The partitions that a partial backup lacks.
    missing: Vec<Value>,
}

struct Process {
    clock: Arc<ManualClock>,
    log: Option<Log>,
}

impl Standalone {
    pub(crate) fn load(archive: &Archive, source: Source) -> Self {
        let mut contents = Contents::new(archive);
        let disk = match source {
            Source::Log => archive.disk(&[("log", "/log")]),
            Source::Backup => archive.disk(&[("backup", "/backup")]),
            Source::UpdatedBackup => {
                let disk = archive.disk(&[("log", "/log"), ("backup", "/backup")]);
                tools::back_up(&disk, "/backup", None);
                let updated = archive.disk(&[]);
                for path in disk.paths().iter().filter(|path| path.starts_with("/backup")) {
                    updated.set_contents(path, &disk.contents(path).unwrap()).unwrap();
                }
                updated
            }
            Source::Bucket => {
                contents.forget_ids();
                archive.disk(&[])
            }
        };
        let process = Process { clock: Arc::new(ManualClock::at(archive.opening_time())), log: None };
        let missing = array(&archive.expected["missing"]).to_vec();
        Self { process, source, disk, bucket: Bucket::load(archive), contents, missing }
    }

    fn builder(&self, path: &str) -> LogBuilder {
        let builder = Log::builder(path).storage(self.disk.shared()).clock(self.process.clock.clone());
        let builder = self.contents.configure()(builder.background_threads(false).seed(0));
        match &self.bucket {
            Some(bucket) => builder.object_store(Arc::clone(&bucket.store)),
            None => builder,
        }
    }

    /// Creates `/log` from the source. Returns the log if that has also opened it.
    fn restore(&self) -> Result<Option<Log>> {
        let result = match self.source {
            Source::Log => return Ok(None),
            Source::Backup | Source::UpdatedBackup => self.restore_backup().map(|()| None),
            Source::Bucket => self.builder("/log").restore_from_store(RestoreMode::TakeOver).map(|(log, _)| Some(log)),
        };
        match result {
            Err(Error::InvalidLogDir { reason: LogDirProblem::InvalidRestoreTarget, .. }) => self.finish_restore(),
            result => result,
        }
    }

    fn restore_backup(&self) -> Result<()> {
        let report = self.builder("/backup").open_read_only()?.restore_backup("/log")?;
        let missing: Vec<Value> = report.missing_partitions.iter().map(|name| name.to_string().into()).collect();
        assert_eq!(missing, self.missing, "the partitions that the backup lacks");
        Ok(())
    }

    /// Continues after a power loss that came too late for the restore to be repeated. `/log` is then either a log, or
    /// a complete copy of the backup.
    fn finish_restore(&self) -> Result<Option<Log>> {
        match self.builder("/log").restore_backup_in_place() {
            Err(Error::InvalidLogDir { reason: LogDirProblem::NothingToRestore, .. }) => Ok(None),
            result => result.map(Some),
        }
    }

    fn try_open(&mut self) -> Result<()> {
        let restored = self.restore()?;
        self.source = Source::Log;
        self.process.log = Some(match restored {
            Some(log) => log,
            None => self.builder("/log").open()?,
        });
        self.process.run_for(Duration::from_secs(1));
        self.contents.wait_for_offset_expiry(&self.process);
        Ok(())
    }
}

impl Subject for Standalone {
    fn disks(&self) -> Vec<MemoryStorage> {
        vec![self.disk.clone()]
    }

    fn run_tools(&self) {
        match self.source {
            Source::Log => tools::run_on_log(&self.disk, self.bucket.as_ref()),
            Source::Backup | Source::UpdatedBackup => tools::verify(&self.disk.snapshot(), "/backup", None),
            Source::Bucket => {}
        }
    }

    fn open(&mut self) {
        if let Err(error) = self.try_open() {
            panic!("the log does not open: {error}");
        }
    }

    fn open_until_killed(&mut self, _disk: usize) {
        let result = self.try_open();
        assert!(self.disk.is_killed(), "the log was not killed: {result:?}");
    }

    fn reboot(&mut self, _disk: usize, seed: u64) {
        self.disk = self.disk.crash(seed);
        self.process.log = None;
    }

    fn check(&mut self) {
        contents::check_no_strays(&self.disk);
        self.contents.check(&self.process);
    }

    fn write_more(&mut self) {
        self.contents.write_more(&self.process);
        if self.bucket.is_some() {
            self.process.logs()[0].upload(Duration::from_secs(60)).expect("the new records should be uploaded");
        }
    }

    fn write_metadata_snapshot(&mut self) {
        self.open();
        contents::write_metadata_snapshot(&self.process, &self.disks());
        self.close();
    }

    fn close(&mut self) {
        self.process.log.take().unwrap().close().expect("the log should close");
    }
}

impl Nodes for Process {
    fn logs(&self) -> Vec<Log> {
        self.log.iter().cloned().collect()
    }

    fn clock(&self) -> &dyn Clock {
        &*self.clock
    }

    fn run_for(&self, duration: Duration) {
        const STEPS: u32 = 20;
        for _ in 0..STEPS {
            self.clock.advance(duration / STEPS);
            self.log.as_ref().unwrap().tick();
        }
    }
}
