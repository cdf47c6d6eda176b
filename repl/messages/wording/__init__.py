"""The sentences and the advice for the codes and reasons, one module for each subject.

`subjects` lists the modules. Each has up to two tables:

- `TEMPLATES` words each `Reason` that the core gives (see `reasons`). An event's default reason is
  named like its code.
- `CODES` declares each stable code, with its meanings and its remedy.

Some templates are sent to the peer or stored in a record. A peer of another release shows them as
they come, and their lengths steer the simulator, so a change of one changes its traces.
"""

from typing import Literal, NamedTuple

Severity = Literal["info", "warning", "error"]


class Code(NamedTuple):
    """A stable code. It has a meaning for each way in which it is used, and one remedy."""

    error: str = ""
    event: tuple[Severity, str] | None = None
    #: As a reason why a failover would not work now.
    blocker: str = ""
    #: If it occurs only in the status.
    problem: str = ""
    #: What an operator does: sentences, or a template whose next step says it. An event of the
    #: severity "info" needs none.
    remedy: str = ""


NOTHING = "Nothing needs to be done."

AGAIN = "try again in a moment"
STATUS = "replctl status {volume}"
PEER_STATUS = "on {peer}: replctl status {volume}"
WAIT_IN_SYNC = "replctl wait {volume} --for in-sync"
