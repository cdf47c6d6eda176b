"""Decide from the lineage whether the volume's data changed behind a device's back.

Each change of primary starts a generation that names the new primary. A promotion with
`--lose-data` starts one too. Generations that this node started for any other reason leave a
client's cached view valid.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

TAKEN_OVER = "another node has been primary of the volume meanwhile"


@dataclass(frozen=True, slots=True)
class Generation:
    """One lineage entry: its id, its primary's node id, and whether it was made with data loss."""

    id: int
    primary: int
    data_lost: bool = False
    #: The node that held the volume, or "".
    holder: str = ""


@dataclass(frozen=True, slots=True)
class Lineage:
    """A volume's lineage on this node, newest first."""

    node_id: int
    entries: Sequence[Generation]

    @property
    def current(self) -> int:
        """The id of the current generation; 0 while there is none."""
        return self.entries[0].id if self.entries else 0


def taken_over(lineage: Lineage, since: int) -> str:
    """Return why a device that last wrote in generation `since` must not resume; "" if it may."""
    for generation in lineage.entries:
        if generation.id == since:
            return ""
        if generation.primary != lineage.node_id:
            return TAKEN_OVER
        if generation.data_lost:
            return "the volume was promoted with data loss meanwhile (--lose-data)"
        if generation.holder:
            return f"{generation.holder} has taken the volume over"
    return "the volume's lineage no longer contains the generation that the device last used"
