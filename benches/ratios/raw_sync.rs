//! The baseline for synced writes: threads append to plain files and share syncs through group commit.
//!
//! Each thread copies and checksums a record, writes it under the file's lock, and waits until it is synced. If no sync
//! is in progress, the thread syncs for all waiting threads. It reads the end position of the data, calls `fdatasync`
//! without holding a lock, publishes the synced position, and wakes the others. With one thread, this is a plain loop
//! of `write` and `fdatasync`.
//!
//! Writes go to zero-filled, preallocated space, so that few syncs change the file length. With one thread, the whole
//! file is preallocated before timing starts. With several, preallocation is incremental, as in taffrail: if less than
//! half of the space remains, the syncing thread extends the file first. The baseline and taffrail therefore write the
//! same bytes. With `--filled`, the whole file is preallocated even with several threads. A real log cannot do that,
//! because it does not know its final size.

use std::fs::File;
use std::path::Path;
use std::sync::Barrier;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::Result;
use parking_lot::{Condvar, Mutex};

use crate::data::{RecordSource, SyncParams, batch_bytes};
use crate::positional::FileExt as _;
use crate::raw::Block;

/// A file with a write lock and group commit.
struct SharedFile {
    file: File,
    end: Mutex<EndPositions>,
    /// The number of bytes to preallocate ahead of the data, or `None` if the whole file is preallocated.
    preallocation: Option<u64>,
    written_position: AtomicU64,
    synced_position: AtomicU64,
    syncing: Mutex<bool>,
    sync_finished: Condvar,
}

/// The byte positions at which the data and the preallocated space end.
struct EndPositions {
    data: u64,
    preallocated: u64,
}

impl SharedFile {
    /// Creates and syncs a zero-filled file of `preallocation` bytes, or of `len` bytes if that is `None`.
    fn create(path: &Path, len: u64, preallocation: Option<u64>) -> Self {
        let file = File::create_new(path).expect("failed to create the file");
        let preallocated = preallocation.unwrap_or(len);
        write_zeros(&file, 0, preallocated);
        file.sync_all().expect("failed to sync the file");
        Self {
            file,
            end: Mutex::new(EndPositions { data: 0, preallocated }),
            preallocation,
            written_position: AtomicU64::new(0),
            synced_position: AtomicU64::new(0),
            syncing: Mutex::new(false),
            sync_finished: Condvar::new(),
        }
    }

    /// Writes at the end and returns the new end.
    fn append(&self, block: &[u8]) -> u64 {
        let mut end = self.end.lock();
        self.file.write_all_at(block, end.data).expect("failed to write the file");
        end.data += block.len() as u64;
        self.written_position.store(end.data, Ordering::Release);
        end.data
    }

    /// Extends the preallocated space if less than half of it remains.
    fn preallocate(&self, preallocation: u64) {
        let mut end = self.end.lock();
        if end.preallocated < end.data + preallocation / 2 {
            let target = end.data + preallocation;
            write_zeros(&self.file, end.preallocated, target);
            end.preallocated = target;
        }
    }

    /// Blocks until all bytes before `position` are synced.
    fn sync_to(&self, position: u64) {
        let mut syncing = self.syncing.lock();
        while self.synced_position.load(Ordering::Acquire) < position {
            if *syncing {
                self.sync_finished.wait(&mut syncing);
                continue;
            }
            *syncing = true;
            drop(syncing);
            if let Some(preallocation) = self.preallocation {
                self.preallocate(preallocation);
            }
            let end = self.written_position.load(Ordering::Acquire);
            self.file.sync_data().expect("failed to sync the file");
            self.synced_position.store(end, Ordering::Release);
            syncing = self.syncing.lock();
            *syncing = false;
            self.sync_finished.notify_all();
        }
    }
}

/// Writes zeros in 64 KiB chunks. On kernels with large folios, bigger chunks slow down later syncs of small writes.
fn write_zeros(file: &File, from: u64, to: u64) {
    static ZEROS: [u8; 64 << 10] = [0; 64 << 10];
    let mut position = from;
    while position < to {
        let count = ZEROS.len().min(usize::try_from(to - position).unwrap_or(ZEROS.len()));
        file.write_all_at(&ZEROS[..count], position).expect("failed to write the file");
        position += count as u64;
    }
}

/// Appends one record at a time from each thread, and waits for each to be synced.
pub(crate) fn synced_appends(params: SyncParams) -> Result<Duration> {
    let directory = tempfile::tempdir()?;
    let len = (batch_bytes(params.record_bytes, 1) * params.operations) as u64;
    let paths = (0..params.files).map(|index| directory.path().join(format!("raw-{index}")));
    let files: Vec<_> = paths.map(|path| SharedFile::create(&path, len, params.preallocation)).collect();
    time_concurrently(params.threads, |thread| {
        let file = &files[thread % files.len()];
        let mut source = RecordSource::new(params.record_bytes);
        let mut block = Block::new(params.record_bytes, 1);
        Ok(move || {
            for _ in 0..params.operations / params.threads {
                file.sync_to(file.append(block.fill(&mut source)));
            }
            Ok(())
        })
    })
}

/// Starts one closure per thread simultaneously, and returns the time until the last one finishes.
pub(crate) fn time_concurrently<W>(threads: usize, prepare: impl Fn(usize) -> Result<W>) -> Result<Duration>
where
    W: FnOnce() -> Result<()> + Send,
{
    let works = (0..threads).map(prepare).collect::<Result<Vec<_>>>()?;
    let ready = Barrier::new(threads + 1);
    let started = std::thread::scope(|scope| {
        for work in works {
            scope.spawn(|| {
                ready.wait();
                work().expect("a thread failed");
            });
        }
        ready.wait();
        Instant::now()
    });
    Ok(started.elapsed())
}
