"""An operator's order to grow, and the work that a change of size asks of the core's caller."""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import Final

#: The code of a CHECK that has found data in the new space, or could not read it.
NOT_BLANK: Final = "GROW_NOT_BLANK"


@dataclass(frozen=True, slots=True)
class GrowOrder:
    """What an operator asks for."""

    size_bytes: int
    #: The nodes on which the operator gives up whatever the new space holds.
    overwrite: frozenset[str] = frozenset()
    #: Refuse if a peer would zero its new space unchecked. Any name in `overwrite` implies it.
    strict: bool = False


class GrowStep(enum.Enum):
    """A step of a grow on one node. The values appear in GROW frames."""

    #: Find out whether the node has room for the size, and the new space is blank. Change nothing.
    CHECK = "check"
    #: Check the room again, then make the new space exist and read as zeroes, durably.
    PREPARE = "prepare"
    #: Grow the device that is attached on the primary, and its filesystem.
    FINISH = "finish"


@dataclass(frozen=True, slots=True)
class GrowthJob:
    """One step to carry out. The caller reports its end with `Growth.job_done`.

    At most one CHECK or PREPARE runs at a time, and the replica's size does not change meanwhile.
    """

    number: int
    step: GrowStep
    size_bytes: int
    #: If true, CHECK does not read the new space, and PREPARE zeroes it. Otherwise CHECK refuses
    #: space that is not blank, and PREPARE writes nothing there.
    overwrites: bool = False
