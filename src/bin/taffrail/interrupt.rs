//! Lets a command clean up after Ctrl-C. Commands that do not use this module are safe to kill at any point.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use signal_hook::consts::SIGINT;

#[cfg(unix)]
const TERMINATE: i32 = signal_hook::consts::SIGTERM;
/// Ctrl-Break. Windows never sends `SIGTERM`.
#[cfg(windows)]
const TERMINATE: i32 = signal_hook::consts::SIGBREAK;

/// The exit status of an interrupted command, as shells report it for `SIGINT`.
pub(crate) const EXIT_STATUS: u8 = 130;
/// The longest time that a command blocks before it checks for a signal.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The error of a command that stopped because of a signal.
#[derive(Debug, thiserror::Error)]
#[error("interrupted")]
pub(crate) struct Interrupted;

/// Records a `SIGINT` or `SIGTERM`. A second signal ends the process at once.
pub(crate) struct Interrupt(Arc<AtomicBool>);

impl Interrupt {
    pub(crate) fn register() -> io::Result<Self> {
        let flag = Arc::new(AtomicBool::new(false));
        for signal in [SIGINT, TERMINATE] {
            signal_hook::flag::register_conditional_shutdown(signal, EXIT_STATUS.into(), Arc::clone(&flag))?;
            signal_hook::flag::register(signal, Arc::clone(&flag))?;
        }
        Ok(Self(flag))
    }

    pub(crate) fn is_requested(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}
