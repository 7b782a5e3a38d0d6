//! Keeps the most recently used objects that tell where uploaded records are: manifests, their pages, and the indexes
//! of data objects. No read depends on an entry staying here.

use std::any::Any;
use std::sync::Arc;

use crate::util::collections::SortedMap;

/// The approximate memory of an entry's key and bookkeeping.
const ENTRY_BYTES: u64 = 384;

/// Decoded objects by their key in the store.
#[derive(Default)]
pub(super) struct MetadataCache {
    capacity: u64,
    used_bytes: u64,
    entries: SortedMap<String, Entry>,
    keys_by_use: SortedMap<u64, String>,
    use_count: u64,
}

struct Entry {
    value: Arc<dyn Any + Send + Sync>,
    bytes: u64,
    last_use: u64,
}

impl MetadataCache {
    pub(super) fn new(capacity: u64) -> Self {
        Self { capacity, ..Self::default() }
    }

    pub(super) fn get<T: Any + Send + Sync>(&mut self, key: &str) -> Option<Arc<T>> {
        let entry = self.entries.get_mut(key)?;
        let key = self.keys_by_use.remove(&entry.last_use)?;
        self.use_count += 1;
        entry.last_use = self.use_count;
        self.keys_by_use.insert(entry.last_use, key);
        Arc::clone(&entry.value).downcast().ok()
    }

    /// Adds or replaces a value that occupies `bytes` of memory.
    pub(super) fn insert(&mut self, key: String, value: Arc<dyn Any + Send + Sync>, bytes: usize) {
        self.remove(&key);
        let bytes = bytes as u64 + ENTRY_BYTES;
        if bytes > self.capacity {
            return;
        }
        while self.used_bytes + bytes > self.capacity {
            let Some((_, oldest)) = self.keys_by_use.pop_first() else { break };
            self.remove(&oldest);
        }
        self.use_count += 1;
        self.used_bytes += bytes;
        self.keys_by_use.insert(self.use_count, key.clone());
        self.entries.insert(key, Entry { value, bytes, last_use: self.use_count });
    }

    fn remove(&mut self, key: &str) {
        if let Some(entry) = self.entries.remove(key) {
            self.keys_by_use.remove(&entry.last_use);
            self.used_bytes -= entry.bytes;
        }
    }
}
