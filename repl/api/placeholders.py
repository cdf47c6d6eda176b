"""The status of a volume that is stopped or not open, or whose worker is not responding.

None of these shows the volume as served, because that needs an open volume and a responding worker.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import cast

from repl.api.problems import with_advice
from repl.api.schema import ErrorStatus, PeerStatus, ProblemStatus, PromotableStatus, VolumeStatus
from repl.messages.errors import ReplError
from repl.messages.steps import Advice


def unknown_volume(name: str, size_bytes: int, peer_names: Iterable[str]) -> VolumeStatus:
    """Return the status of a volume whose worker has not reported yet."""
    return {
        "name": name,
        "size_bytes": size_bytes,
        "role": "secondary",
        "disk_state": "diskless",
        "generation": {"counter": 0, "id": ""},
        "serving": False,
        "clients": 0,
        "client_names": [],
        "promotable": {"ok": False, "reason": "", **Advice().to_json(), "code": "WORKER_SILENT"},
        "peers": [_disconnected(peer, 0) for peer in peer_names],
        "export": {"serving": False, "reason": "", "primary": None, "read_only": False},
        "problem": None,
        "worker_pid": None,
        "why": "",
        "next": "",
        "next_steps": [],
    }


def closed_volume(
    name: str, size_bytes: int, peer_names: Iterable[str], problem: ReplError | None, pid: int
) -> VolumeStatus:
    """Return the status of a volume that its worker `pid` could not open, or is still opening."""
    volume = unknown_volume(name, size_bytes, peer_names)
    volume["worker_pid"] = pid
    volume["promotable"] |= {"reason": "the volume is being opened", "code": ""}
    if problem is not None:
        volume["promotable"] = _not_promotable(problem)
        volume |= {"problem": error_status(problem), "why": problem.why}
        volume = with_advice(volume, problem.advice)
    volume["export"] |= {"pending": False, "reason": volume["promotable"]["reason"]}
    return volume


def unanswered_volume(last: VolumeStatus, problem: ReplError) -> VolumeStatus:
    """Return the status `last`, adjusted for a worker that is not responding.

    The state of the local replica is kept, since a restarted worker resumes from it. Everything
    that needs a running worker is cleared: the volume is not served, connected or promotable. A
    caller that waits for one of these states therefore keeps waiting. The export is `pending`, so
    NBD clients are held until the restarted worker has decided.
    """
    if (forwarding := last.get("forwarding")) is not None:
        forwarding = forwarding | {
            "route": "waiting",
            "to": None,
            "accepts": False,
            "waiting_s": None,
            "clients": [],
            "primary_only_clients": 0,
            "peer_clients": 0,
        }
        last = last | {"forwarding": forwarding}
    if (replicas := last.get("replicas")) is not None:
        third = replicas["third"]
        third = third and third | _disconnected(third["name"], third["out_of_sync_bytes"])
        last = last | {"replicas": replicas | {"in_sync": [], "third": third}}
    return with_advice(last, problem.advice) | {
        "serving": False,
        "frozen": False,
        "alone": None,
        "clients": 0,
        "client_names": [],
        "promotable": _not_promotable(problem),
        "peers": [
            peer | _disconnected(peer["name"], peer["out_of_sync_bytes"]) for peer in last["peers"]
        ],
        "problem": error_status(problem),
        "export": last["export"] | {"serving": False, "pending": True, "reason": problem.what},
        "why": problem.what,
    }


def stuck_volume(last: VolumeStatus, ailment: ProblemStatus) -> VolumeStatus:
    """Return the status `last` with the ailment of a worker that cannot report it any more."""
    if (fitness := last.get("fitness")) is None:
        return last
    fitness = fitness | {"fit": False, "ailments": [ailment], "can_hand_over": False}
    return last | {"fitness": fitness}


def stopped_volume(
    name: str, size_bytes: int, peer_names: Iterable[str], why_stopped: ReplError
) -> VolumeStatus:
    """Return the status of a volume that is stopped, and so has no worker."""
    return closed_volume(name, size_bytes, peer_names, why_stopped, 0) | {"worker_pid": None}


def error_status(error: ReplError) -> ErrorStatus:
    """Return an error as a volume's `problem`."""
    return cast(ErrorStatus, error.to_json())


def _not_promotable(problem: ReplError) -> PromotableStatus:
    return {"ok": False, "reason": problem.what, **problem.advice.to_json(), "code": problem.code}


def _disconnected(name: str, out_of_sync_bytes: int) -> PeerStatus:
    return {
        "name": name,
        "connection_state": "disconnected",
        "disk_state": "unknown",
        "replication_state": "off",
        "role": "unknown",
        "out_of_sync_bytes": out_of_sync_bytes,
        "resync": None,
    }
