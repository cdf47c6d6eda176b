"""How many of a node's requests the lane has carried, from the counters in a volume's status."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from tests.support.daemon import CommandFailed, Json, Node


@dataclass(frozen=True)
class Counts:
    """The requests that the lane has carried, and those that it has declined, by the reason."""

    carried: int
    declined: Counter[str]

    @classmethod
    def of(cls, node: Node, volume: str) -> Counts:
        """Return the counts so far. They are zero if the node does not answer."""
        try:
            return cls.in_status(node.volume(volume))
        except CommandFailed:
            return cls.in_status({})

    @classmethod
    def in_status(cls, volume: Json) -> Counts:
        """Return the counts in a volume's status. They are zero if it has no lane."""
        lane = volume.get("lane") or {}
        return cls(lane.get("carried", 0), Counter(lane.get("declined", {})))

    def since(self, earlier: Counts) -> Counts:
        """Return what was counted after `earlier`."""
        return Counts(max(self.carried - earlier.carried, 0), self.declined - earlier.declined)

    @property
    def total(self) -> int:
        return self.carried + self.declined.total()

    @property
    def percent(self) -> float:
        """The lane's share of the requests. It is 0 if none was counted."""
        return 100 * self.carried / self.total if self.total else 0.0

    @property
    def main_reason(self) -> str:
        """The most frequent reason for declining, or nothing."""
        return self.declined.most_common(1)[0][0] if self.declined else ""

    def __str__(self) -> str:
        reason = f" (declined most for `{self.main_reason}`)" if self.declined else ""
        return f"{self.percent:.1f} %{reason}"


class Watch:
    """The lanes of one volume on several nodes, from the last call of `begin` on."""

    def __init__(self, nodes: Sequence[Node], volume: str) -> None:
        self._nodes = nodes
        self._volume = volume
        self._before = self._look()

    def begin(self) -> None:
        """Leave out all requests so far."""
        self._before = self._look()

    def counts(self) -> list[Counts]:
        """Return what each node has counted."""
        return [now.since(then) for then, now in zip(self._before, self._look(), strict=True)]

    def in_words(self) -> str:
        """Return the share on each node that has counted a request, or nothing."""
        return " and ".join(str(each) for each in self.counts() if each.total)

    def _look(self) -> list[Counts]:
        return [Counts.of(node, self._volume) for node in self._nodes]
