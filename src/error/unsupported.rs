//! Describes the stored data that another release has written.

use std::path::PathBuf;

use super::Error;

const NEWER_REMEDY: &str = "use that release or a later one";
const OLDER_REMEDY: &str = "read the records with that build, for example with its `taffrail consume`, and write them \
                            to a new log; without that build, `taffrail dump --json` prints the contents of each \
                            `.log` file";

impl Error {
    pub(crate) fn unsupported_version(path: impl Into<PathBuf>, found: i64, supported: i64) -> Self {
        let versions = format!("it has format version {found}, and this release supports version {supported}");
        let reason = if found > supported {
            format!("was written by a newer release: {versions}; {NEWER_REMEDY}")
        } else {
            format!("was written by a build from before the first release: {versions}; {OLDER_REMEDY}")
        };
        Self::UnsupportedVersion { path: path.into(), found, supported, reason }
    }

    /// Returns the error for an intact file with an event, a field or a setting that this release does not know.
    #[cfg(feature = "log")]
    pub(crate) fn unknown_content(path: impl Into<PathBuf>, description: &str) -> Self {
        let reason = format!("was written by a newer release: {description}; {NEWER_REMEDY}");
        Self::UnsupportedVersion { path: path.into(), found: 0, supported: 0, reason }
    }

    /// Returns the error for a file with a name that no release uses.
    pub(crate) fn retired_file(path: impl Into<PathBuf>) -> Self {
        let reason = format!("was written by a build from before the first release; {OLDER_REMEDY}");
        Self::UnsupportedVersion { path: path.into(), found: 0, supported: 0, reason }
    }
}
