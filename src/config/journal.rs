//! Settings for the write-ahead journal that the partitions of a log share.

use crate::error::{Error, Result};

const MIN_BYTES: u64 = 1 << 10;
const MAX_BYTES: u64 = 2 << 30;

/// Settings for the [journal][crate::guide::durability#the-journal], which makes the appends to many partitions durable
/// with one fsync. Set with `LogBuilder::journal`. Kafka has no equivalent.
///
/// The settings affect speed and disk use, but not what is durable. They can change each time the log is opened.
///
/// ```
/// use taffrail::config::JournalConfig;
/// # let directory = tempfile::tempdir()?;
/// let log = taffrail::Log::builder(&directory).journal(JournalConfig::new().max_bytes(16 << 20)).open()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[cfg_attr(not(feature = "cluster"), doc = "", doc = "[crate::guide::durability#the-journal]: crate#cargo-features")]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[must_use]
pub struct JournalConfig {
    pub(crate) max_bytes: u64,
    pub(crate) min_partitions: usize,
}

impl JournalConfig {
    /// Returns the default settings.
    pub const fn new() -> Self {
        Self { max_bytes: 128 << 20, min_partitions: 4 }
    }

    /// Sets the maximum size of the journal in bytes, from 1 KiB to 2 GiB. Default: 128 MiB. 0 disables the journal.
    ///
    /// The journal grows as it is used, to about 512 KiB for each partition that uses it. A lower limit makes the
    /// partitions sync their segments more often. Recovery reads the whole journal into memory.
    pub const fn max_bytes(mut self, bytes: u64) -> Self {
        self.max_bytes = bytes;
        self
    }

    /// Sets how many partitions must need a sync at the same time for the journal to be used. Default: 4.
    ///
    /// With fewer, each partition syncs its own segment, so that its records are written only once.
    pub const fn min_partitions(mut self, count: usize) -> Self {
        self.min_partitions = count;
        self
    }

    pub(crate) fn validate(&self) -> Result<()> {
        if self.max_bytes != 0 && !(MIN_BYTES..=MAX_BYTES).contains(&self.max_bytes) {
            let reason = "must be between 1 KiB and 2 GiB, or 0 to disable the journal".to_owned();
            return Err(Error::InvalidConfig { setting: "journal.max_bytes", reason });
        }
        Ok(())
    }
}

impl Default for JournalConfig {
    fn default() -> Self {
        Self::new()
    }
}
