//! Chooses the limits on a listener's file descriptors and threads.

use std::num::NonZeroUsize;
use std::thread;

use crate::storage::open_file_limit;
use crate::wire::server::DEFAULT_CONNECTIONS;

pub(super) struct Capacity {
    /// The limit on the sockets of clients, including those of evicted connections.
    pub(super) sockets: usize,
    pub(super) login_workers: usize,
    pub(super) request_workers: usize,
    /// The number of busy clients that may keep their worker. Each needs two more file descriptors.
    pub(super) pollers: usize,
}

impl Capacity {
    pub(super) fn new(connections: usize) -> Self {
        // The limit on evicted connections, and likewise on pollers.
        let spare = (descriptor_limit() / 64).clamp(4, 40);
        let cores = thread::available_parallelism().map_or(1, NonZeroUsize::get);
        // Workers wait for the disk, so there are more of them than cores.
        let request_workers = (4 * cores).clamp(32, 128);
        Self {
            sockets: connections.saturating_add(connections.clamp(1, spare)),
            login_workers: (cores / 2).clamp(2, 16),
            request_workers,
            pollers: (request_workers / 2).min(spare),
        }
    }
}

/// The log's files may take half of the process's descriptors. With this many connections, the listener takes less than
/// a quarter, which leaves the rest to the application.
pub(super) fn default_connections() -> usize {
    (descriptor_limit() / 8).clamp(1, DEFAULT_CONNECTIONS)
}

fn descriptor_limit() -> usize {
    open_file_limit().and_then(|limit| limit.try_into().ok()).unwrap_or(usize::MAX)
}
