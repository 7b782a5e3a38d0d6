//! The reasons why a client's connection fails, and the events about them.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::time::Duration;

use crate::clock::{Clock as _, MonotonicTime, SystemClock};
use crate::util::sync::Mutex;
use crate::util::trace::{self, Fields, Subject};
use crate::wire::disconnect::Disconnect;
use crate::wire::server::Server;

/// Anyone who reaches the port can cause a failure, so each kind has at most this many warnings in an interval.
const MAX_WARNINGS: u32 = 100;
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    #[error(transparent)]
    Disconnect(#[from] Disconnect),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("a request caused a panic")]
    Panic,
}

impl Failure {
    fn is_routine(&self) -> bool {
        use ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof};
        match self {
            Self::Disconnect(reason) => matches!(reason, Disconnect::TimedOut | Disconnect::LogStopped(_)),
            Self::Io(error) => matches!(error.kind(), BrokenPipe | ConnectionAborted | ConnectionReset | UnexpectedEof),
            Self::Panic => false,
        }
    }
}

/// Logs the failures of one listener.
pub(super) struct FailureLog {
    server: Server,
    /// These are two kinds of event, so that a flood of one cannot hide the other.
    logins: Mutex<WarningLimit>,
    others: Mutex<WarningLimit>,
}

impl FailureLog {
    pub(super) fn new(server: Server) -> Self {
        Self { server, logins: Mutex::default(), others: Mutex::default() }
    }

    /// Logs why a client's connection has ended, unless that is routine.
    pub(super) fn report(&self, peer: SocketAddr, failure: &Failure) {
        if failure.is_routine() {
            return;
        }
        let is_login = matches!(failure, Failure::Disconnect(Disconnect::Unauthenticated));
        let limit = if is_login { &self.logins } else { &self.others };
        let count = limit.lock().count(SystemClock.monotonic());
        if count > MAX_WARNINGS {
            trace::debug!(self, error = failure, "closed the connection from {peer}");
        } else if is_login {
            trace::warn!(self, "authentication failed for the client at {peer}");
        } else {
            trace::warn!(self, error = failure, "closed the connection from {peer}");
        }
        if count == MAX_WARNINGS {
            let kind = if is_login { "logins" } else { "connections" };
            trace::warn!(
                self,
                "many {kind} are failing; for up to {WARNING_INTERVAL:?}, they are logged as debug events"
            );
        }
    }
}

impl Subject for FailureLog {
    fn event_fields(&self) -> Fields<'_> {
        Fields::default().node(self.server.env().cluster_node_id())
    }
}

#[derive(Default)]
struct WarningLimit {
    interval_end: MonotonicTime,
    count: u32,
}

impl WarningLimit {
    /// Counts a failure, and returns its number in the current interval.
    fn count(&mut self, now: MonotonicTime) -> u32 {
        if now >= self.interval_end {
            *self = Self { interval_end: now.after(WARNING_INTERVAL), count: 0 };
        }
        self.count = self.count.saturating_add(1);
        self.count
    }
}
