"""The checks that the tests of automatic failover share, most of them of what must not happen."""

import json
import time

from repl.api.client import Client
from tests.support import libnbd
from tests.support.daemon import POLL_PAUSE_S, STATE_DEADLINE_S
from tests.support.lab import BLOCK_BYTES, blockers

#: Longer than a secondary waits before it claims with the lab's lease, and than its next read.
WATCH_S = 3.0


def events(node):
    """Return the codes of the node's events."""
    return [each["code"] for each in Client(str(node.control)).events(None, None, follow=False)]


def failover_status(node):
    """Return the exit status of `replctl failover status`, and the codes that it lists."""
    done = node.ctl("--json", "failover", "status", "r0")
    (volume,) = json.loads(done.stdout)["volumes"]
    return done.returncode, {blocker["code"] for blocker in volume["blockers"]}


def assert_refused(node, code, *command):
    done = node.ctl("--json", *command)
    assert done.returncode == 5 and json.loads(done.stdout)["error"]["code"] == code, done


def assert_stays_secondary(*nodes, watch_s=WATCH_S):
    ends_s = time.monotonic() + watch_s
    while time.monotonic() < ends_s:
        for node in nodes:
            assert node.volume()["role"] == "secondary", f"{node.name} was promoted"
        time.sleep(10 * POLL_PAUSE_S)


def assert_does_not_take_over(node, because):
    """Wait until the node can use etcd and reports the blocker; then watch that it stays put."""
    node.wait_volume(
        lambda v: v.get("failover") and blockers(v) & {because, "ARBITER_UNREACHABLE"} == {because},
        f"can use etcd and reports {because}",
    )
    assert_stays_secondary(node)


def assert_frozen(node, writers):
    """Wait until the primary says that it is frozen, and watch that it acknowledges nothing."""
    node.wait_volume(lambda v: v["alone"] and v["health"]["level"] == "critical", "is frozen")
    acknowledged = writers.acknowledged(node)
    time.sleep(1.0)
    assert writers.acknowledged(node) == acknowledged


class Reader:
    """A connection that is opened while a node is primary, and reads when it may no longer be."""

    def __init__(self, node):
        self._nbd = libnbd.load()
        self._handle = self._nbd.NBD()
        self._handle.connect_uri(node.uri())
        self._handle.pread(BLOCK_BYTES, 0)

    def send(self, offset=0):
        self._buffer = self._nbd.Buffer(BLOCK_BYTES)
        self._cookie = self._handle.aio_pread(self._buffer, offset)

    def outcome(self, wait_s=STATE_DEADLINE_S):
        """Return "answered", "closed", or "waiting" if neither happens in time."""
        ends_s = time.monotonic() + wait_s
        try:
            while not self._handle.aio_command_completed(self._cookie):
                if time.monotonic() > ends_s:
                    return "waiting"
                self._handle.poll(50)
        except self._nbd.Error:
            assert self._handle.aio_is_dead() or self._handle.aio_is_closed(), "an error reply"
            return "closed"
        return "answered"
