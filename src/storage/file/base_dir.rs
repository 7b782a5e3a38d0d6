//! Resolves relative paths against the working directory at the time the storage was created.
//!
//! This prevents a later change of working directory from splitting a log across two locations. Every path must be
//! resolved here before it reaches the operating system. Paths reported back to the application keep their original
//! form.

use std::borrow::Cow;
use std::path::Path;
use std::sync::Arc;
use std::{env, fs};

/// The captured working directory. If it was unknown or inaccessible, relative paths are left unchanged.
#[derive(Clone, Debug)]
pub(super) struct BaseDir(Option<Arc<Path>>);

impl BaseDir {
    /// Captures the current working directory.
    pub(super) fn current() -> Self {
        let directory = env::current_dir().ok().filter(|directory| fs::metadata(directory).is_ok());
        Self(directory.map(Arc::from))
    }

    /// Returns the path to pass to the operating system. An empty path stays empty, and therefore invalid.
    pub(super) fn resolve<'p>(&self, path: &'p Path) -> Cow<'p, Path> {
        match &self.0 {
            Some(base) if path.is_relative() && !path.as_os_str().is_empty() => Cow::Owned(base.join(path)),
            _ => Cow::Borrowed(path),
        }
    }
}
