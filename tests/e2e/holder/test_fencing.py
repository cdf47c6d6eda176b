"""A node that loses its hold first writes its cache back, unless it is silent or stuck."""

import contextlib
import hashlib
import itertools
import os
import random
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from repl.api.client import Client
from repl.api.commands import Acquire, Fence, Release
from repl.attach.host import stack
from repl.messages.errors import ReplError
from tests.e2e.holder.scene import DEADLINE_S, attaching_nodes, wait_ready
from tests.support.attached import BY_FUSE, mount_point, stopped, traces_of
from tests.support.daemon import MIB, wait_for
from tests.support.listing import ctl, wait_all_up
from tests.support.released import RELEASE_0_5, released_tree

pytestmark = pytest.mark.timeout(900)

_numbers = itertools.count()


@contextlib.contextmanager
def cluster(*old):
    with attaching_nodes(3) as nodes:
        for name in old:
            nodes[name].root = released_tree(RELEASE_0_5)
        nodes.start()
        wait_all_up(nodes.all)
        yield nodes


@pytest.fixture(scope="module")
def nodes():
    with cluster() as made:
        yield made


class Scene:
    """A new volume on alpha and beta. gamma has no replica."""

    def __init__(self, nodes, name=""):
        alpha, beta, self.gamma = nodes
        self.name = name or f"v{next(_numbers)}"
        ctl(alpha, "create", self.name, "16MiB", "--nodes", "alpha,beta")

        def roles():
            found = {each.volume(self.name)["role"]: each for each in (alpha, beta)}
            return found["primary"], found["secondary"]

        self.primary, self.secondary = wait_for(roles, DEADLINE_S, "a primary")

    def attach(self, node, *options):
        return node.ctl_ok("attach", self.name, *BY_FUSE, *options).strip()

    def take_over(self, node):
        command = ("attach", self.name, *BY_FUSE, "--take-over", "--confirm", self.name)
        done = node.ctl(*command, deadline_s=3 * DEADLINE_S)
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    def run(self, command):
        return Client(str(self.secondary.control)).run(command, self.name)

    def limit_bandwidth(self):
        ctl(self.primary, "set", self.name, "bandwidth_limit=256KiB/s")

    def warnings(self):
        events = Client(str(self.primary.control)).events(None, self.name, follow=False)
        return [each for each in events if each["code"] == "DEVICE_NOT_SYNCED"]


@pytest.fixture
def scene(nodes):
    return Scene(nodes)


@contextlib.contextmanager
def cached_write(device, size_bytes=MIB):
    """Write to the page cache only, and yield the digest. A reader prevents the last close."""
    data = random.Random(size_bytes).randbytes(size_bytes)
    with open(device, "rb"):
        with open(device, "r+b", buffering=0) as writer:
            writer.write(data)
        yield hashlib.sha256(data).hexdigest()


def digest_of(device, size_bytes=MIB):
    with open(device, "rb") as opened:
        return hashlib.sha256(opened.read(size_bytes)).hexdigest()


def test_a_take_over_gets_the_cached_writes_of_the_holder(scene):
    with cached_write(scene.attach(scene.gamma)) as digest:
        assert digest_of(scene.take_over(scene.secondary)) == digest
    assert not scene.warnings()


def test_a_take_over_gets_the_cached_writes_of_a_device_on_the_primary(scene):
    with cached_write(scene.attach(scene.primary)) as digest:
        assert digest_of(scene.take_over(scene.gamma)) == digest


@pytest.mark.slow
def test_a_take_over_by_the_primary_gets_the_unsynced_files_of_a_mount(scene):
    here, there = mount_point(scene.gamma), mount_point(scene.primary)
    scene.gamma.ctl_ok("mount", scene.name, str(here), "--mkfs", "ext4", *BY_FUSE)
    (here / "file").write_text("unsynced")
    options = ("--take-over", "--confirm", scene.name, *BY_FUSE)
    scene.primary.ctl_ok("mount", scene.name, str(there), *options)
    assert (there / "file").read_text() == "unsynced"
    scene.primary.ctl_ok("umount", str(there))


