//! Resource limits for the log cleaner. Per-partition compaction settings are in
//! [`PartitionConfig`](super::PartitionConfig).

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use super::invalid_setting;
use crate::error::Result;
use crate::types::ParseError;

/// The size in bytes of one slot in the cleaner's offset map, which is a hash table with one slot for each key.
pub(crate) const SLOT_BYTES: usize = 24;
const DEFAULT_IO_BUFFER_SIZE: usize = 256 << 10;

/// Resource limits for log compaction (Kafka: `log.cleaner.*`).
///
/// ```
/// use taffrail::config::CleanerConfig;
/// use taffrail::Log;
/// # let directory = tempfile::tempdir()?;
/// let cleaner = CleanerConfig::new().dedupe_buffer_size(16 << 20).max_io_bytes_per_second(Some(8 << 20));
/// let log = Log::builder(directory.path().join("data")).cleaner(cleaner).open()?;
/// # log.close()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[must_use]
pub struct CleanerConfig {
    pub(crate) dedupe_buffer_size: usize,
    pub(crate) io_buffer_size: usize,
    pub(crate) max_io_bytes_per_second: Option<u64>,
    pub(crate) backoff: Duration,
}

impl Default for CleanerConfig {
    fn default() -> Self {
        Self::new()
    }
}

impl CleanerConfig {
    /// Creates the default configuration.
    pub const fn new() -> Self {
        Self {
            dedupe_buffer_size: 128 << 20,
            io_buffer_size: DEFAULT_IO_BUFFER_SIZE,
            max_io_bytes_per_second: None,
            backoff: Duration::from_secs(15),
        }
    }

    /// Sets the maximum size in bytes of the key-to-offset map (Kafka: `log.cleaner.dedupe.buffer.size`). Default: 128
    /// MiB, enough for 5 million keys.
    ///
    /// The map grows with the number of distinct dirty keys. Each uses up to 70 bytes, and 27 in a full map. If it
    /// fills up, the compaction stops at that point and the next compaction continues from there.
    #[doc(alias = "log.cleaner.dedupe.buffer.size")]
    pub const fn dedupe_buffer_size(mut self, bytes: usize) -> Self {
        self.dedupe_buffer_size = bytes;
        self
    }

    /// Sets the read size in bytes (Kafka: `log.cleaner.io.buffer.size`). A larger batch is still read in one piece.
    /// Default: 256 KiB, to fit in the CPU cache; Kafka's is 512 KiB.
    #[doc(alias = "log.cleaner.io.buffer.size")]
    pub const fn io_buffer_size(mut self, bytes: usize) -> Self {
        self.io_buffer_size = bytes;
        self
    }

    /// Limits the combined read and write rate of background compaction (Kafka: `log.cleaner.io.max.bytes.per.second`).
    /// Default: `None` (unlimited). The limit does not apply while the disk is full or the quota is nearly used up,
    /// or while the log closes. A read counts as at least a sixteenth of its decompressed size.
    #[doc(alias = "log.cleaner.io.max.bytes.per.second")]
    pub const fn max_io_bytes_per_second(mut self, bytes: Option<u64>) -> Self {
        self.max_io_bytes_per_second = bytes;
        self
    }

    /// Sets how long the cleaner waits when there is nothing to compact, and before it retries a partition after
    /// running out of disk space (Kafka: `log.cleaner.backoff.ms`). After other retriable errors, the wait is
    /// multiplied by the number of consecutive failures. Default: 15 s.
    ///
    /// An idle cleaner also wakes up after a large number of offset commits or transactions.
    #[doc(alias = "log.cleaner.backoff.ms")]
    pub const fn backoff(mut self, backoff: Duration) -> Self {
        self.backoff = backoff;
        self
    }

    pub(crate) fn validate(&self) -> Result<()> {
        if self.dedupe_buffer_size < 4 * SLOT_BYTES {
            return Err(invalid_setting("dedupe_buffer_size", "must be at least 96 bytes"));
        }
        if self.io_buffer_size == 0 {
            return Err(invalid_setting("io_buffer_size", "must be greater than zero"));
        }
        if self.max_io_bytes_per_second == Some(0) {
            return Err(invalid_setting("max_io_bytes_per_second", "must be greater than zero"));
        }
        Ok(())
    }
}

/// A fraction between 0 and 1, with the precision of an `f64`.
///
/// ```
/// use taffrail::config::Ratio;
/// assert_eq!(Ratio::new(0.25).to_string(), "0.25");
/// ```
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ratio {
    /// The bits of an `f64` that is neither negative nor NaN, so the bits have the same order as the numbers. An
    /// invalid value is stored as infinity.
    bits: u64,
}

impl Ratio {
    /// Creates a ratio. A value that is NaN or outside `0.0..=1.0` is rejected when the configuration is validated.
    #[must_use]
    pub const fn new(value: f64) -> Self {
        let is_valid = value >= 0.0 && value <= 1.0;
        // `abs` turns -0.0 into 0.0.
        let value = if is_valid { value.abs() } else { f64::INFINITY };
        Self { bits: value.to_bits() }
    }

    /// Returns the ratio as a floating-point number.
    #[must_use]
    pub const fn value(self) -> f64 {
        f64::from_bits(self.bits)
    }

    pub(crate) const fn is_valid(self) -> bool {
        self.value() <= 1.0
    }

    /// Returns `true` if `part / total` is greater than this ratio.
    #[expect(clippy::cast_precision_loss, reason = "the ratio is no more precise than the quotient")]
    pub(crate) fn is_exceeded_by(self, part: u64, total: u64) -> bool {
        part > 0 && part as f64 / total as f64 > self.value()
    }
}

impl fmt::Debug for Ratio {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Ratio").field(&self.value()).finish()
    }
}

impl fmt::Display for Ratio {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.value())
    }
}

impl FromStr for Ratio {
    type Err = ParseError;

    fn from_str(text: &str) -> std::result::Result<Self, ParseError> {
        match text.trim().parse().map(Self::new) {
            Ok(ratio) if ratio.is_valid() => Ok(ratio),
            _ => Err(ParseError { input: text.to_owned(), reason: "expected a number between 0 and 1" }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Error;

    #[test]
    fn ratio_comparison_and_parsing_are_exact() {
        let half = Ratio::new(0.5);
        assert!(!half.is_exceeded_by(5, 10) && half.is_exceeded_by(6, 10) && !half.is_exceeded_by(0, 0));
        assert!(Ratio::new(0.0).is_exceeded_by(1, u64::MAX) && !Ratio::new(1.0).is_exceeded_by(7, 7));
        for text in ["0", "1", "0.5", "0.000001", "0.999999"] {
            assert_eq!(text.parse::<Ratio>().map(|ratio| ratio.to_string()), Ok(text.to_owned()));
        }
        for text in ["-0.1", "1.1", "NaN", "x", ""] {
            assert!(text.parse::<Ratio>().is_err(), "{text}");
        }
        assert!(!Ratio::new(f64::NAN).is_valid() && !Ratio::new(-1.0).is_valid());
    }

    #[test]
    fn rejects_invalid_config() {
        let new = CleanerConfig::new;
        assert!(new().validate().is_ok());
        for config in [new().dedupe_buffer_size(95), new().io_buffer_size(0), new().max_io_bytes_per_second(Some(0))] {
            assert!(matches!(config.validate(), Err(Error::InvalidConfig { .. })), "{config:?}");
        }
    }
}
