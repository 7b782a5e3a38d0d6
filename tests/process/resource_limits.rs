//! Checks that logs leave address space and descriptors to the application, under real resource limits.

use std::fs;
use std::io::IoSlice;
use std::path::{Path, PathBuf};

use rustix::process::{Resource, Rlimit, setrlimit};
use taffrail::config::{Durability, Retention};
use taffrail::storage::{FileStorage, ReadMode, Storage};
use taffrail::testkit::LogTestExt as _;
use taffrail::{Log, Offset, ReadOptions, Record, TopicConfig};

use crate::support::child::isolated;
use crate::support::{WATCHDOG, wal};

/// The limit in bytes that `ulimit -v 4000000` sets.
const ADDRESS_SPACE: u64 = 4_000_000 << 10;

fn limit(resource: Resource, value: u64) {
    setrlimit(resource, Rlimit { current: Some(value), maximum: Some(value) }).unwrap();
}

fn mapped_storage() -> FileStorage {
    FileStorage::new().read_mode(ReadMode::Mapped)
}

/// Returns the size of each mapping of a file under `directory`.
fn mapping_sizes(directory: &Path) -> Vec<u64> {
    let size = |line: &str| {
        let (start, end) = line.split(' ').next().unwrap().split_once('-').unwrap();
        u64::from_str_radix(end, 16).unwrap() - u64::from_str_radix(start, 16).unwrap()
    };
    let maps = fs::read_to_string("/proc/self/maps").unwrap();
    maps.lines().filter(|line| line.contains(directory.to_str().unwrap())).map(size).collect()
}

/// Opens a log, and writes and reads one record in each partition.
fn open_and_use_log(path: &Path, partitions: u32) -> Log {
    let log = Log::open(path).unwrap();
    let config = TopicConfig::new().partitions(partitions).durability(Durability::Os).retention(Retention::forever());
    log.create_topic("orders", config).unwrap();
    for index in 0..partitions {
        let partition = log.raw_partition("orders", index).unwrap();
        wal::append(&partition, 1, "v");
        assert_eq!(partition.read(Offset(0), ReadOptions::new()).unwrap().records().count(), 1);
    }
    log
}

#[test]
fn small_partitions_leave_address_space_to_the_application() {
    isolated(|| {
        limit(Resource::As, ADDRESS_SPACE);
        let directory = tempfile::tempdir().unwrap();
        let _log = open_and_use_log(&directory.path().join("data"), 8);
        let sizes = mapping_sizes(directory.path());
        assert!(sizes.iter().sum::<u64>() <= 1 << 20, "{sizes:?}");
        let mut allocation = Vec::<u8>::new();
        allocation.try_reserve_exact(2 << 30).unwrap();
        std::hint::black_box(allocation);
    });
}

#[test]
fn logs_share_the_default_descriptor_budget() {
    isolated(|| {
        limit(Resource::Nofile, 256);
        let directory = tempfile::tempdir().unwrap();
        let logs = ["a", "b", "c"].map(|name| open_and_use_log(&directory.path().join(name), 50));
        // The logs share half of the 256 descriptors, so most of the other half must be free.
        let available = std::iter::from_fn(|| fs::File::open("/dev/null").ok()).take(110).collect::<Vec<_>>();
        assert_eq!(available.len(), 110);
        for log in logs {
            log.close().unwrap();
        }
    });
}

#[test]
fn reads_copy_instead_of_mapping_once_the_address_space_budget_is_used() {
    isolated(|| {
        limit(Resource::As, ADDRESS_SPACE);
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("sparse");
        fs::File::create(&path).unwrap().set_len(400 << 20).unwrap();
        // The second round shows that dropping a mapping returns its size to the budget.
        for _ in 0..2 {
            let reads = [(); 8].map(|()| mapped_storage().open(&path, 0).unwrap().read(0..1).unwrap());
            assert!(reads.iter().all(|bytes| bytes[..] == [0]));
            // Mappings may use a quarter of the address space, which is enough for two mappings of this file.
            assert_eq!(mapping_sizes(directory.path()), [400 << 20; 2]);
        }
    });
}

#[test]
fn mappings_that_readers_keep_alive_are_bounded() {
    isolated(|| {
        let directory = tempfile::tempdir().unwrap();
        let storage = mapped_storage();
        let mut reads = Vec::new();
        // Each of these mappings keeps a lock, and Linux searches the locks of one file linearly.
        for name in 0..330 {
            let path = directory.path().join(name.to_string());
            fs::write(&path, "v").unwrap();
            reads.extend((0..100).map(|_| storage.open(&path, 1 << 30).unwrap().read(0..1).unwrap()));
        }
        assert!(reads.iter().all(|bytes| bytes == "v"));
        // `FileStorage` keeps at most 32,768 mappings, about half of Linux's default `vm.max_map_count`. The remaining
        // reads copy their bytes instead.
        assert_eq!(mapping_sizes(directory.path()).len(), 32_768);
    });
}

#[test]
fn tail_reads_remap_only_when_the_file_doubles() {
    isolated(|| {
        let directory = tempfile::tempdir().unwrap();
        let file = mapped_storage().create(&directory.path().join("file"), 1 << 30).unwrap();
        let append_and_read = |position| {
            file.write(position, &[IoSlice::new(&[7; 4096])]).unwrap();
            file.read(position..position + 4096).unwrap()
        };
        let reads: Vec<_> = (0..4 << 20).step_by(4096).map(append_and_read).collect();
        assert!(reads.iter().all(|bytes| bytes[..] == [7; 4096]));
        // Consecutive reads are adjacent in memory unless the file was remapped or the bytes were copied. The map
        // doubles six times, from 64 KiB to 4 MiB.
        assert_eq!(reads.windows(2).filter(|pair| pair[0].as_ptr_range().end != pair[1].as_ptr()).count(), 6);
        assert!(mapping_sizes(directory.path()).iter().all(|size| *size <= 8 << 20));
    });
}

fn open_files(directory: &Path) -> Vec<PathBuf> {
    let descriptors = fs::read_dir("/proc/self/fd").unwrap();
    let paths = descriptors.filter_map(|entry| fs::read_link(entry.unwrap().path()).ok());
    paths.filter(|path| path.starts_with(directory)).collect()
}

#[test]
fn small_log_needs_few_descriptors_and_none_once_it_is_closed() {
    let directory = tempfile::tempdir().unwrap();
    let log = open_and_use_log(&directory.path().join("data"), 1);
    let mut consumer = log.consumer("g").subscribe(["orders"]).open().unwrap();
    let records = consumer.poll(WATCHDOG).unwrap();
    let mut producer = log.transactional_producer("a").open().unwrap();
    let transaction = producer.begin().unwrap();
    transaction.send("orders", Record::new("v")).unwrap().wait().unwrap();
    transaction.abort().unwrap();
    let count = open_files(directory.path()).len();
    // The records outlive their segment.
    let partition = log.raw_partition("orders", 0).unwrap();
    partition.roll().unwrap();
    partition.delete_records(partition.high_watermark()).unwrap();

    log.clone().close().unwrap();
    let _ = partition.stats();
    assert_eq!(open_files(directory.path()), Vec::<PathBuf>::new());
    assert_eq!(records.iter().count(), 1);
    assert!(count <= 30, "{count}");
}
