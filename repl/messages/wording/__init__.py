"""The sentences and the advice for the codes and reasons, one module for each subject.

A module has up to three tables:

- `TEMPLATES` words each `Reason` that the core gives (see `reasons`). An event's default reason is
  named like its code.
- `REMEDIES` says what an operator does about each code, for `replctl explain` and the reference.
  Where that is the next step of a reason, it is that template. An info event needs none.
- `PROBLEMS` has the meaning of each code that occurs only in the status.

Some templates are sent to the peer or stored in a record. A peer of another release shows them as
they come, and their lengths steer the simulator, so a change of one changes its traces.
"""

NOTHING = "Nothing needs to be done."

AGAIN = "try again in a moment"
STATUS = "replctl status {volume}"
PEER_STATUS = "on {peer}: replctl status {volume}"
WAIT_IN_SYNC = "replctl wait {volume} --for in-sync"
