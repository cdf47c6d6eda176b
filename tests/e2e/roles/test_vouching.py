"""An operator's word: what is refused without it, what it leaves behind, and when it was wrong."""

from __future__ import annotations

import json
import os

import pytest

from tests.e2e.judging import assert_no_error_reached, assert_promises_kept
from tests.support.daemon import Json, Node
from tests.support.ledger import Ledger
from tests.support.ledger_client import LedgerClient, RestingClient, judge_over_nbd
from tests.support.pair import Pair

LOAD = range(2048)


def newest_generation(node: Node) -> Json:
    """The first entry of the lineage as `metadata dump` shows it."""
    dump = json.loads(node.ctl_ok("--json", "metadata", "dump", "r0"))
    entry = dump["metadata"]["facts"]["lineage"][0]
    assert isinstance(entry, dict)
    return entry


def write(node: Node, ledger: Ledger, seed: int = 0) -> None:
    with LedgerClient(ledger, node.uri(), seed=seed, region=LOAD, flush_every=20) as client:
        client.wait_acknowledged(100)
    assert_no_error_reached(client)


def assert_refused(node: Node, code: str, hint: str, *options: str) -> None:
    refused = node.ctl("promote", "r0", *options)
    assert refused.returncode == 5, refused
    assert f"[{code}]" in refused.stderr and hint in refused.stderr, refused.stderr
    assert node.volume()["role"] == "secondary"


def assert_recorded(node: Node, origin: str) -> None:
    """The leave to promote is in the lineage, and people see it."""
    entry = newest_generation(node)
    assert entry["origin"] == origin and f"uid {os.getuid()}" in entry["permit"], entry
    assert entry["permit"] in node.ctl_ok("metadata", "dump", "r0")
    generation = node.volume()["generation"]
    assert (generation["origin"], generation["permit"]) == (origin, entry["permit"])
    assert entry["permit"] in node.ctl_ok("status", "r0")


def test_disconnected_secondary_needs_manual_fencing_and_the_lineage_records_it(
    pair: Pair, ledger: Ledger
) -> None:
    pair.start_in_sync(primary=pair.alpha)
    client = LedgerClient(ledger, pair.alpha.uri(), region=LOAD).start()
    client.wait_acknowledged(100)
    pair.alpha.kill()
    client.join()
    pair.beta.wait_alone()
    assert_refused(pair.beta, "PROMOTE_NO_EVIDENCE", "replctl promote r0 --peer-dead alpha")
    pair.beta.promote("r0", "--peer-dead", "alpha")
    assert_recorded(pair.beta, "peer-dead")
    judge_over_nbd(ledger, pair.beta.uri())
    pair.alpha.start()
    assert_promises_kept(pair, pair.beta, ledger)


@pytest.mark.slow
def test_replica_left_behind_is_served_only_for_the_loss_of_data_by_name(
    pair: Pair, ledger: Ledger
) -> None:
    pair.start_in_sync(primary=pair.alpha)
    with RestingClient(ledger, pair.alpha.uri(), region=LOAD) as client:
        client.wait_acknowledged(100)
        # beta leaves while alpha is primary: it knows that it is outdated.
        assert pair.beta.stop() == 0
        client.wait_acknowledged(100)
    pair.alpha.kill()
    pair.beta.start()
    for options in ((), ("--peer-dead", "alpha")):
        assert_refused(pair.beta, "PROMOTE_OUTDATED", "replctl promote r0 --lose-data r0", *options)
    unnamed = pair.beta.ctl("promote", "r0", "--lose-data")
    assert unnamed.returncode == 7, unnamed
    pair.beta.promote("r0", "--lose-data", "r0")
    assert_recorded(pair.beta, "data-lost")

    # What was given up is not lost yet: alpha keeps it, and a person chooses.
    theirs = Ledger(ledger.block_count, seed=1)
    with RestingClient(theirs, pair.beta.uri(), region=range(4096, 4200)) as client:
        client.wait_acknowledged(50)
    pair.alpha.start()
    for node in pair.nodes:
        shown = node.wait_volume(
            lambda v: v["peers"][0]["connection_state"] == "split-brain", "says split-brain"
        )
        assert "replctl splitbrain show r0" in shown["next"]
    ledger.judge_file(pair.alpha.backing())
    pair.beta.ctl_ok("demote", "r0", "--drop-clients")
    pair.beta.ctl_ok("volume", "adopt", "r0", "--discard", "--confirm", "r0")
    if pair.alpha.volume()["role"] != "primary":
        pair.alpha.promote()
    assert_promises_kept(pair, pair.alpha, ledger)


