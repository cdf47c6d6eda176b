"""The wording of `replctl status`. No other test of the status types its sentences."""

import datetime
import io
from types import SimpleNamespace

import pytest

from repl.cli.render.status import render_status
from tests.cli import recorded
from tests.cli.recorded import GIB, alone, cut_off, peer, resyncing, secondary, status, volume
from tests.node.http import healthy

NOW_S = datetime.datetime(2026, 11, 22, 12, 0, 0).timestamp()
PROBLEM = {"code": "SOME_CODE", "why": "the cause", "next": "the step"}
RUN = {"kind": "verify", "state": "running", "done_bytes": GIB, "remaining_bytes": 3 * GIB}
DIFFERS = {"differing_bytes": 8192, "range_count": 2, "verified_s": int(NOW_S) - 86_400}
MOVE = {
    "from": "beta",
    "to": "gamma",
    "state": "copying",
    "progress": {
        "done_bytes": 1 << 30,
        "remaining_bytes": 3 << 30,
        "rate_bytes_per_s": 100_000_000,
        "eta_s": 32,
        "priority": "balanced",
        "limited_by": "clients",
    },
}
PAUSE = {"paused": True, "by": "uid 0", "since_s": NOW_S - 60}


def away(name="r0", **changed):
    """Return a primary without its peer. `changed` goes into the peer."""
    gone = {"connection_state": "connecting", "replication_state": "off"}
    return volume(name, peers=[peer(**gone | changed)])


def taken_over(name, late_s=0):
    return away(name, role="unknown", contact_lost_time_s=NOW_S - 28 + late_s) | {
        "takeover": {"primary": "alpha", "former": "beta", "at_s": NOW_S - 25},
        "permits": [{"kind": "alone", "at_s": NOW_S - 25, "permit": "etcd agreed"}],
        "why": "beta is not connected. alpha continues without beta.",
        "next": f"start repld on beta; if it runs:  replctl events {name}",
    }


def with_peer(fields, **changed):
    return fields | {"peers": [fields["peers"][0] | changed]}


def unpromotable(code, disk_state="consistent"):
    promotable = {"code": code, "reason": "the cause"}
    return cut_off() | {"disk_state": disk_state, "promotable": promotable}


def etcd(*codes, **changed):
    blockers = [PROBLEM | {"code": code} for code in codes]
    return {"engine": "etcd", "blockers": blockers, **changed}


def services(state, peer_state, *codes):
    entries = [{"service": "unit:app", "state": state}]
    blockers = [PROBLEM | {"code": code} for code in codes]
    return {"state": state, "peer_state": peer_state, "entries": entries, "blockers": blockers}


