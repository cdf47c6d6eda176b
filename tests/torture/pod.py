"""A pod with a raw device and a filesystem of the CSI driver, for one round of torture."""

import contextlib
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor

from repl.api.client import Client
from repl.api.commands import Fence, SnapshotCreate
from repl.attach.host.host import Host
from repl.messages.errors import ReplError
from tests.e2e.holder.scene import DEADLINE_S, DeviceWriter
from tests.e2e.holder.test_freezing import has_file, image_of
from tests.e2e.snapshots.test_mount import assert_thawed
from tests.support.attached import force_detach
from tests.support.csi import BLOCK, EXT4, Use, driver_on
from tests.support.daemon import wait_for
from tests.support.listing import ctl, wait_healthy

POD = "pod"
#: The volume with the filesystem. It exists for one round.
FILES = "files"
SNAPSHOTS_MAX = 12


def _fence(node):
    client = Client(str(node.control))
    with contextlib.suppress(ReplError):
        status = client.volume(POD)
        number = status["holder"]["number"] if status.get("holder") else 0
        return client.run(Fence(volume_id=status["volume_id"], node=node.name, number=number), POD)


@contextlib.contextmanager
def running_pod(nodes, ledger, dice, *settings):
    """Write during the block, without a driver. No fault may reach the writer as an error.

    `settings` are those of the volume with the filesystem.
    """
    node = dice.choice(nodes.all)
    is_fenced = dice.random() < 0.5
    print(f"  a pod on {node.name}{', fenced at the end' * is_fenced}", flush=True)
    with driver_on(node) as driver:
        use = Use(node, driver, BLOCK, POD)
        try:
            writer = DeviceWriter(str(use.begin().target), ledger.seed)
            writer.ledger = ledger
            ctl(node, "create", FILES, "16MiB", "--mkfs=ext4", *settings)
            files = Use(node, driver, EXT4, FILES).begin()
            driver.kill()
            with writer:
                with _taking_snapshots(nodes, node, files.target):
                    yield
                writer.wait_acknowledged()
                driver.start()
                if is_fenced:
                    wait_for(lambda: _fence(node), DEADLINE_S, "a primary confirms the fence")
                    wait_for(lambda: writer.error, DEADLINE_S, "the fenced device fails")
                    assert driver.status("ControllerPublishVolume", **use.node, **use.how) != "OK"
            use.end()
            files.end()
            wait_for(lambda: ctl(node, "delete", FILES, "--confirm", FILES), DEADLINE_S)
        finally:
            force_detach(node)
            Host().run("umount", "--lazy", str(use.target))


@contextlib.contextmanager
def _taking_snapshots(nodes, node, folder):
    """A snapshot that claims a freeze must have the unsynced file from just before it."""
    frozen, stop = [], threading.Event()

    def take(name):
        (folder / name).write_text(name)
        with contextlib.suppress(ReplError):
            if Client(str(node.control)).run(SnapshotCreate(name=name), FILES)["frozen"]:
                frozen.append(name)
        return name in frozen

    def keep_taking():
        for number in range(SNAPSHOTS_MAX):
            if not stop.wait(0.3):
                take(f"s{number}")

    pool = ThreadPoolExecutor()
    taking = pool.submit(keep_taking)
    try:
        yield
    finally:
        stop.set()
        pool.shutdown(wait=False)  # it would wait for ever on a filesystem that stays frozen
    assert_thawed(folder)
    taking.result()
    wait_healthy(node, FILES, DEADLINE_S)
    assert any(take(f"calm{number}") for number in range(5)), "no freeze works without faults"
    print(f"  frozen: {' '.join(frozen)}", flush=True)

    def image(name):
        """The primary may be changing, or may still fetch the snapshot."""
        with contextlib.suppress(subprocess.CalledProcessError):
            return image_of(nodes[wait_healthy(node, FILES)["primary"]], f"{FILES}@{name}")

    for name in frozen:
        assert has_file(wait_for(lambda name=name: image(name), DEADLINE_S, name), name), name
