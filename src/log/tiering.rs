//! The methods that tiered storage adds to a log and its builder.

use std::sync::Arc;
use std::time::Duration;

use crate::config::TieringConfig;
use crate::error::{Error, Result, TierProblem};
use crate::log::{Log, LogBuilder};
use crate::node::Node;
use crate::node::tier::manager::UploadManager;
use crate::node::tier::restore::OnDamage;
use crate::tiering::store::guarded::GuardedObjectStore;
use crate::tiering::{AttachMode, AttachReport, ObjectStore, RestoreMode, RestoreReport};

impl LogBuilder {
    /// Sets the store for the topics that have [remote storage](crate::TopicConfig::remote_storage). Default: none.
    ///
    /// Each log needs a prefix of its own, and all nodes of a cluster use the same one. Opening does not wait for the
    /// store. Its errors appear in [`Log::background_errors`], and [`Log::upload`] returns them.
    #[doc(alias = "remote.log.storage.system.enable")]
    pub fn object_store(mut self, store: Arc<dyn ObjectStore>) -> Self {
        self.tier.store = Some(Arc::new(GuardedObjectStore::new(store, Arc::clone(&self.panics))));
        self
    }

    /// Sets the threads, memory and bandwidth for tiered storage. Default: [`TieringConfig::new`].
    pub const fn tiering(mut self, config: TieringConfig) -> Self {
        self.tier.config = config;
        self
    }

    /// Creates a standalone log from the [object store](Self::object_store) alone, and opens it.
    ///
    /// The directory must be missing or empty. The log gets the topics with their ids and settings, the uploaded
    /// records and the committed offsets. Only compacted topics and the offsets are downloaded. Afterwards, use
    /// [`Self::open`] with the same store.
    ///
    /// Records that were not uploaded are lost, so a transaction can be present in some of its partitions only.
    /// Committed offsets beyond the restored records are lowered, and groups start without members. The log assigns no
    /// producer id or leader epoch that the old one has used. To get a cluster again, convert the restored log.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidLogDir`] if the directory has other data.
    /// - [`Error::InvalidConfig`] if the builder has cluster options.
    /// - [`Error::Tier`] if there is no store, the store has no log, or a request keeps failing for 30 seconds.
    /// - [`Error::Tier`] if objects that the restore needs are missing or corrupt. The error names them, and
    ///   [`Self::restore_from_store_partially`] does without them.
    /// - The errors of [`Self::open`].
    ///
    /// A restore that refuses the store, or that the store refuses, removes the files that it has added. After another
    /// error or a crash, repeat the call: a partly written directory cannot be opened as a log. A takeover downloads
    /// and writes everything before it fences the old log, and keeps its files if it fails after that.
    pub fn restore_from_store(self, mode: RestoreMode) -> Result<(Log, RestoreReport)> {
        self.restore_and_open(mode, OnDamage::Fail)
    }

    /// Restores like [`Self::restore_from_store`], but accepts the loss of the [missing and corrupt
    /// objects](RestoreReport::unreadable_objects). It removes nothing from the bucket.
    ///
    /// - A compacted topic lacks their records, so keys and committed offsets can have earlier values again.
    /// - In any other topic, reading their offsets returns [`Error::Corrupt`].
    /// - A partition whose manifest is unreadable has no records. After a takeover, it continues after its last data
    ///   object, but neither uploads nor serves earlier offsets until [`Log::attach_store`] recovers them.
    ///
    /// # Errors
    ///
    /// Returns the other errors of [`Self::restore_from_store`]. The object `metadata` must be intact.
    pub fn restore_from_store_partially(self, mode: RestoreMode) -> Result<(Log, RestoreReport)> {
        self.restore_and_open(mode, OnDamage::Skip)
    }

    fn restore_and_open(self, mode: RestoreMode, on_damage: OnDamage) -> Result<(Log, RestoreReport)> {
        if self.opener.is_some() {
            let reason = "a restore creates a standalone log; convert that to a cluster afterwards".to_owned();
            return Err(Error::InvalidConfig { setting: "cluster", reason });
        }
        let mut report = RestoreReport::default();
        let log = self.open_after(&mut |options| {
            report = crate::node::tier::restore::restore(options, mode, on_damage)?;
            Ok(())
        })?;
        Ok((log, report))
    }
}

impl Log {
    /// Uploads now instead of at the next interval, and waits until the object store has the topics' settings and all
    /// records below the current last stable offsets. This includes the committed offsets of groups. Newly committed
    /// offsets are uploaded only after the earlier records of all tiered topics on all nodes, so they also wait for the
    /// transactions that are open in those topics.
    ///
    /// In a cluster, this covers the partitions that this node leads. Closing a log uploads nothing, so call this first
    /// if its disk will be discarded. The records of topics with `remote.log.copy.disable=true` are not uploaded.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Tier`] if the log has no store or cannot use it, or if `timeout` passes. The uploads then
    /// continue in the background, so a timeout of zero starts them without waiting. Returns [`Error::NotLeader`] if a
    /// leader changes meanwhile. Returns [`Error::TimedOut`] if this node has not joined its cluster in time.
    pub fn upload(&self, timeout: Duration) -> Result<()> {
        let node = self.node();
        let uploads = require_store(node, "upload")?;
        let deadline = node.clock().monotonic().after(timeout);
        node.wait_for_metadata(deadline)?;
        node.scheduler().block_on(uploads.upload(deadline.since(node.clock().monotonic())))?
    }

    /// Makes a damaged or empty object store fit this log again, and returns the offsets that are lost.
    ///
    /// This rewrites the object `metadata` and the manifests as necessary, keeps all intact data objects, and uploads
    /// again what is still on the disk. Uploads and evictions then resume; [`Self::upload`] waits for the former.
    /// **Consumers skip the lost offsets from then on**, so start with [`AttachMode::DryRun`].
    ///
    /// In a cluster, this covers the partitions that this node leads, so call it on every node. It downloads and
    /// verifies all their objects. If `metadata` must be rewritten, it skips those whose records have left the disk,
    /// unless their manifest is lost or the log has found one of them damaged.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Tier`] if the log has no store, a request keeps failing, or the objects belong to another log
    /// or to another copy of this one. The call can be repeated after an error or a crash.
    ///
    /// Returns a [non-retriable](crate::ErrorKind::NonRetriable) error if an in-sync follower has records that would be
    /// lost. Make it the leader first.
    pub fn attach_store(&self, mode: AttachMode) -> Result<AttachReport> {
        let node = self.node();
        let uploads = require_store(node, "attach the store")?;
        node.wait_for_metadata(node.env().api_deadline())?;
        node.scheduler().block_on(uploads.attach(mode))?
    }
}

/// Fails if the node is closed or has no store. The error says "cannot {action}", as in "cannot upload".
pub(crate) fn require_store<'a>(node: &'a Node, action: &str) -> Result<&'a UploadManager> {
    node.check_open()?;
    let Some(uploads) = node.uploads() else {
        let location = node.directory().display().to_string();
        return Err(Error::Tier { location, problem: TierProblem::NoStore, detail: format!("cannot {action}") });
    };
    Ok(uploads)
}
