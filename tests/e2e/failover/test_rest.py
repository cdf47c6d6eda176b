"""Idle volumes of real daemons rest, and are served and fail over as before."""

import signal
import time
from pathlib import Path

import pytest

from tests.support import libnbd
from tests.support.daemon import MIB, VolumeSpec, wait_for
from tests.support.etcd import Voters
from tests.support.pair import Pair

NAMES = ("r0", "r1", "r2", "r3", "r4")
PREFER = ('prefer = "alpha"',)
#: A worker at rest wakes about once a second, and any other at least five times.
SAMPLE_S, WAKE_UPS_MAX = 2, 6


def wake_ups(pid):
    return int(Path(f"/proc/{pid}/schedstat").read_text().split()[2])


def resting_on(node, count, among=NAMES):
    """Wait until so many workers sleep, and return their volumes."""
    pids, before = {name: node.worker_pid(name) for name in among}, {}

    def found():
        time.sleep(SAMPLE_S)
        now = {name: wake_ups(pid) for name, pid in pids.items()}
        names = [name for name in before if now[name] - before[name] <= WAKE_UPS_MAX]
        before.update(now)
        return names if len(names) >= count else None

    return wait_for(found, what="workers rest", deadline_s=90)


@pytest.mark.slow
def test_resting_volumes_are_read_and_fail_over_from_a_hung_worker_and_a_hung_node():
    with (
        Voters.make() as voters,
        Pair.make(tuple(VolumeSpec(n, 8 * MIB, PREFER) for n in NAMES)) as pair,
    ):
        alpha, beta = pair.nodes
        for node in pair.nodes:
            node.failover = voters.options(2)
            node.write_config()
            node.start(wait=False)
        beta.wait_answering()
        for name in NAMES:
            alpha.wait_primary(name)
        read, hung, *_ = resting_on(beta, 3)
        assert len({each["health"]["level"] for each in alpha.status()["volumes"]}) == 1
        handle = libnbd.load().NBD()
        handle.connect_uri(alpha.uri(read))
        assert handle.pread(512, 0) == bytes(512)
        handle.shutdown()
        assert not alpha.events("CLAIM_GRANTED") + beta.events("CLAIM_GRANTED")
        alpha.signal_worker(signal.SIGSTOP, hung)
        beta.wait_primary(hung)
        # The supervisor kills a silent worker after 10 s, which would wake the peer too.
        assert not alpha.events("WORKER_ENDED")
        alpha.freeze()
        for name in NAMES:
            beta.wait_primary(name)
        alpha.thaw()
