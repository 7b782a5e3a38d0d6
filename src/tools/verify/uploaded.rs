//! Keeps a repair from giving up records that the object store may have.

use std::ops::Range;
use std::sync::Arc;

use super::scan::{Layout, VerifiedDirectory};
use crate::error::Result;
use crate::partition::{Problem, ProblemKind, VerifiedPartition};
use crate::tiering::bucket::{Bucket, unless_damaged};
use crate::tiering::format::PartitionPrefix;
use crate::types::Offset;

/// The options of a verifier that concern uploaded records.
#[derive(Default)]
pub(super) struct UploadedRecords {
    pub(super) bucket: Option<Bucket>,
    pub(super) may_discard: bool,
}

impl UploadedRecords {
    /// Decides for each damaged, tiered partition where its lost records come from.
    ///
    /// If the bucket shows how far the partition is uploaded, the repair will download them. Otherwise, a partition
    /// that may have lost uploaded records gets a problem that prevents its repair, unless `may_discard` is set.
    pub(super) fn prepare_repair(&self, mut verified: VerifiedDirectory, layout: Layout) -> Result<VerifiedDirectory> {
        let image = verified.metadata.as_ref().map(|(_, metadata)| &metadata.image);
        // A cluster node repairs its records from other replicas, and a log that only reads the bucket has no uploads.
        let only_reads_bucket = image.is_some_and(|image| !image.may_write_to_bucket());
        if layout == Layout::ClusterNode || only_reads_bucket {
            return Ok(verified);
        }
        for partition in verified.partitions.iter_mut().filter(|partition| !partition.problems.is_empty()) {
            let Some(tier) = partition.tier.id() else { continue };
            let name = &partition.summary.partition;
            let prefix = PartitionPrefix { tier, partition: name.partition };
            if let Some(bucket) = &self.bucket
                && let Uploads::EndAt(end) = Uploads::find(bucket, prefix, partition)?
            {
                let topic = image.and_then(|image| image.topic(&name.topic));
                let policy = topic.map_or_default(|topic| topic.config.partition.cleanup_policy);
                partition.tier.download = Some((Arc::new(bucket.clone()), policy));
                partition.tier.download_end = end;
            } else if !self.may_discard && may_have_lost_uploads(partition) {
                let description = "the damaged records may be uploaded; repair or open the log with its object store, \
                                   or tell the repair to discard uploaded records";
                partition.problems.push(Problem::new(ProblemKind::ObjectStore, &partition.path, description));
            }
        }
        Ok(verified)
    }
}

/// Returns the damaged offsets that a repair cannot download, or `None` unless tiered records are damaged.
pub(super) fn offsets_to_discard(partition: &VerifiedPartition) -> Option<Vec<Range<Offset>>> {
    let losses = partition.problems.iter().filter(|problem| problem.kind == ProblemKind::Records);
    let damaged: Vec<_> = losses.filter_map(|problem| problem.offsets.as_ref()).collect();
    if damaged.is_empty() || partition.tier.id().is_none() {
        return None;
    }
    let remaining = damaged.iter().map(|offsets| offsets.start.max(partition.tier.download_end)..offsets.end);
    Some(remaining.filter(|offsets| !offsets.is_empty()).collect())
}

/// What the bucket shows about the uploaded records of a partition.
enum Uploads {
    EndAt(Offset),
    /// The manifest is damaged, or may have been lost.
    Unknown,
}

impl Uploads {
    fn find(bucket: &Bucket, prefix: PartitionPrefix, partition: &VerifiedPartition) -> Result<Self> {
        let Some(manifest) = unless_damaged(|| bucket.manifest(prefix))? else { return Ok(Self::Unknown) };
        match manifest {
            Some(manifest) => Ok(Self::EndAt(manifest.value.end)),
            None if has_never_uploaded(bucket, prefix, partition)? => Ok(Self::EndAt(Offset::ZERO)),
            None => Ok(Self::Unknown),
        }
    }
}

/// Returns whether `bucket` is the partition's, and neither it nor the partition's files show any upload.
fn has_never_uploaded(bucket: &Bucket, prefix: PartitionPrefix, partition: &VerifiedPartition) -> Result<bool> {
    let Some(catalog) = bucket.catalog()? else { return Ok(false) };
    let is_listed = catalog.value.topics.iter().any(|topic| topic.tier == Some(prefix.tier));
    let is_new = partition.tier.file.is_some_and(|file| file.tiered_offset == Offset::ZERO);
    Ok(is_listed && is_new && bucket.list(&prefix.to_string(), None)?.is_empty())
}

fn may_have_lost_uploads(partition: &VerifiedPartition) -> bool {
    // The stored tiered offset is reliable only after a clean shutdown, and only above the local log start offset, to
    // which it is reset if its file is lost. Otherwise, any record may have been uploaded.
    let uploaded_end = match partition.tier.file {
        Some(file) if partition.is_clean && file.tiered_offset > partition.tier.local_log_start => file.tiered_offset,
        _ => Offset::MAX,
    };
    let mut losses = partition.problems.iter().filter(|problem| problem.kind == ProblemKind::Records);
    losses.any(|problem| problem.offsets.as_ref().is_none_or(|offsets| offsets.start < uploaded_end))
}
