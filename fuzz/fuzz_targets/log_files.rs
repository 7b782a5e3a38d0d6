//! Fuzzes opening a log whose checkpoint files or cluster metadata are corrupt.
//!
//! Opening may fail, but must not panic or make a large allocation. A log that opened once must open again.
//!
//! The low bits of the first byte select the file, and its top bit simulates an unclean shutdown. The remaining input
//! is either the file's new contents or a list of patches.

#![no_main]

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::OnceLock;

use libfuzzer_sys::fuzz_target;
use taffrail::storage::MemoryStorage;
use taffrail::testkit::LogTestExt as _;
use taffrail::{BatchBuilder, Log, Offset, ReadOptions, Record, Result, TopicConfig};

const FILES: [&str; 7] = [
    "data/meta.properties",
    "data/recovery-point-offset-checkpoint",
    "data/log-start-offset-checkpoint",
    "data/replication-offset-checkpoint",
    "data/cleaner-offset-checkpoint",
    METADATA_SNAPSHOT,
    "data/orders-0/partition.metadata",
];
const METADATA_SNAPSHOT: &str = "data/__taffrail_metadata-0/snapshot.taffrail";
const CLEAN_SHUTDOWN_FILE: &str = "data/.kafka_cleanshutdown";
/// The largest legitimate allocation for this small log is a segment's zero-filled preallocation.
const MAX_ALLOCATION_BYTES: usize = 16 << 20;

struct BoundedAllocator;

// SAFETY: every call is forwarded unchanged to the system allocator.
unsafe impl GlobalAlloc for BoundedAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if layout.size() > MAX_ALLOCATION_BYTES {
            eprintln!("allocation of {} bytes exceeds the limit", layout.size());
            std::process::abort();
        }
        // SAFETY: the caller upholds the contract of `GlobalAlloc::alloc`.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        // SAFETY: the caller upholds the contract of `GlobalAlloc::dealloc`.
        unsafe { System.dealloc(pointer, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: BoundedAllocator = BoundedAllocator;

fn open(storage: &MemoryStorage) -> Result<Log> {
    Log::builder("data").storage(storage.shared()).background_threads(false).seed(1).open()
}

/// Returns a closed log with two topics, a metadata snapshot and later metadata records, along with the path of the
/// last metadata segment.
fn fixture() -> (&'static MemoryStorage, &'static str) {
    static FIXTURE: OnceLock<(MemoryStorage, String)> = OnceLock::new();
    let (storage, metadata_log) = FIXTURE.get_or_init(|| {
        let storage = MemoryStorage::new(1);
        let log = open(&storage).expect("opening an empty log failed");
        log.create_topic("orders", TopicConfig::new().partitions(2)).expect("create_topic failed");
        // Write enough metadata records to trigger a snapshot.
        for index in 0..1_010 {
            log.set_topic_config("orders", TopicConfig::new().partitions(2).segment_bytes(1_000 + index))
                .expect("set_topic_config failed");
        }
        log.create_topic("payments", TopicConfig::new()).expect("create_topic failed");
        let mut batch = BatchBuilder::new();
        batch.push(&Record::new("v").key("k")).expect("the value is within limits");
        log.raw_partition("orders", 0)
            .expect("the partition should be open")
            .append(&mut batch)
            .expect("append failed")
            .wait()
            .expect("the append should become durable");
        log.close().expect("close failed");
        assert!(storage.contents(METADATA_SNAPSHOT).is_some());
        let paths = storage.paths().into_iter().map(|path| path.display().to_string());
        let metadata_log = paths.filter(|path| path.contains("__taffrail_") && path.ends_with(".log")).last();
        (storage, metadata_log.expect("the metadata log should have a segment"))
    });
    (storage, metadata_log)
}

/// Applies three-byte patches to a file. Each is a big-endian `u16` position and the new byte.
fn patch(storage: &MemoryStorage, path: &str, patches: &[u8]) {
    let mut bytes = storage.contents(path).expect("the file should exist in the fixture").to_vec();
    for patch in patches.chunks_exact(3) {
        let position = usize::from(u16::from_be_bytes([patch[0], patch[1]])) % bytes.len();
        bytes[position] = patch[2];
    }
    storage.set_contents(path, &bytes).expect("the file should exist in the fixture");
}

fuzz_target!(|data: &[u8]| {
    let Some((selector, content)) = data.split_first() else { return };
    let (template, metadata_log) = fixture();
    let storage = template.snapshot();
    if selector & 0x80 != 0 {
        taffrail::storage::Storage::remove(&storage, std::path::Path::new(CLEAN_SHUTDOWN_FILE))
            .expect("the file should exist in the fixture");
    }
    match usize::from(selector & 0x0f) {
        file @ 0..7 => storage.set_contents(FILES[file], content).expect("replacing the file failed"),
        7 => storage.set_contents(metadata_log, content).expect("replacing the file failed"),
        8 => patch(&storage, METADATA_SNAPSHOT, content),
        _ => patch(&storage, metadata_log, content),
    }
    let Ok(log) = open(&storage) else { return };
    let topics = log.list_topics().unwrap();
    for name in &topics {
        let description = log.describe_topic(name).expect("a listed topic should exist");
        for index in 0..description.partitions.len() {
            let partition = log
                .partition((name, u32::try_from(index).expect("the value is within limits")))
                .expect("the partition should be open");
            // The read may fail, but it must not panic.
            let _ = partition.try_read(Offset(0), ReadOptions::new());
        }
    }
    log.close().expect("close failed");
    let reopened = open(&storage).expect("a log that opened once should open again");
    assert_eq!(reopened.list_topics().unwrap(), topics);
});
