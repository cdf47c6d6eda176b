"""What all parts of the torture share: the volume, what a fault excuses, and the failure."""

from __future__ import annotations

from tests.support.patience import PATIENCE

VOLUME = "r0"
#: From the last fault's end until both copies are in sync and served again. A peer that was dropped
#: right after joining waits up to 16 s before it joins again.
WELL_DEADLINE_S = 180.0 * PATIENCE
#: Exit statuses of a command that was not carried out because of a fault: the daemon is out of
#: reach, it was refused, it timed out.
HINDERED = (3, 5, 6)


class TortureFailed(AssertionError):
    """A promise was broken, or the pair did not become well again."""
