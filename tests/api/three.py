"""A volume with three replicas in the status of each node: alpha serves, and gamma follows."""

from tests.cli import recorded

NODES = ["alpha", "beta", "gamma"]
FAILOVER = {"engine": "etcd", "armed": True, "paused": False, "blockers": []}
#: What a follower says of its own takeover.
BARRED = FAILOVER | {
    "armed": False,
    "blockers": [{"code": "NOT_PROMOTABLE", "why": "it is the follower", "next": "--peer-dead"}],
}
RESYNC = {"done_bytes": recorded.GIB, "remaining_bytes": 3 * recorded.GIB, "stalled": ""}


def connected(name, **changed):
    return recorded.peer(name=name, in_sync=True) | changed


def away(name, **changed):
    states = {"connection_state": "disconnected", "replication_state": "off"}
    return recorded.peer(name=name, role="unknown", disk_state="unknown", **states) | changed


def target(name, **changed):
    states = {"disk_state": "inconsistent", "replication_state": "sync-source"}
    return recorded.peer(name=name, resync=RESYNC, **states) | changed


def replicas(third, in_sync, **changed):
    return {
        "wanted": 3,
        "members": NODES[:2],
        "follower": "gamma" if len(in_sync) == 3 else "",
        "in_sync": in_sync,
        "is_follower": False,
        "third": third,
    } | changed


def primary(peer=None, third=None, **changed):
    """Return alpha's status. By default, both other nodes are in sync."""
    peer = peer or connected("beta")
    third = third or connected("gamma")
    in_sync = ["alpha", *(each["name"] for each in (peer, third) if each.get("in_sync"))]
    fields = {"peers": [peer], "replicas": replicas(third, in_sync), "failover": FAILOVER}
    return recorded.volume("db", **fields | changed)


def secondary(in_sync=NODES, **changed):
    """Return beta's status, to which alpha has reported these nodes in sync."""
    fields = {
        "peers": [connected("alpha", role="primary")],
        "replicas": replicas(away("gamma"), in_sync),
        "failover": FAILOVER,
    }
    return recorded.secondary("db", **fields | changed)


def follower(in_sync=NODES, **changed):
    """Return gamma's status."""
    fields = {"replicas": replicas(away("beta"), in_sync, is_follower=True), "failover": BARRED}
    return secondary(**fields | changed)


def joining(in_sync):
    """Return gamma's status while alpha resyncs it."""
    source = recorded.peer(
        name="alpha", role="primary", replication_state="sync-target", resync=RESYNC
    )
    return secondary(
        peers=[source],
        replicas=replicas(away("beta"), in_sync),
        disk_state="inconsistent",
        failover=BARRED,
    )


def cut_off():
    """Return gamma's status without a connection. Its list of nodes in sync is out of date."""
    return follower(peers=[away("alpha")], disk_state="consistent")
