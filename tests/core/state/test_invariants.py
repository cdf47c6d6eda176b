"""Each replication rule stops the product where the code that keeps it is broken."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from repl.core.model.lineage import Origin
from repl.core.model.record import VolumeRecord
from tests.core.every_phase import at
from tests.core.pair_of_cores import ALPHA_ID, BETA_ID, Pair, data, established_pair


def write(pair: Pair, fill: int = 1) -> None:
    pair.alpha.write(0, data(fill))
    pair.run()


def promote(pair: Pair) -> None:
    pair.alpha.promote()
    pair.run()


def meet(pair: Pair) -> None:
    pair.connect()
    pair.run()


def write_alone(pair: Pair) -> None:
    """Cut the link and let alpha go on without beta."""
    pair.cut()
    pair.alpha.write(0, data(1))
    pair.advance(2.0)


def test_a_generation_never_changes_its_set() -> None:
    pair = established_pair()
    volume = pair.alpha.volume
    newest, *older = volume.record.lineage
    volume.state.record = replace(
        volume.record, lineage=(replace(newest, members=(ALPHA_ID,)), *older)
    )
    volume.state.commits.request()
    with pytest.raises(AssertionError, match="constant-set rule"):
        pair.run()


def test_no_write_goes_out_that_a_member_is_not_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    pair = established_pair()
    monkeypatch.setattr("repl.core.replication.writes.replicate", lambda *_: None)
    with pytest.raises(AssertionError, match="all-members rule"):
        write(pair)


def test_no_write_goes_to_the_disk_before_its_intent(monkeypatch: pytest.MonkeyPatch) -> None:
    pair = established_pair()
    volume = pair.alpha.volume
    monkeypatch.setattr(volume.state.commits, "request", lambda then: then())
    with pytest.raises(AssertionError, match="intent"):
        write(pair)


def test_no_generation_is_made_before_own_data_is_durable(monkeypatch: pytest.MonkeyPatch) -> None:
    pair = established_pair(primary=False)
    monkeypatch.setattr(pair.alpha.volume.state.syncs, "request", lambda then: then())
    with pytest.raises(AssertionError, match="sync-first rule"):
        promote(pair)


def test_nothing_is_answered_before_the_loss_of_a_member_is_stored(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    pair = established_pair()
    write(pair)
    commits = pair.alpha.volume.state.commits
    request = commits.request

    def at_once(then: Any = None, *, with_maps: bool = False) -> None:
        request(with_maps=with_maps)
        if then is not None:
            then()

    monkeypatch.setattr(commits, "request", at_once)
    with pytest.raises(AssertionError, match="peer-loss rule"):
        write_alone(pair)


def test_no_generation_is_announced_to_a_peer_that_is_being_settled() -> None:
    changes = at("settle-target").other.volume.parts.generations
    with pytest.raises(AssertionError, match="promotion-set rule"):
        changes._promote_stored([], lambda: None)


def test_only_a_join_adds_a_member() -> None:
    pair = established_pair()
    write_alone(pair)
    changes = pair.alpha.volume.parts.generations
    assert pair.alpha.metadata.record.generation.members == (ALPHA_ID,)
    with pytest.raises(AssertionError, match="join rule"):
        changes._extend((ALPHA_ID, BETA_ID), ALPHA_ID, Origin.PROMOTED, "", False)


def test_a_map_without_a_valid_base_is_not_enough_for_a_copy(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    pair = established_pair()
    write_alone(pair)
    pair.alpha.volume.state.set_base("beta", 0)
    monkeypatch.setattr("repl.core.handshake.decision.base_is_valid", lambda _source, _target: True)
    with pytest.raises(AssertionError, match="bitmap-base rule"):
        meet(pair)


@pytest.mark.parametrize("wrong", [{"is_primary": False}, {"inconsistent": True}])
def test_no_answer_leaves_before_what_it_rests_on_is_stored(wrong: dict[str, bool]) -> None:
    pair = established_pair()
    write(pair)
    commits = pair.alpha.volume.state.commits
    stored: VolumeRecord = replace(commits.stored, **wrong)  # type: ignore[arg-type]
    commits.stored = stored
    with pytest.raises(AssertionError, match="ordering law"):
        write(pair, 2)
