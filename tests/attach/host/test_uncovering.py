"""The shutdown of a filesystem that another mount hides."""

import subprocess

import pytest

from repl.attach.host.host import Host
from repl.attach.host.mounts import at
from tests.support.attached import own_mounts
from tests.support.probes import not_root

pytestmark = pytest.mark.skipif(not_root(), reason="a mount needs root")


def run(*command):
    subprocess.run(command, check=True)


@pytest.fixture(params=["srv/data", "srv"])
def cover(request, tmp_path):
    """The point of a mount under which the filesystem on `srv/data` was shut down."""
    point = tmp_path / "srv/data"
    cover = tmp_path / request.param
    image = tmp_path / "image"
    run("mkfs.ext4", "-q", image, "8M")
    point.mkdir(parents=True)
    with own_mounts():
        # As on a host with systemd, an unmount in a copy of this namespace would propagate here.
        run("mount", "--bind", "--make-shared", tmp_path, tmp_path)
        run("mount", "-o", "loop", image, point)
        (point / "invoice").touch()
        hidden = at(Host().mounts(), str(point))
        run("mount", "-t", "tmpfs", "none", cover)
        (cover / "order").write_text("on top")
        Host().shut_down(hidden)
        yield cover


def test_the_hidden_filesystem_returns_errors(cover, tmp_path):
    run("umount", cover)
    with pytest.raises(OSError, match="Input/output error"):
        (tmp_path / "srv/data/invoice").read_bytes()


def test_the_mount_that_hides_it_is_not_harmed(cover):
    assert (cover / "order").read_text() == "on top"
