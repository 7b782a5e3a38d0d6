//! Counts what this process holds. A count is NaN on a system that does not report it.

use std::fs;
use std::path::Path;

use anyhow::Result;

/// Raises the soft limit on open files to the hard limit.
pub(crate) fn raise_descriptor_limit() -> Result<()> {
    #[cfg(unix)]
    {
        use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

        let limit = getrlimit(Resource::Nofile);
        setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit })?;
    }
    Ok(())
}

/// Returns how often the threads of this process have given up a core, or have been preempted.
pub(crate) fn context_switches() -> f64 {
    #[cfg(unix)]
    {
        // SAFETY: The structure has only integers, and the call writes only to it.
        let usage = unsafe {
            let mut usage: libc::rusage = std::mem::zeroed();
            libc::getrusage(libc::RUSAGE_SELF, &raw mut usage);
            usage
        };
        (usage.ru_nvcsw + usage.ru_nivcsw) as f64
    }
    #[cfg(not(unix))]
    f64::NAN
}

/// Returns the number of descriptors that refer to `directory` or to anything in it.
pub(crate) fn descriptors(directory: &Path) -> f64 {
    let Ok(entries) = fs::read_dir("/proc/self/fd") else { return f64::NAN };
    let targets = entries.flatten().filter_map(|entry| fs::read_link(entry.path()).ok());
    targets.filter(|target| target.starts_with(directory)).count() as f64
}

/// Returns the number of memory maps of the files in `directory`.
pub(crate) fn maps(directory: &Path) -> f64 {
    let Ok(maps) = fs::read_to_string("/proc/self/maps") else { return f64::NAN };
    let directory = directory.to_string_lossy();
    maps.lines().filter(|line| line.contains(&*directory)).count() as f64
}

/// Returns the MiB that are allocated on the heap. Unlike the resident size, this falls when memory is freed.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
pub(crate) fn heap_mib() -> f64 {
    // SAFETY: The function has no preconditions.
    let statistics = unsafe { libc::mallinfo2() };
    (statistics.uordblks + statistics.hblkhd) as f64 / f64::from(1 << 20)
}

#[cfg(not(all(target_os = "linux", target_env = "gnu")))]
pub(crate) fn heap_mib() -> f64 {
    f64::NAN
}
