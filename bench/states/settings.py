"""The settings and hosts that keep every request on the Python path.

Both versions take all loads of the published table, in the same shuffled rounds.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from pathlib import Path

from bench import cells, rounds
from bench.contender import Served
from bench.contenders.ours import VOLUME, WRITEBACK, NbdServer
from bench.operations.figure import Figure
from bench.processes import ContenderBroke
from bench.states.comparison import (
    OTHER_STATE_MIN,
    WARM_UP_S,
    Comparison,
    compared,
    pair_with,
    rates_of,
    require_mirrored,
    uris_of,
)

SAMPLE_S = 0.2
#: No load here uses up its volume, so a part of the usual size is enough.
SIZE_DIVISOR = 4
NO_IO_URING = (sys.executable, "-P", str(Path(__file__).with_name("no_io_uring.py")))


def writeback(comparison: Comparison) -> list[Figure]:
    """Measure pairs with `cache = "writeback"`."""
    with comparison.serving(pair_with(WRITEBACK), _size_bytes(comparison)) as up:
        return _measure(comparison, up, {"Writeback": uris_of(up)})


def without_io_uring(comparison: Comparison) -> list[Figure]:
    """Measure pairs whose daemons may not use io_uring, as in most containers."""
    with comparison.serving(pair_with(launcher=NO_IO_URING), _size_bytes(comparison)) as up:
        for served in up.values():
            for node in served.nodes:
                if node.volume(VOLUME)["disk_io"]["engine"] == "io_uring":
                    raise ContenderBroke(f"{node.name} uses io_uring in spite of the filter")
        return _measure(comparison, up, {"Without io_uring": uris_of(up)})


def export_any(comparison: Comparison) -> list[Figure]:
    """Measure pairs with `export = "any"`, with a client on each node."""
    with comparison.serving(pair_with('export = "any"'), _size_bytes(comparison)) as up:
        forwarded = {key: served.nodes[1].uri(VOLUME) for key, served in up.items()}
        return _measure(comparison, up, {"On the primary": uris_of(up), "Forwarded": forwarded})


def standalone(comparison: Comparison) -> list[Figure]:
    """Measure `python -m nbdserver FILE`."""
    with comparison.serving(NbdServer, _size_bytes(comparison)) as up:
        return _measure(comparison, up, {"The standalone server": uris_of(up)})


def _size_bytes(comparison: Comparison) -> int:
    return comparison.size_bytes // SIZE_DIVISOR


def _measure(
    comparison: Comparison, up: Mapping[str, Served], routes: Mapping[str, Mapping[str, str]]
) -> list[Figure]:
    """Return a figure for each route and load. `routes` has both versions' URIs, by a title."""
    size_bytes = _size_bytes(comparison)
    comparison.fill(uris_of(up).values(), size_bytes)
    figures = []
    for route, uris in routes.items():
        for title, load in cells.DISK_LOADS.values():
            taken = rounds.take(
                load, uris, size_bytes, comparison.rounds, SAMPLE_S, warm_up_s=WARM_UP_S
            )
            figures.append(compared(f"{route}: {title}", rates_of(taken), at_least=OTHER_STATE_MIN))
    require_mirrored(up)
    return figures
