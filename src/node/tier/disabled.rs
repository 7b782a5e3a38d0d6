//! Replaces the module `tier` without the feature `tiering`. No node has an object store.
#![allow(clippy::unused_async, clippy::unused_self, reason = "the signatures are those of the real module")]

pub(crate) mod manager {
    use std::sync::Arc;

    use crate::controller::client::ControllerClient;
    use crate::directory::local_topics::LocalTopics;
    use crate::directory::tier::catalog_gate::CatalogGate;
    use crate::error::Error;
    use crate::node::fetch::partition_client::PartitionClient;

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
