//! Opens the log directory that a command names, and prints the notes that several commands give about a directory.
//!
//! Most commands that change a directory first check their arguments against a read-only [`preview`]. They then make
//! the change in a [`PausedLog`], which is a log whose clock stands still, so that retention deletes nothing meanwhile.

use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use taffrail::clock::{Clock as _, ManualClock, SystemClock};
use taffrail::config::GroupConfig;
use taffrail::error::LogDirProblem;
use taffrail::tools::ReadOnlyLog;
use taffrail::{Error, Log, LogBuilder, Offset, TopicPartition};

use crate::Result;
use crate::output::{describe_error, format_duration, format_time, note, time_since};
use crate::path_kind::{METADATA_DIR, RESERVE_FILE};
use crate::store::{self, Store};

const DEFAULT_RESERVE_BYTES: u64 = 4 << 20;
/// The group session timeout of a [`PausedLog`]. It is shorter than the retention check interval, so that advancing the
/// clock expires members without deleting records.
const SESSION_TIMEOUT: Duration = Duration::from_millis(100);
/// The timeout for the upload of a [`PausedLog`], on that log's clock. Even if the clock has also advanced to expire
/// members, it stays below the retention check interval.
const PAUSED_UPLOAD_TIMEOUT: Duration = Duration::from_millis(600);
/// The number of steps in which the clock advances to that timeout.
const PAUSED_UPLOAD_STEPS: u32 = 600;
/// The library's default for [`LogBuilder::retention_check_interval`].
const RETENTION_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const _: () = assert!(
    2 * SESSION_TIMEOUT.as_millis() + PAUSED_UPLOAD_TIMEOUT.as_millis() < RETENTION_CHECK_INTERVAL.as_millis(),
    "a paused log would delete records"
);

/// Warns that a command has left out `offsets`, because they are above the high watermarks of a cluster's node.
pub(crate) fn warn_of_unconfirmed(offsets: &BTreeMap<TopicPartition, Range<Offset>>) {
    for (partition, Range { start, end }) in offsets {
        note(format_args!("warning: left out offsets {start}..{end} of {partition}"));
    }
    if !offsets.is_empty() {
        note(
            "warning: those records may have been acknowledged, but are above this node's stored high watermark; \
             `taffrail consume --server` reads them from the cluster; if the other nodes are lost, keep the node's own \
             directory, and run `taffrail recover` on it to get them back",
        );
    }
}

/// Prints when the backup was made, if `log` is one.
pub(crate) fn note_backup(log: &ReadOnlyLog) -> Result<()> {
    if let Some(backup) = log.backup_info()? {
        let later = if backup.was_interrupted { "; a later backup was interrupted or is still running" } else { "" };
        let (time, age) = (format_time(backup.created), format_duration(time_since(backup.created)));
        note(format_args!("note: this is a backup from {time}, {age} ago{later}"));
    }
    Ok(())
}

/// Opens a log for reading, and checks that a command may change it. Commands validate their arguments against this
/// view, so that a mistake leaves the directory untouched.
///
/// Without these checks, `Log::open` would create a log at a mistyped path, and adopt a broker's partitions.
pub(crate) fn preview(directory: &Path, store: &Store) -> Result<ReadOnlyLog> {
    let log = store.add_to(Log::builder(directory))?.open_read_only()?;
    let reason = if log.is_cluster_node() {
        "it belongs to a cluster, which only a running node can change; replace the directory with `--server HOST:PORT`"
    } else if log.backup_info()?.is_some() {
        "it is a backup; make a log from it with `taffrail restore`"
    } else if !directory.join(METADATA_DIR).is_dir() {
        "it has no metadata log; check the path, or run `taffrail repair` if it is a damaged log"
    } else {
        return Ok(log);
    };
    Err(format!("cannot open {} for writing: {reason}", directory.display()).into())
}

/// Like [`preview`], for a command that reads partitions to plan its change. After a power loss, they can be unreadable
/// until the journal is replayed. This replays it if `write` is set, because a dry run must change nothing.
pub(crate) fn preview_partitions(directory: &Path, store: &Store, write: bool) -> Result<ReadOnlyLog> {
    let log = preview(directory, store)?;
    if !write || !needs_journal_replay(&log)? {
        return Ok(log);
    }
    drop(log);
    note("note: replaying the journal, because the log was not closed cleanly");
    let paused = PausedLog::open(directory, store)?;
    // Skip the upload and only warn, so that neither the store nor a full disk keeps the operator from freeing space.
    if let Err(error) = paused.log.close() {
        note(format_args!("warning: cannot close the log after the replay: {}", describe_error(&error)));
    }
    preview(directory, store)
}

