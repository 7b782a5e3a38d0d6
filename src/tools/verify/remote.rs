//! Checks the objects of a tiered log, and that they fit its local files.
//!
//! The bucket has one *catalog*, which names the log that owns the bucket and lists its topics. Each partition has a
//! *manifest*, which lists the objects that hold its records.
//!
//! The local files are checked first. A running log removes a segment from its disk only after a manifest lists the
//! segment's records. A manifest that is read afterwards must therefore reach the first local record. The log may also
//! delete objects meanwhile, so an unreadable object is a problem only if the current manifest still lists it.

use std::ops::{ControlFlow, Range};
use std::path::Path;
use std::sync::Arc;

use super::report::VerifyReport;
use super::scan::{VerifiedDirectory, decompression_limit};
use crate::config::BucketAccess;
use crate::error::{Error, Result, TierProblem};
use crate::metadata::state_machine::MetadataImage;
use crate::partition::{
    LogSource, PartitionFiles, PartitionSource, Problem, ProblemKind, TierFile, VerifiedPartition, Visibility,
    parse_producer_snapshot,
};
use crate::record::batches::Batches;
use crate::tiering::bucket::Bucket;
use crate::tiering::format::{CATALOG_KEY, Manifest, ObjectEntry, PartitionPrefix};
use crate::tiering::manifest_reader::ManifestReader;
use crate::tools::progress::Progress;
use crate::types::Offset;

/// Adds the uploaded offsets to the report of a verification that has no store.
pub(super) fn list_unchecked(verified: &VerifiedDirectory, report: &mut VerifyReport) {
    for (partition, file) in tiered_partitions(verified) {
        let offsets = uploaded_offsets(partition, file);
        if !offsets.is_empty() {
            report.unchecked_offsets.insert(partition.summary.partition.clone(), offsets);
        }
    }
}

fn tiered_partitions(verified: &VerifiedDirectory) -> impl Iterator<Item = (&VerifiedPartition, TierFile)> {
    verified.partitions.iter().filter_map(|partition| Some((partition, partition.tier.file?)))
}

/// Returns the retained offsets that the local files show to be uploaded: those below the tiered offset that `file`
/// has recorded, and those that have left the disk.
fn uploaded_offsets(partition: &VerifiedPartition, file: TierFile) -> Range<Offset> {
    file.log_start..file.tiered_offset.max(partition.tier.local_log_start)
}

/// One verification of a bucket.
pub(super) struct RemoteVerifier<'a> {
    pub(super) bucket: Bucket,
    pub(super) log: Arc<LogSource>,
    pub(super) decode_records: bool,
    pub(super) report: &'a mut VerifyReport,
    pub(super) progress: Progress,
    pub(super) on_progress: &'a mut dyn FnMut(Progress),
}

