//! Passes lines to a thread that writes them to stderr.

use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, bounded, select, tick};

use super::repeat_limit::{self, RepeatLimit};
use crate::output::plural;

/// The number of lines that can wait to be printed. Further ones are dropped and counted.
const MAX_QUEUED_LINES: usize = 1024;
/// The longest time for which a blocked stderr delays the end of the process.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct Queue {
    lines: Sender<Vec<u8>>,
    dropped_lines: AtomicU64,
    stop: Sender<()>,
    /// Disconnects when the thread ends.
    stopped: Receiver<()>,
}

impl Queue {
    /// Starts the thread, which also ends each interval of `limit`.
    pub(super) fn start(limit: RepeatLimit) -> io::Result<Arc<Self>> {
        let (lines, line_receiver) = bounded(MAX_QUEUED_LINES);
        let (stop, stop_receiver) = bounded(1);
        let (running, stopped) = bounded(0);
        let queue = Arc::new(Self { lines, dropped_lines: AtomicU64::new(0), stop, stopped });
        let shared = Arc::clone(&queue);
        thread::Builder::new().name("taffrail-stderr".to_owned()).spawn(move || {
            shared.run(&line_receiver, &stop_receiver, &limit);
            drop(running);
        })?;
        Ok(queue)
    }

    /// Adds a line without blocking.
    pub(super) fn push(&self, line: Vec<u8>) {
        let result = self.lines.try_send(line);
        if result.is_err() {
            self.dropped_lines.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Waits until all lines are printed, but at most for [`CLOSE_TIMEOUT`].
    pub(super) fn close(&self) {
        // There is nowhere to report these errors.
        let _ = self.stop.try_send(());
        let _ = self.stopped.recv_timeout(CLOSE_TIMEOUT);
    }

    fn run(&self, lines: &Receiver<Vec<u8>>, stop: &Receiver<()>, limit: &RepeatLimit) {
        let intervals = tick(repeat_limit::INTERVAL);
        loop {
            select! {
                recv(lines) -> line => print(&line.unwrap_or_default()),
                recv(intervals) -> _ => self.report_missing_events(lines, limit),
                recv(stop) -> _ => break,
            }
        }
        self.report_missing_events(lines, limit);
        print_queued(lines);
    }

    fn report_missing_events(&self, lines: &Receiver<Vec<u8>>, limit: &RepeatLimit) {
        // Make room for the reports.
        print_queued(lines);
        limit.end_interval();
        let count = self.dropped_lines.swap(0, Ordering::Relaxed);
        if count > 0 {
            tracing::error!("dropped {}, because stderr was blocked", plural(count, "event"));
        }
    }
}

/// The formatter writes each event with one call.
impl Write for &Queue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.push(line.to_vec());
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn print_queued(lines: &Receiver<Vec<u8>>) {
    for line in lines.try_iter().take(MAX_QUEUED_LINES) {
        print(&line);
    }
}

fn print(line: &[u8]) {
    // There is nowhere to report this error.
    let _ = io::stderr().write_all(line);
}
