"""A side of a split-brain of three replicas, and its form in a STATUS frame."""

from __future__ import annotations

import enum
from typing import Any, Final, NamedTuple

from repl.core.wire import Fields, PeerError

_NODES_MAX: Final = 3
_NAME_CHARACTERS_MAX: Final = 64
#: The end of the year 9999. No later time can be shown.
_TIME_S_MAX: Final = 253_402_300_799


class Beginning(enum.Enum):
    """How a side came to have writes of its own."""

    CONTINUED = "continued"
    FORCED = "forced"
    #: Another side has lost power in this side's generation, and was promoted as it was.
    UNFLUSHED = "unflushed"


class Side(NamedTuple):
    """The replicas that share one fork of the lineage, and the writes that only they have."""

    nodes: tuple[str, ...]
    #: The nodes that have been primary since the fork, unless their replicas were discarded.
    writers: tuple[str, ...]
    #: The node that is primary now, or "".
    primary: str
    #: The first generation after the fork: its counter, and its creation in seconds since 1970.
    counter: int
    since_s: int
    beginning: Beginning

    def to_json(self) -> dict[str, Any]:
        """Return an element of the field `sides`."""
        lists = {"nodes": list(self.nodes), "writers": list(self.writers)}
        return self._asdict() | lists | {"beginning": self.beginning.value}


#: The sides, ordered by their nodes. Empty without a split-brain.
Sides = tuple[Side, ...]


def displayable_s(time_s: int) -> int:
    """Return a time from another node's clock, limited to those that can be shown."""
    return min(time_s, _TIME_S_MAX)


def sides_from(fields: Fields) -> Sides:
    """Parse the field `sides` of a STATUS frame. Raises `PeerError`."""
    return tuple(_side_from(each) for each in fields.objects("sides", _NODES_MAX))


def _side_from(fields: Fields) -> Side:
    nodes = fields.texts("nodes", _NODES_MAX, _NAME_CHARACTERS_MAX)
    beginning = fields.text("beginning", 40)
    if not nodes or beginning not in {each.value for each in Beginning}:
        raise PeerError("STATUS: a side has no nodes, or an unknown beginning")
    return Side(
        nodes=nodes,
        writers=fields.texts("writers", _NODES_MAX, _NAME_CHARACTERS_MAX),
        primary=fields.text("primary", _NAME_CHARACTERS_MAX),
        counter=fields.number("counter"),
        since_s=displayable_s(fields.number("since_s")),
        beginning=Beginning(beginning),
    )
