"""A client is closed, and the status says why, where riding through would hide lost data."""

import os

import pytest

from repl.api.client import Client
from repl.api.commands import SplitBrainShow
from tests.e2e.failover_checks import events
from tests.e2e.forwarding.riding import (
    ANY,
    act,
    assert_closed_for,
    connected,
    is_closed,
    riding,
    wait_route,
)
from tests.support import libnbd
from tests.support.ledger_client import judge_over_nbd


def writer(node, data, offset=0):
    handle = connected(node.uri())
    handle.pwrite(data * 512, offset)
    return handle


@pytest.mark.slow
def test_forced_promotion_closes_the_clients_that_were_served(pair):
    alpha, beta = pair.nodes
    pair.start_in_sync(primary=alpha)
    served, idle = writer(beta, b"a"), connected(beta.uri())
    alpha.kill()
    beta.wait_alone()
    act(beta, "promote", lose_data=True)
    assert_closed_for(beta, served, "data-lost")
    assert not is_closed(idle)
    assert "CLIENTS_CLOSED" in events(beta)


@pytest.mark.slow
def test_discarded_split_brain_closes_the_clients_of_the_loser(pair):
    alpha, beta = pair.nodes
    pair.start_in_sync(primary=alpha)
    kept, lost = writer(alpha, b"a"), writer(beta, b"b")
    act(beta, "disconnect")
    alpha.wait_alone()
    act(beta, "promote", peer_dead="alpha")
    kept.pwrite(b"k" * 512, 0)
    lost.pwrite(b"l" * 512, 0)
    act(beta, "connect")
    beta.wait_volume(
        lambda v: v["peers"][0]["connection_state"] == "split-brain", "shows the split-brain"
    )
    shown = Client(str(beta.control)).run(SplitBrainShow(), "r0")
    assert f"unix pid {os.getpid()}" in str(shown)
    act(beta, "demote")
    act(alpha, "splitbrain-resolve", keep="alpha")
    assert_closed_for(beta, lost, "history-lost")
    pair.wait_in_sync()
    assert kept.pread(512, 0) == connected(beta.uri()).pread(512, 0) == b"k" * 512


@pytest.mark.slow
@pytest.mark.parametrize("restart", [False, True])
def test_write_kept_by_a_cut_off_node_never_lands_after_its_client_has_moved(pair, restart):
    alpha, beta = pair.nodes
    pair.start_in_sync(primary=alpha)
    stale = writer(beta, b"a")
    act(beta, "disconnect")
    stale.aio_pwrite(libnbd.load().Buffer.from_bytearray(bytearray(b"old!" * 128)), 0)
    beta.wait_volume(lambda v: v["forwarding"]["kept_requests"], "keeps the write")
    writer(alpha, b"n").shutdown()
    if restart:
        # The primary forgets what it did. Only its lineage still shows that it went on.
        alpha.kill()
        alpha.start()
    act(beta, "connect")
    assert_closed_for(beta, stale, "superseded")
    wait_route(beta, "peer")
    assert connected(beta.uri()).pread(512, 0) == b"n" * 512


@pytest.mark.slow
def test_lone_primary_loses_no_forwarded_write_with_its_power(make_lab):
    lab = make_lab((ANY,), failing_disks=True)
    lab.start()
    alpha, beta, ledger = lab.wait_ready(), lab.beta, lab.ledger
    with riding(beta, ledger, flush_every=0, fua_every=0, depth=4) as client:
        beta.disk.fail("write")
        alpha.wait_alone()
        client.wait_acknowledged(200)
        lab.power_off(alpha)
        lab.boot(alpha)
    judge_over_nbd(ledger, beta.uri())
