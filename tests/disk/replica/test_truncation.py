"""The marker in an open file tells a truncation from everything that the replica does itself."""

import contextlib
import os
import subprocess

import pytest

from repl.disk.replica.backing import Backing, DataGone
from tests.support.daemon import MIB
from tests.support.small_disk import drop_cached, needs_loop

MKFS = {"ext4": ["mkfs.ext4", "-q"], "xfs": ["mkfs.xfs", "-q"]}


@needs_loop
@pytest.mark.parametrize("kind", ["tmpfs", "ext4", pytest.param("xfs", marks=pytest.mark.slow)])
def test_only_a_truncation_fails_the_sync(tmp_path, kind):
    source, point = tmp_path / "filesystem", tmp_path / "mnt"
    point.mkdir()
    source.touch()
    if kind in MKFS:
        os.truncate(source, 300 * MIB)
        subprocess.run([*MKFS[kind], source], check=True)
    with contextlib.ExitStack() as undo:
        subprocess.run(["mount", "-t", kind, source, point], check=True)
        undo.callback(subprocess.run, ["umount", point], check=True)
        image = point / "r0.img"
        image.write_bytes(b"x" * MIB)
        backing = undo.enter_context(contextlib.closing(Backing.open(str(image), "r0")))
        backing.limit_to(MIB)
        assert image.read_bytes() == b"x" * MIB
        backing.punch(0, MIB)
        backing.zero(0, MIB)
        backing.zeroes_fast()
        backing.pwrite(b"y" * 4096, MIB - 4096)
        drop_cached(str(image))
        os.truncate(image, 2 * MIB)
        os.truncate(image, MIB)
        backing.sync()
        image.write_bytes(b"z" * MIB)
        with pytest.raises(DataGone):
            backing.sync()
