"""The fields of verify. Each read checks `damaged`."""

from __future__ import annotations

import math

from repl.core.model.differences import Differences
from repl.core.model.read_check import ReadCheck, ReadCounts
from repl.core.verify.sectors import Sectors


class VerifyState:
    """What this node can check, and which faults of its replica it knows."""

    def __init__(self, sectors: Sectors) -> None:
        #: Whether this node can verify and repair. Its hello says so.
        self.verifies = False
        #: Whether this node knows the requests about stored digests. Its hello says so.
        self.knows_digests = False
        #: The ranges in which this replica is known to be damaged. No read trusts it there.
        self.damaged: Differences = ()
        self.sectors = sectors
        self.read_check = ReadCheck.OFF
        self.reads = ReadCounts()
        #: By the peer's name: when it last answered a check that had to read its disk.
        self.answered_s: dict[str, float] = {}

    def silent_s(self, name: str, now_s: float) -> float:
        """Return the time since a peer last answered a check, or infinity if it never has."""
        return now_s - self.answered_s.get(name, -math.inf)
