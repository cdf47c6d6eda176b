"""The immutable attribute on a bare mount point."""

import os
import subprocess

import pytest

from repl.attach.host.immutable import protect_if_bare, unprotect
from tests.support.attached import own_mounts
from tests.support.immutable import make_removable
from tests.support.probes import no_immutable_attribute


@pytest.fixture
def point(tmp_path):
    (point := tmp_path / "point").mkdir()
    if no_immutable_attribute():
        pytest.skip("this user or filesystem cannot set the attribute")
    yield point
    make_removable(point)


def test_bare_directory_refuses_writes_and_a_mount_on_it_takes_them(point):
    protect_if_bare(str(point))
    with own_mounts():
        subprocess.run(["mount", "-t", "tmpfs", "none", point], check=True)
        protect_if_bare(str(point))
        (point / "file").touch()
        subprocess.run(["umount", point], check=True)
    with pytest.raises(PermissionError):
        (point / "file").touch()
    assert protect_if_bare(str(point))
    unprotect(str(point))
    point.rmdir()


def test_directory_with_files_or_a_missing_one_is_left_alone(point):
    (point / "stray").touch()
    protect_if_bare(str(point))
    protect_if_bare(str(point / "missing"))
    (point / "stray").unlink()
    assert not os.listdir(point)
