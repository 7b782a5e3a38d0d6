//! The methods that tiered storage adds to a log and its builder.

use std::sync::Arc;
use std::time::Duration;

use crate::config::TieringConfig;
use crate::error::{Error, Result, TierProblem};
use crate::log::handle::{Log, LogBuilder};
use crate::tiering::ObjectStore;

impl LogBuilder {
    /// Sets the store for the topics that have [remote storage](crate::TopicConfig::remote_storage). Default: none.
    ///
    /// Each log needs a prefix of its own, and all nodes of a cluster use the same one. Opening does not wait for the
    /// store. Its errors appear in [`Log::background_errors`], and [`Log::upload`] returns them.
    #[doc(alias = "remote.log.storage.system.enable")]
    pub fn object_store(mut self, store: Arc<dyn ObjectStore>) -> Self {
        self.tier.store = Some(store);
        self
    }

    /// Sets the threads, memory and bandwidth for tiered storage. Default: [`TieringConfig::new`].
    pub const fn tiering(mut self, config: TieringConfig) -> Self {
        self.tier.config = config;
        self
    }
}

impl Log {
    /// Uploads now instead of at the next interval, and waits until the object store has the topics' settings and all
    /// records below the current last stable offsets. This includes the committed offsets of groups.
    ///
    /// In a cluster, this covers the partitions that this node leads. Closing a log uploads nothing, so call this first
    /// if its disk will be discarded.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Tier`] if the log has no store or cannot use it, or if `timeout` passes.
    /// The uploads then continue in the background, so a timeout of zero starts them without waiting.
    /// Returns [`ClusterError::NotLeader`](crate::error::ClusterError::NotLeader) if a leader changes meanwhile.
    pub fn upload(&self, timeout: Duration) -> Result<()> {
        let node = self.node();
        node.check_open()?;
        let Some(uploads) = node.uploads() else {
            let location = node.directory().display().to_string();
            return Err(Error::Tier { location, problem: TierProblem::NoStore, detail: "cannot upload".to_owned() });
        };
        node.scheduler().block_on(uploads.upload(timeout))?
    }
}
