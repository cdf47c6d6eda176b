"""`promote` waits for what resolves itself, and the advice of its refusals works as printed."""

import json
from concurrent.futures import ThreadPoolExecutor, wait

import pytest

from tests.e2e.advice import advised, run_advice
from tests.support.daemon import VolumeSpec
from tests.support.ledger_client import LedgerClient
from tests.support.pair import Pair

slow = pytest.mark.slow


@pytest.fixture
def pair():
    timeouts = {"peer_timeout_s": 3.0, "connect_timeout_s": 1.0, "reconnect_backoff_max_s": 0.5}
    with Pair.make((VolumeSpec("r0", 16 << 20),), timeouts) as pair:
        yield pair


def peer_is_primary(pair):
    pair.start_in_sync(primary=pair.alpha)


def peer_was_killed(pair):
    peer_is_primary(pair)
    pair.alpha.kill()
    pair.beta.wait_alone()


def peer_just_lost_power(pair):
    """A stopped process is as silent as a machine without power."""
    peer_is_primary(pair)
    pair.alpha.freeze()


def replica_is_outdated(pair):
    peer_is_primary(pair)
    pair.beta.stop()
    pair.alpha.kill()
    pair.beta.start()


def peer_holds_the_grant(pair):
    pair.start_in_sync(primary=pair.beta)
    pair.beta.stop()
    pair.alpha.kill()
    pair.beta.start()


def peer_never_ran(pair):
    pair.beta.start()


@pytest.mark.parametrize(
    ("situation", "code", "node", "which"),
    [
        (peer_is_primary, "PROMOTE_PEER_REFUSED", "alpha", 0),
        (peer_just_lost_power, "PROMOTE_PEER_REFUSED", "beta", 0),
        pytest.param(peer_was_killed, "PROMOTE_NO_EVIDENCE", "beta", 0, marks=slow),
        pytest.param(replica_is_outdated, "PROMOTE_OUTDATED", "beta", -1, marks=slow),
        pytest.param(peer_holds_the_grant, "PROMOTE_RELEASED", "beta", 0, marks=slow),
        pytest.param(peer_never_ran, "PROMOTE_FRESH", "beta", -1, marks=slow),
    ],
)
def test_advice_of_a_refused_promotion_works(pair, situation, code, node, which):
    situation(pair)
    refused = pair.beta.ctl("--json", "promote", "r0")
    error = json.loads(refused.stdout)["error"]
    assert (refused.returncode, error["code"]) == (5, code)
    assert advised(error["next"])[which][0] != "wait", "nothing would end that wait"
    run_advice(getattr(pair, node), error["next"], which)
    pair.beta.promote()
    pair.beta.wait_primary()


@pytest.mark.parametrize(
    "options", [("--peer-dead", "alpha"), pytest.param(("--lose-data", "r0"), marks=slow)]
)
def test_forced_promotion_probes_a_peer_that_still_counts_as_connected(pair, small_ledger, options):
    peer_is_primary(pair)
    with LedgerClient(small_ledger, pair.alpha.uri()) as client:
        client.wait_acknowledged(50)
    assert pair.beta.ctl("promote", "r0", *options).returncode == 5, "alpha answers the probe"
    pair.alpha.freeze()
    pair.beta.promote("r0", *options)
    small_ledger.judge_file(pair.beta.backing())


def test_first_start_waits_for_the_peer(pair):
    # On a busy machine a daemon's start takes longer than `promote` waits, so beta starts ahead.
    pair.beta.start()
    pair.beta.wait_open()
    pair.beta.freeze()
    pair.alpha.start()
    volume = pair.alpha.wait_open()
    assert not advised(volume["next"]), "an operator has only to start the peer"
    with ThreadPoolExecutor(1) as pool:
        promoted = pool.submit(pair.alpha.promote)
        assert not wait([promoted], timeout=0.5).done
        pair.beta.thaw()
        promoted.result()
    pair.wait_in_sync()
