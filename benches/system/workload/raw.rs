//! The sustained raw loops. One thread writes the events in rounds, with one call per file, and reads them once.

use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, Write as _};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use anyhow::Result;

use super::driver::{Load, Rate};
use super::recorder::{Outcome, Recorder};
use crate::page_cache::start_writeback;

/// An event of 1 KiB with its key and headers.
const EVENT_BYTES: usize = 1100;
const REPLICAS: u32 = 3;
/// Makes writes of about 64 KiB on 200 partitions.
const REPLICATED_ROUND_EVENTS: usize = 12_000;
/// About 2 MiB.
const JOURNALED_ROUND_EVENTS: usize = 1900;
const JOURNAL_BYTES: u64 = 64 << 20;
const WRITEBACK_PERIOD: Duration = Duration::from_secs(2);
const PAUSE: Duration = Duration::from_micros(500);

/// Writes each event to three files, while another thread starts their writeback steadily.
pub(super) fn replicated(directory: &Path, load: Load, segment_bytes: u32) -> Result<Outcome> {
    let mut partitions = create_partitions(directory, REPLICAS * load.partitions, segment_bytes)?;
    let paths: Vec<_> = partitions.iter().map(|partition| partition.path.clone()).collect();
    let (stop, stopped) = mpsc::channel();
    let writeback = thread::spawn(move || write_back(&paths, &stopped));
    let recorder = run_rounds(load, &mut partitions, REPLICATED_ROUND_EVENTS, |_, _| Ok(()))?;
    drop(stop);
    writeback.join().expect("the writeback panicked")?;
    if load.rate == Rate::Unlimited {
        sync_all(&partitions)?;
    }
    Ok(recorder.finish())
}

/// Writes each event to its partition and to a journal. Syncs the journal after each round, and the partitions before
/// the journal is overwritten.
pub(super) fn journaled(directory: &Path, load: Load, segment_bytes: u32) -> Result<Outcome> {
    let mut partitions = create_partitions(directory, load.partitions, segment_bytes)?;
    let mut journal = File::create_new(directory.join("journal"))?;
    let recorder = run_rounds(load, &mut partitions, JOURNALED_ROUND_EVENTS, |partitions, bytes| {
        if journal.stream_position()? >= JOURNAL_BYTES {
            sync_all(partitions)?;
            journal.rewind()?;
        }
        journal.write_all(bytes)?;
        journal.sync_data()
    })?;
    Ok(recorder.finish())
}

/// `partitions` has the first replica of each partition, followed by any others. `commit` ends each round.
fn run_rounds(
    load: Load,
    partitions: &mut [Partition],
    max_events: usize,
    mut commit: impl FnMut(&[Partition], &[u8]) -> io::Result<()>,
) -> Result<Recorder> {
    let mut random = fastrand::Rng::with_seed(1);
    let mut buffer = vec![0; max_events * EVENT_BYTES];
    random.fill(&mut buffer);
    let mut recorder = Recorder::start();
    while recorder.started.elapsed() < load.duration {
        let now = recorder.started.elapsed();
        let upcoming = (recorder.events()..).take(max_events).map(|index| load.send_time(index, now));
        let send_times: Vec<_> = upcoming.take_while(|time| *time <= now).collect();
        if send_times.is_empty() {
            thread::sleep(PAUSE);
            continue;
        }
        let mut sizes = vec![0; load.partitions as usize];
        for _ in &send_times {
            sizes[random.usize(..load.partitions as usize)] += EVENT_BYTES;
        }
        for (partition, &size) in partitions.iter_mut().zip(sizes.iter().cycle()) {
            partition.append(&buffer[..size])?;
        }
        commit(partitions, &buffer[..send_times.len() * EVENT_BYTES])?;
        for (partition, &size) in partitions.iter_mut().zip(&sizes) {
            partition.reader.read_exact(&mut buffer[..size])?;
        }
        let now = recorder.started.elapsed();
        for send_time in send_times {
            recorder.record(send_time, now);
        }
    }
    Ok(recorder)
}

/// An active segment, and at most one older segment.
struct Partition {
    path: PathBuf,
    writer: File,
    reader: File,
    len: usize,
    segment_bytes: usize,
}

impl Partition {
    fn create(path: PathBuf, segment_bytes: usize) -> io::Result<Self> {
        Ok(Self { writer: File::create_new(&path)?, reader: File::open(&path)?, path, len: 0, segment_bytes })
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.len + bytes.len() > self.segment_bytes {
            self.roll()?;
        }
        self.len += bytes.len();
        self.writer.write_all(bytes)
    }

    fn roll(&mut self) -> io::Result<()> {
        let sealed = self.path.with_extension("sealed");
        // Removing an open file does not free it. Another thread does that by closing it, as retention would.
        let expired = File::open(&sealed);
        if expired.is_ok() {
            fs::remove_file(&sealed)?;
        }
        fs::rename(&self.path, sealed)?;
        let next = Self::create(self.path.clone(), self.segment_bytes)?;
        let previous = std::mem::replace(self, next);
        thread::spawn(move || {
            start_writeback(&previous.writer, previous.len as u64);
            drop(expired);
        });
        Ok(())
    }
}

fn create_partitions(directory: &Path, count: u32, segment_bytes: u32) -> io::Result<Vec<Partition>> {
    (0..count).map(|index| Partition::create(directory.join(index.to_string()), segment_bytes as usize)).collect()
}

fn sync_all(partitions: &[Partition]) -> io::Result<()> {
    for partition in partitions {
        start_writeback(&partition.writer, partition.len as u64);
    }
    partitions.iter().try_for_each(|partition| partition.writer.sync_data())
}

/// Starts the writeback of each file once per [`WRITEBACK_PERIOD`], until the sender of `stopped` is dropped.
fn write_back(paths: &[PathBuf], stopped: &Receiver<()>) -> Result<()> {
    const STEP_BYTES: u64 = 64 << 10;
    let pause = WRITEBACK_PERIOD / u32::try_from(paths.len())?;
    for path in paths.iter().cycle() {
        if stopped.recv_timeout(pause) == Err(RecvTimeoutError::Disconnected) {
            break;
        }
        // The file is missing during a roll.
        if let Ok(file) = File::open(path) {
            start_writeback(&file, file.metadata()?.len() / STEP_BYTES * STEP_BYTES);
        }
    }
    Ok(())
}
