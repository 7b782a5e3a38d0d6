//! Returns freed memory to the operating system.

/// Releases the free pages of glibc's allocator, which otherwise keeps the memory of the highest load for good.
#[allow(unsafe_code, reason = "only the C library has this call")]
pub(super) fn release_free_pages() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    // SAFETY: the call takes no pointers, and is thread-safe.
    unsafe {
        libc::malloc_trim(0);
    }
}
