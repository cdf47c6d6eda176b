"""The errors and the advice for a volume whose worker does not respond."""

from __future__ import annotations

from typing import Final

from repl.api.schema import VolumeStatus
from repl.messages.errors import ReplError, TimedOut
from repl.messages.steps import Advice, Step

_NO_RESPONSE: Final = "the volume's worker process does not respond; it is restarted automatically"


def silent_error(volume: str, what: str, why: str = _NO_RESPONSE) -> ReplError:
    return TimedOut(f"{volume}: {what}", why, f"replctl status {volume}", code="WORKER_SILENT")


def stuck_error(last: VolumeStatus, node: str, is_pacemaker: bool) -> ReplError:
    """Return the error for a worker that SIGKILL does not end. `last` is its last status."""
    name = last["name"]
    why = f"SIGKILL does not end the worker on {node}: it most likely waits for a disk"
    advice = Advice(Step("thaw a frozen filesystem, or look at the disks", "dmesg | tail", node))
    # The peer of a degraded primary lacks acknowledged writes, and may not know it.
    has_heir = last["role"] == "primary" and any(peer.get("member") for peer in last["peers"])
    if has_heir and not is_pacemaker:
        advice += Step(
            f"if the status on its peer shows that no node serves, power {node} off, and then",
            f"replctl promote {name} --peer-dead {node}",
            where="the peer",
            loses=f"any write that {node} acknowledged alone",
        )
    what = f"{name}: its worker process does not respond"
    return TimedOut(what, why, advice, code="WORKER_SILENT")
