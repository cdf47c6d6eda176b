"""The lane of a real daemon: what its status counts, and its setting in a node's file."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field, replace

from tests.support.daemon import Json, Node, wait_for

#: The lane needs direct I/O, whatever `REPL_TEST_CACHE` says.
DIRECT = 'cache = "direct"'


@dataclass(frozen=True)
class Counts:
    """The requests that the lane has carried, and the others by their reason."""

    carried: int = 0
    declined: Counter[str] = field(default_factory=Counter)

    @classmethod
    def of(cls, lane: Json) -> Counts:
        """Return the counts in the `lane` of a volume's status."""
        return cls(lane["carried"], Counter(lane["declined"]))

    def __add__(self, other: Counts) -> Counts:
        return Counts(self.carried + other.carried, self.declined + other.declined)

    def __sub__(self, earlier: Counts) -> Counts:
        return Counts(max(0, self.carried - earlier.carried), self.declined - earlier.declined)

    @property
    def total(self) -> int:
        return self.carried + self.declined.total()

    @property
    def share(self) -> float:
        return self.carried / self.total if self.total else 0.0


def counts_of(node: Node, volume: str = "r0") -> Counts:
    """Return what the volume's worker has counted so far."""
    return Counts.of(node.wait_volume(lambda v: "lane" in v, "is open", volume)["lane"])


def wait_carrying(node: Node, volume: str = "r0", requests: int = 200) -> None:
    """Wait until the node's lane has carried so many more requests. A client must be writing."""
    goal = counts_of(node, volume).carried + requests
    node.wait_volume(lambda v: v["lane"]["carried"] >= goal, "uses its lane", volume)


def assert_carries_nothing(node: Node, reason: str, volume: str = "r0") -> None:
    """Check that the next requests all take the Python path. A client must be writing."""

    def declined_since(before: Counts) -> Counts:
        counted = counts_of(node, volume) - before
        assert counted.declined[reason] >= 200, counted
        return counted

    # The requests that were in the lane when it was turned off may end there.
    begun = counts_of(node, volume)
    wait_for(lambda: declined_since(begun))
    settled = counts_of(node, volume)
    assert wait_for(lambda: declined_since(settled)).carried == 0


def write_setting(node: Node, is_on: bool) -> None:
    """Put `lane` into the table of each volume in the node's file. It applies at a reload."""

    def with_setting(options: tuple[str, ...]) -> tuple[str, ...]:
        others = [line for line in options if not line.startswith("lane ")]
        return (*others, f"lane = {str(is_on).lower()}")

    node.volumes = tuple(replace(each, options=with_setting(each.options)) for each in node.volumes)
    node.write_config()
