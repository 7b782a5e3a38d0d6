//! The syncs that follow the writes of one fetch response.
//!
//! The leader commits records once its followers report them as durable. If the next fetch left before the syncs, the
//! follower would have to interrupt it and fetch again, which costs four frames and a round trip. The fetch therefore
//! waits for them briefly.

use std::sync::Arc;
use std::time::Duration;

use crate::cluster::replica::{ClusterReplica, PartitionFetch};
use crate::runtime::executor::Executor;
use crate::util::size_class::{MAX_SMALL_BYTES, SizeClass};

/// The longest that a fetch waits for syncs. The leader's other partitions are not replicated meanwhile.
const MAX_WAIT: Duration = Duration::from_millis(10);

#[derive(Default)]
pub(super) struct PendingSyncs {
    replicas: Vec<Arc<ClusterReplica>>,
    /// Whether one of the writes is large, or belongs to a partition whose latest write was.
    has_bulk_write: bool,
}

impl PendingSyncs {
    /// Adds a replica that is writing the `bytes` that it has received for `fetch`.
    pub(super) fn push(
        &mut self,
        replica: Arc<ClusterReplica>,
        fetch: &PartitionFetch,
        size_class: SizeClass,
        bytes: usize,
    ) {
        self.has_bulk_write |= size_class == SizeClass::Bulk || bytes > MAX_SMALL_BYTES;
        // Do not wait for a replica whose earlier records were not durable yet, because its disk may be slow.
        if fetch.position.durable_offset == fetch.position.offset {
            self.replicas.push(replica);
        }
    }

    /// Requests the syncs together, so that one commit of the journal can cover them, and waits for them.
    ///
    /// After a bulk write it does nothing, because the next records should arrive while the disk is busy.
    pub(super) async fn wait(mut self, executor: &Executor) {
        self.replicas.retain(|replica| replica.partition().flusher().needs_flush());
        if self.has_bulk_write || self.replicas.is_empty() {
            return;
        }
        for replica in &self.replicas {
            replica.partition().flusher().request_flush();
        }
        let all_synced = async {
            // The last sync usually finishes last, so the task is woken only once.
            for replica in self.replicas.iter().rev() {
                replica.until_durable().await;
            }
        };
        executor.timeout_at(executor.now().after(MAX_WAIT), all_synced).await;
    }
}
