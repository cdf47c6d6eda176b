"""A guest that writes to a raw device and migrates from node to node, for one round of torture."""

from __future__ import annotations

import contextlib
import os
import random
import subprocess
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

from repl.api.client import Client
from repl.api.commands import Release
from repl.api.status import holders_of, read_volume
from repl.attach.registry import Folder
from repl.messages.errors import ReplError
from tests.e2e.holder.scene import DEADLINE_S, DeviceWriter
from tests.support.attached import BY_FUSE
from tests.support.daemon import wait_for
from tests.support.ledger import Ledger
from tests.support.nodes import ClusterNode, Nodes

GUEST = "guest"
#: How a migration can end. The source of a fenced one keeps its device, and tries to write.
ENDINGS = ("migration", "cancelled migration", "fenced migration")
#: How often a device is still open when its node is told to leave.
LATE_EXIT_SHARE = 0.3


class Guest:
    """Any command may fail, but no fault may reach the guest as an error."""

    def __init__(self, nodes: Nodes, ledger: Ledger, dice: random.Random) -> None:
        self._nodes = nodes
        self._ledger = ledger
        self._dice = dice
        self._host = dice.choice(nodes.all)
        self._device = wait_for(lambda: _attach(self._host, "--hold"), DEADLINE_S, "a device")
        self._writer = self._start_writer()

    def _start_writer(self) -> DeviceWriter:
        writer = DeviceWriter(self._device, self._ledger.seed)
        writer.ledger = self._ledger
        return writer.__enter__()

    def _stop_writer(self) -> None:
        self._writer.wait_acknowledged()
        self._writer.stop(DEADLINE_S)
        assert self._writer.error is None

    def migrate(self) -> str:
        """Try one migration, and return how it has ended."""
        source = self._host
        target = self._dice.choice([node for node in self._nodes.all if node is not source])
        ending = self._dice.choice(ENDINGS)
        device = _attach(target, "--beside", source.name)
        if not device or ending == "cancelled migration":
            self._leave(target, device)
            return ending if device else "refused migration"
        self._stop_writer()
        former_device = self._device
        self._host = target
        self._device = device
        self._writer = self._start_writer()
        if ending == "fenced migration":
            self._fence(source, former_device)
            former_device = ""
        self._leave(source, former_device)
        return ending

    def _fence(self, source: ClusterNode, device: str) -> None:
        # Its data is in no ledger of the volume, so the round's check finds it if it lands.
        stray = DeviceWriter(device, self._ledger.seed + 1)
        self._release(source)
        with stray:
            wait_for(lambda: stray.error, DEADLINE_S, "the former host's device fails")
        assert not stray.acknowledged, f"{source.name} has written after its release"

    def _release(self, node: ClusterNode) -> None:
        def is_released() -> bool:
            client = Client(str(self._dice.choice(self._nodes.all).control))
            with contextlib.suppress(ReplError):
                return bool(client.run(Release(node=node.name), GUEST))
            return False

        wait_for(is_released, 2 * DEADLINE_S, f"a primary releases {node.name}")

    def _leave(self, node: ClusterNode, device: str) -> None:
        """Detach once, as a hypervisor does, and sometimes before its program has exited."""
        with contextlib.ExitStack() as program:
            if device and self._dice.random() < LATE_EXIT_SHARE:
                program.callback(os.close, os.open(device, os.O_RDONLY))
            node.ctl("detach", GUEST, "--deferred", deadline_s=2 * DEADLINE_S)
        if device:
            wait_for(lambda: self._is_released(node), 2 * DEADLINE_S, f"{node.name} has left")
        else:
            # A failed attach may have got a hold whose number its node never learned.
            self._release(node)

    def _is_released(self, node: ClusterNode) -> bool:
        """Return whether a primary shows no hold of the node, and the node has no device."""
        if Folder(node.folder, GUEST).load() is not None:
            return False
        for each in self._nodes.all:
            with contextlib.suppress(ReplError):
                volume = read_volume(Client(str(each.control)).volume(GUEST))
                if volume["serving"]:
                    return all(hold["node"] != node.name for hold in holders_of(volume))
        return False

    def shut_down(self) -> None:
        self._stop_writer()
        self._leave(self._host, self._device)


def _attach(node: ClusterNode, *options: str) -> str:
    """Return the device, or "" if the command has failed."""
    with contextlib.suppress(subprocess.TimeoutExpired):
        done = node.ctl("attach", GUEST, *BY_FUSE, *options, deadline_s=2 * DEADLINE_S)
        assert "Traceback" not in done.stderr, done.stderr
        return "" if done.returncode else done.stdout.strip()
    return ""


@contextlib.contextmanager
def migrating_guest(
    nodes: Nodes, ledger: Ledger, dice: random.Random, done: Counter[str]
) -> Iterator[None]:
    """Migrate a guest again and again during the block, and count the endings in `done`."""
    guest = Guest(nodes, ledger, dice)
    stop = threading.Event()

    def keep_migrating() -> None:
        while not stop.wait(0.2):
            ending = guest.migrate()
            print(f"  guest: {ending}", flush=True)
            done[ending] += 1

    with ThreadPoolExecutor() as pool:
        migrating = pool.submit(keep_migrating)
        try:
            yield
        finally:
            stop.set()
    migrating.result()
    guest.shut_down()
