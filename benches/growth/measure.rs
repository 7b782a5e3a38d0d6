//! Times operations, and empties the page cache.

use std::hint::black_box;
use std::path::Path;
use std::time::Instant;

pub(crate) type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// The name of each operation, and its duration in seconds.
pub(crate) type Costs = Vec<(&'static str, f64)>;

/// Runs `operation` once, and returns its duration in seconds with its result.
pub(crate) fn time<T>(operation: impl FnOnce() -> taffrail::Result<T>) -> Result<(f64, T)> {
    let started = Instant::now();
    let output = black_box(operation()?);
    Ok((started.elapsed().as_secs_f64(), output))
}

/// Takes `count` samples of `N` durations, and returns the median of each.
pub(crate) fn medians<const N: usize>(count: usize, mut sample: impl FnMut() -> Result<[f64; N]>) -> Result<[f64; N]> {
    let mut samples = (0..count).map(|_| sample()).collect::<Result<Vec<_>>>()?;
    Ok(std::array::from_fn(|index| {
        samples.sort_by(|a, b| a[index].total_cmp(&b[index]));
        samples[count / 2][index]
    }))
}

/// Returns the median duration of `operation`.
pub(crate) fn median<T>(mut operation: impl FnMut() -> taffrail::Result<T>) -> Result<f64> {
    Ok(medians(101, || Ok([time(&mut operation)?.0]))?[0])
}

/// Removes the files of a closed log from the page cache. Their inodes and directory entries stay cached, because only
/// root can drop those.
#[cfg(target_os = "linux")]
pub(crate) fn evict(directory: &Path) -> Result<()> {
    use std::fs::{self, File};

    // Dirty pages cannot be dropped.
    rustix::fs::syncfs(File::open(directory)?)?;
    let mut directories = vec![directory.to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory)? {
            let path = entry?.path();
            if path.is_dir() {
                directories.push(path);
            } else {
                rustix::fs::fadvise(File::open(path)?, 0, None, rustix::fs::Advice::DontNeed)?;
            }
        }
    }
    Ok(())
}

/// Does nothing on this platform, so the results labelled "cold" measure a warm cache.
#[cfg(not(target_os = "linux"))]
pub(crate) fn evict(_directory: &Path) -> Result<()> {
    Ok(())
}