#: A status, and lines of its text in their order. The first two are whole, with their spacing.
TEXTS = {
    "whole: a resync": (
        status(
            with_peer(resyncing(), encrypted=True, round_trip_s=0.00042)
            | {"attachment": {"device": "/dev/nbd0", "mount_points": ["/srv/data"]}},
            with_peer(secondary(), encrypted=False),
        ),
        """\
 DEGRADED  r0: beta is being resynced from alpha.                    node alpha
           1 of 2 volumes has lost redundancy; service is up.

 r0  40 GiB, 1 of 2 replicas up-to-date
   alpha     primary    up-to-date    serving
   beta      secondary  inconsistent  resyncing
   Resync    [##################------------]  to beta
             62.1 %   6.1 GiB left   212 MB/s   about 33 s left
   Link      up 0.4 ms, encrypted
   Device    /dev/nbd0, mounted on /srv/data
   Failover  manual, not ready: beta is not in sync
   Why       beta was away 4 min 10 s.
             only changed blocks are copied.
   Next      nothing to do.
             To wait for it:  replctl wait r0 --for in-sync

 r1  40 GiB, 2 of 2 replicas up-to-date
   alpha     secondary  up-to-date    passive
   beta      primary    up-to-date    in sync
   Link      up, not encrypted
   Failover  manual, ready: this node has every write""",
    ),
    "whole: a takeover": (
        status(taken_over("db"), taken_over("mail", 1)) | {"uptime_s": 3 * 86_400.0},
        """\
 DEGRADED  alpha took over from beta 25 s ago.               node alpha, up 3 d
           2 of 2 volumes have lost redundancy; service is up.

   Volumes   db and mail (VOL is each of them)
   Why       beta is not connected.
             alpha continues without beta.
             Contact with beta was lost at 11:59:32, 28 s ago.
   Since     11:59:35, running without the peer: etcd agreed
   Next      start repld on beta
             if it runs:  replctl events VOL

 db  40 GiB, 1 of 2 replicas up-to-date
   alpha     primary    up-to-date    serving
   beta      unknown    up-to-date    not connected
   Link      connecting
   Failover  manual, not ready: beta is not in sync

 mail  40 GiB, 1 of 2 replicas up-to-date
   alpha     primary    up-to-date    serving
   beta      unknown    up-to-date    not connected
   Link      connecting
   Failover  manual, not ready: beta is not in sync""",
    ),
    # The headline.
    "no volume": (status(), "OK no volumes are configured."),
    "one volume": (status(volume()), "OK 1 volume is healthy."),
    "two volumes": (status(volume(), secondary()), "OK 2 volumes are healthy."),
    "a takeover comes first": (
        status(away("a"), taken_over("b")),
        "DEGRADED b: alpha took over from beta 25 s ago.",
    ),
    "a takeover by a node that is primary no more": (
        status(taken_over("a") | {"role": "secondary", "serving": False}),
        "DEGRADED alpha lost contact with beta 28 s ago.\n"
        "1 volume has lost redundancy; this node cannot see whether its peer is primary.",
    ),
    "a withdrawal": (
        status(cut_off() | {"fitness": {"successor": "beta"}}),
        "DEGRADED beta took over from alpha.",
    ),
    "a disconnect": (
        status(away(contact_lost_time_s=NOW_S - 5) | {"cut_by": "an operator"}),
        "DEGRADED an operator disconnected alpha from beta 5 s ago.",
    ),
    "a refusal": (
        status(away(connection_state="refused")),
        "DEGRADED the connection between alpha and beta is refused.",
    ),
    "an outdated node without its peer": (
        status(away() | {"role": "secondary", "serving": False, "disk_state": "outdated"}),
        "DEGRADED alpha is outdated, and has no contact with beta.",
    ),
    "a clean stop": (
        status(away(contact_lost_time_s=NOW_S - 5, stopped=True)),
        "DEGRADED beta was stopped 5 s ago.",
    ),
    "a failed disk": (
        status(cut_off() | {"disk_state": "failed"}),
        "DEGRADED the replica on alpha has failed.",
    ),
    "no client": (
        status(away("a") | {"clients": 0}, away("b")),
        "DEGRADED alpha has no contact with beta.\n"
        "2 of 2 volumes have lost redundancy; this node sees no client of a.\n"
        "Volumes a and b\nWhy not connected to beta (connecting).",
    ),
    "many without a primary": (
        status(away(), *map(cut_off, "abcd")),
        "5 of 5 volumes have lost redundancy; this node cannot see whether its peer is primary "
        "for a, b and 2 more.\n"
        "Next only for a, b, c and d: if beta is stopped: replctl promote r0 --peer-dead beta",
    ),
    "another trouble besides": (
        status(secondary(worker_pid=None), alone()),
        "1 of 2 volumes has lost redundancy; service is up (1 more needs attention).",
    ),
    "silent workers": (
        status(secondary("a", worker_pid=None), secondary("b", worker_pid=None)),
        "DEGRADED a and b: its worker process does not respond.\n"
        "alpha secondary up-to-date no response",
    ),
    "not open": (
        status(alone(), recorded.closed("r1")),
        "CRITICAL r1: not usable: The backing /srv/repl/r0.img is missing (1 more needs\n"
        "alpha secondary diskless closed\n"
        "What The backing /srv/repl/r0.img is missing. [BACKING_MISSING]\n"
        "Why metadata exists, so nothing is created in its place.\n"
        "Next mount the filesystem that holds it",
    ),
    "a split-brain": (
        status(recorded.split_brain_away()),
        "CRITICAL r0: split-brain with beta: the replicas have diverged; beta is not connected\n"
        "Failover manual, not ready: the replicas have diverged",
    ),
    "frozen": (
        status(alone() | {"frozen": True, "alone": {"peer": "beta", "for_s": 12.0}}),
        "CRITICAL r0: frozen for 12 s: beta did not respond, and there is no permit\n"
        "alpha primary up-to-date frozen",
    ),
    "a slow peer": (
        status(*(with_peer(volume(name), slow_s=2.0, dropped_after_s=5.0) for name in "abc")),
        "DEGRADED all 3 volumes: beta is slow: no reply for 2.0 s; it is dropped after 5 s.\n"
        "Link slow 2.0 s",
    ),
    # What this node does for the clients.
    "resuming": (status(secondary(resume_pending=True)), "alpha secondary up-to-date resuming"),
    "pending": (status(secondary(export={"pending": True})), "alpha secondary up-to-date resuming"),
    "not serving": (
        status(volume(serving=False)),
        "CRITICAL r0: primary, but it does not serve.\nalpha primary up-to-date not serving",
    ),
    "forwarding": (
        status(recorded.forwarding(last_closed={"why": "so", "clients": 2, "at_s": NOW_S})),
        "alpha secondary up-to-date forwarding\n"
        "Clients forwarded to beta: unix pid 7, 10.0.0.9:4711\n"
        "Note 2 NBD clients were closed at 12:00:00: so.",
    ),
    "no primary": (
        status(secondary("r0", peers=[peer()])),
        "Note No node is primary of r0.\nTo serve it here: replctl promote r0",
    ),
    # Failover and services.
    "manual": (status(volume()), "Failover manual, ready: beta has every write"),
    "promotable": (
        status(cut_off() | {"promotable": {"ok": True}}),
        "Failover manual, ready: this node can be promoted",
    ),
    "outdated": (
        status(unpromotable("PROMOTE_OUTDATED", "outdated")),
        "Failover manual, not ready: this node is not in sync",
    ),
    "redialling a primary that hangs": (
        status(unpromotable("PROMOTE_HANDSHAKE")),
        "Failover manual, ready only if beta is down, and acknowledged no write after contact",
    ),
    "outdated, and redialling": (
        status(unpromotable("PROMOTE_HANDSHAKE", "outdated")),
        "Failover manual, not ready: this node is not in sync",
    ),
    "the last primary has just started": (
        status(unpromotable("PROMOTE_HANDSHAKE", "up-to-date")),
        "Failover manual, not ready: the cause",
    ),
    "released": (status(unpromotable("PROMOTE_RELEASED")), "Failover manual, not ready: the cause"),
    "no evidence": (
        status(cut_off() | {"promotable": {"code": "PROMOTE_NO_EVIDENCE"}}),
        "Failover manual, ready only if beta is down, and acknowledged no write after contact",
    ),
    "etcd": (status(volume(failover=etcd())), "Failover etcd, ready"),
    "blocked": (
        status(volume(failover=etcd("PAUSED", "NOT_ARMED"))),
        "DEGRADED an operator has paused failover.\nr0: no failover now.\n"
        "Failover etcd, not ready [PAUSED]; for all 2 reasons: replctl failover status r0\n"
        "Why no failover now.\nthe cause.\nNext the step",
    ),
    "a voter is down": (
        status(*(volume(name, failover=etcd("VOTER_DOWN")) for name in "abc")),
        "DEGRADED a voter of etcd is down.\nall 3 volumes: no failover now.",
    ),
    "different blockers": (
        status(volume("a", failover=etcd("NOT_ARMED")), volume("b", failover=etcd("PAUSED"))),
        "DEGRADED a: the cause.\na and b: no failover now.",
    ),
    "stranded": (
        status(cut_off() | {"failover": etcd("PAUSED", stranded=True), "why": "beta is away"}),
        "CRITICAL r0: no primary is known, and this node cannot take over.\n"
        "Failover etcd, not ready: the cause [PAUSED]\n"
        "Why no primary is known, and this node cannot take over.\nthe cause.\nbeta is away.",
    ),
    "held services": (
        status(volume(services=services("held", "stopped"))),
        "Services held here, stopped on beta: unit:app\n"
        "Why an operator has stopped its services.\nNext replctl services start r0",
    ),
    "another start list": (
        status(secondary(services=services("stopped", "running", "SERVICES_DIFFER"))),
        "Services stopped here: unit:app; running on beta",
    ),
    # Times.
    "a clock that was set back": (
        status(away(contact_lost_time_s=NOW_S + 250)),
        "Contact with beta was lost at 12:04:10, just now.",
    ),
    "an unknown time": (
        status(away(contact_lost_before_s=NOW_S - 3600)),
        "Contact with beta was lost at an unknown time before this node started at 11:00:00.",
    ),
    "an absence": (
        status(with_peer(resyncing(), last_away={"from_s": NOW_S - 300, "to_s": NOW_S - 50})),
        "The link to beta was down for 4 min 10 s, from 11:55:00 to 11:59:10.",
    ),
    "permits": (
        status(
            volume(
                permits=[
                    {"kind": "peer-dead", "at_s": NOW_S - 60, "permit": "uid 0"},
                    {"kind": "data-lost", "at_s": NOW_S - 86_400},
                    {"kind": "from-the-future", "at_s": 1e300},
                    {},
                ]
            )
        ),
        "Since 11:59:00, promoted without the peer: uid 0\n"
        "2026-11-21 12:00:00, promoted with a loss of data\n"
        "an unknown time, from-the-future\nan unknown time, unknown",
    ),
    # Progress.
    "no estimate": (
        status(resyncing(eta_s=None)),
        "62.1 % 6.1 GiB left 212 MB/s time left not known yet",
    ),
    "limited by clients": (
        status(resyncing(limited_by="clients", priority="balanced")),
        "62.1 % 6.1 GiB left 212 MB/s about 33 s left\n"
        "limited by clients (resync_priority = balanced)",
    ),
    "limited by the target": (
        status(resyncing(limited_by="link-or-target")),
        "62.1 % 6.1 GiB left 212 MB/s about 33 s left\nlimited by the link or the target's disk",
    ),
    "behind another resync": (
        status(resyncing(limited_by="other-resync")),
        "62.1 % 6.1 GiB left waiting: the resync of another volume goes first",
    ),
    "a rebuild": (
        status(away() | {"move": MOVE}),
        "Rebuild [#######-----------------------] to gamma\n"
        "25.0 % 3 GiB left 100 MB/s about 32 s left\n"
        "limited by clients (resync_priority = balanced)",
    ),
    "a planned move": (
        status(volume(move=MOVE)),
        "Move [#######-----------------------] to gamma\n"
        "25.0 % 3 GiB left 100 MB/s about 32 s left\nlimited by clients",
    ),
    "no rate": (
        status(resyncing(rate_bytes_per_s=0)),
        "62.1 % 6.1 GiB left no progress at the moment",
    ),
    "stalled": (
        status(resyncing(stalled="so")),
        "DEGRADED resync with beta is stalled (so), 6.1 GiB left.\n62.1 % 6.1 GiB left stalled: so",
    ),
    "paused": (
        status(with_peer(resyncing(), replication_state="paused") | {"resync_order": PAUSE}),
        "DEGRADED the resync with beta is paused.\n62.1 % 6.1 GiB left paused\n"
        "Resyncs of r0 are paused here by uid 0 at 11:59:00, until: replctl resync r0 resume",
    ),
    "limited": (
        status(
            resyncing(rate_limit_bytes_per_s=250_000_000)
            | {"resync_order": {"rate_limit_bytes_per_s": 250_000_000}}
        ),
        "62.1 % 6.1 GiB left 212 MB/s (limit 250 MB/s) about 33 s left\n"
        "Resyncs are limited here to 250 MB/s.",
    ),
    "a stopped verify": (
        status(volume(verify={"run": RUN | {"state": "stopped", "reason": "so"}})),
        "25.0 % 3 GiB left stopped: so\nNote To continue the verify: replctl verify r0 --resume",
    ),
    "a repair": (
        status(volume(verify=DIFFERS | {"run": RUN | {"kind": "repair", "reason": "so"}})),
        "Repair [#######---\n25.0 % 3 GiB left waiting: so\nNext wait for the repair to end",
    ),
    "differences": (
        status(volume(verify=DIFFERS)),
        (
            "then overwrite them from the node that is right (this loses what the other replica "
            "has there): replctl verify r0 --repair --from NODE"
        ),
    ),
    # The rest.
    "one snapshot": (
        status(volume(snapshots={"count": 1, "newest_s": int(NOW_S) - 60})),
        "Snapshot 1 snapshot, taken at 11:59:00; ",
    ),
    "two snapshots": (
        status(volume(snapshots={"count": 2, "newest_s": int(NOW_S) - 60})),
        "Snapshot 2 snapshots, the newest taken at 11:59:00; ",
    ),
    "both limits": (
        status(volume(io_limits={"iops_limit": 2000, "bandwidth_limit_bytes_per_s": 50_000_000})),
        "Limits 2000 requests/s, 50 MB/s",
    ),
    "requests that wait for a limit": (
        status(
            volume(
                io_limits={
                    "iops_limit": 5,
                    "waiting_requests": 3,
                    "delayed_requests": 4,
                    "waited_s": 1.0,
                }
            )
        ),
        "Limits 5 requests/s; 3 requests wait now; 4 delayed so far, by 250.0 ms on average",
    ),
    "a suspended limit": (
        status(volume(io_limits={"iops_limit": 5, "is_suspended": True})),
        "Limits 5 requests/s; suspended for a snapshot, a sync or the services",
    ),
    "a grow": (
        status(volume(growth={"size_bytes": 80 * GIB, "remaining_bytes": GIB, "waits_for": "x"})),
        "Growing to 80 GiB, 1 GiB left to zero, waiting for x",
    ),
    "a running backup": (
        status(volume(backup=healthy.backup())),
        "Backup 4 min 10 s old; every 1 h to offsite; verified within 1 d 1 h; "
        "running on beta, 1 MiB of 1 GiB",
    ),
    "a failed backup": (
        status(volume(backup={"store": "far", "every_s": 86_400, "failure": PROBLEM})),
        "Backup none is known; every 1 d to far; failed [SOME_CODE]\nWhy the cause.\nNext the step",
    ),
    "undo": (
        status(volume(undo={"versions": 2, "used_bytes": GIB})),
        "Undo 2 discarded versions, 1 GiB: replctl undo list r0",
    ),
    "little space": (
        status(secondary("r0", space={"free_bytes": 1 << 20, "low": True})),
        "Why little space under its backing: 1 MiB free, and it may need more.\n"
        "Next free some space under the backing of r0 on this node",
    ),
    "the disk": (
        status(
            volume(
                disk_io={"cache": "writeback", "engine": "threads", "fallback": "so"},
                repaired_sectors={"total": 24},
            )
        ),
        "Note Disk I/O: writeback, threads (so).\n"
        "24 unreadable sectors were rewritten from the peer.",
    ),
    "a reload": (
        status(volume())
        | {"config": {"failure": PROBLEM | {"what": "Refused."}, "pending": [{"key": "a.b"}]}},
        "What The last reload changed nothing.\nRefused. [SOME_CODE]\nWhy the cause\n"
        "Next the step\nNote The new value of a.b is not in effect yet.",
    ),
}


@pytest.mark.parametrize("case", TEXTS)
def test_wording(case, monkeypatch):
    monkeypatch.setattr("repl.health.remarks.time", SimpleNamespace(time=lambda: NOW_S))
    monkeypatch.delenv("COLUMNS", raising=False)
    fields, expected = TEXTS[case]
    text = render_status(fields, io.StringIO())
    if case.startswith("whole"):
        assert text == expected
        return
    lines = (" ".join(line.split()) for line in text.splitlines())
    for start in expected.splitlines():
        assert any(line.startswith(start) for line in lines), f"{start!r} is not in:\n{text}"
