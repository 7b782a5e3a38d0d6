//! The settings of tiered storage for a node.

use super::invalid_setting;
use crate::error::Result;

const DEFAULT_OBJECT_BYTES: u64 = 64 << 20;
const MAX_THREADS: usize = 1024;

/// The threads, memory and bandwidth that a node uses for tiered storage.
///
/// ```
/// use taffrail::config::TieringConfig;
/// let config = TieringConfig::new().cache_bytes(1 << 30).reader_threads(32);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[must_use]
pub struct TieringConfig {
    pub(crate) reader_threads: usize,
    pub(crate) copier_threads: usize,
    pub(crate) max_copy_bytes_per_second: Option<u64>,
    pub(crate) max_fetch_bytes_per_second: Option<u64>,
    pub(crate) cache_bytes: u64,
    pub(crate) object_bytes: u64,
}

impl Default for TieringConfig {
    fn default() -> Self {
        Self::new()
    }
}

impl TieringConfig {
    /// Creates the default configuration.
    pub const fn new() -> Self {
        Self {
            reader_threads: 10,
            copier_threads: 4,
            max_copy_bytes_per_second: None,
            max_fetch_bytes_per_second: None,
            cache_bytes: 256 << 20,
            object_bytes: DEFAULT_OBJECT_BYTES,
        }
    }

    /// Sets the number of concurrent downloads, up to 1,024 (Kafka: `remote.log.reader.threads`).
    ///
    /// Default: 10. Threads start on demand.
    #[doc(alias = "remote.log.reader.threads")]
    pub const fn reader_threads(mut self, threads: usize) -> Self {
        self.reader_threads = threads;
        self
    }

    /// Sets the number of concurrent uploads, up to 1,024 (Kafka: `remote.log.manager.copier.thread.pool.size`).
    ///
    /// Default: 4. Threads start on demand, and as many again serve manifests and deletions. Requests that keep failing
    /// or take more than two seconds do not count, and can double the memory for uploads.
    #[doc(alias = "remote.log.manager.copier.thread.pool.size")]
    pub const fn copier_threads(mut self, threads: usize) -> Self {
        self.copier_threads = threads;
        self
    }

    /// Sets the limit for uploads (Kafka: `remote.log.manager.copy.max.bytes.per.second`).
    ///
    /// Default: `None` (unlimited).
    #[doc(alias = "remote.log.manager.copy.max.bytes.per.second")]
    pub const fn max_copy_bytes_per_second(mut self, limit: Option<u64>) -> Self {
        self.max_copy_bytes_per_second = limit;
        self
    }

    /// Sets the limit for downloads (Kafka: `remote.log.manager.fetch.max.bytes.per.second`).
    ///
    /// Default: `None` (unlimited).
    #[doc(alias = "remote.log.manager.fetch.max.bytes.per.second")]
    pub const fn max_fetch_bytes_per_second(mut self, limit: Option<u64>) -> Self {
        self.max_fetch_bytes_per_second = limit;
        self
    }

    /// Sets the memory for downloaded records, in bytes. Kafka has no equivalent.
    ///
    /// Default: 256 MiB. One chunk is always allowed, even if it is larger.
    #[doc(alias = "remote.cache.bytes")]
    pub const fn cache_bytes(mut self, bytes: u64) -> Self {
        self.cache_bytes = bytes;
        self
    }

    /// Sets the size in bytes at which an object is full, up to 1 GiB. Kafka has no equivalent.
    ///
    /// Default: 64 MiB. Readers download chunks of a sixteenth of this size, up to 4 MiB.
    #[doc(alias = "remote.object.bytes")]
    pub const fn object_bytes(mut self, bytes: u64) -> Self {
        self.object_bytes = bytes;
        self
    }

    /// Returns the size at which a chunk ends. A *chunk* is the part of an object that a reader downloads at once. The
    /// size is 4 MiB, unless objects are smaller than by default.
    pub(crate) fn chunk_bytes(&self) -> u64 {
        self.object_bytes.min(DEFAULT_OBJECT_BYTES).div_ceil(16)
    }

    /// Returns the number of entries in a page: 1,024, unless the page would be larger than a full object.
    ///
    /// A partition's *manifest* lists its uploaded objects, and moves older entries into separately stored *pages*.
    pub(crate) fn page_entries(&self) -> usize {
        const ESTIMATED_ENTRY_BYTES: u64 = 256;
        (self.object_bytes / ESTIMATED_ENTRY_BYTES).clamp(2, 1024) as usize
    }

    pub(crate) fn validate(&self) -> Result<()> {
        let limits = [
            ("reader_threads", Some(self.reader_threads as u64), MAX_THREADS as u64),
            ("copier_threads", Some(self.copier_threads as u64), MAX_THREADS as u64),
            ("max_copy_bytes_per_second", self.max_copy_bytes_per_second, u64::MAX),
            ("max_fetch_bytes_per_second", self.max_fetch_bytes_per_second, u64::MAX),
            ("cache_bytes", Some(self.cache_bytes), u64::MAX),
            ("object_bytes", Some(self.object_bytes), 1 << 30),
        ];
        for (setting, value, max) in limits {
            let Some(value) = value else { continue };
            if !(1..=max).contains(&value) {
                return Err(invalid_setting(setting, format!("must be between 1 and {max}, got {value}")));
            }
        }
        Ok(())
    }
}
