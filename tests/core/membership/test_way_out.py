"""What status names as the next step where the better copy is gone, and that it does help."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from repl.core.membership.promotion import PromoteRequest
from repl.core.model.record import PeerRecord, VolumeRecord
from tests.core.asking import LOSE_DATA, promote
from tests.core.lacking_copies import cache_lost, half_copied, outdated
from tests.core.pair_of_cores import SIZE, Metadata, Node, Pair, established_pair

HALF_COPIED = PromoteRequest(lose_data=True, accept_half_copied=True)


def next_step(node: Node) -> str:
    return str(node.volume.status()["next"])


def failed_primary() -> Node:
    """alpha's disk failed, and it handed its right to be promoted to beta."""
    pair = established_pair()
    pair.alpha.begin_turn().disk_failed("test")
    pair.run()
    pair.cut()
    pair.connect()
    pair.run()
    return pair.beta


@pytest.mark.parametrize(
    ("build", "command", "request_"),
    [
        (outdated, "replctl promote r0 --lose-data r0", LOSE_DATA),
        (cache_lost, "replctl promote r0 --lose-data r0", LOSE_DATA),
        (half_copied, "replctl promote r0 --lose-data r0 --accept-half-copied", HALF_COPIED),
        (failed_primary, "replctl promote r0", PromoteRequest()),
    ],
)
def test_status_names_the_command_that_lets_the_copy_that_is_left_serve(
    build: Callable[[], Node], command: str, request_: PromoteRequest
) -> None:
    node = build()
    assert next_step(node).endswith(command)
    assert promote(node, request_) == ""


def test_status_names_what_lets_a_copy_serve_whose_peer_has_no_room_and_is_not_primary() -> None:
    pair = established_pair(primary=False)
    beta = pair.beta
    pair.alpha.begin_turn().no_space("No space left")
    pair.run()
    pair.connect()
    pair.run()
    assert promote(beta) == "PROMOTE_NO_EVIDENCE"
    assert list(beta.situation()) == ["peer-refuses", "fix-DISK_FULL", "serve-instead"]
    assert next_step(beta).endswith("replctl promote r0 --peer-dead alpha")
    pair.cut()
    assert promote(beta, PromoteRequest(peer_dead="alpha")) == ""
    assert "--peer-dead" not in next_step(beta)


def test_a_new_copy_of_the_peer_makes_no_whole_one_of_an_outdated_copy() -> None:
    beta = outdated()
    pair = beta.pair
    assert promote(beta) == "PROMOTE_OUTDATED"
    with_a_new_disk(pair, pair.alpha, 33)
    pair.connect()
    pair.run()
    pair.advance(30.0)
    assert not beta.peer_state.is_established
    assert promote(beta) == "PROMOTE_OUTDATED"
    assert next_step(beta).endswith("replctl promote r0 --lose-data r0")
    assert promote(beta, LOSE_DATA) == ""
    pair.connect()
    pair.run()
    assert beta.peer_state.is_established and pair.equal()


def test_what_a_loss_of_power_took_is_not_forgotten_beside_a_new_disk() -> None:
    """The former disk of beta may hold flushed data that alpha's cache lost."""
    pair = established_pair()
    alpha = pair.alpha
    pair.cut()
    with_a_new_disk(pair, pair.beta, 33)
    pair.restart(alpha, power_loss=True)
    pair.connect()
    pair.run()
    pair.advance(30.0)
    assert not alpha.peer_state.is_established and not alpha.volume.is_primary
    assert promote(alpha) == "PROMOTE_CACHE_LOST"
    assert next_step(alpha).endswith("replctl promote r0 --lose-data r0")
    assert promote(alpha, LOSE_DATA) == ""
    pair.connect()
    pair.run()
    assert alpha.peer_state.is_established and pair.equal()


def with_a_new_disk(pair: Pair, node: Node, node_id: int, *, discarded_id=0) -> None:
    node.metadata = Metadata(VolumeRecord(node_id, SIZE, peers=(PeerRecord(node.peer_name),)))
    node.boot("boot-2", discarded_id=discarded_id)


@pytest.mark.parametrize(("discarded_id", "accepted"), [(22, True), (0, False), (44, False)])
def test_only_discarding_the_replica_on_record_is_a_confirmation(discarded_id, accepted):
    """44 is an older disk of beta, mounted again over the replica that may hold newer writes."""
    pair = established_pair(primary=False)
    pair.cut()
    with_a_new_disk(pair, pair.beta, 33, discarded_id=discarded_id)
    pair.connect()
    pair.run()
    assert pair.alpha.peer_state.is_established == accepted
    assert promote(pair.alpha) == ("" if accepted else "PROMOTE_NO_EVIDENCE")


def test_a_new_copy_that_lost_its_source_half_way_can_be_made_the_one() -> None:
    pair = established_pair(primary=False)
    beta = pair.beta
    pair.cut()
    with_a_new_disk(pair, beta, 33, discarded_id=22)
    pair.alpha.hold_copies = True
    pair.connect()
    pair.run()
    pair.restart(beta)
    pair.run()
    commands = "replctl volume adopt r0 --discard   then:  replctl volume adopt r0"
    assert commands in next_step(beta)
    number = beta.adopt()
    pair.run()
    assert beta.answers[number].code == "ADOPT_NOT_NEEDED"
    assert commands in str(beta.answers[number].advice)
    with_a_new_disk(pair, beta, 34)
    number = beta.adopt()
    pair.run()
    assert beta.answers[number].ok
    assert promote(beta) == ""


def test_a_half_copied_copy_beside_a_new_one_is_taken_as_it_is() -> None:
    beta = half_copied()
    pair = beta.pair
    with_a_new_disk(pair, pair.alpha, 33)
    pair.connect()
    pair.run()
    for node in pair.nodes:
        assert "on beta:  replctl promote r0 --lose-data r0 --accept-half-copied" in next_step(node)
    assert promote(beta, HALF_COPIED) == ""
    pair.connect()
    pair.run()
    assert beta.peer_state.is_established and pair.equal()


def test_a_newer_copy_whose_disk_failed_is_discarded_for_the_older_one() -> None:
    pair = established_pair()
    pair.cut()
    alone = pair.alpha.write(0, bytes(4096))
    pair.advance(5.0)
    assert alone in pair.alpha.replies
    pair.alpha.begin_turn().disk_failed("test")
    pair.run()
    pair.restart(pair.alpha)
    pair.connect()
    pair.run()
    for node in pair.nodes:
        assert next_step(node).endswith("replctl volume adopt r0 --discard")
    pair.cut()
    with_a_new_disk(pair, pair.alpha, 33, discarded_id=11)
    pair.connect()
    pair.run()
    assert pair.beta.peer_state.is_established and pair.equal()
