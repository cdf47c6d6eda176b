"""A simulated pair in which alpha serves, and both nodes have the lane."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

from tests.sim.geometry import Geometry, applied
from tests.sim.script import Script


@contextlib.contextmanager
def serving(*settings: str) -> Iterator[Script]:
    """Yield the script after its first write. `settings` are lines that precede the start."""
    geometry = Geometry(lane_age_ms=60_000)
    with applied(geometry):
        script = Script(Path("serving"), geometry)
        script.play(
            *settings,
            "lane alpha beta",
            "start alpha beta",
            "expect alpha phase established",
            "alpha promote",
            "expect granted",
            "alpha write 0 4k v1",
            "expect ack v1",
            "run 0.01s",
        )
        yield script
