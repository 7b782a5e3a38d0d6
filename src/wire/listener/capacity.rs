//! Chooses the limits on a listener's file descriptors and threads.

use std::num::NonZeroUsize;
use std::thread;

use crate::storage::open_file_limit;
use crate::wire::server::DEFAULT_CONNECTIONS;

pub(super) struct Capacity {
    /// The limit on the sockets of clients. It exceeds the limit on connections, because a connection that a new one
    /// has evicted keeps its socket until a worker closes it.
    pub(super) sockets: usize,
    pub(super) login_workers: usize,
    pub(super) request_workers: usize,
    /// The number of workers that may wait on the socket of one busy client, instead of returning that client to the
    /// dispatcher. Each needs a poller, which takes two file descriptors.
    pub(super) pollers: usize,
}

impl Capacity {
    pub(super) fn new(connections: usize) -> Self {
        // The sockets of evicted connections and the pollers need descriptors beyond those of the connections. Allow at
        // most this many of each.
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

/// Returns the default for `max_connections`.
///
/// The log's files may take half of the process's descriptors. With this many connections, the listener takes less than
/// a quarter, which leaves the rest to the application.
pub(super) fn default_connections() -> usize {
    (descriptor_limit() / 8).clamp(1, DEFAULT_CONNECTIONS)
}

fn descriptor_limit() -> usize {
    open_file_limit().and_then(|limit| limit.try_into().ok()).unwrap_or(usize::MAX)
}
