"""The status of a healthy, busy primary that uses every feature: each metric has a sample."""

import dataclasses

from nbdserver.counters import HandshakeCounters, TransmissionCounters
from nbdserver.latency import BOUNDS_S
from repl.api.activity import KINDS
from repl.api.schema import DamageStatus, conform
from tests.cli import recorded

DAY_S = 86400


def histogram(count, duration_s):
    counts = [0] * (len(BOUNDS_S) + 1)
    counts[BOUNDS_S.index(duration_s)] = count
    return {"counts": counts, "sum_s": count * duration_s}


def backup():
    return {
        "store": "offsite",
        "every_s": 3600,
        "last_id": "19700101-000001-0123456789ab",
        "last_made_at_s": 1,
        "last_age_s": 250,
        "checked_age_s": 3000,
        "proven_age_s": 90_000,
        "running": {"node": "beta", "done_bytes": 1 << 20, "total_bytes": 1 << 30},
        "failure": None,
        "overdue": None,
    }


def snapshots():
    return {
        "count": 3,
        "newest_s": 1,
        "used_bytes": 1 << 30,
        "limit_bytes": 4 << 30,
        "low": False,
        "lacking_here": 0,
        "lacking_there": 0,
        "fetching": None,
        "damaged": 0,
        "loss": None,
        "has_image": False,
        "rollback": None,
    }


def volume(minute):
    nbd = TransmissionCounters(requests=60 * minute, bytes_written=4096 * minute)
    peer = recorded.peer(in_sync=True, split_brain=False, round_trip_s=0.001)
    return recorded.volume(
        peers=[peer],
        replicas=None,
        health={"level": "ok"},
        worker_starts_total=1,
        nbd=dataclasses.asdict(nbd) | {"over_limit": 0, "bytes_held": 0},
        lane={"state": "on", "carried": 60 * minute, "declined": {}},
        io_limits={
            "iops_limit": 0,
            "bandwidth_limit_bytes_per_s": 0,
            "delayed_requests": 0,
            "waited_s": 0.0,
        },
        latency={"bounds_s": BOUNDS_S, **{kind: histogram(60 * minute, 0.001) for kind in KINDS}},
        forwarding=recorded.forwarding()["forwarding"],
        failover={"armed": True, "paused": False, "blockers": []},
        space={"free_bytes": 1 << 40, "low": False},
        services={
            "state": "running",
            "entries": [{"service": "mount:/srv", "state": "running"}],
            "blockers": [],
        },
        verify={
            "differing_bytes": 0,
            "lost_bytes": 0,
            "verified_s": 1,
            "run": None,
            "damage": {node: conform(DamageStatus, {}) for node in ("alpha", "beta")},
        },
        digests={"covered_share": 1.0, "uncovered_bytes": 0, "error": ""},
        read_check={
            "mode": "heal",
            "read_bytes": 8192 * minute,
            "checked_bytes": 4096 * minute,
            "checked_share": 0.5,
            "healed_blocks": 0,
            "unhealed_blocks": 0,
            "agreed_blocks": 0,
        },
        repaired_sectors={"total": 0, "recent": 0},
        undo={"versions": 1, "whole": 1, "used_bytes": 4096},
        usage={
            "total_bytes": 10 << 20,
            "backing_bytes": 4 << 20,
            "snapshots_bytes": 3 << 20,
            "undo_bytes": 2 << 20,
            "metadata_bytes": 1 << 20,
            "is_device": False,
        },
        snapshots=snapshots(),
        backup=backup(),
        growth=None,
        fitness={"fit": True, "ailments": [], "disk_wait_s": 0.0},
    )


def status(minute=1):
    """Return the status so many minutes after the start, which was in 1970."""
    counts = ("info", "warning", "error", "suppressed", "unstored", "followers")
    certificate = {"use": "node", "name": "alpha", "fingerprint": "ab" * 32, "problem": None}
    return recorded.status(volume(minute)) | {
        "health": {"level": "ok"},
        "nbd": dataclasses.asdict(HandshakeCounters())
        | {"handshakes": 0, "held": 0, "tls_proxies": 0},
        "events": dict.fromkeys((*counts, "followers_dropped"), 0),
        "listeners": [{"setting": "[node] listen", "waiting": False}],
        "voters": [{"endpoint": "https://witness:7791", "usable": True}],
        "hook": {"succeeded": minute, "failed": 0, "timed_out": 0, "dropped": 0},
        "watchdog": {"armed": True, "problem": None},
        "config": {"failure": None, "pending": []},
        "certificates": [certificate | {"expires_time_s": 31 * DAY_S}],
    }


def with_standby():
    """Return the status with the metrics that only a standby and a cluster's node have."""
    found = status()
    figures = ("promised_bytes", "capacity_bytes", "free_bytes", "total_bytes", "reserve_bytes")
    disk = {"path": "/srv/repl", **dict.fromkeys(figures, 1)}
    found["cluster"] = {"state": "active", "problems": [], "disks": [disk]}
    found["volumes"][0]["standby"] = {"made_at_s": 1}
    return found
