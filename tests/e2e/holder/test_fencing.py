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
from repl.messages.errors import Refused, ReplError
from tests.e2e.holder.scene import DEADLINE_S, attaching_nodes, wait_ready
from tests.support.attached import BY_FUSE, mount_point, stopped, traces_of
from tests.support.daemon import MIB, wait_for
from tests.support.listing import ctl, wait_all_up
from tests.support.released import RELEASE_0_5, released_tree

pytestmark = pytest.mark.timeout(900)

LARGE_BYTES = 128 * MIB
PAGE_BYTES = 4096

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

    def __init__(self, nodes, name="", size="16MiB"):
        alpha, beta, self.gamma = nodes
        self.name = name or f"v{next(_numbers)}"
        ctl(alpha, "create", self.name, size, "--nodes", "alpha,beta")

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

    def limit_bandwidth(self, rate):
        ctl(self.primary, "set", self.name, f"bandwidth_limit={rate}")

    @contextlib.contextmanager
    def slow_cache(self):
        """Give gamma cached writes that it can write back only a few at a time.

        Yields their digest, and an event that ends the slowness.
        """
        device = self.attach(self.gamma)
        relay = traces_of(self.gamma, self.name).record.program
        may_hurry = threading.Event()
        data = bytearray(LARGE_BYTES)

        def throttle():
            while not may_hurry.wait(3):
                before = stack.written(device)
                relay.signal(signal.SIGCONT)
                while stack.progress_while_busy(device) and stack.written(device) == before:
                    if may_hurry.is_set():
                        break
                relay.signal(signal.SIGSTOP)
            relay.signal(signal.SIGCONT)

        with open(device, "rb"), ThreadPoolExecutor() as pool:
            with open(device, "r+b", buffering=0) as writer:
                # Pages that are no neighbours need one request each.
                for offset in range(0, LARGE_BYTES, 2 * PAGE_BYTES):
                    page = offset.to_bytes(8) * (PAGE_BYTES // 8)
                    data[offset : offset + PAGE_BYTES] = page
                    os.pwrite(writer.fileno(), page, offset)
            relay.signal(signal.SIGSTOP)
            pool.submit(throttle)
            try:
                yield hashlib.sha256(data).hexdigest(), may_hurry
            finally:
                may_hurry.set()

    def code_of_release(self):
        with pytest.raises(ReplError) as refused:
            self.run(Release(node="gamma"))
        return refused.value.code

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
def test_a_sync_that_outlasts_a_command_is_awaited(nodes):
    scene = Scene(nodes, size="128MiB")
    with ThreadPoolExecutor() as pool, scene.slow_cache() as (digest, may_hurry):
        taking = pool.submit(scene.take_over, scene.secondary)
        assert [scene.code_of_release() for _ in range(2)] == ["HOLDER_SYNCING"] * 2
        may_hurry.set()
        assert digest_of(taking.result(), LARGE_BYTES) == digest


@pytest.mark.slow
def test_a_low_limit_costs_an_idle_device_none_of_its_writes(scene):
    with cached_write(scene.attach(scene.gamma), 4 * MIB) as digest:
        scene.limit_bandwidth("4KiB/s")
        scene.run(Release(node="gamma"))
    scene.limit_bandwidth("")
    assert digest_of(scene.attach(scene.secondary), 4 * MIB) == digest


@pytest.mark.slow
def test_a_program_that_keeps_writing_does_not_keep_the_hold(scene):
    scene.limit_bandwidth("256KiB/s")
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
        scene = Scene(nodes, "r0", "128MiB")
        primary, secondary = wait_ready(scene.primary, scene.secondary)
        with scene.slow_cache() as (digest, may_hurry):
            device = traces_of(scene.gamma).record.device
            waiting = pool.submit(scene.code_of_release)
            wait_for(lambda: stack.progress_while_busy(device), DEADLINE_S, "the sync has begun")
            primary.kill()
            status = secondary.wait_volume(lambda each: each["serving"], "a failover")
            assert status["holder"]["node"] == "gamma"
            assert stack.progress_while_busy(device)
            waiting.result()
            may_hurry.set()
            assert digest_of(scene.take_over(secondary), LARGE_BYTES) == digest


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


@pytest.mark.slow
def test_two_stuck_holders_do_not_keep_each_other_from_being_fenced(scene):
    devices = {
        scene.gamma.name: scene.attach(scene.gamma),
        scene.secondary.name: scene.attach(scene.secondary, "--beside", "gamma"),
    }
    with contextlib.ExitStack() as stuck:
        for node in (scene.gamma, scene.secondary):
            stuck.enter_context(cached_write(devices[node.name]))
            relay = traces_of(node, scene.name).record.program
            relay.signal(signal.SIGSTOP)
            stuck.callback(relay.signal, signal.SIGCONT)
        for _ in range(3):
            with contextlib.suppress(Refused):
                scene.run(Acquire(node=scene.primary.name, force=True))
                break
    assert len(scene.warnings()) == 2
