//! The arguments and results of verification and repair.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::path::PathBuf;

use crate::config::TopicConfig;
use crate::partition::{PartitionSummary, Problem};
use crate::types::{Offset, TopicPartition, named_variants};

/// The result of [`Verifier::verify`](crate::tools::verify::Verifier::verify).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct VerifyReport {
    /// The partitions in name order, including those of internal topics but not the metadata log.
    pub partitions: Vec<PartitionSummary>,
    /// The problems found. Empty if the directory is intact and no records are only in the journal.
    pub problems: Vec<Problem>,
    /// The size in bytes of the batches in the object store's intact objects.
    pub remote_bytes: u64,
    /// The uploaded offsets whose objects were not checked, because the verifier had no store.
    pub unchecked_offsets: BTreeMap<TopicPartition, Range<Offset>>,
}

/// Whether a repair changes any files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum RepairMode {
    /// Only reports what a repair would do. This is the default.
    #[default]
    DryRun,
    /// Saves the original files, and then repairs them.
    Write,
}

named_variants!(RepairMode { DryRun = "dry-run", Write = "write" });

/// The result of [`Verifier::repair`](crate::tools::verify::Verifier::repair).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RepairReport {
    /// The problems that were repaired, or would be after a dry run.
    pub repaired: Vec<Problem>,
    /// The problems that a repair cannot solve.
    pub remaining: Vec<Problem>,
    /// The offsets that are given up in each tiered partition with damaged records. Its other damaged records are
    /// downloaded. A dry run assumes that the objects in the store are intact.
    pub discarded_offsets: BTreeMap<TopicPartition, Vec<Range<Offset>>>,
    /// The topics that must be configured again.
    pub lost_settings: Vec<LostSettings>,
    /// The directory with the original files, if anything was written. Delete it when you no longer need them.
    pub originals: Option<PathBuf>,
}

/// A topic whose settings may have been in a lost part of the metadata log.
///
/// The topic gets the default settings and unlimited retention, so that outdated settings cannot delete its records.
/// Until you call [`Log::set_topic_config`](crate::Log::set_topic_config), it is treated like a topic imported from a
/// broker's directory: it keeps all records, and its description has `imported` set.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LostSettings {
    /// The name of the topic.
    pub topic: String,
    /// The latest configuration that is still readable, if any. A lost record may have replaced it.
    pub last_known: Option<TopicConfig>,
}

impl fmt::Display for LostSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "topic {} lost its settings, and keeps all records until it is configured", self.topic)?;
        let Some(config) = &self.last_known else { return Ok(()) };
        let differences = config.differences(&TopicConfig::new().partitions(config.partitions));
        for difference in &differences {
            let value = difference.existing.as_deref().unwrap_or("the default");
            write!(f, "; {} was last known to be {value}", difference.setting)?;
        }
        Ok(())
    }
}