@pytest.mark.slow
@pytest.mark.parametrize("verb", ["release", "fence"])
def test_a_program_that_ends_a_hold_costs_no_cached_write(scene, verb):
    with cached_write(scene.attach(scene.gamma)) as digest:
        status = scene.primary.volume(scene.name)
        fence = Fence(volume_id=status["volume_id"], **status["holder"])
        scene.run(fence if verb == "fence" else Release(node="gamma"))
        assert digest_of(scene.take_over(scene.secondary)) == digest


@pytest.mark.slow
def test_an_ordinary_detach_warns_of_nothing(scene):
    scene.attach(scene.gamma)
    scene.gamma.ctl_ok("detach", scene.name)
    assert scene.primary.volume(scene.name)["holder"] is None
    assert not scene.warnings()


@pytest.mark.slow
def test_a_sync_that_outlasts_two_commands_is_awaited(scene):
    scene.limit_bandwidth()
    with cached_write(scene.attach(scene.gamma), 12 * MIB) as digest:
        with pytest.raises(ReplError) as refused:
            scene.run(Release(node="gamma"))
        assert refused.value.code == "HOLDER_SYNCING"
        device = scene.take_over(scene.secondary)
    ctl(scene.primary, "set", scene.name, "bandwidth_limit=")
    assert digest_of(device, 12 * MIB) == digest


@pytest.mark.slow
def test_a_program_that_keeps_writing_does_not_keep_the_hold(scene):
    scene.limit_bandwidth()
    device = scene.attach(scene.gamma)
    has_lost = threading.Event()

    def keep_writing(descriptor):
        with contextlib.suppress(OSError):
            while not has_lost.wait(0.2):
                os.pwrite(descriptor, bytes(15 * MIB), 0)

    with open(device, "r+b", buffering=0) as opened, ThreadPoolExecutor() as pool:
        opened.write(bytes(15 * MIB))
        pool.submit(keep_writing, opened.fileno())
        try:
            scene.run(Acquire(node=scene.secondary.name, force=True))
        finally:
            has_lost.set()
    assert scene.warnings()


@pytest.mark.slow
def test_a_stuck_holder_is_fenced_with_a_warning(scene):
    with cached_write(scene.attach(scene.gamma)):
        relay = traces_of(scene.gamma, scene.name).record.program
        relay.signal(signal.SIGSTOP)
        try:
            scene.take_over(scene.secondary)
        finally:
            relay.signal(signal.SIGCONT)
    assert scene.warnings()


@pytest.mark.slow
def test_a_silent_holder_is_fenced_with_a_warning(nodes, scene):
    scene.attach(scene.gamma)
    with stopped(scene.gamma):
        scene.take_over(scene.secondary)
    assert scene.warnings()
    wait_all_up(nodes.all)


@pytest.mark.slow
def test_a_failover_does_not_wait_for_the_sync_and_costs_none_of_its_writes():
    with cluster() as nodes, ThreadPoolExecutor() as pool:
        scene = Scene(nodes, "r0")
        scene.limit_bandwidth()
        primary, secondary = wait_ready(scene.primary, scene.secondary)
        device = scene.attach(scene.gamma)
        with cached_write(device, 12 * MIB) as digest:
            waiting = pool.submit(scene.run, Release(node="gamma"))
            wait_for(lambda: stack.progress_while_busy(device), DEADLINE_S, "the sync has begun")
            primary.kill()
            status = secondary.wait_volume(lambda each: each["serving"], "a failover")
            assert status["holder"]["node"] == "gamma"
            assert stack.progress_while_busy(device)
            assert isinstance(waiting.exception(), ReplError)
            device = scene.take_over(secondary)
        ctl(secondary, "set", scene.name, "bandwidth_limit=")
        assert digest_of(device, 12 * MIB) == digest


@pytest.mark.slow
def test_a_holder_of_release_0_5_is_synced_too():
    with cluster("gamma") as nodes:
        scene = Scene(nodes)
        with cached_write(scene.attach(scene.gamma)) as digest:
            assert digest_of(scene.take_over(scene.secondary)) == digest


@pytest.mark.slow
def test_a_stuck_holder_of_release_0_5_is_fenced_with_a_warning():
    with cluster("gamma") as nodes:
        scene = Scene(nodes)
        with cached_write(scene.attach(scene.gamma)):
            relay = traces_of(scene.gamma, scene.name).record.program
            relay.signal(signal.SIGSTOP)
            try:
                scene.take_over(scene.secondary)
            finally:
                relay.signal(signal.SIGCONT)
        assert scene.warnings()
