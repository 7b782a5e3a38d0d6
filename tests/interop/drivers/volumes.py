"""ext4 file systems on loop devices, which can fail in the ways that a real volume does. Needs Linux and root."""

import ctypes
import fcntl
import os
import struct
import subprocess
import threading
from contextlib import contextmanager

from servers import run

IMAGE_BYTES = 512 << 20

_CLONE_NEWNS = 0x20000
_FS_IOC_SHUTDOWN = 0x8004587D
_FS_SHUTDOWN_FLAGS_NOLOGFLUSH = 2
# Freezes the file system $0 until stdin is closed, or for five minutes at most.
_FREEZE_SCRIPT = """
    trap '' HUP INT PIPE TERM
    fsfreeze --freeze "$0" || exit
    echo frozen
    read -r -t 300
    fsfreeze --unfreeze "$0"
"""


def enter_mount_namespace():
    """Makes later mounts disappear when this process and its children have ended, however that happens."""
    if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWNS) != 0:
        raise OSError(ctypes.get_errno(), "cannot create a mount namespace, which needs root")
    run(["mount", "--make-rprivate", "/"])


class Volume:
    """Is mounted at `path` inside a `with` block."""

    def __init__(self, path):
        self.path = path
        self.image = path.with_suffix(".img")

    def __enter__(self):
        with self.image.open("wb") as image:
            image.truncate(IMAGE_BYTES)
        run(["mkfs.ext4", "-q", "-b", 4096, "-m", 0, self.image])
        self.path.mkdir()
        self._mount()
        return self

    def __exit__(self, *_):
        run(["umount", "--lazy", self.path])

    def remount(self):
        """Checks the file system and mounts it again, which discards the page cache. No file on it may be open."""
        run(["umount", self.path])
        check = subprocess.run(["e2fsck", "-p", self.image], capture_output=True)
        # The status 1 means that errors were corrected.
        assert check.returncode in (0, 1), check
        self._mount()

    def shut_down(self):
        """Drops all unsynced writes, and makes every operation fail with EIO until `remount`."""
        descriptor = os.open(self.path, os.O_RDONLY)
        try:
            fcntl.ioctl(descriptor, _FS_IOC_SHUTDOWN, struct.pack("I", _FS_SHUTDOWN_FLAGS_NOLOGFLUSH))
        finally:
            os.close(descriptor)

    def make_read_only(self):
        """Makes writes fail with EROFS until `remount`, as ext4 does after an error."""
        run(["mount", "-o", "remount,abort", self.path])

    @contextmanager
    def full(self):
        """Takes all free space inside a `with` block, including any that is freed meanwhile."""
        path = self.path / "filler"
        stopped = threading.Event()

        def keep_full():
            while not stopped.wait(0.02):
                _take_free_space(filler)

        with path.open("wb") as filler:
            _take_free_space(filler)
            thread = threading.Thread(target=keep_full, daemon=True)
            thread.start()
            try:
                yield
            finally:
                stopped.set()
                thread.join()
                path.unlink()

    @contextmanager
    def frozen(self):
        """Blocks all writes inside a `with` block.

        A process that waits for a frozen file system cannot be killed, so the volume must thaw even if the test is
        killed. A separate process therefore does both steps. It has its own session, which Ctrl-C does not reach.
        """
        command = ["bash", "-c", _FREEZE_SCRIPT, self.path]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True) as guard:
            assert guard.stdout.readline() == b"frozen\n"
            yield

    def _mount(self):
        run(["mount", "-o", "loop,errors=remount-ro", self.image, self.path])


def _take_free_space(file):
    """Extends a file until not a single block is free."""
    size = IMAGE_BYTES
    while size >= 4096:
        try:
            os.posix_fallocate(file.fileno(), os.fstat(file.fileno()).st_size, size)
        except OSError:
            size //= 2
