//! A write-ahead journal that makes the appends to many partitions durable with one fsync.
//!
//! Batches are always written to their segments first. A *commit* copies each waiting partition's *tail* (the unsynced
//! bytes at its end) into the journal, and syncs only the journal. After a crash, the *replay* writes the entries back
//! into the segments, before the partitions are recovered.
//!
//! The journal has two files. When one is full, commits continue in the other, and a *checkpoint* syncs the segments
//! that have data in the full file. The full file can then be overwritten. (This is unrelated to Kafka's checkpoint
//! files.) The checkpoint advances in steps as the other file fills up, so that commits never queue behind all of its
//! syncs at once. A segment is *due* when this pace requires it to be synced. If the checkpoint falls behind, commits
//! wait for it briefly, because a full journal would delay them for much longer.
//!
//! An entry is a copy of records, and must not outlive their deletion for long. The log therefore requests an *erasure*
//! at fixed intervals. The erasure checkpoints each file in turn, and then truncates it. Commits continue in the other
//! file meanwhile.
//!
//! The journal is only an optimization. If it is full, disabled or fails, each partition syncs its own segment.
//!
//! `src/guide/design/durability_and_recovery.md` explains the design.
//!
//! # Invariants
//!
//! 1. Each entry carries the id of a [`JournalStamp`], an empty file in the partition's directory. The entry applies
//!    only while that file exists.
//! 2. While a stamp exists, the bytes that its entries describe never change. A partition syncs its segment and removes
//!    the stamp before it truncates or replaces a segment, and a new stamp gets a new id. Any valid entry can therefore
//!    be replayed at any time, even a stale one in a reused file or one from a failed commit.
//! 3. An entry is overwritten or erased only after its bytes are synced in the segment, or its stamp is removed.
//! 4. Both files are durable before a stamp is created, and are removed only after the removal of every stamp is
//!    durable. A stamp without both files therefore shows that entries may have been lost.
//! 5. No entry is acknowledged until its stamp is durable. A commit syncs the directories of the stamps that it has
//!    created before it ends, even if it fails, because later commits rely on those stamps too.
//!
//! # Locks
//!
//! The journal's locks are never held during I/O or a call to a partition. The exception is `Journal::writer`, which
//! only the thread that commits or erases takes. A thread that holds a partition's writer lock must not wait for a
//! commit.

mod files;
mod format;

use std::fmt;
use std::io::IoSlice;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::config::JournalConfig;
use crate::error::{Error, Result};
use crate::segment::SegmentFileName;
use crate::storage::directory::sync_directory;
use crate::storage::{Storage, StorageFile};
use crate::types::Offset;
use crate::util::collections::SortedMap;
use crate::util::mutants;
use crate::util::random::Random;
use crate::util::size_class::MAX_SMALL_BYTES;
use crate::util::sync::{Condvar, Mutex, MutexGuard, wait_for};

pub(crate) use files::{LogStamps, check_exists, remove_files};
use format::ENTRY_HEADER_BYTES;
pub(crate) use format::{Entry, FILE_NAMES, JournalStamp, VERSION};

/// The maximum size of a tail that goes into the journal. A larger tail is synced in its segment instead, because
/// writing it twice would cost more than an fsync, and the small tails would have to wait for it.
pub(crate) const MAX_TAIL_BYTES: u64 = MAX_SMALL_BYTES as u64;
/// A journal file counts as full once it holds more than this many bytes for each partition with entries in it, on
/// average. The journal then takes no more space than the preallocation that those partitions would otherwise have, and
/// a checkpoint still needs few fsyncs.
const FILE_BYTES_PER_PARTITION: u64 = 256 << 10;
/// Limits the duration of a commit. Further partitions wait for the next commit.
const MAX_COMMIT_BYTES: u64 = 4 << 20;
/// The maximum size of one write call. Larger writes make Linux cache the file in larger units, and a later small
/// commit would have to write out a whole unit.
const WRITE_BYTES: usize = 64 << 10;
/// Whenever a commit has collected this many bytes, it writes them and starts their writeback, so that the disk works
/// while it collects the rest.
const WRITEBACK_BYTES: usize = 256 << 10;
/// One step of a checkpoint syncs the segments that are due together, but at least this many.
const MIN_STEP_SEGMENTS: usize = 4;
/// A commit of 2 MiB makes about 11 segments due. A step must sync more than that at once, or the checkpoint would fall
/// behind whenever syncs are slow.
const MAX_STEP_SEGMENTS: usize = 16;
/// A checkpoint is behind if more than this many segments are due.
const MAX_DUE_SEGMENTS: u64 = 16;
/// The longest that a commit waits for a checkpoint that is behind.
const MAX_CHECKPOINT_WAIT: Duration = Duration::from_millis(20);