/// Returns `true` if any partition has records that are only in the journal. Other problems of a partition are left to
/// the command, which may not need that partition.
fn needs_journal_replay(log: &ReadOnlyLog) -> Result<bool> {
    for topic in log.list_topics()? {
        for &index in &topic.partitions {
            let status = log.partition((&topic.name, index)).and_then(|mut partition| partition.status());
            if matches!(status, Err(Error::InvalidLogDir { reason: LogDirProblem::UnreplayedJournal, .. })) {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// Returns `true` if `directory` does not exist, is empty, or contains only the `lost+found` of a new file system.
pub(crate) fn is_unused(directory: &Path) -> bool {
    match fs::read_dir(directory) {
        Ok(mut entries) => entries.all(|entry| entry.is_ok_and(|entry| entry.file_name() == "lost+found")),
        Err(error) => error.kind() == std::io::ErrorKind::NotFound,
    }
}

/// Fails if root would write to another user's log, because that user could not open the new files.
pub(crate) fn check_owner(directory: &Path) -> Result<()> {
    let metadata = fs::metadata(directory.join(METADATA_DIR)).or_else(|_| fs::metadata(directory));
    let Ok(metadata) = metadata else { return Ok(()) };
    if let Some(owner) = excluded_owner(&metadata) {
        let message = format!(
            "{} belongs to user {owner}, who could not use files that root creates; run this with `sudo -u '#{owner}'`",
            directory.display()
        );
        return Err(message.into());
    }
    Ok(())
}

/// Returns the owner of a directory, if that user could not open the files that this process creates in it.
#[cfg(unix)]
fn excluded_owner(directory: &fs::Metadata) -> Option<u32> {
    let owner = std::os::unix::fs::MetadataExt::uid(directory);
    if owner != 0 && rustix::process::geteuid().is_root() { Some(owner) } else { None }
}

/// On Windows, new files inherit the permissions of their directory.
#[cfg(windows)]
const fn excluded_owner(_directory: &fs::Metadata) -> Option<u32> {
    None
}

/// Returns a builder for opening the log for writing.
pub(crate) fn builder(directory: &Path, store: &Store) -> Result<LogBuilder> {
    check_owner(directory)?;
    // The application may have configured a larger disk reserve, which the default would shrink.
    let reserve_bytes = fs::metadata(directory.join(RESERVE_FILE)).map_or(0, |file| file.len());
    store.add_to(Log::builder(directory).disk_reserve_bytes(reserve_bytes.max(DEFAULT_RESERVE_BYTES)))
}

/// A log that is open for one administrative change.
///
/// Its clock stands still, so retention, compaction and transaction timeouts do not run. Like any open, it still
/// aborts the transactions of embedded producers whose process has died.
pub(crate) struct PausedLog {
    pub(crate) log: Log,
    clock: Arc<ManualClock>,
}

impl PausedLog {
    /// Locks the log, and recovers it if it was not closed cleanly. This creates a log if there is none, so the caller
    /// must first check the directory, usually with `preview`.
    pub(crate) fn open(directory: &Path, store: &Store) -> Result<Self> {
        Self::open_with(directory, store, LogBuilder::open)
    }

    /// Like [`Self::open`], but passes the builder to `open`.
    pub(crate) fn open_with(
        directory: &Path,
        store: &Store,
        open: fn(LogBuilder) -> taffrail::Result<Log>,
    ) -> Result<Self> {
        let clock = Arc::new(ManualClock::at(SystemClock.wall()));
        let groups = GroupConfig::new().session_timeout(SESSION_TIMEOUT).heartbeat_interval(SESSION_TIMEOUT / 2);
        let builder =
            builder(directory, store)?.clock(Arc::clone(&clock) as _).background_threads(false).groups(groups);
        let log = open(builder)?;
        Ok(Self { log, clock })
    }

    /// Removes the group members that the last process left behind. None of them is running, because this process
    /// holds the lock.
    pub(crate) fn expire_members(&self) {
        self.clock.advance(2 * SESSION_TIMEOUT);
        self.log.tick();
    }

    /// Uploads the change if the log is tiered, and closes the log.
    pub(crate) fn close(self) -> Result<()> {
        let uploaded = self.upload();
        self.log.close()?;
        uploaded
    }

    /// Uploads the change. Retries and timeouts need a running clock, so another thread advances it meanwhile.
    pub(crate) fn upload(&self) -> Result<()> {
        let (running, finished) = mpsc::channel::<()>();

        thread::scope(|scope| {
            thread::Builder::new().spawn_scoped(scope, move || self.advance_clock_until(&finished))?;
            let uploaded = store::upload(&self.log, PAUSED_UPLOAD_TIMEOUT);
            drop(running);
            uploaded
        })
    }

    /// Advances the clock until the sender of `finished` is dropped, or the upload's timeout has passed.
    ///
    /// The paused clock must advance by less than a second in all, or retention would run, but an upload may need much
    /// longer. The clock therefore normally moves by only 1 ms for every 100 ms of real time. The 600 ms of
    /// [`PAUSED_UPLOAD_TIMEOUT`] then last for the real minute of [`store::UPLOAD_TIMEOUT`].
    ///
    /// While the log reports an error of the store, the clock runs at the real speed, so the upload gives up after a
    /// few retries.
    fn advance_clock_until(&self, finished: &mpsc::Receiver<()>) {
        let real_step = store::UPLOAD_TIMEOUT / PAUSED_UPLOAD_STEPS;
        let slow_step = PAUSED_UPLOAD_TIMEOUT / PAUSED_UPLOAD_STEPS;
        let mut elapsed = Duration::ZERO;
        while elapsed <= PAUSED_UPLOAD_TIMEOUT {
            let Err(RecvTimeoutError::Timeout) = finished.recv_timeout(real_step) else { return };
            let is_failing = self.log.background_errors().iter().any(|error| matches!(error, Error::Tier { .. }));
            let step = if is_failing { real_step } else { slow_step };
            self.clock.advance(step);
            elapsed += step;
        }
    }
}
