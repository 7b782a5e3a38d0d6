//! Prints notes about clients without blocking the threads that serve them.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::mpsc::{self, SyncSender};
use std::thread;

use taffrail::wire::Disconnect;

use crate::Result;
use crate::output::note;

/// The number of notes that can wait to be printed. Further ones are dropped.
const MAX_QUEUED_NOTES: usize = 256;

/// Passes notes to a thread that writes them to stderr, which may be a pipe that nobody reads.
pub(super) struct Reporter(SyncSender<String>);

impl Reporter {
    pub(super) fn start() -> io::Result<Self> {
        let (sender, receiver) = mpsc::sync_channel::<String>(MAX_QUEUED_NOTES);
        let print_notes = move || {
            for line in receiver {
                note(line);
            }
        };
        thread::Builder::new().name("taffrail-notes".to_owned()).spawn(print_notes)?;
        Ok(Self(sender))
    }

    pub(super) fn note(&self, line: String) {
        // If the queue is full, drop the note instead of blocking.
        let _ = self.0.try_send(line);
    }

    /// Prints why a connection ended, unless that is routine.
    pub(super) fn connection_ended(&self, peer: SocketAddr, result: Result<()>) {
        let Err(error) = result else { return };
        if !is_routine(&*error) {
            self.note(format!("closed the connection from {peer}: {error}"));
        }
    }
}

fn is_routine(error: &(dyn std::error::Error + 'static)) -> bool {
    if let Some(error) = error.downcast_ref::<io::Error>() {
        return matches!(error.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset | ErrorKind::UnexpectedEof);
    }
    matches!(error.downcast_ref::<Disconnect>(), Some(Disconnect::TimedOut | Disconnect::LogStopped(_)))
}
