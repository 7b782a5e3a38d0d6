//! Checks the files of a log for corruption, and repairs them.
//!
//! ```
//! use taffrail::tools::verify::{RepairMode, Verifier};
//! # let directory = tempfile::tempdir()?;
//! # let path = directory.path();
//! # taffrail::Log::open(path)?.close()?;
//! for problem in Verifier::new(path).verify()?.problems {
//!     println!("{problem}");
//! }
//! for topic in Verifier::new(path).repair(RepairMode::DryRun)?.lost_settings {
//!     println!("{topic}");
//! }
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod metadata;
mod originals;
#[cfg(feature = "tiering")]
mod remote;
mod repair;
mod report;
mod scan;
#[cfg_attr(not(feature = "tiering"), path = "uploaded_disabled.rs")]
mod uploaded;

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use self::repair::repair;
pub use self::report::{LostSettings, RepairMode, RepairReport, VerifyReport};
use self::scan::Scanner;
#[cfg(doc)]
use crate::error::Error;
use crate::error::Result;
pub use crate::partition::verify::problem::{PartitionSummary, Problem, ProblemKind};
use crate::storage::{FileStorage, Storage};
#[cfg(feature = "tiering")]
use crate::tiering::{ObjectStore, bucket::Bucket};
use crate::tools::progress::Progress;

/// Verifies or repairs the directory of a log, of a Kafka broker, or of one partition.
#[must_use]
pub struct Verifier<'a> {
    directory: PathBuf,
    storage: Arc<dyn Storage>,
    decode_records: bool,
    uploaded: uploaded::UploadedRecords,
    on_progress: Box<dyn FnMut(Progress) + 'a>,
}

impl<'a> Verifier<'a> {
    /// Creates a verifier for `directory`.
    pub fn new(directory: impl AsRef<Path>) -> Self {
        let storage = Arc::new(FileStorage::new());
        Self {
            directory: directory.as_ref().to_owned(),
            storage,
            decode_records: false,
            uploaded: uploaded::UploadedRecords::default(),
            on_progress: Box::new(|_| {}),
        }
    }

    /// Sets the storage backend. Defaults to a [`FileStorage`]. Do not map the files, because a running log may
    /// truncate them.
    pub fn storage(mut self, storage: Arc<dyn Storage>) -> Self {
        self.storage = storage;
        self
    }

    /// Sets the object store of a tiered log. Default: none, which fills [`VerifyReport::unchecked_offsets`].
    ///
    /// [`Self::verify`] then downloads and checks every object of the directory's partitions, a chunk at a time, and
    /// checks that the objects meet the local records without a gap. It writes nothing to the store. The total of its
    /// progress grows once the files are checked. [`Self::repair`] downloads the uploaded records that the files lack.
    #[cfg(feature = "tiering")]
    pub fn object_store(mut self, store: Arc<dyn ObjectStore>) -> Self {
        self.uploaded.bucket = Some(Bucket::new(store).retrying());
        self
    }

    /// Sets whether [`Self::repair`] gives up records that may be uploaded if it cannot download them. Default:
    /// `false`, which leaves their partitions unchanged.
    #[cfg(feature = "tiering")]
    pub fn discard_uploaded(mut self, discard: bool) -> Self {
        self.uploaded.may_discard = discard;
        self
    }

    /// Sets whether [`Self::verify`] also decompresses and parses the records. Defaults to `false`, because the
    /// checksums reveal any change to the records after they were written.
    ///
    /// Each topic's `max_decompressed_bytes` applies, or 2 GiB if its configuration is not in the directory.
    pub fn decode_records(mut self, decode: bool) -> Self {
        self.decode_records = decode;
        self
    }

    /// Sets a progress callback. It is called after each partition, and about once per MiB that has been checked.
    pub fn on_progress(mut self, callback: impl FnMut(Progress) + 'a) -> Self {
        self.on_progress = Box::new(callback);
        self
    }

    /// Checks the batches, indexes, producer snapshots, checkpoints and metadata log, and looks for missing segments.
    ///
    /// This takes no lock and writes nothing, so the log may be running. An incomplete write after the synced data is
    /// not reported as a problem. Apart from the log's metadata, only one batch and the indexes of one segment are in
    /// memory at a time.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidLogDir`] if the directory has no partitions or an unfinished import or backup, or
    /// [`Error::Io`] if it cannot be read. Corruption and unreadable partitions are part of the report.
    ///
    /// Returns [`Error::Tier`] if the object store is unavailable or denies access, or if the log is tiered and this
    /// build lacks the feature `tiering`.
    pub fn verify(mut self) -> Result<VerifyReport> {
        let mut scanner = Scanner::new(&*self.storage, &self.directory, self.decode_records)?;
        let mut progress = Progress::default();
        let verified = scanner.scan(&mut |current| {
            progress = current;
            (self.on_progress)(progress);
        })?;
        let report = verified.report();
        #[cfg(feature = "tiering")]
        let report = self.verify_objects(&verified, report, progress)?;
        Ok(report)
    }

    #[cfg(feature = "tiering")]
    fn verify_objects(
        mut self,
        verified: &scan::VerifiedDirectory,
        mut report: VerifyReport,
        progress: Progress,
    ) -> Result<VerifyReport> {
        let Some(bucket) = self.uploaded.bucket else {
            remote::list_unchecked(verified, &mut report);
            return Ok(report);
        };
        let checks = remote::RemoteVerifier {
            bucket,
            log: Arc::new(crate::partition::LogSource::new(self.storage, &self.directory)),
            decode_records: self.decode_records,
            report: &mut report,
            progress,
            on_progress: &mut *self.on_progress,
        };
        checks.run(verified)?;
        Ok(report)
    }

    /// Makes a closed log or unmanaged partition (one that is not part of a log) usable again, with every intact batch
    /// at its original offset.
    ///
    /// The affected files are first copied to [`RepairReport::originals`], so the disk needs space for the copies and
    /// for one more segment. A transaction that has lost records or its marker is treated as by
    /// [`PartitionHandle::acknowledge_corruption`](crate::partition::PartitionHandle::acknowledge_corruption), and may
    /// no longer be atomic.
    ///
    /// Records that may be uploaded need the object store. Without it, their problems remain.
    ///
    /// In a cluster, this repairs only a metadata log that can be recovered without loss. Corrupt records are only
    /// marked, and the node restores them from the other replicas when it starts.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::verify`]. Also returns [`Error::InvalidLogDir`] if the directory belongs to a Kafka broker,
    /// or is one partition inside a log directory.
    ///
    /// With [`RepairMode::Write`], also returns [`Error::InvalidLogDir`] if the directory is a backup, and
    /// [`Error::Locked`] if the log is open.
    ///
    /// After an error or a crash, run the repair again.
    pub fn repair(mut self, mode: RepairMode) -> Result<RepairReport> {
        repair(&self.storage, &self.directory, mode, &self.uploaded, &mut *self.on_progress)
    }
}

impl fmt::Debug for Verifier<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Verifier").field("directory", &self.directory).finish_non_exhaustive()
    }
}
