"""When a snapshot's device changes its node, waits, or gives up. The nodes' replies are faked."""

import asyncio
from types import SimpleNamespace

import pytest

from repl.api.snapshots import SnapshotTicket
from repl.attach.monitor import snapshot_tunnel, tunnel
from repl.attach.monitor.holder_link import Replica
from repl.attach.monitor.snapshot_tunnel import SnapshotTunnel
from repl.attach.snapshots import LocalSnapshot
from repl.config.constants import SNAPSHOT_NAME_PATTERN
from repl.core.model.snapshot_index import NAME
from repl.messages.errors import Refused
from repl.node.supervisor.listeners.holder_listener import TICKET_BYTES_MAX
from tests.attach.errors import raises_code

TICKET = SnapshotTicket("old", "00000000000000aa")
SERVES = "serves"
SLOW = "serves slowly"
DOWN = "is down"


class Cluster:
    """Two nodes with a replica. Each serves, is down, or refuses with a code."""

    def __init__(self, alpha, beta):
        self.replies = {"alpha": alpha, "beta": beta}

    def route(self):
        return None, [Replica(node, [("127.0.0.1", 1)], "", b"") for node in self.replies]

    def acquire(self):
        return 0, str(TICKET)

    def release(self, number):
        pass

    async def dial(self, replica, _address):
        reply = self.replies[replica.node]
        if reply == DOWN:
            raise ConnectionRefusedError

        async def ask_admission(ticket, *_):
            if reply == SLOW:
                await asyncio.sleep(5 * tunnel.RETRY_PAUSE_S)
            elif reply != SERVES:
                raise Refused("No.", "a test says so", code=reply)
            return ticket, 4096

        return SimpleNamespace(replica=replica, ask_admission=ask_admission, cut=lambda: None)


@pytest.fixture
def search_after(monkeypatch):
    """Open a tunnel that alpha serves, change the replies, and search once more.

    The function returns the node that was found, or "waits", or "lost". With `timeout_s`, it
    repeats the search until it has another result than "waits".
    """
    monkeypatch.setattr(tunnel, "RETRY_PAUSE_S", 0.002)
    monkeypatch.setattr(snapshot_tunnel, "SEARCH_S", 0.05)
    cluster = Cluster(SERVES, DOWN)
    monkeypatch.setattr(tunnel, "dial", cluster.dial)

    async def search(alpha, beta, *, dead_after_s=3600, timeout_s=0):
        way = SnapshotTunnel("r0@old", cluster, dead_after_s)
        try:
            await way.open()
            cluster.replies = {"alpha": alpha, "beta": beta}
            link = await way._search(timeout_s)
        finally:
            await way.close()
        if link is not None:
            return link.replica.node
        return "lost" if way.lost.is_set() else "waits"

    return lambda alpha, beta, **limits: asyncio.run(search(alpha, beta, **limits))


@pytest.mark.parametrize(
    ("alpha", "beta", "outcome"),
    [
        (SLOW, SERVES, "alpha"),
        (DOWN, SERVES, "beta"),
        ("SNAPSHOT_NOT_HELD", SERVES, "beta"),
        ("HOLD_LOST", SERVES, "beta"),
        ("NO_SUCH_SNAPSHOT", DOWN, "waits"),
        ("NO_SUCH_SNAPSHOT", "WORKER_SILENT", "waits"),
        ("NO_SUCH_SNAPSHOT", "NO_SUCH_VOLUME", "lost"),
        ("SNAPSHOT_NOT_HELD", "NOT_PRIMARY", "lost"),
    ],
)
def test_a_device_gives_up_at_once_only_if_every_node_denies_the_snapshot(
    search_after, alpha, beta, outcome
):
    # On a busy machine, one short search can end before it has asked every node.
    timeout_s = 0 if outcome == "waits" else 30
    assert search_after(alpha, beta, timeout_s=timeout_s) == outcome


def test_a_device_waits_for_silent_nodes_only_until_its_limit(search_after):
    assert search_after(DOWN, DOWN, dead_after_s=0) == "lost"


@pytest.mark.parametrize(
    ("change", "code"),
    [
        ({"name": "other"}, "NO_SUCH_SNAPSHOT"),
        ({"id": "00000000000000bb"}, "NO_SUCH_SNAPSHOT"),
        ({"nodes": ["beta"]}, "SNAPSHOT_NOT_HELD"),
        ({"doubted": True}, "SNAPSHOT_FAILED"),
    ],
)
def test_a_local_connection_is_used_only_for_a_trusted_copy_of_the_same_snapshot(change, code):
    entry = {"name": TICKET.name, "id": TICKET.id, "nodes": ["alpha", "beta"], "doubted": False}
    client = SimpleNamespace(run=lambda *_: {"node": "alpha", "snapshots": [entry]})
    snapshot = LocalSnapshot(client, "r0", TICKET)
    snapshot.lineage("r0@old")
    entry.update(change)
    with raises_code(code):
        snapshot.lineage("r0@old")


def test_the_ticket_of_the_longest_name_is_read_whole():
    ticket = SnapshotTicket("a._:+-".ljust(64, "z"), TICKET.id)
    assert len(f"{ticket}\n") <= TICKET_BYTES_MAX
    assert SnapshotTicket.parse(str(ticket)) == ticket


def test_the_command_accepts_the_names_that_the_core_does():
    assert SNAPSHOT_NAME_PATTERN.pattern == NAME.pattern
