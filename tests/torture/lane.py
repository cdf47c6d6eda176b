"""The lane in the torture: its setting changes beside the faults, and it must carry requests."""

from __future__ import annotations

import contextlib
import random
import re
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from tests.support.daemon import CommandFailed, Json, Node
from tests.support.lane import Counts
from tests.torture.plan import Strike
from tests.torture.rules import TortureFailed

#: The line that a volume's table starts with.
OPTION = "lane = true"
#: The share of the rounds in which the setting changes.
SWITCHED_SHARE = 0.4
#: A role whose lane has declined so many requests, and carried none, never reaches it.
DECLINED_ALONE_MAX = 1000


@dataclass(frozen=True, slots=True)
class LaneSwitch:
    """A reload that gives one node's lane this setting, at a time of the round's plan."""

    at_s: float
    at_primary: bool
    is_on: bool


def plan_switches(strikes: Sequence[Strike]) -> tuple[LaneSwitch, ...]:
    """Return a round's switches. The strikes seed a random stream of their own."""
    dice = random.Random(f"lane {strikes}")
    if not strikes or dice.random() >= SWITCHED_SHARE:
        return ()
    at_primary = dice.random() < 0.5
    off_s = dice.choice(strikes).at_s + dice.uniform(-0.5, 0.5)
    on_s = off_s + dice.uniform(0.1, 1.0)
    return LaneSwitch(off_s, at_primary, is_on=False), LaneSwitch(on_s, at_primary, is_on=True)


def write_setting(node: Node, is_on: bool) -> None:
    """Change the key in a node's file. It applies at the next reload or start."""
    line = f"lane = {str(is_on).lower()}"
    text, count = re.subn(r"(?m)^lane = \w+", line, node.config_path.read_text())
    assert count == 1, text
    # A daemon that is starting must not read half of the file.
    new = node.config_path.with_suffix(".new")
    new.write_text(text)
    new.replace(node.config_path)


class LaneWatch:
    """What the workers that could use the lane have counted, by their role.

    A worker that is killed takes the counts since the last look with it.
    """

    def __init__(self) -> None:
        self.by_role: defaultdict[str, Counts] = defaultdict(Counts)
        #: By the worker's process id.
        self._seen: defaultdict[int, Counts] = defaultdict(Counts)

    def look(self, nodes: Iterable[Node]) -> None:
        """Take in the requests that these nodes have counted since the last look."""
        for node in nodes:
            with contextlib.suppress(CommandFailed):
                for volume in node.status()["volumes"]:
                    self.take(volume)

    def take(self, volume: Json) -> None:
        """Take in one volume's status."""
        lane = volume.get("lane")
        if lane is None or lane["state"] == "unavailable":
            return
        counts = Counts.of(lane)
        self.by_role[volume["role"]] += counts - self._seen[volume["worker_pid"]]
        self._seen[volume["worker_pid"]] = counts

    def judge(self) -> None:
        """Raise TortureFailed if the rounds so far have tested only the Python path."""
        if self.by_role and not any(counts.carried for counts in self.by_role.values()):
            raise TortureFailed(f"the lane is available, but has carried nothing: {self}")
        for role, counts in self.by_role.items():
            declined = (
                counts.declined.total() - counts.declined["off"] - counts.declined["io_limit"]
            )
            if not counts.carried and declined >= DECLINED_ALONE_MAX:
                raise TortureFailed(f"the lane has carried nothing on a {role}: {self}")

    def __str__(self) -> str:
        parts = []
        for role, counts in sorted(self.by_role.items()):
            reasons = ", ".join(f"{why} {count}" for why, count in counts.declined.most_common(4))
            parts.append(f"{role} {counts.share:.0%} of {counts.total} ({reasons})")
        return ", ".join(parts) or "unavailable"