/// The interval between erasures. A deleted record must leave the journal within an hour, even if one of them fails.
pub(crate) const ERASURE_INTERVAL: Duration = Duration::from_secs(20 * 60);
const _: () = assert!(2 * ERASURE_INTERVAL.as_secs() < 3600, "a deleted record could stay for over an hour");

/// Calls an operation with each index below a count, possibly on several threads, and waits for all calls.
pub(crate) type Overlap = Box<dyn Fn(usize, &(dyn Fn(usize) + Sync)) + Send + Sync>;

/// A partition, as the journal sees it.
pub(crate) trait JournalClient: Send + Sync {
    /// Returns the partition's directory.
    fn directory(&self) -> &Path;

    /// Returns the unsynced tail for a commit. If there is one, the journal must later finish or abort the commit.
    /// Returns `None` if the partition is busy or must sync its own files.
    fn begin_commit(&self) -> Option<UnsyncedTail>;

    /// Makes the stamp that [`Self::begin_commit`] has created durable. Returns `false` if that fails.
    fn sync_stamp(&self) -> bool;

    /// Reports that the entry from [`Self::begin_commit`] has become durable.
    fn finish_commit(&self, end: Offset, reset_count: u64);

    /// Reports that the entry from [`Self::begin_commit`] may not be durable.
    fn abort_commit(&self);

    /// Starts to write the active segment to disk, which shortens the next [`Self::sync_segment`].
    fn start_writeback(&self);

    /// Syncs the bytes that are durable only in the journal. Returns `false` if the partition still needs its entries.
    fn sync_segment(&self) -> bool;
}

/// The unsynced bytes at the end of a partition.
pub(crate) struct UnsyncedTail {
    pub(crate) entry: Entry,
    /// The offset after the entry's last record.
    pub(crate) end: Offset,
    /// The partition's reset count when `end` was read. Truncating or reopening the partition advances the count, and
    /// `end` may then refer to different records.
    pub(crate) reset_count: u64,
    /// Whether the entry's stamp was just created, and needs [`JournalClient::sync_stamp`].
    pub(crate) has_new_stamp: bool,
}

/// The *dependents* of a journal file: the partitions that have entries in it, by stamp id.
type Dependents = SortedMap<u64, Dependent>;

#[derive(Clone)]
struct Dependent {
    stamp: JournalStamp,
    client: Weak<dyn JournalClient>,
}

/// The tails that one commit has collected.
#[derive(Default)]
struct Commit {
    /// The entries that are not written yet.
    bytes: Vec<u8>,
    participants: Vec<Participant>,
    /// One segment path for each partition in `bytes` that is new to the current file. Before the write, the journal's
    /// permissions are restricted to those of these segments.
    new_sources: Vec<PathBuf>,
}

/// A partition whose tail is in a commit, with the arguments for its [`JournalClient::finish_commit`].
struct Participant {
    client: Arc<dyn JournalClient>,
    end: Offset,
    reset_count: u64,
    is_stamp_durable: AtomicBool,
}

impl Participant {
    fn is_stamp_durable(&self) -> bool {
        self.is_stamp_durable.load(Ordering::Relaxed)
    }

    fn sync_stamp(&self) {
        let is_synced = self.client.sync_stamp();
        self.is_stamp_durable.store(is_synced, Ordering::Relaxed);
    }
}

