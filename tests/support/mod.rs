//! Helpers shared by the test binaries.
//!
//! `TAFFRAIL_SEEDS=5000` runs every seeded test with that many seeds. `TAFFRAIL_SEED=17` runs a single seed.
//! `PROPTEST_RNG_SEED` seeds the property tests. Its default is in `.cargo/config.toml`.
//! `TAFFRAIL_WINDOWS_RULES=1` gives every `MemoryStorage` the rules of Windows.
#![allow(dead_code, unreachable_pub, reason = "each test binary uses only some of these helpers")]

pub(crate) mod bad_blocks;
pub(crate) mod blocked_read;
pub(crate) mod broken_disk;
pub(crate) mod child;
pub(crate) mod clients;
pub(crate) mod cluster;
pub(crate) mod compacted;
pub(crate) mod consumers;
pub(crate) mod damage;
pub(crate) mod hooked_storage;
pub(crate) mod kafka;
pub(crate) mod on_disk;
pub(crate) mod oracle;
pub(crate) mod pipeline;
#[cfg_attr(unix, path = "unix.rs")]
#[cfg_attr(windows, path = "windows.rs")]
pub(crate) mod platform;
pub(crate) mod settings;
pub(crate) mod sha256;
#[cfg(feature = "tiering")]
pub(crate) mod tier_model;
#[cfg(feature = "tiering")]
mod tiered_clients;
pub(crate) mod trees;
pub(crate) mod wal;

use std::io::{Seek as _, SeekFrom, Write as _};
use std::iter::StepBy;
use std::ops::Range;
use std::path::Path;
use std::time::{Duration, Instant};

/// The timeout that turns a hang into a failure. No passing test comes close to it, even on a busy machine.
pub(crate) const WATCHDOG: Duration = Duration::from_secs(60);

/// Returns the root directory of the repository, whichever of its packages the test belongs to.
pub(crate) fn repository() -> &'static Path {
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    package.ancestors().find(|directory| directory.join("tests/data").is_dir()).unwrap()
}

/// Waits for another thread to make `condition` true, and panics after [`WATCHDOG`].
#[track_caller]
pub(crate) fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < WATCHDOG, "timed out waiting until {description}");
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// Returns the number in the environment variable `name`, or `default` if it is not set.
///
/// # Panics
///
/// Panics if the value is not a number, so that a typo cannot silently shorten a long run.
pub(crate) fn env_count(name: &str, default: u64) -> u64 {
    match std::env::var(name) {
        Ok(text) => text.parse().unwrap_or_else(|_| panic!("{name} must be a number, got {text:?}")),
        Err(std::env::VarError::NotPresent) => default,
        Err(error) => panic!("{name}: {error}"),
    }
}

/// Returns the seeds for a seeded test: `TAFFRAIL_SEED` if it is set, otherwise `TAFFRAIL_SEEDS` seeds (default 200)
/// starting at `TAFFRAIL_FIRST_SEED` (default 0).
pub(crate) fn seeds() -> Range<u64> {
    let first = env_count("TAFFRAIL_FIRST_SEED", 0);
    match env_count("TAFFRAIL_SEED", u64::MAX) {
        u64::MAX => first..first + env_count("TAFFRAIL_SEEDS", 200),
        seed => seed..seed + 1,
    }
}

/// Returns a message or path with the separators of Unix.
pub(crate) fn with_slashes(text: impl std::fmt::Display) -> String {
    text.to_string().replace(std::path::MAIN_SEPARATOR, "/")
}

/// Overwrites bytes of a file that may be in use.
pub(crate) fn overwrite(path: impl AsRef<Path>, position: u64, bytes: &[u8]) {
    let mut file = std::fs::File::options().write(true).open(path).unwrap();
    file.seek(SeekFrom::Start(position)).unwrap();
    file.write_all(bytes).unwrap();
}

/// Returns the distance between the storage operations at which a slow test injects its fault: `TAFFRAIL_FAULT_STRIDE`,
/// or 1 to try all of them.
pub(crate) fn fault_stride() -> usize {
    usize::try_from(env_count("TAFFRAIL_FAULT_STRIDE", 1)).unwrap()
}

/// Returns the cases that a slow test tries: the first, and then one in every [`fault_stride`]. `.ci/run` tries all.
pub(crate) fn sample<I: IntoIterator>(cases: I) -> StepBy<I::IntoIter> {
    cases.into_iter().step_by(fault_stride())
}

/// Divides the number of repetitions or the size of a slow test by [`fault_stride`], rounding up.
pub(crate) fn scaled<T: TryFrom<usize>>(full_count: usize) -> T {
    let count = full_count.div_ceil(fault_stride());
    T::try_from(count).unwrap_or_else(|_| panic!("{count} is out of range"))
}
