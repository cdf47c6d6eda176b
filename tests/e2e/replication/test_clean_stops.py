"""Clean stops of either node or both, and starts in any order, cost at most a plain `promote`."""

from __future__ import annotations

import pytest

from tests.e2e.judging import assert_no_error_reached, assert_promises_kept
from tests.support.daemon import Node, wait_for
from tests.support.ledger import Ledger
from tests.support.ledger_client import LedgerClient, RestingClient, judge_over_nbd
from tests.support.pair import Pair

#: The order of the stops, that of the starts, and the next primary. Any two values meet in a row.
ROUNDS = (
    ("alpha, beta", "beta, alpha", "alpha"),
    ("alpha, beta", "alpha, beta", "beta"),
    ("beta, alpha", "alpha, beta", "alpha"),
    ("beta, alpha", "beta, alpha", "beta"),
    ("together", "beta, alpha", "alpha"),
    ("together", "alpha, beta", "beta"),
)


def in_order(pair: Pair, order: str) -> list[Node]:
    return list(pair.nodes) if order == "alpha, beta" else [pair.beta, pair.alpha]


def stop(pair: Pair, order: str) -> None:
    if order == "together":
        for node in pair.nodes:
            node.begin_stop()
        statuses = [node.await_exit() for node in pair.nodes]
    else:
        statuses = [node.stop() for node in in_order(pair, order)]
    assert statuses == [0, 0]


def promote_plainly(node: Node) -> None:
    """Promote without any option, as soon as the volume may be; a resumed primary is left alone."""

    def primary() -> bool:
        if node.volume()["role"] == "primary":
            return True
        return node.ctl("promote", "r0").returncode == 0

    wait_for(primary, what=f"{node.name} is promoted by a plain command")
    node.wait_primary()


def make_primary(pair: Pair, node: Node) -> None:
    pair.wait_in_sync()
    if (other := pair.other(node)).volume()["role"] == "primary":
        other.wait_volume(lambda v: not v["clients"], "has no clients")
        other.ctl_ok("demote", "r0")
    promote_plainly(node)


@pytest.mark.covers("drbd/concurrent-disconnect")
@pytest.mark.parametrize(
    "rounds", [ROUNDS[:1], pytest.param(ROUNDS[1:], marks=pytest.mark.slow)], ids=["one", "others"]
)
def test_stopping_both_costs_at_most_a_plain_promote(
    pair: Pair, ledger: Ledger, rounds: tuple[tuple[str, str, str], ...]
) -> None:
    pair.start_in_sync(primary=pair.alpha)
    for seed, (stop_order, start_order, next_primary) in enumerate(rounds):
        print(f"stops: {stop_order}; starts: {start_order}; next primary: {next_primary}")
        make_primary(pair, pair.alpha)
        with LedgerClient(ledger, pair.alpha.uri(), seed=seed) as client:
            client.wait_acknowledged(300)
        assert_no_error_reached(client)
        stop(pair, stop_order)
        for node in in_order(pair, start_order):
            node.start()
        primary = getattr(pair, next_primary)
        make_primary(pair, primary)
        assert_promises_kept(pair, primary, ledger)


@pytest.mark.slow
def test_stopped_primary_hands_over_without_manual_fencing(pair: Pair, ledger: Ledger) -> None:
    pair.start_in_sync(primary=pair.alpha)
    client = LedgerClient(ledger, pair.alpha.uri(), flush_every=20).start()
    client.wait_acknowledged(300)
    assert pair.alpha.stop() == 0
    client.join()
    assert_no_error_reached(client)
    pair.beta.promote()
    pair.beta.wait_primary()
    judge_over_nbd(ledger, pair.beta.uri())
    with LedgerClient(ledger, pair.beta.uri(), seed=1) as successor:
        successor.wait_acknowledged(200)
    pair.alpha.start()
    assert_promises_kept(pair, pair.beta, ledger)
    # It was stopped with a client attached, but does not take its role back from a successor.
    volume = pair.alpha.volume()
    assert (volume["role"], volume["resume_pending"]) == ("secondary", False)


@pytest.mark.covers("drbd/uuid-disconnect-resync", "field/dirty-for-ever")
@pytest.mark.slow
def test_stopped_secondary_is_missed_for_what_changed_only(pair: Pair, ledger: Ledger) -> None:
    pair.start_in_sync(primary=pair.alpha)
    with RestingClient(ledger, pair.alpha.uri()) as client:
        client.wait_acknowledged(300)
        assert pair.beta.stop() == 0
        client.wait_acknowledged(300)
        pair.beta.start()
        pair.wait_in_sync()
    assert_no_error_reached(client)
    assert client.connection_losses == []
    assert_promises_kept(pair, pair.alpha, ledger)


@pytest.mark.covers("hazards/outdated-for-ever")
@pytest.mark.slow
def test_outdated_for_ever(pair: Pair, ledger: Ledger) -> None:
    """beta stores that it was left behind, alpha never that it went on: the mark does not last."""
    pair.start_in_sync(primary=pair.alpha)
    with LedgerClient(ledger, pair.alpha.uri(), flush_every=50) as client:
        client.wait_acknowledged(300)
    assert_no_error_reached(client)
    # alpha neither answers nor stores that beta has left.
    pair.alpha.freeze()
    assert pair.beta.stop() == 0
    pair.alpha.kill()
    pair.beta.start()
    refused = pair.beta.ctl("promote", "r0")
    assert refused.returncode == 5 and "PROMOTE_OUTDATED" in refused.stderr, refused.stderr
    pair.alpha.start()
    pair.alpha.wait_primary()
    assert_promises_kept(pair, pair.alpha, ledger)
