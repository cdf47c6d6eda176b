"""The lane on a real pair: its setting, crashes under it, and why a worker does not use it."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from functools import partial

import pytest

from tests.e2e.conftest import BLOCK_BYTES, SMALL_BYTES
from tests.e2e.judging import assert_no_error_reached, assert_promises_kept
from tests.support import libnbd
from tests.support.daemon import MIB, Node, VolumeSpec
from tests.support.lane import (
    DIRECT,
    assert_carries_nothing,
    counts_of,
    wait_carrying,
    write_setting,
)
from tests.support.ledger import Ledger
from tests.support.ledger_client import LedgerClient, judge_over_nbd
from tests.support.pair import Pair

pytestmark = pytest.mark.slow

R0 = VolumeSpec("r0", SMALL_BYTES, (DIRECT,))


def new_ledger() -> Ledger:
    return Ledger(SMALL_BYTES // BLOCK_BYTES, seed=31, block_bytes=BLOCK_BYTES)


def load(ledger: Ledger, node: Node, volume: str = "r0", **options) -> LedgerClient:
    return LedgerClient(ledger, node.uri(volume), flush_every=40, fua_every=9, **options)


@pytest.fixture
def pair() -> Iterator[Pair]:
    with Pair.make((R0,)) as pair:
        pair.start_in_sync(primary=pair.alpha)
        yield pair


def turn(node: Node, is_on: bool) -> None:
    write_setting(node, is_on)
    node.ctl_ok("config", "reload")
    state = "on" if is_on else "off"
    node.wait_volume(lambda v: v["lane"]["state"] == state, f"has its lane {state}")


def test_a_reload_turns_the_lane_off_and_on_under_load(pair):
    ledger = new_ledger()
    workers = [node.worker_pid() for node in pair.nodes]
    with load(ledger, pair.alpha, overlapping=True) as client:
        for node in pair.nodes:
            wait_carrying(node)
        # This passes through all four combinations.
        for node in pair.nodes:
            turn(node, is_on=False)
            assert_carries_nothing(node, "off")
        for node in pair.nodes:
            turn(node, is_on=True)
            wait_carrying(node)
    assert_no_error_reached(client)
    assert client.connection_losses == []
    assert [node.worker_pid() for node in pair.nodes] == workers
    assert pair.alpha.peer_of()["last_away"] is None
    assert_promises_kept(pair, pair.alpha, ledger)


def test_a_secondary_that_is_killed_under_the_lane_loses_nothing(pair):
    ledger = new_ledger()
    with load(ledger, pair.alpha) as client:
        for _ in range(3):
            wait_carrying(pair.beta)
            pair.beta.kill()
            pair.alpha.wait_alone()
            wait_carrying(pair.alpha)
            pair.beta.start()
            pair.wait_in_sync()
    assert_no_error_reached(client)
    assert client.connection_losses == []
    assert_promises_kept(pair, pair.alpha, ledger)


def test_a_primary_that_is_killed_under_the_lane_loses_nothing(pair):
    ledger = new_ledger()
    for seed, (primary, secondary) in enumerate((pair.nodes, pair.nodes[::-1])):
        with load(ledger, primary, seed=seed) as client:
            for node in pair.nodes:
                wait_carrying(node)
            primary.kill()
            client.join()
        assert_no_error_reached(client)
        secondary.wait_alone()
        secondary.promote("r0", "--peer-dead", primary.name)
        judge_over_nbd(ledger, secondary.uri())
        primary.start()
        assert_promises_kept(pair, secondary, ledger)


@pytest.fixture(scope="module")
def unlike_pair() -> Iterator[Pair]:
    """A pair with a volume for each test. The daemon of beta has `REPL_LANE=off`."""
    volumes = (
        R0,
        replace(R0, name="idle"),
        replace(R0, name="unaligned"),
        replace(R0, name="cached", options=('cache = "writeback"',)),
        replace(R0, name="anywhere", options=(DIRECT, 'export = "any"')),
    )
    with Pair.make(volumes) as pair:
        pair.beta.popen = partial(subprocess.Popen, env=os.environ | {"REPL_LANE": "off"})
        pair.start_in_sync(pair.alpha, tuple(each.name for each in volumes))
        yield pair


def assert_says_why(node: Node, volume: str, state: str, reason: str) -> None:
    status = node.volume(volume)
    assert status["lane"]["state"] == state
    assert status["lane"]["why_unavailable"] == (reason if state == "unavailable" else "")
    assert status["lane"]["recent_share"] == 0
    assert status["lane"]["recent_reason"] == reason
    assert status["health"]["level"] == "ok"
    assert f"({reason})." in node.ctl_ok("status", volume, "--verbose")


def test_a_daemon_without_the_lane_says_why_beside_one_with_it(unlike_pair):
    ledger = new_ledger()
    with load(ledger, unlike_pair.alpha):
        wait_carrying(unlike_pair.alpha)
        assert_carries_nothing(unlike_pair.beta, "off")
    assert_says_why(unlike_pair.beta, "r0", "unavailable", "off")
    assert_promises_kept(unlike_pair, unlike_pair.alpha, ledger)


@pytest.mark.parametrize(
    ("volume", "state", "reason"),
    [("cached", "unavailable", "writeback"), ("anywhere", "on", "forwarding")],
)
def test_a_volume_whose_settings_keep_it_from_the_lane_says_why(unlike_pair, volume, state, reason):
    with load(new_ledger(), unlike_pair.alpha, volume):
        assert_carries_nothing(unlike_pair.alpha, reason, volume)
    assert_says_why(unlike_pair.alpha, volume, state, reason)


def test_a_client_that_writes_parts_of_sectors_shows_as_the_reason(unlike_pair):
    client = libnbd.load().NBD()
    client.connect_uri(unlike_pair.alpha.uri("unaligned"))
    for number in range(200):
        client.pwrite(b"x" * 100, MIB + 100 * number)
    client.shutdown()
    assert_says_why(unlike_pair.alpha, "unaligned", "on", "size")


def test_an_idle_volume_has_counted_each_request_once_and_counts_no_ping(unlike_pair):
    alpha = unlike_pair.alpha
    with load(new_ledger(), alpha, "idle"):
        wait_carrying(alpha, "idle")
    before = alpha.volume("idle")
    alpha.wait_volume(
        lambda v: v["peers"][0]["round_trip_s"] != before["peers"][0]["round_trip_s"],
        "has pinged its peer",
        "idle",
    )
    assert alpha.volume("idle")["lane"] == before["lane"]
    assert counts_of(alpha, "idle").total == before["nbd"]["requests"]
