"""The status of a volume whose worker is not responding: its last status, plus the reason.

The supervisor builds these `volume` objects in the format that workers report. They never show the
volume as served, because that needs a responding worker.
"""

from __future__ import annotations

from typing import Any

from repl.errors import ReplError

VolumeObject = dict[str, Any]


def unknown_volume(name: str, size_bytes: int, peer_names: tuple[str, ...]) -> VolumeObject:
    """Return a placeholder status for a volume whose worker has not reported yet."""
    return {
        "name": name,
        "size_bytes": size_bytes,
        "role": "secondary",
        "disk_state": "diskless",
        "generation": {"counter": 0, "id": ""},
        "serving": False,
        "clients": 0,
        "client_names": [],
        "promotable": {"ok": False, "reason": "", "next": "", "code": "WORKER_SILENT"},
        "peers": [
            {
                "name": peer,
                "connection_state": "disconnected",
                "disk_state": "unknown",
                "replication_state": "off",
                "role": "unknown",
                "out_of_sync_bytes": 0,
                "resync": None,
            }
            for peer in peer_names
        ],
        "export": {"serving": False, "reason": "", "primary": None, "read_only": False},
        "problem": None,
        "worker_pid": None,
        "why": "",
        "next": "",
    }


def unanswered_volume(last: VolumeObject, problem: ReplError) -> VolumeObject:
    """Return the status `last`, adjusted for a worker that is not responding.

    The state of the local replica is kept, since a restarted worker resumes from it. Everything
    that needs a running worker is cleared: the volume is not served, connected or promotable. A
    caller that waits for one of these states therefore keeps waiting. The export is `pending`, so
    NBD clients are held until the restarted worker has decided.
    """
    gone = {
        "connection_state": "disconnected",
        "disk_state": "unknown",
        "replication_state": "off",
        "role": "unknown",
        "resync": None,
    }
    return last | {
        "serving": False,
        "frozen": False,
        "alone": None,
        "clients": 0,
        "client_names": [],
        "promotable": {
            "ok": False,
            "reason": problem.what,
            "next": problem.next_step,
            "code": problem.code,
        },
        "peers": [peer | gone for peer in last["peers"]],
        "problem": problem.to_json(),
        "export": last["export"] | {"serving": False, "pending": True, "reason": problem.what},
        "why": problem.what,
        "next": problem.next_step,
    }