impl Commit {
    /// Adds the tail of a partition, if it has one to commit, and adds the partition to `dependents`.
    fn add_tail(&mut self, weak_client: Weak<dyn JournalClient>, dependents: &mut Dependents) {
        let Some(client) = weak_client.upgrade() else { return };
        let Some(UnsyncedTail { entry, end, reset_count, has_new_stamp }) = client.begin_commit() else { return };
        entry.encode(&mut self.bytes);
        if let crate::util::collections::Entry::Vacant(slot) = dependents.entry(entry.stamp_id) {
            let stamp = JournalStamp::new(client.directory(), entry.stamp_id);
            slot.insert(Dependent { stamp, client: weak_client });
            self.new_sources.push(client.directory().join(SegmentFileName::log(entry.base_offset).to_string()));
        }
        let is_stamp_durable = AtomicBool::new(!has_new_stamp);
        self.participants.push(Participant { client, end, reset_count, is_stamp_durable });
    }
}

/// The journal of a log directory.
pub(crate) struct Journal {
    storage: Arc<dyn Storage>,
    directory: PathBuf,
    config: JournalConfig,
    /// Asks another thread to call [`Self::checkpoint_step`] until it returns `false`. Must not block.
    request_checkpoint: Box<dyn Fn() + Send + Sync>,
    overlap: Overlap,
    random: Mutex<Random>,
    state: Mutex<State>,
    commit_finished: Condvar,
    checkpoint_caught_up: Condvar,
    /// Locked only by the thread that has set `is_committing`, so it never blocks, although it is held during I/O.
    writer: Mutex<FileWriter>,
}

#[derive(Default)]
struct State {
    is_enabled: bool,
    /// Whether a thread is writing a commit, or truncating a file.
    is_committing: bool,
    /// The partitions with unsynced appends, by the key that each got from `Journal::new_key`.
    waiting: SortedMap<u64, Weak<dyn JournalClient>>,
    /// The dependents of the previous file that the checkpoint has yet to sync.
    unsynced: Dependents,
    /// The dependents of the previous file whose sync failed. The file cannot be reused until each of these partitions
    /// has been reopened or deleted.
    failed: Dependents,
    /// The length of `unsynced` when the checkpoint began.
    checkpoint_len: u64,
    /// The number of segments in `unsynced` that can wait until the current file is fuller. The others are due.
    postponed: u64,
    checkpointer: Checkpointer,
    /// Whether the files may have entries that no erasure in progress will remove.
    needs_erasure: bool,
    /// While an erasure is in progress, only that erasure switches the files.
    erasure: Option<Erasure>,
    /// The error of the latest failed commit or erasure, until [`Journal::take_error`] returns it.
    error: Option<Error>,
}

/// The state of the thread that runs the steps of the checkpoint.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Checkpointer {
    #[default]
    Idle,
    /// It has been asked to run the steps that are due, but has not started.
    Requested,
    Running,
    /// A commit has timed out while waiting for the current step. Later commits do not wait for that step.
    Stalled,
}

/// The files that an erasure has yet to truncate.
///
/// Suppose that commits go to file 0 when the erasure begins (`BothFiles`). The erasure finishes the checkpoint of
/// file 1, truncates file 1, and switches the commits to it. File 0 is now the previous file (`PreviousFile`). The
/// erasure checkpoints and truncates file 0, and ends.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Erasure {
    BothFiles,
    PreviousFile,
}

impl State {
    /// Returns the number of segments that the checkpoint must sync now to keep pace with the current file.
    fn due_segments(&self) -> u64 {
        (self.unsynced.len() as u64).saturating_sub(self.postponed)
    }

    /// Returns the largest number of segments that the next step of the checkpoint syncs.
    fn step_segments(&self) -> usize {
        // An erasure does not wait for the current file to fill up, so it postpones no segment.
        let wanted = match self.erasure {
            Some(_) => self.unsynced.len(),
            None => usize::try_from(self.due_segments()).unwrap_or(usize::MAX),
        };
        wanted.clamp(MIN_STEP_SEGMENTS, MAX_STEP_SEGMENTS)
    }

    fn is_step_due(&self) -> bool {
        self.due_segments() > 0 || self.erasure.is_some()
    }

    /// Starts the checkpoint of the previous file, in which `dependents` have entries.
    fn begin_checkpoint(&mut self, dependents: Dependents) {
        self.checkpoint_len = dependents.len() as u64;
        self.unsynced = dependents;
    }

