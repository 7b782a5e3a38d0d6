//! Returns freed memory to the operating system.

/// Limits glibc's allocator to one arena per core, unless `MALLOC_ARENA_MAX` sets a limit. Its default is eight per core,
/// and [`release_free_pages`] leaves several megabytes at the end of each.
#[allow(unsafe_code, reason = "only the C library has this call")]
pub(super) fn limit_arenas() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    if std::env::var_os("MALLOC_ARENA_MAX").is_none()
        && let Ok(cores) = std::thread::available_parallelism()
        && let Ok(limit) = libc::c_int::try_from(cores.get())
    {
        // SAFETY: the call takes no pointers, and locks the allocator.
        unsafe { libc::mallopt(libc::M_ARENA_MAX, limit) };
    }
}

/// Releases the free pages of glibc's allocator, which otherwise keeps the memory of the highest load for good.
#[allow(unsafe_code, reason = "only the C library has this call")]
pub(super) fn release_free_pages() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    // SAFETY: the call takes no pointers, and is thread-safe.
    unsafe {
        libc::malloc_trim(0);
    }
}
