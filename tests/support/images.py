"""Disk images for tests, and an import or an export that lasts long enough to be interrupted."""

import contextlib
import os
import random
import shutil
import subprocess
import tempfile
from pathlib import Path
from unittest import mock

from tests.support.daemon import ROOT

MIB = 1 << 20
#: Python runs this before its module, and before the working directory is on its path.
_SITECUSTOMIZE = """
import sys
if "repl.node.main" in sys.orig_argv:
    from repl.node.supervisor.catalogue import imports
    from repl.node.supervisor.snapshots import temporaries
    imports.ABANDONED_S = {abandoned_s}
    temporaries.LOOK_S = 0.5
    temporaries.GRACE_S = {grace_s}
"""
# Without `-m 1`, it would read 16 MiB at once, and only write them slowly.
_SLOW_QEMU_IMG = """#!/bin/sh
if [ "$1" = convert ]; then shift; exec {program} convert -m 1 -r {rate} "$@"; fi
exec {program} "$@"
"""


def qemu_img(*arguments, cwd=None):
    command = ["qemu-img", *map(str, arguments)]
    return subprocess.run(command, check=True, capture_output=True, cwd=cwd).stdout


def sparse_data(size_bytes=4 * MIB, seed=0):
    """Return the content of a disk with data at its start, in its middle and at its very end."""
    data, dice = bytearray(size_bytes), random.Random(seed)
    for offset in (0, size_bytes // 2, size_bytes - 5000):
        data[offset : offset + 5000] = dice.randbytes(5000)
    return bytes(data)


def make_image(path, data, image_format="qcow2", *options):
    """Write `data` as an image, and return its path."""
    with tempfile.NamedTemporaryFile() as raw:
        raw.write(data)
        raw.flush()
        qemu_img("convert", "-f", "raw", "-O", image_format, *options, raw.name, path)
    return path


def content_of(path, image_format):
    """Return what a guest would read from an image or an NBD address."""
    with tempfile.NamedTemporaryFile() as raw:
        qemu_img("convert", "-f", image_format, "-O", "raw", path, raw.name)
        return Path(raw.name).read_bytes()


@contextlib.contextmanager
def tidy_daemons(abandoned_s=5, grace_s=5):
    """Let the daemons that start within the block remove leftovers after seconds."""
    with tempfile.TemporaryDirectory(prefix="repl-") as folder:
        text = _SITECUSTOMIZE.format(abandoned_s=abandoned_s, grace_s=grace_s)
        Path(folder, "sitecustomize.py").write_text(text)
        paths = filter(None, (folder, str(ROOT), os.environ.get("PYTHONPATH")))
        with mock.patch.dict(os.environ, PYTHONPATH=os.pathsep.join(paths)):
            yield


@contextlib.contextmanager
def slow_command(node, *arguments, rate="256K"):
    """Yield a running `replctl --json` whose `qemu-img` copies at this rate. Kill it at the end."""
    with tempfile.TemporaryDirectory(prefix="repl-") as folder:
        wrapper = Path(folder, "qemu-img")
        wrapper.write_text(_SLOW_QEMU_IMG.format(program=shutil.which("qemu-img"), rate=rate))
        wrapper.chmod(0o755)
        command = [node.python, "-m", "repl.cli.main", "--socket", node.control, "--json"]
        with subprocess.Popen(
            [*command, *arguments],
            cwd=node.root,
            env=os.environ | {"PATH": f"{folder}:{os.environ['PATH']}"},
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        ) as process:
            try:
                yield process
            finally:
                process.kill()
