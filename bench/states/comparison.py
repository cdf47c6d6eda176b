"""What all states share: the two versions, their pairs, and the figure that compares them."""

from __future__ import annotations

import contextlib
import math
import statistics
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from bench import cells, fio, lane_share, machine
from bench.contender import Contender, Place, Served
from bench.contenders.ours import VOLUME, Repl
from bench.copies import require_equal
from bench.operations.figure import Figure
from bench.runner import DISK_DEADLINE_S

#: The keys of the two versions.
OLD = "old"
NEW = "new"
#: What a state must keep of the old version's rate, if a default cluster meets it, and otherwise.
DEFAULT_STATE_MIN = 0.8
OTHER_STATE_MIN = 0.5
#: The small writes and the commits, with their titles. The first widens the write intents.
WRITES = tuple(
    cells.DISK_LOADS[row] for row in ("disk-write-4k-32", "disk-write-4k-1", "disk-flush")
)
WARM_UP_S = 1.0


@dataclass(frozen=True)
class Comparison:
    """The folders of both versions by their keys, an empty folder, and how much to measure."""

    roots: Mapping[str, Path]
    folder: Path
    rounds: int = 5
    size_bytes: int = cells.GIB
    starts: int = 1

    @contextlib.contextmanager
    def serving(
        self, contender_in: Callable[[Path], Contender], size_bytes: int
    ) -> Iterator[dict[str, Served]]:
        """Yield both versions of a contender, which `contender_in` makes for a version's folder."""
        with contextlib.ExitStack() as stack:
            up = {}
            for key, root in self.roots.items():
                place = Place(self.folder / key, size_bytes, is_cached=False)
                place.folder.mkdir()
                up[key] = stack.enter_context(contender_in(root).serve(place))
            yield up

    def fill(self, uris: Iterable[str], size_bytes: int) -> None:
        fill_together(uris, size_bytes, self.folder)


def fill_together(uris: Iterable[str], size_bytes: int, folder: Path) -> None:
    """Fill volumes at once, so that none has older data, and wait until the folder's disk idles."""
    commands = [fio.fill_arguments(uri, size_bytes) for uri in uris]
    with ThreadPoolExecutor(max(1, len(commands))) as threads:
        list(threads.map(lambda command: fio.run(command, DISK_DEADLINE_S), commands))
    machine.await_idle_disk(folder)


def pair_with(*options: str, launcher: tuple[str, ...] = ()) -> Callable[[Path], Repl]:
    """Return what makes a version's mirrored pair, with these lines in its volume's settings."""
    return lambda root: Repl("", "", replicated=True, root=root, options=options, launcher=launcher)


def watch_lane(up: Mapping[str, Served]) -> lane_share.Watch:
    """Begin to count the requests of the new version's lanes."""
    return lane_share.Watch(up[NEW].nodes, VOLUME)


def uris_of(up: Mapping[str, Served]) -> dict[str, str]:
    """Return each version's NBD URI."""
    return {key: served.uri for key, served in up.items()}


def require_mirrored(up: Mapping[str, Served]) -> None:
    """Raise ContenderBroke if a version's replicas differ."""
    for served in up.values():
        require_equal(served.copies)


def rates_of(taken: Mapping[str, Sequence[fio.Measured]]) -> dict[str, list[float]]:
    """Return the requests a second of each sample."""
    return {key: [sample.iops for sample in samples] for key, samples in taken.items()}


def compared(
    name: str,
    values: Mapping[str, Sequence[float]],
    unit: str = "/s",
    *,
    at_least: float | None = None,
    at_most: float | None = None,
    lane: str = "",
) -> Figure:
    """Return the new version's values ÷ the old one's, round by round, and note both medians.

    `lane` is the lane's share in words.
    """
    pairs = zip(values[NEW], values[OLD], strict=True)
    ratios = [new / old if old else math.inf for new, old in pairs]
    note = f"{_median(values[NEW])}{unit} ÷ {_median(values[OLD])}{unit}"
    if lane:
        note += f". The lane carried {lane}"
    return Figure(name, ratios, at_least=at_least, at_most=at_most, note=note)


def _median(values: Sequence[float]) -> str:
    median = statistics.median(values)
    return f"{median:,.0f}" if median >= 100 else f"{median:.1f}"