impl RemoteVerifier<'_> {
    /// Fails only if the store is unavailable or denies access.
    pub(super) fn run(mut self, verified: &VerifiedDirectory) -> Result<()> {
        let no_metadata = MetadataImage::default();
        let image = verified.metadata.as_ref().map_or(&no_metadata, |(_, metadata)| &metadata.image);
        if let Err(error) = self.check_catalog(verified, image) {
            self.add_problem(error, None)?;
        }
        let mut manifests = Vec::new();
        for (partition, file) in tiered_partitions(verified) {
            let prefix = PartitionPrefix { tier: file.id, partition: partition.summary.partition.partition };
            let Some(manifest) = self.check_manifest(prefix, partition, file, image)? else { continue };
            self.progress.total = self.progress.total.saturating_add(manifest.bytes());
            let decode_limit = decompression_limit(image, &partition.summary.partition.topic);
            manifests.push((prefix, manifest, decode_limit));
        }
        for (prefix, manifest, decode_limit) in manifests {
            self.check_objects(prefix, manifest, decode_limit)?;
        }
        self.progress.done = self.progress.total;
        (self.on_progress)(self.progress);
        Ok(())
    }

    fn check_catalog(&self, verified: &VerifiedDirectory, image: &MetadataImage) -> Result<()> {
        let fail = |problem, detail: &str| Err(self.bucket.raise(CATALOG_KEY, problem, detail));
        let uploaded: Vec<_> = tiered_partitions(verified)
            .filter(|(partition, file)| !uploaded_offsets(partition, *file).is_empty())
            .collect();
        let Some(stored) = self.bucket.catalog()? else {
            if !uploaded.is_empty() || image.bucket().is_some_and(|identity| identity.is_published) {
                return fail(TierProblem::Missing, "the log has written this object, but it does not exist");
            }
            return Ok(());
        };
        let catalog = stored.value;
        if let Some(identity) = image.bucket() {
            if catalog.log_id != identity.log_id {
                return fail(TierProblem::OtherLog, "the object belongs to another log");
            }
            // The owner epoch increases when a restored log takes over the bucket.
            if catalog.owner_epoch < identity.owner_epoch {
                return fail(TierProblem::Diverged, "the object is older than the restore of this log");
            }
            if catalog.owner_epoch > identity.owner_epoch && identity.access == BucketAccess::Owner {
                return fail(TierProblem::Fenced, "a restore has taken over the bucket");
            }
        }
        for (partition, file) in uploaded {
            if catalog.topics.iter().all(|topic| topic.tier != Some(file.id)) {
                let topic = &partition.summary.partition.topic;
                return fail(TierProblem::Diverged, &format!("the object does not list the tier of topic {topic}"));
            }
        }
        Ok(())
    }

    /// Reads the manifest of a partition, and compares it with the local files. Returns `None`, after reporting the
    /// problem, if the manifest is unreadable, or is missing although records were uploaded.
    fn check_manifest(
        &mut self,
        prefix: PartitionPrefix,
        partition: &VerifiedPartition,
        file: TierFile,
        image: &MetadataImage,
    ) -> Result<Option<Manifest>> {
        let remote_only = file.log_start..partition.tier.local_log_start;
        let has_uploads = !uploaded_offsets(partition, file).is_empty();
        let loaded = if has_uploads { self.required_manifest(prefix) } else { self.manifest_or_empty(prefix) };
        let manifest = match loaded {
            Ok(manifest) => manifest,
            Err(error) => {
                self.add_problem(error, Some(remote_only))?;
                return Ok(None);
            }
        };
        self.check_gap(prefix, &manifest, remote_only)?;
        if let Some(detail) = self.find_contradiction(partition, &manifest, image) {
            let error = self.bucket.raise(&prefix.manifest_key(), TierProblem::Diverged, detail);
            self.add_problem(error, None)?;
        }
        Ok(Some(manifest))
    }

    fn manifest_or_empty(&self, prefix: PartitionPrefix) -> Result<Manifest> {
        let stored = self.bucket.manifest(prefix)?;
        Ok(stored.map_or_default(|stored| stored.value))
    }

    fn required_manifest(&self, prefix: PartitionPrefix) -> Result<Manifest> {
        match self.bucket.manifest(prefix)? {
            Some(stored) => Ok(stored.value),
            None => Err(self.bucket.raise(&prefix.manifest_key(), TierProblem::Missing, "the manifest does not exist")),
        }
    }

    /// Reports the offsets of `remote_only`, which are no longer on the disk, that lie beyond the end of the manifest.
    fn check_gap(&mut self, prefix: PartitionPrefix, manifest: &Manifest, remote_only: Range<Offset>) -> Result<()> {
        let gap = manifest.end.max(remote_only.start)..remote_only.end;
        if gap.is_empty() {
            return Ok(());
        }
        let detail = "the manifest ends before the local log starts";
        self.add_problem(self.bucket.raise(&prefix.manifest_key(), TierProblem::Diverged, detail), Some(gap))
    }

    /// Compares the last uploaded batch with the files of a standalone log that owns the bucket. Any other log can be
    /// behind the manifest.
    ///
    /// Describes the contradiction if the log has another batch there, or ends earlier. Returns `None` if they agree,
    /// and also if they cannot be compared, as when the manifest is empty or the files are unreadable.
    fn find_contradiction(
        &self,
        partition: &VerifiedPartition,
        manifest: &Manifest,
        image: &MetadataImage,
    ) -> Option<String> {
        if image.is_cluster() || !image.may_write_to_bucket() {
            return None;
        }
        let name = &partition.summary.partition;
        let is_compacted = image.topic(&name.topic)?.config.partition.cleanup_policy.compacts();
        // Compaction can rewrite or remove the batch after its upload, so a different checksum would prove nothing.
        let uploaded_checksum = if is_compacted { None } else { manifest.last_batch_checksum };
        let last_offset = Offset(manifest.end.0.checked_sub(1)?);
        let log = Arc::clone(&self.log);
        let source = PartitionSource { log, name: name.clone(), topic_id: None, visibility: Visibility::Written };
        // Unreadable files have been reported already.
        let local = source.with_files(|files| LocalBatch::find(files, last_offset)).ok()?;
        let contradicts_manifest = match local {
            LocalBatch::BelowLocalLog => false,
            LocalBatch::Found { checksum } => uploaded_checksum.is_some_and(|uploaded| uploaded != checksum),
            LocalBatch::NotFound { log_end } => log_end < manifest.end,
        };
        contradicts_manifest.then(|| format!("{name} lacks the record that was uploaded at offset {last_offset}"))
    }

    /// Checks the objects of `manifest` in offset order. Objects that are uploaded meanwhile are not checked.
    fn check_objects(&mut self, prefix: PartitionPrefix, manifest: Manifest, decode_limit: usize) -> Result<()> {
        let end = manifest.end;
        let mut position = manifest.log_start;
        let mut reader = ManifestReader::new(self.bucket.clone(), prefix, Arc::new(manifest));
        // The offset at which a failure has last caused the manifest to be read again.
        let mut retried_at = None;
        while position < end.min(reader.manifest.end) {
            let (next, result) = match reader.object_at(position) {
                Ok(object) => (object.end, self.check_object(&mut reader, &object, decode_limit)),
                // The manifest lists its objects in pages. The object's end is unknown, so skip the rest of its page.
                Err(error) => {
                    let page = reader.manifest.pages.iter().find(|page| position < page.end);
                    (page.map_or(end, |page| page.end), Err(error))
                }
            };
            match result {
                Ok(()) => position = next,
                // The retry has failed too, or the store is out of reach. In the latter case, `add_problem` fails.
                Err(error) if retried_at == Some(position) || is_outage(&error) => {
                    self.add_problem(error, Some(position..next))?;
                    position = next;
                }
                // A running log may have deleted the object, so retry once with the current manifest.
                Err(_) => {
                    retried_at = Some(position);
                    let current = match self.required_manifest(prefix) {
                        Ok(current) => current,
                        Err(error) => return self.add_problem(error, Some(position..end)),
                    };
                    position = position.max(current.log_start);
                    reader = ManifestReader::new(self.bucket.clone(), prefix, Arc::new(current));
                }
            }
        }
        Ok(())
    }

    fn check_object(&mut self, reader: &mut ManifestReader, object: &ObjectEntry, decode_limit: usize) -> Result<()> {
        let key = reader.prefix.data_key(object.id);
        for entry in &reader.index(object)?.chunks {
            let chunk = reader.chunk_at(entry.offsets.start)?;
            for (header, bytes) in &chunk.batches {
                if self.decode_records
                    && let Err(error) = Batches::parse(bytes.clone(), decode_limit)
                {
                    let location = self.bucket.location(&key);
                    let description = format!("cannot decode the records: {error}");
                    let problem = Problem::new(ProblemKind::Unsupported, Path::new(&location), description);
                    let offsets = Some(header.base_offset()..header.next_offset());
                    self.report.problems.push(Problem { offsets, ..problem });
                    break;
                }
            }
            self.progress.done = self.progress.total.min(self.progress.done + (entry.bytes.end - entry.bytes.start));
            (self.on_progress)(self.progress);
        }
        let snapshot = self.bucket.producers(reader.prefix, object)?;
        if let Err(reason) = parse_producer_snapshot(&snapshot.0, object.end) {
            let detail = format!("the producer snapshot is corrupt: {reason}");
            return Err(self.bucket.raise(&key, TierProblem::Corrupt, detail));
        }
        self.report.remote_bytes += object.bytes;
        Ok(())
    }

    /// Adds `error` to the report, or returns it if it says nothing about the objects.
    fn add_problem(&mut self, error: Error, offsets: Option<Range<Offset>>) -> Result<()> {
        if is_outage(&error) || matches!(error, Error::Tier { problem: TierProblem::OtherFormat, .. }) {
            return Err(error);
        }
        let Error::Tier { location, problem, detail } = error else { return Err(error) };
        let description = format!("{detail}; {}", problem.remedy());
        let problem = Problem::new(ProblemKind::ObjectStore, Path::new(&location), description);
        self.report.problems.push(Problem { offsets: offsets.filter(|offsets| !offsets.is_empty()), ..problem });
        Ok(())
    }
}

/// The first batch on the disk that ends after an offset.
enum LocalBatch {
    BelowLocalLog,
    Found { checksum: u32 },
    NotFound { log_end: Offset },
}

impl LocalBatch {
    fn find(files: &PartitionFiles, offset: Offset) -> Result<Self> {
        if offset < files.local_log_start {
            return Ok(Self::BelowLocalLog);
        }
        let mut checksum = 0;
        // This is the only scan, so there is no position of an earlier one to continue from.
        let mut last_scanned = None;
        // The callback stops the scan at the first batch. `scan` returns the log end offset only if nothing stopped it.
        let log_end = files.scan(offset, &mut last_scanned, &mut |batch, _| {
            checksum = batch.header.checksum();
            Ok(ControlFlow::Break(()))
        })?;
        match log_end {
            Some(log_end) => Ok(Self::NotFound { log_end }),
            None => Ok(Self::Found { checksum }),
        }
    }
}

const fn is_outage(error: &Error) -> bool {
    use TierProblem::{AccessDenied, Misconfigured, Unavailable};
    matches!(error, Error::Tier { problem: Unavailable | AccessDenied | Misconfigured, .. })
}