    /// Repeats the checkpoint for the partitions whose sync has failed.
    fn retry_checkpoint(&mut self) {
        let failed = std::mem::take(&mut self.failed);
        self.begin_checkpoint(failed);
    }

    /// Leaves the remaining files to the next erasure.
    const fn abandon_erasure(&mut self) {
        self.erasure = None;
        self.needs_erasure = true;
    }

    fn is_checkpoint_behind(&self) -> bool {
        self.due_segments() > MAX_DUE_SEGMENTS
    }
}

#[derive(Default)]
struct FileWriter {
    /// The files, once both have been created durably.
    files: Option<[Arc<dyn StorageFile>; 2]>,
    /// The index of the file that receives commits.
    current: usize,
    position: u64,
    dependents: Dependents,
    /// Whether a write has been attempted, so that there may be journal files to remove on close.
    is_used: bool,
}

impl FileWriter {
    /// Returns the size above which the current file counts as full. It grows with each partition that has entries.
    fn allowed_bytes(&self) -> u64 {
        FILE_BYTES_PER_PARTITION * self.dependents.len() as u64
    }

    /// Continues at the start of the other file. Returns the dependents of the file that was current.
    fn switch_file(&mut self) -> Dependents {
        self.current = 1 - self.current;
        self.position = 0;
        std::mem::take(&mut self.dependents)
    }
}

impl Journal {
    /// Creates a journal that is disabled until [`Self::enable`]. Performs no I/O.
    pub(crate) fn new(
        storage: Arc<dyn Storage>,
        directory: &Path,
        config: JournalConfig,
        seed: u64,
        request_checkpoint: Box<dyn Fn() + Send + Sync>,
        overlap: Overlap,
    ) -> Self {
        Self {
            storage,
            directory: directory.to_owned(),
            config,
            request_checkpoint,
            overlap,
            random: Mutex::new(Random::seeded(seed)),
            state: Mutex::new(State::default()),
            commit_finished: Condvar::new(),
            checkpoint_caught_up: Condvar::new(),
            writer: Mutex::new(FileWriter::default()),
        }
    }

    /// Allows commits, unless the configuration disables them. The files of the previous run must have been removed.
    pub(crate) fn enable(&self) {
        self.state.lock().is_enabled = self.config.max_bytes > 0;
    }

    /// Returns the size in bytes of the largest tail that a commit accepts.
    pub(crate) fn max_tail_bytes(&self) -> u64 {
        MAX_TAIL_BYTES.min(self.file_bytes() / 4)
    }

    /// Returns the maximum size of each of the two files.
    const fn file_bytes(&self) -> u64 {
        self.config.max_bytes / 2
    }

    /// Returns a random number, for use as a key in [`Self::add_waiting`].
    pub(crate) fn new_key(&self) -> u64 {
        self.random.lock().below(u64::MAX)
    }

    /// Returns a stamp with a new id, without creating its file.
    pub(crate) fn new_stamp(&self, directory: &Path) -> JournalStamp {
        // A run with the same seed repeats the random numbers. Mix in the directory name, so that a stamp left over
        // from such a run cannot match the entries of another partition.
        let name = crc32fast::hash(directory.file_name().unwrap_or_default().as_encoded_bytes());
        JournalStamp::new(directory, self.new_key() ^ u64::from(name))
    }

    /// Includes a partition in the next commit.
    pub(crate) fn add_waiting(&self, key: u64, client: Weak<dyn JournalClient>) {
        self.state.lock().waiting.insert(key, client);
    }

    pub(crate) fn remove_waiting(&self, key: u64) {
        self.state.lock().waiting.remove(&key);
    }

    /// Returns whether a commit is in progress, or enough partitions are waiting to start one.
    pub(crate) fn is_in_demand(&self) -> bool {
        let state = self.state.lock();
        state.is_committing || self.should_commit(&state)
    }

    fn should_commit(&self, state: &State) -> bool {
        state.is_enabled && state.waiting.len() >= self.config.min_partitions
    }

