//! Compares a process that has rolled many segments with a new process on the same files.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use taffrail::clock::ManualClock;
use taffrail::config::{Durability, Retention};
use taffrail::storage::FileStorage;
use taffrail::{Offset, Partition, PartitionConfig, ReadOptions, Timestamp};

use crate::heap;
use crate::support::child::isolated;
use crate::support::wal;

const SEGMENTS: u64 = 60;
const BATCHES_PER_SEGMENT: u64 = 4;
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

struct Process {
    partition: Partition,
    clock: Arc<ManualClock>,
}

#[derive(Debug)]
struct Resources {
    descriptors: usize,
    maps: usize,
    heap_bytes: usize,
}

impl Process {
    fn start(directory: &Path) -> Self {
        let clock = Arc::new(ManualClock::at(Timestamp(1_000_000)));
        let config = PartitionConfig::new().durability(Durability::Os).retention(Retention::forever());
        let config = config.index_interval_bytes(100).index_idle_timeout(IDLE_TIMEOUT);
        let builder = Partition::builder(directory).config(config).clock(Arc::clone(&clock) as _);
        let partition = builder.storage(Arc::new(FileStorage::new().max_open_files(500))).open().unwrap();
        Self { partition, clock }
    }

    fn fill(&self) {
        for _ in 0..SEGMENTS {
            for _ in 0..BATCHES_PER_SEGMENT {
                wal::append(&self.partition, 10, "value");
            }
            self.partition.roll().unwrap();
        }
    }

    fn read_everything(&self) {
        for offset in 0..self.partition.log_end_offset().0 {
            let fetched = self.partition.read(Offset(offset), ReadOptions::new().max_bytes(1)).unwrap();
            assert_eq!(fetched.records().next().unwrap().offset(), Offset(offset));
        }
    }

    fn maintain_later(&self) {
        self.clock.advance(IDLE_TIMEOUT);
        self.partition.maintain().unwrap();
    }

    fn resources_when_idle(&self, directory: &Path) -> Resources {
        for _ in 0..3 {
            self.maintain_later();
        }
        let heap_bytes = heap::thread_bytes();
        let maps = fs::read_to_string("/proc/self/maps").unwrap();
        let maps = maps.lines().filter(|line| line.contains(directory.to_str().unwrap())).count();
        Resources { descriptors: open_files(directory).len(), maps, heap_bytes }
    }
}

/// Returns the names of the open files in `directory`.
fn open_files(directory: &Path) -> Vec<String> {
    let mut names = Vec::new();
    for entry in fs::read_dir("/proc/self/fd").unwrap() {
        if let Ok(target) = fs::read_link(entry.unwrap().path())
            && let Ok(name) = target.strip_prefix(directory)
        {
            names.push(name.display().to_string());
        }
    }
    names
}

#[test]
fn old_process_holds_no_more_than_a_new_one() {
    isolated(|| {
        let parent = tempfile::tempdir().unwrap();
        let directory = parent.path().join("events-0");
        heap::reset_thread();
        let process = Process::start(&directory);
        process.fill();
        // Each round opens and closes the same files again.
        for _ in 0..5 {
            process.read_everything();
            process.resources_when_idle(&directory);
        }
        let old = process.resources_when_idle(&directory);
        process.partition.clone().close().unwrap();
        drop(process);

        heap::reset_thread();
        let new = Process::start(&directory).resources_when_idle(&directory);
        println!("old: {old:?}, new: {new:?}");
        assert!(old.descriptors <= 6 && new.descriptors <= 6, "old: {old:?}, new: {new:?}");
        assert!(old.maps <= new.maps, "old: {old:?}, new: {new:?}");
        // The queue of open files keeps the capacity that it once needed.
        assert!(old.heap_bytes <= new.heap_bytes + new.heap_bytes / 4, "old: {old:?}, new: {new:?}");
    });
}

#[test]
fn roll_closes_the_indexes() {
    let parent = tempfile::tempdir().unwrap();
    let directory = parent.path().join("events-0");
    let process = Process::start(&directory);
    process.fill();
    let mut names = open_files(&directory);
    names.retain(|name| name.ends_with("index"));
    assert_eq!(names.len(), 0, "{names:?}");
}

#[test]
fn segment_stays_open_while_it_is_read() {
    let parent = tempfile::tempdir().unwrap();
    let directory = parent.path().join("events-0");
    let process = Process::start(&directory);
    process.fill();
    for _ in 0..5 {
        process.partition.read(Offset(0), ReadOptions::new().max_bytes(1)).unwrap();
        process.maintain_later();
        assert!(open_files(&directory).contains(&"00000000000000000000.log".to_owned()));
    }
}
