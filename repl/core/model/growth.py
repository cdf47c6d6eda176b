"""The work that a change of size asks of the core's caller."""

from __future__ import annotations

import enum
from dataclasses import dataclass


class Step(enum.Enum):
    """A step of a grow on one node. The values appear in GROW frames."""

    #: Find out whether the node has room for the size. Change nothing.
    CHECK = "check"
    #: Check again, then make the new space exist and read as zeroes, durably.
    PREPARE = "prepare"
    #: Grow the device that is attached on the primary, and its filesystem.
    FINISH = "finish"


@dataclass(frozen=True, slots=True)
class GrowthJob:
    """One step to carry out. The caller reports its end with `Volume.growth_done`.

    At most one CHECK or PREPARE runs at a time, and the replica's size does not change meanwhile.
    """

    number: int
    step: Step
    size_bytes: int
    #: False for a replica that a full resync will overwrite anyway.
    needs_zeroes: bool = True