    /// Waits for any commit in progress, and then commits the waiting partitions, starting with the one at `key`.
    /// Returns early once `is_done` returns `true`.
    ///
    /// The caller must check whether its records are durable afterwards, and sync its own segment if they are not.
    pub(crate) fn commit(&self, key: u64, is_done: impl Fn() -> bool) {
        let mut state = self.state.lock();
        while state.is_committing && !is_done() {
            self.commit_finished.wait(&mut state);
        }
        if is_done() || !self.should_commit(&state) || !state.waiting.contains_key(&key) {
            return;
        }
        state.is_committing = true;
        state.needs_erasure = true;
        drop(state);
        let _guard = CommitGuard(self);
        self.wait_for_checkpoint();
        let mut writer = self.writer.lock();
        if self.is_full(&writer) {
            let has_switched = self.switch_files(&mut writer);
            if !has_switched {
                self.advance_checkpoint(&writer);
                return;
            }
        }
        let mut commit = Commit::default();
        let result = self.commit_waiting(&mut writer, key, &mut commit);
        if let Err(error) = &result {
            self.record_failure(&mut writer, error);
        }
        self.sync_new_stamps(&commit.participants);
        // Advance the checkpoint before notifying the partitions, because the disk is idle from now until the next
        // commit.
        self.advance_checkpoint(&writer);
        for participant in commit.participants {
            if result.is_ok() && participant.is_stamp_durable() {
                participant.client.finish_commit(participant.end, participant.reset_count);
            } else {
                participant.client.abort_commit();
            }
        }
    }

    /// Makes the stamps that a commit has created durable (invariant 5). An entry may reach the disk before its stamp,
    /// because the replay ignores an entry without one.
    fn sync_new_stamps(&self, participants: &[Participant]) {
        let unsynced: Vec<_> = participants.iter().filter(|participant| !participant.is_stamp_durable()).collect();
        (self.overlap)(unsynced.len(), &|index| unsynced[index].sync_stamp());
    }

    /// Delays a commit briefly if the checkpoint is behind. Each sync of the checkpoint needs several disk operations
    /// in sequence, so it cannot keep up if all of them queue behind large commits.
    fn wait_for_checkpoint(&self) {
        let mut state = self.state.lock();
        if !state.is_checkpoint_behind() || state.checkpointer != Checkpointer::Running {
            return;
        }
        wait_for(&self.checkpoint_caught_up, &mut state, MAX_CHECKPOINT_WAIT);
        if state.is_checkpoint_behind() {
            state.checkpointer = Checkpointer::Stalled;
        }
    }

    /// Requests the steps of the checkpoint that are due. All are due once the current file is three quarters full.
    ///
    /// Suppose that the checkpoint began with 60 segments, and that the current file may grow to 8 MiB. At 2 MiB, the
    /// file is a third of the way to 6 MiB, so 20 segments should have been synced, and 40 are postponed.
    fn advance_checkpoint(&self, writer: &FileWriter) {
        let all_due_at = writer.allowed_bytes().min(self.file_bytes()) / 4 * 3;
        let remaining_bytes = if self.is_full(writer) { 0 } else { all_due_at.saturating_sub(writer.position) };
        let mut state = self.state.lock();
        state.postponed = state.checkpoint_len * remaining_bytes / all_due_at.max(1);
        self.request_due_steps(state);
    }

    fn request_due_steps(&self, mut state: MutexGuard<'_, State>) {
        if state.is_step_due() && state.checkpointer == Checkpointer::Idle {
            state.checkpointer = Checkpointer::Requested;
            drop(state);
            (self.request_checkpoint)();
        }
    }

    /// Returns whether the current file must not receive another commit.
    fn is_full(&self, writer: &FileWriter) -> bool {
        writer.position > writer.allowed_bytes() || !self.fits_entry(self.file_bytes() - writer.position)
    }

    /// Returns whether `free_bytes` is enough for an entry of the maximum size.
    fn fits_entry(&self, free_bytes: u64) -> bool {
        free_bytes >= self.max_tail_bytes() + ENTRY_HEADER_BYTES as u64
    }

