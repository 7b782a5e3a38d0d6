//! Divides the process's file descriptors between the log and the clients, and chooses the number of threads.

use std::num::NonZeroUsize;
use std::thread;

const DEFAULT_CONNECTIONS: usize = 16_384;
/// The log keeps half of the file descriptors, or this many if that is less and the clients need the rest.
const GUARANTEED_LOG_FILES: usize = 8192;
const MAX_LOG_FILES: usize = 16_384;

pub(crate) struct Capacity {
    /// The limit on the log's open files.
    pub(crate) log_files: usize,
    pub(crate) connections: usize,
    /// The limit on the sockets of clients, including those of evicted connections.
    pub(super) sockets: usize,
    pub(super) login_workers: usize,
    pub(super) request_workers: usize,
    /// The number of busy clients that may keep their worker. Each needs two more file descriptors.
    pub(super) pollers: usize,
}

impl Capacity {
    /// Raises the limit on open files as far as possible, and allows up to `max_connections` clients within it.
    pub(crate) fn acquire(max_connections: Option<NonZeroUsize>) -> Self {
        let limit = raise_open_file_limit();
        let outside_log = limit - GUARANTEED_LOG_FILES.min(limit / 2);
        // These are for pollers, evicted connections, HTTP, the other nodes, lock files and directory syncs.
        let reserved = (outside_log / 3).clamp(64, 320);
        let wanted = max_connections.map_or(DEFAULT_CONNECTIONS, NonZeroUsize::get);
        let connections = outside_log.saturating_sub(reserved).clamp(1, wanted);
        let cores = thread::available_parallelism().map_or(1, NonZeroUsize::get);
        // Workers wait for the disk, so there are more of them than cores.
        let request_workers = (4 * cores).clamp(32, 128);
        Self {
            log_files: limit.saturating_sub(connections + reserved).min(limit / 2).clamp(8, MAX_LOG_FILES),
            connections,
            sockets: connections + connections.min(reserved / 10),
            login_workers: (cores / 2).clamp(2, 16),
            request_workers,
            pollers: (request_workers / 2).min(reserved / 8),
        }
    }
}

/// Raises the soft limit on open files to the hard limit if possible, and returns the resulting limit.
#[cfg(unix)]
fn raise_open_file_limit() -> usize {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

    let limit = getrlimit(Resource::Nofile);
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
    getrlimit(Resource::Nofile).current.and_then(|limit| limit.try_into().ok()).unwrap_or(usize::MAX)
}

/// Windows has no such limit.
#[cfg(windows)]
const fn raise_open_file_limit() -> usize {
    usize::MAX
}
