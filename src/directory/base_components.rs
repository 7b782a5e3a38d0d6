//! The components that exist as soon as the log directory is open.

use std::sync::Arc;

use super::log_manager::LogManager;
use crate::metadata::cache::MetadataCache;
use crate::runtime::environment::Environment;
use crate::runtime::scheduler::Scheduler;
use crate::storage::checkpoint::properties::MetaProperties;

/// The components on which the controller builds, and what startup found in the directory.
pub(crate) struct BaseComponents {
    pub(crate) env: Arc<Environment>,
    pub(crate) scheduler: Arc<Scheduler>,
    pub(crate) metadata: Arc<MetadataCache>,
    pub(crate) log_manager: Arc<LogManager>,
    /// The content of `meta.properties`, or `None` if the directory had no usable one.
    pub(crate) meta: Option<MetaProperties>,
    /// Whether the previous shutdown was clean.
    pub(crate) was_clean: bool,
}
