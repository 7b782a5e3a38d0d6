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
        thread::Builder::new().name("taffrail-notes".to_owned()).spawn(move || receiver.into_iter().for_each(note))?;
        Ok(Self(sender))
    }

    pub(super) fn note(&self, line: String) {
        drop(self.0.try_send(line));
    }

    /// Prints why a connection ended, unless that is routine.
    pub(super) fn connection_ended(&self, peer: SocketAddr, result: Result<()>) {
        let Err(error) = result else { return };
        let kind = error.downcast_ref().map(io::Error::kind);
        let is_routine = matches!(error.downcast_ref(), Some(Disconnect::TimedOut | Disconnect::LogStopped(_)))
            || matches!(kind, Some(ErrorKind::BrokenPipe | ErrorKind::ConnectionReset | ErrorKind::UnexpectedEof));
        if !is_routine {
            self.note(format!("closed the connection from {peer}: {error}"));
        }
    }
}
