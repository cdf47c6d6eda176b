"""Nodes that may attach, and a writer that keeps a ledger of a block device."""

from __future__ import annotations

import contextlib
import itertools
import mmap
import os
import threading
from collections.abc import Iterator

from repl.api.status import failover_blockers, is_in_sync
from tests.support.attached import force_detach, monitor_log, mount_point, own_mounts
from tests.support.daemon import Node, wait_for
from tests.support.ledger import Ledger
from tests.support.nodes import Nodes
from tests.support.patience import PATIENCE

BLOCKS = 64
DEADLINE_S = 60.0 * PATIENCE


@contextlib.contextmanager
def attaching_nodes(count: int, *, tls: bool = True) -> Iterator[Nodes]:
    """Yield nodes that do not run yet. Nothing of their attachments may stay behind."""
    with own_mounts(), Nodes.make(count, tls=tls, lease_s=2.0) as nodes:
        for node in nodes:
            mount_point(node).mkdir()
        try:
            yield nodes
        except BaseException:
            for node in nodes:
                print(f"--- the monitor on {node.name} said:\n{monitor_log(node)}")
            raise
        finally:
            left = [entry for node in nodes for entry in force_detach(node)]
        assert not left, f"left behind: {left}"


def wait_ready(*replicas: Node) -> tuple[Node, Node]:
    """Wait until a failover would work. Return the primary and the secondary."""

    def ready() -> list[Node]:
        found = {}
        for node in replicas:
            volume = node.volume()
            assert volume["peers"] and is_in_sync(volume), volume["why"]
            assert not failover_blockers(volume), failover_blockers(volume)
            found[volume["role"]] = node
        assert len(found) == 2
        return [found["primary"], found["secondary"]]

    primary, secondary = wait_for(ready, DEADLINE_S, "a healthy pair")
    return primary, secondary


class DeviceWriter:
    """Writes the first blocks of a device in turn, past the page cache, until its first error."""

    def __init__(self, device: str, seed: int) -> None:
        self.ledger = Ledger(BLOCKS, seed=seed)
        self.acknowledged = 0
        self.error: OSError | None = None
        self._descriptor = os.open(device, os.O_WRONLY | os.O_DIRECT)
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._write, daemon=True)

    def _write(self) -> None:
        ledger = self.ledger
        with mmap.mmap(-1, ledger.block_bytes) as aligned:
            for block in itertools.cycle(range(BLOCKS)):
                if self._stop.wait(0.002):
                    break
                version = ledger.begin(block)
                aligned[:] = ledger.payload(version)
                try:
                    os.pwrite(self._descriptor, aligned, block * ledger.block_bytes)
                except OSError as error:
                    ledger.leave_open(version)
                    self.error = error
                    break
                ledger.acknowledge(version)
                self.acknowledged += 1
        os.close(self._descriptor)

    def wait_acknowledged(self, more: int = 20) -> None:
        goal = self.acknowledged + more
        wait_for(lambda: self.error or self.acknowledged >= goal, DEADLINE_S, "further writes")
        assert self.error is None

    def stop(self, deadline_s: float) -> None:
        """Wait for the write in flight, and close the device."""
        self._stop.set()
        self._thread.join(deadline_s)
        assert not self._thread.is_alive(), "a write does not end"

    def __enter__(self) -> DeviceWriter:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join(10)
