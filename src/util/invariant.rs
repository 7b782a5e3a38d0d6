//! Assertions that guard the library against its own mistakes.
//!
//! An invariant must hold for every input. Whatever a disk, a peer or a caller can cause is an error instead.

/// Like [`debug_assert!`], with a message that states the invariant.
///
/// It never fires during a panic. That panic may have interrupted a change, and a second one in a destructor would
/// abort the process.
macro_rules! debug_invariant {
    ($holds:expr, $($message:tt)+) => {
        debug_assert!(std::thread::panicking() || $holds, "broken invariant: {}", format_args!($($message)+))
    };
}
pub(crate) use debug_invariant;
