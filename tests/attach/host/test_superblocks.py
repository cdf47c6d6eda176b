"""The shutdown of a filesystem through its device."""

import subprocess

import pytest

from repl.attach.host import stack
from repl.attach.host.host import Host
from repl.attach.host.mounts import at
from tests.support.attached import own_mounts
from tests.support.probes import not_root

pytestmark = pytest.mark.skipif(not_root(), reason="a mount needs root")


def run(*command):
    subprocess.run(command, check=True)


def mount_new(point, kind="ext4"):
    """Mount a filesystem with the file `invoice`, and return the layers of its device."""
    image = point.with_suffix(".image")
    run("truncate", "--size", "300M", image)
    run(f"mkfs.{kind}", "-q", image)
    point.mkdir(exist_ok=True)
    run("mount", "-t", kind, "-o", "loop", image, point)
    (point / "invoice").write_text("paid")
    return stack.layers(at(Host().mounts(), str(point)).source)


def shut_down(layers):
    host = Host()
    for device in host.open_mounted(layers):
        host.shut_down_device(device)


@pytest.fixture
def point(tmp_path):
    with own_mounts():
        yield tmp_path / "data"


@pytest.mark.parametrize("mode", ["rw", "ro"])
@pytest.mark.parametrize("kind", ["ext4", "ext3", "xfs"])
def test_a_hidden_filesystem_returns_errors(point, kind, mode):
    if not Host().has(f"mkfs.{kind}"):
        pytest.skip(f"mkfs.{kind} is not installed")
    layers = mount_new(point, kind)
    run("mount", "-o", f"remount,{mode}", point)
    run("mount", "-t", "tmpfs", "none", point)
    shut_down(layers)
    run("umount", point)
    with pytest.raises(OSError, match="Input/output error"):
        (point / "invoice").read_bytes()


def test_the_filesystem_that_hides_it_is_not_harmed(point):
    layers = mount_new(point)
    point.with_suffix(".image").unlink()
    mount_new(point)
    shut_down(layers)
    assert (point / "invoice").read_text() == "paid"


def test_a_filesystem_that_is_not_in_use_is_left_alone(point):
    layers = mount_new(point)
    with open(layers[0].path, "rb"):
        run("umount", point)
        assert Host().open_mounted(layers) == []
