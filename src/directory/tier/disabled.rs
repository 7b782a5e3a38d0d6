//! Replaces the module `tier` without the feature `tiering`. No node has an object store.
#![allow(clippy::unnecessary_wraps, clippy::unused_self, reason = "the signatures are those of the real module")]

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

    use crate::directory::tier::catalog_gate::CatalogGate;
    use crate::directory::tier::remote::TierOptions;
    use crate::metadata::cache::MetadataCache;
    use crate::partition::Partition;
    use crate::runtime::scheduler::Scheduler;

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
