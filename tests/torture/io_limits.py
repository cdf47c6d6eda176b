"""I/O limits in the torture: they are set shortly before a fault, and lifted after it."""

from __future__ import annotations

import random
import re
from collections.abc import Sequence
from dataclasses import dataclass

from tests.support.daemon import Node
from tests.torture.plan import Strike

#: The line that a volume's table starts with. The limits take its place.
OPTION = "# I/O limits"
#: The share of the rounds that have limits.
LIMITED_SHARE = 0.3
#: Each is well below what the torture's clients ask for.
LIMITS = (
    {"iops_limit": "50"},
    {"bandwidth_limit": '"500kB/s"'},
    {"iops_limit": "200", "bandwidth_limit": '"1MB/s"'},
)
#: The arguments of `replctl set` that lift both.
LIFTED = ("iops_limit=", "bandwidth_limit=")
_WRITTEN = re.compile(rf"(?m)^{OPTION}\n(?:(?:iops|bandwidth)_limit = .*\n)*")


@dataclass(frozen=True, slots=True)
class LimitChange:
    """A reload that gives both nodes these limits, at a time of the round's plan."""

    at_s: float
    limits: dict[str, str]


def plan_changes(strikes: Sequence[Strike]) -> tuple[LimitChange, ...]:
    """Return a round's changes. The strikes seed a random stream of their own."""
    dice = random.Random(f"limits {strikes}")
    if not strikes or dice.random() >= LIMITED_SHARE:
        return ()
    struck_s = dice.choice(strikes).at_s
    limited = LimitChange(struck_s - dice.uniform(0.2, 1.0), dice.choice(LIMITS))
    return limited, LimitChange(struck_s + dice.uniform(0.1, 2.0), {})


def write_settings(node: Node, limits: dict[str, str]) -> None:
    """Change the keys in a node's file. They apply at the next reload or start."""
    lines = "".join(f"{key} = {value}\n" for key, value in limits.items())
    text, count = _WRITTEN.subn(f"{OPTION}\n{lines}", node.config_path.read_text())
    assert count == 1, text
    # A daemon that is starting must not read half of the file.
    new = node.config_path.with_suffix(".new")
    new.write_text(text)
    new.replace(node.config_path)
