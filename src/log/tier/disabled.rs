//! Replaces the module `tier` without the feature `tiering`. No node has an object store.
#![allow(
    clippy::unnecessary_wraps,
    clippy::unused_async,
    clippy::unused_self,
    reason = "the signatures are those of the real module"
)]

pub(crate) mod remote {
    use crate::error::Result;

    #[derive(Clone, Debug, Default)]
    pub(crate) struct TierOptions {}

    impl TierOptions {
        pub(crate) fn has_store(&self) -> bool {
            false
        }

        pub(crate) fn validate(&self) -> Result<()> {
            Ok(())
        }
    }
}

pub(crate) mod catalog_gate {
    pub(crate) enum CatalogGate {}
}

pub(crate) mod node_tier {
    use std::sync::Arc;

    use crate::log::metadata::cache::MetadataCache;
    use crate::log::runtime::scheduler::Scheduler;
    use crate::log::tier::catalog_gate::CatalogGate;
    use crate::log::tier::remote::TierOptions;
    use crate::partition::Partition;

    pub(crate) enum NodeTier {}

    impl NodeTier {
        pub(crate) fn new(_: &Arc<Scheduler>, _: &TierOptions, _: &Arc<MetadataCache>) -> Option<Self> {
            None
        }

        pub(crate) fn gate(&self) -> &Arc<CatalogGate> {
            match *self {}
        }

        pub(crate) fn connect(&self, _: &Partition) {}

        pub(crate) fn request_inspections(&self) {}
    }
}

pub(crate) mod manager {
    use std::sync::Arc;

    use crate::error::Error;
    use crate::log::fetch::partition_client::PartitionClient;
    use crate::log::manager::local_topics::LocalTopics;
    use crate::log::metadata::controller_client::ControllerClient;
    use crate::log::tier::catalog_gate::CatalogGate;

    pub(crate) enum UploadManager {}

    impl UploadManager {
        pub(crate) fn start(
            gate: &CatalogGate,
            _: &LocalTopics,
            _: &ControllerClient,
            _: &Arc<dyn PartitionClient>,
        ) -> Arc<Self> {
            match *gate {}
        }

        pub(crate) fn start_standalone(&self) {}

        pub(crate) async fn problems(&self) -> Vec<Error> {
            match *self {}
        }
    }
}
