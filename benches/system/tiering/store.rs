//! A slow store that counts its requests.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fmt, hint, io, mem, thread};

use parking_lot::Mutex;
use taffrail::bytes::Bytes;
use taffrail::tiering::{MemoryObjectStore, Object, ObjectStore, PutCondition, PutOutcome};

const LATENCY: Duration = Duration::from_millis(50);

#[derive(Debug, Default)]
pub(crate) struct SlowStore {
    pub(crate) objects: MemoryObjectStore,
    /// Makes an upload cost one copy, as writing to a socket does, and not the memory that the server would need.
    discards_data: bool,
    is_hung: AtomicBool,
    counts: Mutex<Counts>,
}

#[derive(Debug, Default)]
pub(crate) struct Counts {
    pub(crate) requests: u64,
    pub(crate) gets: u64,
    pub(crate) puts: u64,
    pub(crate) downloaded_bytes: usize,
}

impl SlowStore {
    pub(crate) fn write_only() -> Self {
        Self { discards_data: true, ..Self::default() }
    }

    pub(crate) fn set_hung(&self, is_hung: bool) {
        self.is_hung.store(is_hung, Ordering::Relaxed);
    }

    pub(crate) fn take_counts(&self) -> Counts {
        mem::take(&mut self.counts.lock())
    }

    fn wait(&self) {
        self.counts.lock().requests += 1;
        thread::sleep(LATENCY);
        while self.is_hung.load(Ordering::Relaxed) {
            thread::sleep(LATENCY);
        }
    }
}

impl ObjectStore for SlowStore {
    fn get(&self, key: &str, range: Option<Range<u64>>) -> io::Result<Option<Object>> {
        self.counts.lock().gets += 1;
        self.wait();
        let found = self.objects.get(key, range)?;
        if let Some(object) = &found {
            self.counts.lock().downloaded_bytes += object.bytes.len();
        }
        Ok(found)
    }

    fn put(&self, key: &str, parts: &[Bytes], condition: &PutCondition) -> io::Result<PutOutcome> {
        self.counts.lock().puts += 1;
        self.wait();
        if self.discards_data && key.ends_with(".data") {
            for piece in parts.iter().flat_map(|part| part.chunks(64 << 10)) {
                hint::black_box(piece.to_vec());
            }
            return self.objects.put(key, &[], condition);
        }
        self.objects.put(key, parts, condition)
    }

    fn list(&self, prefix: &str, after: Option<&str>) -> io::Result<Vec<String>> {
        self.wait();
        self.objects.list(prefix, after)
    }

    fn delete(&self, keys: &[String]) -> io::Result<()> {
        self.wait();
        self.objects.delete(keys)
    }
}

impl fmt::Display for SlowStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.objects.fmt(f)
    }
}
