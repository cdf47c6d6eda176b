"""A program must not go on in the bare directory after repl has taken its filesystem away."""

import signal
import subprocess

import pytest

from repl.attach.host.immutable import protect_if_bare
from repl.attach.host.systemd import RELEASE_SIGNAL
from tests.support.attached import BY_FUSE, attaching_pair, mount_point, shell, traces_of
from tests.support.daemon import wait_for
from tests.support.probes import no_immutable_attribute

pytestmark = pytest.mark.slow


@pytest.fixture
def pair():
    if no_immutable_attribute():
        pytest.skip("this user or filesystem cannot set the attribute")
    with attaching_pair() as made:
        made.start_in_sync(primary=made.alpha)
        yield made


def mount(node, *options):
    node.ctl_ok("mount", "r0", str(mount_point(node)), *options, *BY_FUSE)
    return mount_point(node)


def by_replctl(node):
    return mount(node, "--mkfs", "ext4")


def by_hand(node):
    device = node.ctl_ok("attach", "r0", *BY_FUSE).strip()
    shell(node, f"mkfs.ext4 -q {device}; mount {device} mnt")
    return mount_point(node)


def bound(node, path="bound"):
    point = node.folder / path
    point.mkdir(parents=True)
    subprocess.run(["mount", "--bind", by_replctl(node), point], check=True)
    return point


def switch(pair):
    monitor = traces_of(pair.alpha).record.guardian
    pair.alpha.ctl_ok("demote", "r0", "--drop-clients")
    pair.beta.wait_volume(lambda v: v["promotable"]["ok"], "can be promoted")
    pair.beta.ctl_ok("promote", "r0")
    wait_for(lambda: not monitor.alive)


def force(pair):
    pair.alpha.ctl_ok("detach", "r0", "--force")


def release(pair):
    pair.alpha.ctl_ok("detach", "r0", "--release")


def detach_all(pair):
    pair.alpha.ctl_ok("detach-all")


def stop_scope(pair):
    """Send the monitor the signal that systemd sends when it stops the daemon."""
    monitor = traces_of(pair.alpha).record.guardian
    monitor.signal(RELEASE_SIGNAL)
    wait_for(lambda: not monitor.alive)


def clear_killed_monitor(pair):
    """Do what repl-mount@.service does by itself when its monitor dies."""
    monitor = traces_of(pair.alpha).record.guardian
    monitor.signal(signal.SIGKILL)
    wait_for(lambda: not monitor.alive)
    pair.alpha.ctl("umount", str(mount_point(pair.alpha)))


@pytest.mark.parametrize(
    ("make_mount", "end_device"),
    [
        (by_replctl, switch),
        (by_replctl, clear_killed_monitor),
        (by_hand, switch),
        (by_hand, stop_scope),
        (bound, switch),
    ],
)
def test_a_write_fails(pair, make_mount, end_device):
    point = make_mount(pair.alpha)
    end_device(pair)
    with pytest.raises(PermissionError):
        (point / "order").touch()


@pytest.mark.parametrize("end_device", [force, release, detach_all])
def test_a_script_can_remove_the_directory_that_it_had_unmounted(pair, end_device):
    point = by_replctl(pair.alpha)
    end_device(pair)
    point.rmdir()


def test_the_next_umount_frees_the_directory(pair):
    point = by_replctl(pair.alpha)
    clear_killed_monitor(pair)
    mount(pair.alpha)
    pair.alpha.ctl_ok("umount", str(point))
    point.rmdir()


def test_a_forced_umount_leaves_its_directory_free(pair):
    point = by_replctl(pair.alpha)
    pair.alpha.ctl("umount", str(point), "--force")
    point.rmdir()


def test_an_umount_keeps_the_operators_own_attribute(pair):
    protect_if_bare(str(mount_point(pair.alpha)))
    point = by_replctl(pair.alpha)
    pair.alpha.ctl("umount", str(point), "--force")
    with pytest.raises(PermissionError):
        point.rmdir()


def test_an_umount_keeps_an_attribute_that_a_service_has_taken_over(pair):
    point = by_replctl(pair.alpha)
    clear_killed_monitor(pair)
    protect_if_bare(str(point))
    mount(pair.alpha)
    force(pair)
    with pytest.raises(PermissionError):
        point.rmdir()


def test_kubelet_can_remove_its_mount_point(pair):
    point = bound(pair.alpha, "pods/1/volume-subpaths/data/web/0")
    switch(pair)
    point.rmdir()
