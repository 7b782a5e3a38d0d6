//! Counts and delays every sync of this process, on Linux.
//!
//! The functions here take the place of the C library's. A wrapper around `FileStorage` would miss the syncs that the
//! storage makes by itself. Syncs on different threads overlap without limit, which a real disk does not allow.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};

static DELAY_NANOS: AtomicU64 = AtomicU64::new(0);
static COUNT: AtomicU64 = AtomicU64::new(0);

pub(crate) fn set_delay(delay: Duration) -> Result<()> {
    DELAY_NANOS.store(delay.as_nanos().try_into()?, Ordering::Relaxed);
    tempfile::tempfile()?.sync_data()?;
    ensure!(delay.is_zero() || count() > 0, "syncs cannot be delayed on this system; pass --sync-ms 0");
    Ok(())
}

/// Returns the number of syncs that this process has made.
pub(crate) fn count() -> u64 {
    COUNT.load(Ordering::Relaxed)
}

#[cfg(target_os = "linux")]
mod replacements {
    use libc::{c_int, c_long};

    use super::{COUNT, DELAY_NANOS, Duration, Ordering};

    #[unsafe(no_mangle)]
    extern "C" fn fsync(descriptor: c_int) -> c_int {
        sync(libc::SYS_fsync, descriptor)
    }

    #[unsafe(no_mangle)]
    extern "C" fn fdatasync(descriptor: c_int) -> c_int {
        sync(libc::SYS_fdatasync, descriptor)
    }

    fn sync(system_call: c_long, descriptor: c_int) -> c_int {
        COUNT.fetch_add(1, Ordering::Relaxed);
        std::thread::sleep(Duration::from_nanos(DELAY_NANOS.load(Ordering::Relaxed)));
        // SAFETY: Both system calls take only a descriptor, and access no memory of the process.
        let result = unsafe { libc::syscall(system_call, descriptor) };
        if result == 0 { 0 } else { -1 }
    }
}
