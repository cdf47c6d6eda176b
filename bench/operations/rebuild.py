"""How much longer a rebuild takes if its link drops again and again.

The primary's peer is dead, and a third node gets a new replica while a client writes. The copy is
limited to a rate at which it outlasts several drops on a disk of any speed. A block that is
compared again counts against that limit like one that is copied.
"""

from __future__ import annotations

import os
import shutil
import threading
import time
from pathlib import Path
from typing import Any

from bench.operations.figure import Figure
from repl.api.client import Client
from repl.api.commands import Connect, Disconnect
from tests.support import libnbd
from tests.support.daemon import MIB, Node, VolumeSpec
from tests.support.placed import Trio, place

SIZE_MIB = 1024
RATE = "32MiB/s"
DROP_INTERVAL_S = 10.0
CLIENT_PAUSE_S = 0.005
POLL_S = 0.05
#: A rebuild that takes this long counts as one that never ends.
REBUILD_S_MAX = 180.0


def measure(_directory: Path) -> list[Figure]:
    """Return the rate of the interrupted rebuild as a share of the undisturbed one's."""
    volume = VolumeSpec("r0", SIZE_MIB * MIB, (f'resync_rate_limit = "{RATE}"',))
    with Trio.make(volume) as trio:
        trio.pair(trio.alpha, trio.beta).start_in_sync(primary=trio.alpha)
        handle = libnbd.load().NBD()
        handle.connect_uri(trio.alpha.uri())
        content = os.urandom(MIB)
        for number in range(SIZE_MIB):
            handle.pwrite(content, number * MIB)
        handle.flush()
        is_over = threading.Event()
        client = threading.Thread(target=_write_until, args=(handle, is_over))
        client.start()
        try:
            undisturbed_s = _rebuild_s(trio.alpha, trio.beta, trio.gamma, REBUILD_S_MAX)
            disturbed_s = _rebuild_s(trio.alpha, trio.gamma, trio.beta, DROP_INTERVAL_S)
        finally:
            is_over.set()
            client.join()
    name = f"A rebuild whose link drops every {DROP_INTERVAL_S:g} s ÷ an undisturbed one"
    return [Figure(name, [undisturbed_s / disturbed_s], at_least=0.7)]


def _write_until(handle: Any, is_over: threading.Event) -> None:
    """Write blocks at random places, so that the part which is already copied changes too."""
    while not is_over.wait(CLIENT_PAUSE_S):
        block = int.from_bytes(os.urandom(4)) % (SIZE_MIB * MIB // 4096)
        handle.pwrite(os.urandom(4096), block * 4096)


def _rebuild_s(primary: Node, dead: Node, newcomer: Node, drop_interval_s: float) -> float:
    """Replace a node's replica, and return the time for which the newcomer was connected."""
    dead.kill()
    shutil.rmtree(dead.state_dir)
    dead.backing().unlink()
    volume_id = int(primary.volume()["volume_id"], 16)
    place(newcomer, primary, may_create=False, volume_id=volume_id)
    newcomer.start(wait=False)
    place(primary, dead, newcomer=newcomer.name, volume_id=volume_id, is_replacement=True)
    connected_s = 0.0
    while connected_s < REBUILD_S_MAX:
        while not _move(primary)["progress"] and _move(primary)["state"] != "done":
            time.sleep(POLL_S)
        begun_s = time.monotonic()
        while _move(primary)["state"] != "done" and time.monotonic() < begun_s + drop_interval_s:
            time.sleep(POLL_S)
        connected_s += time.monotonic() - begun_s
        if _move(primary)["state"] == "done":
            place(primary, newcomer)
            return connected_s
        _drop_link(primary, newcomer)
    return float("inf")


def _drop_link(primary: Node, newcomer: Node) -> None:
    control = Client(str(newcomer.control))
    control.run(Disconnect(), "r0")
    while _move(primary)["progress"]:
        time.sleep(POLL_S)
    control.run(Connect(), "r0")


def _move(primary: Node) -> dict[str, object]:
    return dict(primary.volume()["move"])