@pytest.mark.covers("drbd/split-brain")
@pytest.mark.slow
def test_false_peer_dead_is_detected_at_the_next_handshake_and_both_replicas_are_kept(
    ledger: Ledger,
) -> None:
    with Pair.make(counted=True) as pair:
        assert pair.wire is not None
        pair.start_in_sync(primary=pair.alpha)
        with RestingClient(ledger, pair.alpha.uri(), region=LOAD) as client:
            client.wait_acknowledged(100)
            pair.wire.part()
            client.wait_acknowledged(100)
            pair.beta.wait_alone()
            # alpha is not dead at all.
            pair.beta.promote("r0", "--peer-dead", "alpha")
            theirs = Ledger(ledger.block_count, seed=1)
            with RestingClient(theirs, pair.beta.uri(), region=range(4096, 4200)) as other:
                other.wait_acknowledged(50)
                pair.wire.heal()
                for node in pair.nodes:
                    node.wait_volume(
                        lambda v: v["peers"][0]["connection_state"] == "split-brain",
                        "says split-brain",
                    )
        for one in (client, other):
            assert_no_error_reached(one)
        pair.beta.ctl_ok("demote", "r0", "--drop-clients")
        pair.beta.ctl_ok("volume", "adopt", "r0", "--discard", "--confirm", "r0")
        assert_promises_kept(pair, pair.alpha, ledger)


@pytest.mark.covers("hazards/resume-undoes-vouching")
@pytest.mark.slow
def test_resume_undoes_vouching(ledger: Ledger) -> None:
    """A killed primary that is back cannot know that it was replaced: it waits for contact."""
    with Pair.make(counted=True) as pair:
        assert pair.wire is not None
        pair.start_in_sync(primary=pair.alpha)
        write(pair.alpha, ledger)
        pair.alpha.kill()
        pair.wire.part()
        pair.beta.wait_alone()
        pair.beta.promote("r0", "--peer-dead", "alpha")
        write(pair.beta, ledger, seed=1)
        pair.alpha.start()
        waiting = pair.alpha.wait_volume(lambda v: v.get("resume_pending"), "waits to resume")
        assert waiting["role"] == "secondary" and not waiting["serving"]
        assert_refused(pair.alpha, "PROMOTE_NO_EVIDENCE", "--peer-dead beta")
        pair.wire.heal()
        assert_promises_kept(pair, pair.beta, ledger)
        assert pair.alpha.volume()["role"] == "secondary"


@pytest.mark.covers("drbd/quorum-isolate-primary", "hazards/unanswered-generation-forks")
@pytest.mark.slow
def test_unanswered_generation_forks(pair: Pair, ledger: Ledger) -> None:
    """beta was promoted and answered nobody: it gives way to alpha without a person."""
    pair.start_in_sync(primary=pair.alpha)
    write(pair.alpha, ledger)
    pair.alpha.kill()
    pair.beta.wait_alone()
    pair.beta.promote("r0", "--peer-dead", "alpha")
    pair.beta.wait_primary()
    pair.beta.kill()
    pair.alpha.start()
    pair.alpha.wait_open()
    pair.alpha.promote("r0", "--peer-dead", "beta")
    write(pair.alpha, ledger, seed=1)
    pair.beta.start()
    assert_promises_kept(pair, pair.alpha, ledger)
    assert pair.beta.peer_of()["last_handshake"]["rule"] != "split-brain"
