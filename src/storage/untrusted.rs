//! Checks for a directory that someone else may have prepared, such as a backup or a broker's directory.
//!
//! Hard links need no check, because a linked file is replaced with a copy before it is changed.

use std::io::ErrorKind;
use std::path::Path;

use super::Storage;
use super::directory::list;
use crate::error::{Error, Result};

/// Fails if `root` or one of its subdirectories has a symbolic link or a special file. A log has no deeper levels.
pub(crate) fn check_no_links(storage: &dyn Storage, root: &Path) -> Result<()> {
    let Some(files) = storage.as_file_storage() else { return Ok(()) };
    let check = |path: &Path| files.check_ordinary(path).map_err(|error| Error::io("use", path, error));
    for entry in list(files, root)? {
        let path = root.join(&entry.name);
        check(&path)?;
        if !entry.is_directory {
            continue;
        }
        let children = match files.list(&path) {
            Ok(children) => children,
            // A directory that cannot be listed, such as `lost+found`, cannot be used as a partition either.
            Err(error) if matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::NotFound) => continue,
            Err(error) => return Err(Error::io("list", path, error)),
        };
        for child in children {
            check(&path.join(child.name))?;
        }
    }
    Ok(())
}

/// Returns `false` for a name that could refer to something other than an entry of its directory.
pub(crate) fn is_plain_name(name: &str) -> bool {
    // On Windows, a colon follows a drive letter or precedes the name of a stream.
    let separators: &[char] = if cfg!(windows) { &['/', '\\', ':'] } else { &['/'] };
    !name.contains(separators) && name != "." && name != ".."
}
