"""`replctl disconnect` and `connect`, at any moment and on either side, lose nothing."""

from __future__ import annotations

import json
import signal

import pytest

from tests.e2e.advice import advised
from tests.e2e.judging import assert_no_error_reached, assert_promises_kept
from tests.support.daemon import wait_for
from tests.support.ledger import Ledger
from tests.support.ledger_client import LedgerClient
from tests.support.pair import Pair


@pytest.mark.covers(
    "drbd/add-connect-delete", "drbd/del-path-during-connect", "drbd/uuid-disconnect-resync"
)
@pytest.mark.slow
def test_disconnecting_and_connecting_in_any_state_loses_nothing(
    pair: Pair, ledger: Ledger
) -> None:
    pair.start_in_sync(primary=pair.alpha)
    with LedgerClient(ledger, pair.alpha.uri(), run_blocks=16) as client:
        for node in pair.nodes:
            # Connected already: nothing changes.
            node.ctl_ok("connect", "r0", pair.other(node).name)
            node.ctl_ok("disconnect", "r0")
            node.ctl_ok("disconnect", "r0")
            client.wait_acknowledged(200)
            # Twice while it connects, and taken back in the middle.
            node.ctl_ok("connect", "r0")
            node.ctl_ok("disconnect", "r0")
            node.ctl_ok("connect", "r0")
            node.ctl_ok("connect", "r0")
            pair.wait_in_sync()
        pair.beta.kill()
        pair.alpha.ctl_ok("disconnect", "r0")
        pair.beta.start()
        client.wait_acknowledged(200)
        assert pair.alpha.peer_of()["connection_state"] == "disconnected"
        pair.alpha.ctl_ok("connect", "r0")
        pair.wait_in_sync()
    assert_no_error_reached(client)
    assert client.connection_losses == []
    assert_promises_kept(pair, pair.alpha, ledger)


def test_what_an_operator_disconnected_stays_so_without_its_worker_and_says_so(pair: Pair) -> None:
    beta = pair.beta
    pair.start_in_sync(primary=pair.alpha)
    beta.ctl_ok("disconnect", "r0")
    before = beta.volume()["worker_pid"]
    beta.signal_worker(signal.SIGKILL)
    shown = beta.wait_volume(
        lambda v: v["problem"] is None and v["worker_pid"] not in (None, before),
        "has a worker again",
    )
    assert shown["cut_by"] and shown["cut_by"] in shown["why"].lower()
    assert beta.link_code() == "LINK_DISABLED"
    assert shown["next"].startswith("replctl connect r0")
    told = pair.alpha.wait_volume(lambda v: shown["cut_by"] in v["why"].lower(), "knows who did it")
    assert told["next"].startswith("on beta:  replctl connect r0")
    shown_there = pair.alpha.ctl_ok("splitbrain", "show", "r0")
    assert shown["cut_by"] in shown_there and "on beta:  replctl connect r0" in shown_there
    for status, command in (
        (6, "wait r0 --for connected --timeout 0"),
        (5, "splitbrain resolve r0 --keep beta --confirm r0"),
    ):
        error = json.loads(beta.ctl("--json", *command.split()).stdout)["error"]
        assert error["exit_status"] == status and error["next"].startswith("replctl connect r0")
    assert advised(beta.ctl_ok("splitbrain", "show", "r0"))[0] == ["connect", "r0"]
    beta.ctl_ok("connect", "r0")
    pair.wait_in_sync()
    beta.ctl_ok("disconnect", "r0")
    wait_for(lambda: pair.alpha.link_code() == "LINK_DISABLED", what="alpha knows the cause")
    beta.kill()
    gone = pair.alpha.wait_volume(
        lambda v: shown["cut_by"] not in v["why"].lower(),
        "says no more what a node that is gone said",
    )
    assert "beta" in gone["next"] and "replctl connect" not in gone["next"]


@pytest.mark.slow
def test_a_disconnect_and_a_resolution_are_no_drops_of_the_link(pair: Pair, ledger: Ledger) -> None:
    alpha, beta = pair.nodes

    def wait_split() -> None:
        for node in pair.nodes:
            node.wait_volume(lambda v: v["peers"][0].get("phase") == "split-brain", "is split")

    pair.start_in_sync(primary=alpha)
    alpha.ctl_ok("disconnect", "r0")
    wait_for(lambda: beta.link_code() == "LINK_DISABLED", what="beta knows the cause")
    beta.promote("r0", "--peer-dead", "alpha")
    for node, book in ((alpha, ledger), (beta, Ledger(ledger.block_count, seed=21))):
        with LedgerClient(book, node.uri()) as client:
            client.wait_acknowledged(1)
    beta.ctl_ok("demote", "r0", "--drop-clients")
    alpha.ctl_ok("connect", "r0")
    wait_split()
    # Two real drops are one short of a series.
    for _ in range(2):
        alpha.kill()
        alpha.start()
        wait_split()
    alpha.ctl_ok("splitbrain", "resolve", "r0", "--keep", "alpha", "--confirm", "r0")
    pair.wait_in_sync()
    assert beta.link_code() is None


@pytest.mark.slow
@pytest.mark.parametrize("name", ["alpha", "beta"])
def test_repeated_disconnects_are_no_drops_of_the_link(pair: Pair, name: str) -> None:
    node = getattr(pair, name)
    pair.start_in_sync(primary=pair.alpha)
    for _ in range(3):
        node.ctl_ok("disconnect", "r0")
        wait_for(lambda: pair.other(node).link_code() == "LINK_DISABLED", what="it knows the cause")
        node.ctl_ok("connect", "r0")
        pair.wait_in_sync()
    assert [each.link_code() for each in pair.nodes] == [None, None]
