"""A resync that runs while a sample is taken: begun right before it, looked at right after it."""

from __future__ import annotations

import os
import re
import time

from bench import fio
from bench.contender import Served
from bench.processes import ContenderBroke
from repl.api.client import Client
from repl.api.commands import Reload
from tests.support.daemon import DeadlineMissed, Json, Node
from tests.support.pair import is_in_sync

VOLUME = "r0"


class EndedEarly(ContenderBroke):
    """The copying did not last as long as the sample."""


def is_copying(volume: Json) -> bool:
    """Whether the peer is being brought up to date."""
    (peer,) = volume["peers"]
    return peer["replication_state"] in ("sync-source", "settling")


def begin(served: Served, size_bytes: int) -> None:
    """Write the whole volume while the peer is disconnected, connect it, see the copying begin."""
    primary = served.nodes[0]
    try:
        primary.wait_volume(is_in_sync, "is in sync", VOLUME)
        set_priority(primary, "clients")  # these rows show the least that a resync can cost
        primary.ctl_ok("disconnect", VOLUME)
        fio.run(fio.fill_arguments(served.uri, size_bytes))
        os.sync()
        primary.ctl_ok("connect", VOLUME)
        primary.wait_volume(is_copying, "copies to its peer", VOLUME)
    except (DeadlineMissed, AssertionError) as error:
        raise ContenderBroke(str(error)) from error


def set_priority(node: Node, priority: str) -> None:
    """Set `resync_priority` on a running node. Up to release 0.4, a resync always has `clients`."""
    if "resync_priority" not in (node.root / "repl/config/settings.py").read_text():
        return
    text = re.sub(r"resync_priority = .*\n", "", node.config_path.read_text())
    table = f"[volumes.{VOLUME}]\n"
    assert table in text, text
    node.write_config(text.replace(table, f'{table}resync_priority = "{priority}"\n'))
    Client(str(node.control)).run(Reload())


def end(served: Served) -> tuple[int, float]:
    """Wait until the copying is over. Return how many bytes were left, and how long they took.

    Raises EndedEarly if the copying ended before the sample: that would be another figure.
    """
    primary = served.nodes[0]
    try:
        volume = primary.volume(VOLUME)
        (peer,), began_s = volume["peers"], time.monotonic()
        left_bytes = peer["out_of_sync_bytes"]
        primary.wait_volume(is_in_sync, "is in sync again", VOLUME, 120.0)
    except (DeadlineMissed, AssertionError) as error:
        raise ContenderBroke(str(error)) from error
    if not is_copying(volume):
        raise EndedEarly("the resync ended before the sample did")
    return left_bytes, time.monotonic() - began_s
