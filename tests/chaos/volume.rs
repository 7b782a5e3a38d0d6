//! An ext4 file system on a loop device, which can fail in the ways that a real volume does. Needs Linux and root.

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader};
use std::os::fd::AsRawFd as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};

use crate::node::CHECK_INTERVAL;

const IMAGE_BYTES: u64 = 512 << 20;
/// `FS_IOC_SHUTDOWN` and its flag `FS_SHUTDOWN_FLAGS_NOLOGFLUSH`, from `linux/fs.h`.
const SHUTDOWN_REQUEST: libc::c_ulong = 0x8004_587D;
const SHUTDOWN_WITHOUT_FLUSH: u32 = 2;

/// Freezes the file system `$0` until standard input is closed, or for five minutes at most.
const FREEZE_SCRIPT: &str = r#"
    trap '' HUP INT PIPE TERM
    fsfreeze --freeze "$0" || exit
    echo frozen
    read -r -t 300
    fsfreeze --unfreeze "$0"
"#;

/// Moves this thread, and the threads and processes that it starts, to a new mount namespace. Their mounts then
/// disappear when they end, however that happens.
#[expect(unsafe_code, reason = "unshare has no safe wrapper")]
pub(crate) fn enter_mount_namespace() {
    // SAFETY: The call takes no pointers, and leaves the file descriptors shared.
    let result = unsafe { libc::unshare(libc::CLONE_NEWNS) };
    assert_eq!(result, 0, "this test needs root: {}", io::Error::last_os_error());
    run(Command::new("mount").args(["--make-rprivate", "/"]));
}

pub(crate) struct Volume {
    image: PathBuf,
    mount_point: PathBuf,
}

impl Volume {
    pub(crate) fn create(mount_point: PathBuf) -> Self {
        let image = mount_point.with_extension("img");
        File::create(&image).unwrap().set_len(IMAGE_BYTES).unwrap();
        run(Command::new("mkfs.ext4").args(["-q", "-b", "4096", "-m", "0"]).arg(&image));
        fs::create_dir(&mount_point).unwrap();
        let volume = Self { image, mount_point };
        volume.mount();
        volume
    }

    fn mount(&self) {
        run(Command::new("mount").args(["-o", "loop,errors=remount-ro"]).arg(&self.image).arg(&self.mount_point));
    }

    /// Checks the file system and mounts it again, which discards the page cache. No file on it may be open.
    pub(crate) fn remount(&self) {
        run(Command::new("umount").arg(&self.mount_point));
        let output = Command::new("e2fsck").arg("-p").arg(&self.image).output().unwrap();
        // The status 1 means that errors were corrected.
        assert!(matches!(output.status.code(), Some(0 | 1)), "e2fsck failed: {output:?}");
        self.mount();
    }

    /// Drops all unsynced writes, and makes every operation fail with `EIO` until [`Self::remount`].
    #[expect(unsafe_code, reason = "this ioctl has no safe wrapper")]
    pub(crate) fn shut_down(&self) {
        let directory = File::open(&self.mount_point).unwrap();
        let flags = SHUTDOWN_WITHOUT_FLUSH;
        // SAFETY: The descriptor is open, and the request only reads the 32 bits of `flags`.
        let result = unsafe { libc::ioctl(directory.as_raw_fd(), SHUTDOWN_REQUEST as _, &raw const flags) };
        assert_eq!(result, 0, "{}", io::Error::last_os_error());
    }

    /// Makes writes fail with `EROFS` until [`Self::remount`], as ext4 does after an error. An ordinary read-only
    /// remount is impossible while files are open for writing.
    pub(crate) fn make_read_only(&self) {
        run(Command::new("mount").args(["-o", "remount,abort"]).arg(&self.mount_point));
    }

    /// Takes all free space, including any that is freed later, until the result is dropped.
    pub(crate) fn fill(&self) -> Filler {
        let path = self.mount_point.join("filler");
        let file = File::create(&path).unwrap();
        take_free_space(&file);
        let (stop, stopped) = mpsc::channel();
        let thread = thread::spawn(move || {
            while stopped.recv_timeout(CHECK_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                take_free_space(&file);
            }
            fs::remove_file(path).unwrap();
        });
        Filler { stop, thread: Some(thread) }
    }

    /// Blocks all writes until the result is dropped.
    ///
    /// A process that waits for a frozen file system cannot be killed, so the volume must thaw even if the test is
    /// killed. A separate process therefore does both steps. It has its own process group, which Ctrl-C does not reach.
    pub(crate) fn freeze(&self) -> Freezer {
        let mut command = Command::new("bash");
        command.args(["-c", FREEZE_SCRIPT]).arg(&self.mount_point);
        command.process_group(0).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut freezer = Freezer(command.spawn().unwrap());
        let mut line = String::new();
        BufReader::new(freezer.0.stdout.take().unwrap()).read_line(&mut line).unwrap();
        assert_eq!(line, "frozen\n");
        freezer
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        // If this fails, the mount ends with its namespace.
        let _ = Command::new("umount").arg("--lazy").arg(&self.mount_point).status();
    }
}

/// Keeps a volume full.
pub(crate) struct Filler {
    stop: Sender<()>,
    thread: Option<JoinHandle<()>>,
}

impl Drop for Filler {
    fn drop(&mut self) {
        self.stop.send(()).unwrap();
        self.thread.take().unwrap().join().unwrap();
    }
}

/// Keeps a volume frozen.
pub(crate) struct Freezer(Child);

impl Drop for Freezer {
    fn drop(&mut self) {
        // Waiting closes the standard input first.
        self.0.wait().unwrap();
    }
}

/// Extends a file until not a single block is free.
fn take_free_space(file: &File) {
    let mut bytes = IMAGE_BYTES;
    while bytes >= 4096 {
        let end = file.metadata().unwrap().len();
        if rustix::fs::fallocate(file, rustix::fs::FallocateFlags::empty(), end, bytes).is_err() {
            bytes /= 2;
        }
    }
}

/// Durably copies a directory to `to`, which must not exist.
pub(crate) fn copy_directory(from: &Path, to: &Path) {
    run(Command::new("cp").arg("-a").arg(from).arg(to));
    run(Command::new("sync").arg("--file-system").arg(to));
}

fn run(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?} failed: {}", String::from_utf8_lossy(&output.stderr));
}
