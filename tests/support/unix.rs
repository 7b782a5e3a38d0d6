//! The module `platform` on Unix.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::{Child, Command, ExitStatus};

use rustix::process::{Pid, Signal, kill_process};

/// Unpacks a `.tar.gz` file.
pub(crate) fn unpack(archive: impl AsRef<Path>, directory: impl AsRef<Path>) {
    assert!(Command::new("tar").arg("-xzf").arg(archive.as_ref()).current_dir(directory).status().unwrap().success());
}

pub(crate) fn symlink(target: impl AsRef<Path>, link: impl AsRef<Path>) -> io::Result<()> {
    std::os::unix::fs::symlink(target, link)
}

/// Returns whether a process ended because of `Child::kill`.
pub(crate) fn was_killed(status: ExitStatus) -> bool {
    status.signal() == Some(libc::SIGKILL)
}

/// Returns the disk space that a file occupies.
pub(crate) fn disk_usage(path: &Path) -> u64 {
    path.metadata().unwrap().blocks() * 512
}

/// Sends `SIGINT`, as Ctrl-C does.
pub(crate) fn interrupt(child: &mut Child) {
    kill_process(Pid::from_child(child), Signal::INT).unwrap();
}

/// Sends `SIGTERM`, and checks that the process exits successfully.
pub(crate) fn stop(child: &mut Child) {
    kill_process(Pid::from_child(child), Signal::TERM).unwrap();
    assert!(child.wait().unwrap().success());
}
