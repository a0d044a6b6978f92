"""File systems on loop devices, which can fill up and be slowed down. They need root."""

import contextlib
import os
import pathlib
import tempfile
from unittest import mock

from harness.programs import run

THROTTLES = pathlib.Path("/sys/fs/cgroup/blkio")


def can_cap():
    """Version 1 of cgroups charges write-back to the root group. A cap is fair only if the servers are there too."""
    is_in_root_group = ":blkio:/\n" in pathlib.Path("/proc/self/cgroup").read_text()
    return is_in_root_group and os.access(THROTTLES / "blkio.throttle.write_bps_device", os.W_OK) and os.access("/dev/loop-control", os.W_OK)


@contextlib.contextmanager
def volume(size):
    """The directory of an empty ext4 with a journal, of `size` bytes."""
    with contextlib.ExitStack() as stack:
        root = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="kauri-volume-")))
        with open(root / "image", "wb") as image:
            image.truncate(size)
        device = run("losetup", "--find", "--show", "--direct-io=on", root / "image").strip()
        stack.callback(run, "losetup", "--detach", device)
        run("mkfs.ext4", "-q", "-m", 0, "-E", "lazy_itable_init=0,lazy_journal_init=0", device)
        (root / "mounted").mkdir()
        run("mount", device, root / "mounted")
        stack.callback(run, "umount", root / "mounted")
        yield root / "mounted"


@contextlib.contextmanager
def capped(directory, bytes_per_second, operations_per_second):
    """Limits the writes to a volume."""
    device = directory.stat().st_dev

    def limit(kind, value):
        (THROTTLES / f"blkio.throttle.write_{kind}_device").write_text(f"{os.major(device)}:{os.minor(device)} {value}")

    try:
        limit("bps", bytes_per_second)
        limit("iops", operations_per_second)
        yield
    finally:
        limit("bps", 0)
        limit("iops", 0)


def clusters_in(directory):
    """Clusters that start within this context have their files there."""
    return mock.patch.dict(os.environ, TMPDIR=str(directory))