    /// Adds the waiting partitions to `commit`, starting with the one at `key`, and makes their tails durable. Those
    /// that do not fit keep waiting.
    fn commit_waiting(&self, writer: &mut FileWriter, key: u64, commit: &mut Commit) -> Result<()> {
        // Create the files before any stamp (invariant 4).
        let file = self.current_file(writer)?;
        if writer.position == 0 {
            commit.bytes = format::file_header();
        }
        let max_position = self.file_bytes().min(writer.position + MAX_COMMIT_BYTES);
        let mut waiting = std::mem::take(&mut self.state.lock().waiting);
        let mut next = waiting.remove(&key);
        let mut written = Ok(());
        while let Some(client) = next {
            commit.add_tail(client, &mut writer.dependents);
            if commit.bytes.len() >= WRITEBACK_BYTES {
                written = self.write(writer, &*file, commit);
                file.start_writeback(0..writer.position);
            }
            if written.is_err() {
                break;
            }
            let next_entry_position = writer.position + commit.bytes.len() as u64;
            if !self.fits_entry(max_position - next_entry_position) {
                break;
            }
            next = waiting.pop_first().map(|(_, client)| client);
        }
        // The partitions that were not reached keep waiting, even if a write has failed.
        self.state.lock().waiting.extend(waiting);
        written?;
        if commit.participants.is_empty() {
            return Ok(());
        }
        self.write(writer, &*file, commit)?;
        file.sync().map_err(|error| Error::io(Error::SYNC, self.current_path(writer), error))
    }

    fn current_path(&self, writer: &FileWriter) -> PathBuf {
        self.directory.join(FILE_NAMES[writer.current])
    }

    fn record_failure(&self, writer: &mut FileWriter, error: &Error) {
        self.state.lock().error = Some(error.clone());
        // Mark the current file as full, so that the next commit switches to the other file, which may have space that
        // is already allocated.
        writer.position = self.file_bytes();
    }

    /// Returns an error if a commit or an erasure has failed since the last call. A failed checkpoint is not
    /// included, because the partition whose sync has failed reports that itself.
    pub(crate) fn take_error(&self) -> Option<Error> {
        self.state.lock().error.take()
    }

    /// Returns the file that receives commits, after durably creating both files if necessary.
    fn current_file(&self, writer: &mut FileWriter) -> Result<Arc<dyn StorageFile>> {
        if let Some(files) = &writer.files {
            return Ok(Arc::clone(&files[writer.current]));
        }
        writer.is_used = true;
        let files = [self.create_file(FILE_NAMES[0])?, self.create_file(FILE_NAMES[1])?];
        sync_directory(&*self.storage, &self.directory)?;
        let current = Arc::clone(&files[writer.current]);
        writer.files = Some(files);
        Ok(current)
    }

    fn create_file(&self, name: &str) -> Result<Arc<dyn StorageFile>> {
        let path = self.directory.join(name);
        // An earlier attempt may have created the file and then failed.
        let file = self.storage.open(&path, 0).or_else(|_| self.storage.create(&path, 0));
        file.map_err(|error| Error::io("create", &path, error))
    }

    /// Denies access to both journal files to users who cannot read `source`. That includes a file that is still empty,
    /// because another user could open it now and read it later.
    fn restrict_access(&self, source: &Path) -> Result<()> {
        for name in FILE_NAMES {
            let path = self.directory.join(name);
            let restricted = self.storage.restrict_access(&path, source);
            restricted.map_err(|error| Error::io("restrict the permissions of", &path, error))?;
        }
        Ok(())
    }

    /// Moves the entries that `commit` has collected to `file`, which is the current file. First restricts the
    /// journal's permissions to those of the entries' segments.
    fn write(&self, writer: &mut FileWriter, file: &dyn StorageFile, commit: &mut Commit) -> Result<()> {
        for source in &commit.new_sources {
            self.restrict_access(source)?;
        }
        commit.new_sources.clear();
        for chunk in commit.bytes.chunks(WRITE_BYTES) {
            let written = file.write(writer.position, &[IoSlice::new(chunk)]);
            written.map_err(|error| Error::io("write", self.current_path(writer), error))?;
            writer.position += chunk.len() as u64;
        }
        commit.bytes.clear();
        Ok(())
    }

