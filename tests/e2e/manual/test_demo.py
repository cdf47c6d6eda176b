"""`make demo`'s program as a test: it succeeds, tells its story, and leaves nothing behind."""

import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.attached import own_mounts
from tests.support.daemon import ROOT
from tests.support.patience import PATIENCE
from tests.support.web import first_view

DEMO_DEADLINE_S = 200.0 * PATIENCE
STORY = (
    "beta's web page",
    "SIGKILL to alpha",
    "CLAIM_GRANTED",
    "checksum on beta",
    "byte for byte",
    "nothing is left",
)
NOT_ROOT = ("unshare", "--user")
#: Root as in a container: the drivers seem to be there, but no mount is allowed.
CONFINED = ("setpriv", "--bounding-set=-sys_admin")


@contextlib.contextmanager
def running_demo(folder, wrapper=()):
    """Yield the demo's process. Afterwards, nothing of it may be left."""
    with own_mounts():
        demo = subprocess.Popen(
            [*wrapper, sys.executable, str(ROOT / "deploy/demo/demo.py")],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            env={**os.environ, "TMPDIR": str(folder)},
            start_new_session=True,
        )
        try:
            yield demo
        finally:
            demo.terminate()
            demo.communicate(timeout=DEMO_DEADLINE_S)
        assert str(folder) not in Path("/proc/self/mounts").read_text()
    assert list(folder.iterdir()) == []
    for pattern in ("proc/[0-9]*/cmdline", "proc/[0-9]*/environ", "sys/block/*/loop/backing_file"):
        assert not [path for path in Path("/").glob(pattern) if names(path, folder)]


def names(path, folder):
    try:
        return os.fsencode(folder) in path.read_bytes()
    except OSError:
        return False


@pytest.mark.parametrize(
    ("wrapper", "claims"),
    [
        pytest.param((), ("SERVICE_STARTED", "is back", "e2fsck"), id="filesystem"),
        pytest.param(NOT_ROOT, ("no filesystem",), id="not-root", marks=pytest.mark.slow),
        pytest.param(CONFINED, ("no filesystem",), id="confined", marks=pytest.mark.slow),
    ],
)
def test_demo_keeps_every_promise_and_leaves_nothing(short_folder, wrapper, claims):
    with running_demo(short_folder, wrapper) as demo:
        said = ""
        for line in demo.stdout:
            said += line
            if "beta's web page" in line:
                assert first_view(line.split()[-1])["node"] == "beta"
        assert demo.wait() == 0, said
        assert [claim for claim in (*STORY, *claims) if claim not in said] == [], said


@pytest.mark.slow
@pytest.mark.parametrize(
    ("after", "number"),
    [
        ("files written and fsynced", signal.SIGINT),
        ("three etcd voters", signal.SIGINT),
        ("SIGKILL to alpha", signal.SIGTERM),
        ("alpha starts again", signal.SIGHUP),
    ],
)
def test_interrupted_demo_takes_everything_down(short_folder, after, number):
    with running_demo(short_folder) as demo:
        assert any(after in line for line in demo.stdout)
        os.killpg(demo.pid, number)  # as a terminal does
        said = demo.stdout.read()
        assert demo.wait() == 1, said
        assert said.endswith(f"FAILED: interrupted by {number.name}\n")
