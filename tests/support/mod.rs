//! Helpers shared by the test binaries.
#![allow(dead_code, unreachable_pub, reason = "each test binary uses only some of these helpers")]

pub(crate) mod bad_blocks;
pub(crate) mod blocked_read;
pub(crate) mod broken_disk;
pub(crate) mod child;
pub(crate) mod clients;
pub(crate) mod cluster;
pub(crate) mod compacted;
pub(crate) mod compacted_history;
pub(crate) mod consumers;
pub(crate) mod counts;
pub(crate) mod damage;
pub(crate) mod hooked_storage;
pub(crate) mod kafka;
pub(crate) mod on_disk;
pub(crate) mod oracle;
pub(crate) mod panicking;
pub(crate) mod pipeline;
#[cfg_attr(unix, path = "unix.rs")]
#[cfg_attr(windows, path = "windows.rs")]
pub(crate) mod platform;
pub(crate) mod settings;
#[cfg(feature = "tiering")]
pub(crate) mod tier_model;
#[cfg(feature = "tiering")]
mod tiered_clients;
pub(crate) mod trees;
pub(crate) mod wal;
#[cfg(feature = "wire")]
pub(crate) mod wire_client;

use std::io::{Seek as _, SeekFrom, Write as _};
use std::iter::StepBy;
use std::ops::Range;
use std::path::Path;
use std::time::{Duration, Instant};

pub(crate) use counts::fault_stride;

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

/// Returns the seeds of a test that has no count of its own.
pub(crate) fn seeds() -> Range<u64> {
    counts::SEEDS.seeds()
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

/// Returns the cases that a slow test tries: the first, and then one in every [`fault_stride`]. `.ci/run` tries all.
pub(crate) fn sample<I: IntoIterator>(cases: I) -> StepBy<I::IntoIter> {
    cases.into_iter().step_by(fault_stride())
}

/// Divides the number of repetitions or the size of a slow test by [`fault_stride`], rounding up.
pub(crate) fn scaled<T: TryFrom<usize>>(full_count: usize) -> T {
    let count = full_count.div_ceil(fault_stride());
    T::try_from(count).unwrap_or_else(|_| panic!("{count} is out of range"))
}
