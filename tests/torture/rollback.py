"""A rollback beside faults. No client may ever read a mixture of the two states.

The writers are stopped, as the command demands. A reader waits at each node instead, and reads the
whole volume as soon as that node serves it.
"""

from __future__ import annotations

import contextlib
import threading
import time
from concurrent.futures import Future

from repl.api.commands import SnapshotRollback
from repl.messages.errors import ReplError
from tests.e2e.snapshots import steps
from tests.support import libnbd
from tests.support.daemon import Node, wait_for
from tests.torture.plan import Order
from tests.torture.rules import VOLUME, WELL_DEADLINE_S, TortureFailed
from tests.torture.scene import SIZE_BYTES, Scene
from tests.torture.snapshots import Expected, in_background, unless_hindered

#: How long a node may still count a client that has just disconnected.
CLIENTS_LEAVE_S = 3.0
LOOK_PAUSE_S = 0.005


class Rollback:
    """One rollback, from a pair that is well and judged until it is well again."""

    noun, started = "rollbacks", "code=ROLLBACK_STARTED"

    def __init__(self, scene: Scene, order: Order) -> None:
        self._scene = scene
        self._order = order
        name = scene.snapshots.choose(order.share)
        assert name is not None
        self._name = name
        self._target = scene.snapshots.expected[name].content
        self._before = steps.read(scene.primary, VOLUME)
        #: The contents that the volume may have in the end. The command's outcome narrows them.
        self._legal = [self._before, self._target]
        self._is_confirmed = self._is_abandoned = False
        #: A reader that connected before this would make the command fail.
        self._is_accepted = threading.Event()
        self._has_ended = threading.Event()
        self._command: Future[None] = Future()
        self._readers: list[Future[bytes | None]] = []

    def begin(self) -> None:
        """Give the command, and return at the moment for the first fault."""
        scene, primary = self._scene, self._scene.primary
        if scene.hardware:
            scene.order(primary, "services", "stop", VOLUME)
        starts = primary.log_text().count(self.started)
        node = primary if self._order.at_primary else scene.secondary
        self._command = in_background(lambda: self._give_command(node))
        self._readers = [in_background(lambda n=n: self._read(n)) for n in scene.pair.nodes]
        while self._order.awaits_start and not self._command.done():
            if primary.log_text().count(self.started) > starts:
                self._is_accepted.set()
                return
            time.sleep(LOOK_PAUSE_S)
        time.sleep(-self._order.at_s)

    def _give_command(self, node: Node) -> None:
        until_s = time.monotonic() + CLIENTS_LEAVE_S
        with unless_hindered(f"rollback to {self._name} on {node.name}"):
            while not self._is_confirmed:
                try:
                    self._is_confirmed = steps.run(node, SnapshotRollback(name=self._name))["done"]
                except ReplError as error:
                    is_first = not self._is_accepted.is_set()
                    if is_first and error.code == "ROLLBACK_CLIENTS" and time.monotonic() < until_s:
                        continue
                    if is_first and error.code == "SNAPSHOT_FAILED":
                        self._legal = [self._before]  # this code promises that nothing has changed
                    self._is_accepted.set()
                    raise
                self._is_accepted.set()
            self._legal = [self._target]

    def _read(self, node: Node) -> bytes | None:
        """Return what the node serves first, or None if it has not served by the end."""
        nbd = libnbd.load()
        self._is_accepted.wait()
        while not self._has_ended.wait(10 * LOOK_PAUSE_S):
            handle, buffer = nbd.NBD(), nbd.Buffer(SIZE_BYTES)
            with contextlib.suppress(nbd.Error):
                handle.aio_connect_uri(node.uri())
                while handle.aio_is_connecting() and not self._has_ended.is_set():
                    handle.poll(100)
                cookie = handle.aio_pread(buffer, 0)
                while not self._has_ended.is_set():
                    if handle.aio_command_completed(cookie):
                        return bytes(buffer.to_bytearray())
                    handle.poll(100)
        return None

    def judge(self, preferred: Node) -> None:
        """Once the faults have ended, wait for the outcome, check it, and enter it in the book."""
        scene, snapshots = self._scene, self._scene.snapshots
        try:
            scene.become_well(preferred)
            self._command.result(WELL_DEADLINE_S)
            wait_for(self._is_over, WELL_DEADLINE_S, "the rollback has ended")
            scene.become_well(preferred)
            found = steps.read(scene.primary, VOLUME)
        finally:
            self._has_ended.set()
        if self._is_abandoned:
            # The judge of the snapshots demands a reason for the loss of the target.
            self._legal = [found]
        if found not in self._legal:
            raise TortureFailed(f"after the rollback, {self._describe(found)}")
        for node, reader in zip(scene.pair.nodes, self._readers, strict=True):
            if (read := reader.result(WELL_DEADLINE_S)) not in (None, self._before, found):
                raise TortureFailed(f"for a client of {node.name}, {self._describe(read)}")
        self._expect_undo(found)
        scene.ledger.restart_from(found)
        if scene.hardware:
            wait_for(lambda: scene.order(scene.primary, "services", "start", VOLUME))
        outcome = "finished after a fault" if found != self._before else "not begun"
        outcome = "abandoned" if self._is_abandoned else outcome
        snapshots.counts[self.noun if self._is_confirmed else f"{self.noun} {outcome}"] += 1

    def _is_over(self) -> bool:
        """Return whether no node rolls back. Abandon a rollback whose target both have lost."""
        scene = self._scene
        states = [node.volume(VOLUME)["snapshots"]["rollback"] for node in scene.pair.nodes]
        is_stuck = any(state and state["problem"] for state in states)
        if is_stuck and not self._has_target():
            command = ("snapshot", "rollback", VOLUME, "--abandon", "--confirm", VOLUME)
            self._is_abandoned |= scene.order(scene.primary, *command)
        return not any(states)

    def _has_target(self) -> bool:
        return self._name in self._scene.snapshots.wait_on_both()

    def _expect_undo(self, found: bytes) -> None:
        """Enter the snapshots that the rollback has taken. The first holds the data from before.

        The command repeats its request, so a new primary may roll back once more.
        """
        snapshots = self._scene.snapshots
        names = [name for name in snapshots.wait_on_both() if name.startswith("before-rollback")]
        new = [name for name in names if name not in snapshots.expected]
        for name, content in zip(new, (self._before, found), strict=False):
            snapshots.expected[name] = Expected(content=content, exists=True)
        if found != self._before and not new:
            snapshots.expected["before-rollback-*"] = Expected(exists=True)

    def _describe(self, content: bytes) -> str:
        differences = self._scene.snapshots.differences
        return (
            f"the volume differs from {self._name} in {len(differences(content, self._target))} "
            f"blocks, and from its earlier data in {len(differences(content, self._before))}"
        )