    /// Continues in the other file and starts the checkpoint of the current one. Returns whether it did.
    ///
    /// It does not switch during an erasure, or while the other file is still needed because its checkpoint is running
    /// or has failed. If that checkpoint has failed, this begins it again for the partitions that failed.
    fn switch_files(&self, writer: &mut FileWriter) -> bool {
        let mut state = self.state.lock();
        if !state.unsynced.is_empty() || state.erasure.is_some() {
            return false;
        }
        if !state.failed.is_empty() {
            state.retry_checkpoint();
            return false;
        }
        state.begin_checkpoint(writer.switch_file());
        true
    }

    /// Asks the checkpoint to remove all entries that have been written so far. Does not block.
    pub(crate) fn request_erasure(&self) {
        let mut state = self.state.lock();
        if !state.needs_erasure || state.erasure.is_some() {
            return;
        }
        state.needs_erasure = false;
        state.erasure = Some(Erasure::BothFiles);
        // The previous file cannot be erased while it has partitions whose sync has failed. If its checkpoint has
        // ended, try those partitions again.
        if state.unsynced.is_empty() {
            state.retry_checkpoint();
        }
        self.request_due_steps(state);
    }

    /// Truncates the previous file, whose checkpoint has ended. If the erasure also covers the current file, then
    /// switches the files, so that the next checkpoint releases that one.
    fn erase_previous_file(&self, erasure: Erasure) {
        let mut state = self.state.lock();
        while state.is_committing {
            self.commit_finished.wait(&mut state);
        }
        // A partition whose sync has failed still needs its entries. `close` clears the list of those partitions, so
        // nothing may be erased once the journal is disabled either.
        if !state.is_enabled || !state.failed.is_empty() {
            state.abandon_erasure();
            return;
        }
        state.is_committing = true;
        drop(state);
        let _guard = CommitGuard(self);
        let mut writer = self.writer.lock();
        let result = self.truncate_previous_file(&writer);
        let mut state = self.state.lock();
        match (result, erasure) {
            (Ok(()), Erasure::BothFiles) => {
                state.begin_checkpoint(writer.switch_file());
                state.erasure = Some(Erasure::PreviousFile);
            }
            (Ok(()), Erasure::PreviousFile) => state.erasure = None,
            (Err(error), _) => {
                state.error = Some(error);
                state.abandon_erasure();
            }
        }
    }

    fn truncate_previous_file(&self, writer: &FileWriter) -> Result<()> {
        let Some(files) = &writer.files else { return Ok(()) };
        let previous = 1 - writer.current;
        let path = self.directory.join(FILE_NAMES[previous]);
        files[previous].truncate(0).map_err(|error| Error::io("truncate", &path, error))?;
        files[previous].sync().map_err(|error| Error::io(Error::SYNC, &path, error))
    }

    /// Syncs a few partitions that depend on the previous file, or erases that file once none does. Returns `false` if
    /// no step is due. Only one thread at a time may call this.
    pub(crate) fn checkpoint_step(&self) -> bool {
        let mut state = self.state.lock();
        if !state.is_step_due() {
            state.checkpointer = Checkpointer::Idle;
            return false;
        }
        state.checkpointer = Checkpointer::Running;
        if let Some(erasure) = state.erasure
            && state.unsynced.is_empty()
        {
            drop(state);
            self.erase_previous_file(erasure);
            return true;
        }
        let step: Vec<_> = state.unsynced.values().take(state.step_segments()).cloned().collect();
        drop(state);
        for dependent in &step {
            if let Some(client) = dependent.client.upgrade() {
                client.start_writeback();
            }
        }
        (self.overlap)(step.len(), &|index| self.checkpoint_dependent(&step[index]));
        true
    }

    fn checkpoint_dependent(&self, dependent: &Dependent) {
        let is_released = self.try_release(dependent);
        let mut state = self.state.lock();
        state.unsynced.remove(&dependent.stamp.id);
        if !is_released {
            state.failed.insert(dependent.stamp.id, dependent.clone());
        }
        if !state.is_checkpoint_behind() {
            self.checkpoint_caught_up.notify_all();
        }
    }

