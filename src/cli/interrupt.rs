//! Lets a command clean up after Ctrl-C. Commands that do not use this module are safe to kill at any point.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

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
    #[cfg(unix)]
    pub(crate) fn register() -> io::Result<Self> {
        use signal_hook::consts::{SIGINT, SIGTERM};

        let flag = Arc::new(AtomicBool::new(false));
        for signal in [SIGINT, SIGTERM] {
            signal_hook::flag::register_conditional_shutdown(signal, EXIT_STATUS.into(), Arc::clone(&flag))?;
            signal_hook::flag::register(signal, Arc::clone(&flag))?;
        }
        Ok(Self(flag))
    }

    /// Handles Ctrl-C and Ctrl-Break. A process can call this only once.
    #[cfg(windows)]
    pub(crate) fn register() -> io::Result<Self> {
        let flag = Arc::new(AtomicBool::new(false));
        let interrupt = Self(Arc::clone(&flag));
        let handler = move || {
            let was_requested = flag.swap(true, Ordering::Relaxed);
            if was_requested {
                std::process::exit(EXIT_STATUS.into());
            }
        };
        ctrlc::set_handler(handler).map_err(io::Error::other)?;
        Ok(interrupt)
    }

    pub(crate) fn is_requested(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}
