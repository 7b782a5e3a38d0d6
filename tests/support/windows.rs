//! The module `platform` on Windows.

use std::os::windows::fs::{symlink_dir, symlink_file};
use std::path::Path;
use std::process::{Child, ExitStatus};
use std::{fs, io};

pub(crate) fn unpack(archive: impl AsRef<Path>, directory: impl AsRef<Path>) {
    let decoder = flate2::read::GzDecoder::new(fs::File::open(archive).unwrap());
    tar::Archive::new(decoder).unpack(directory).unwrap();
}

/// Needs a privilege that most users lack, so the tests that call this are ignored.
pub(crate) fn symlink(target: impl AsRef<Path>, link: impl AsRef<Path>) -> io::Result<()> {
    if target.as_ref().is_file() {
        symlink_file(target, &link)?;
    } else {
        symlink_dir(target, &link)?;
    }
    assert!(link.as_ref().is_symlink(), "Wine only pretends to create symbolic links");
    Ok(())
}

pub(crate) fn was_killed(status: ExitStatus) -> bool {
    status.code() == Some(1)
}

pub(crate) fn disk_usage(path: &Path) -> u64 {
    path.metadata().unwrap().len()
}

/// Kills the process, because Ctrl-C would reach the whole console. Tests of a clean exit are therefore ignored.
pub(crate) fn interrupt(child: &mut Child) {
    child.kill().unwrap();
}

pub(crate) fn stop(child: &mut Child) {
    interrupt(child);
    assert!(was_killed(child.wait().unwrap()));
}