    /// Asks a partition to sync its segment. Returns whether its entries are no longer needed, because the sync has
    /// succeeded or the stamp is gone.
    fn try_release(&self, dependent: &Dependent) -> bool {
        mutants::inject!(JOURNAL_RELEASED_EARLY, return true);
        if let Some(client) = dependent.client.upgrade() {
            let is_synced = client.sync_segment();
            if is_synced {
                return true;
            }
        }
        dependent.stamp.is_removed(&*self.storage)
    }

    /// Stops commits, and removes the files unless a partition may still have a stamp. The partitions must be closed.
    /// The files are also kept if a partition failed to close, because a power loss could bring back a stamp that the
    /// partition has removed.
    pub(crate) fn close(&self, all_closed_cleanly: bool) -> Result<()> {
        let mut state = self.state.lock();
        state.is_enabled = false;
        while state.is_committing {
            self.commit_finished.wait(&mut state);
        }
        state.unsynced.clear();
        state.failed.clear();
        drop(state);
        let FileWriter { is_used, files, .. } = std::mem::take(&mut *self.writer.lock());
        drop(files);
        if !is_used || !all_closed_cleanly {
            return Ok(());
        }
        // Look at the directories, because a stamp outlives the checkpoint of its entries. Recovery would report data
        // loss if it found a stamp without a journal.
        let Some(found) = LogStamps::find(&*self.storage, &self.directory)? else { return Ok(()) };
        if found.stamps.is_empty() && found.error.is_none() {
            remove_files(&*self.storage, &self.directory)?;
        }
        Ok(())
    }
}

impl fmt::Debug for Journal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Journal").field("directory", &self.directory).finish_non_exhaustive()
    }
}

/// Ends a commit and wakes the threads that wait for it, even after a panic.
struct CommitGuard<'a>(&'a Journal);

impl Drop for CommitGuard<'_> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.is_committing = false;
        // Disable the journal after a panic. The partitions of the interrupted commit wrongly assume that their tails
        // were written, so their next entries would leave a gap.
        if std::thread::panicking() {
            state.is_enabled = false;
        }
        self.0.commit_finished.notify_all();
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;
    use crate::storage::MemoryStorage;

    /// A partition that starts a commit while the checkpoint syncs it.
    struct StalledClient {
        journal: Arc<Journal>,
        /// For each sync, whether its commit waited for the checkpoint and gave up.
        timeouts: Mutex<Vec<bool>>,
    }

    impl JournalClient for StalledClient {
        fn directory(&self) -> &Path {
            Path::new("/")
        }

        fn begin_commit(&self) -> Option<UnsyncedTail> {
            None
        }

        fn sync_stamp(&self) -> bool {
            true
        }

        fn finish_commit(&self, _end: Offset, _reset_count: u64) {}

        fn abort_commit(&self) {}

        fn start_writeback(&self) {}

        fn sync_segment(&self) -> bool {
            let before = self.journal.state.lock().checkpointer;
            self.journal.add_waiting(0, Weak::<Self>::new());
            self.journal.commit(0, || false);
            let after = self.journal.state.lock().checkpointer;
            self.timeouts.lock().push(before == Checkpointer::Running && after == Checkpointer::Stalled);
            true
        }
    }

    #[test]
    fn one_commit_per_step_waits_for_a_checkpoint_that_is_behind() {
        let config = JournalConfig::new().min_partitions(1);
        let storage = MemoryStorage::new(1).shared();
        let in_order: Overlap = Box::new(|count, operation| (0..count).for_each(operation));
        let journal = Arc::new(Journal::new(storage, Path::new("/"), config, 1, Box::new(|| ()), in_order));
        journal.enable();
        let client = Arc::new(StalledClient { journal: Arc::clone(&journal), timeouts: Mutex::default() });
        let segments = MAX_DUE_SEGMENTS + 2 * MAX_STEP_SEGMENTS as u64;
        for id in 0..segments {
            let stamp = JournalStamp::new(client.directory(), id);
            journal.state.lock().unsynced.insert(id, Dependent { stamp, client: Arc::downgrade(&client) as _ });
        }
        while journal.checkpoint_step() {}

        let mut expected = vec![false; usize::try_from(segments).unwrap()];
        expected[0] = true;
        expected[MAX_STEP_SEGMENTS] = true;
        assert_eq!(*client.timeouts.lock(), expected);
    }
}
