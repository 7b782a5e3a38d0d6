//! Reads the files that options name.

use std::fs;
use std::path::Path;

use crate::Result;

pub(super) fn read(path: &Path) -> Result<Vec<u8>> {
    Ok(fs::read(path).map_err(|error| format!("cannot read {}: {error}", path.display()))?)
}
