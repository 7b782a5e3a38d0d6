//! Divides the process's file descriptors between the log and the clients.

use std::num::NonZeroUsize;

const DEFAULT_CONNECTIONS: usize = 16_384;
/// The file descriptors that the clients cannot take from the log, or half of the limit if that is less.
const GUARANTEED_LOG_FILES: usize = 8192;
const MAX_LOG_FILES: usize = 16_384;

pub(super) struct Capacity {
    /// The limit on the log's open files.
    pub(super) log_files: usize,
    pub(super) connections: usize,
}

impl Capacity {
    /// Raises the limit on open files as far as possible, and allows up to `max_connections` clients within it.
    ///
    /// The log's guaranteed files and a reserve are set aside first. The clients get the rest, and the log gets what
    /// they do not need, up to half of the limit. For example, a limit of 1,024 gives 512 files to the log, 170 to the
    /// reserve, and 342 to the clients.
    pub(super) fn acquire(max_connections: Option<NonZeroUsize>) -> Self {
        let limit = raise_open_file_limit();
        let outside_log = limit - GUARANTEED_LOG_FILES.min(limit / 2);
        // These are for pollers, evicted connections, HTTP, the other nodes, lock files and directory syncs.
        let reserved = (outside_log / 3).clamp(64, 320);
        let wanted = max_connections.map_or(DEFAULT_CONNECTIONS, NonZeroUsize::get);
        let connections = outside_log.saturating_sub(reserved).clamp(1, wanted);
        let log_files = limit.saturating_sub(connections + reserved).min(limit / 2).clamp(8, MAX_LOG_FILES);
        Self { log_files, connections }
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
