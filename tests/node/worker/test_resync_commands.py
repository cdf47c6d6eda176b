"""A copy is discarded only when its peer has everything, whatever its connection says."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

from repl.core import actions, queries
from repl.core.membership.full_resync import TIMEOUT_S
from repl.core.model.verdict import Verdict
from repl.core.volume import Volume
from repl.messages.errors import Refused
from repl.node.worker.commands.call import Call
from repl.node.worker.commands.replica import hand_over_to_peer
from tests.core.every_phase import at
from tests.core.pair_of_cores import ALPHA_ID, BLOCK, Node, data, established_pair
from tests.node.worker.stand_ins import served_by


class EngineOfCore:
    """As much of an engine as the order uses; `meanwhile` happens while it is carried out."""

    def __init__(self, node: Node, meanwhile: Callable[[], None]) -> None:
        self._node = node
        self._meanwhile = meanwhile
        self.asked = False

    @property
    def volume(self) -> Volume:
        return self._node.volume

    def command(self, action: actions.VolumeAction, answer: Callable[[Verdict], None]) -> None:
        self.asked = True
        number = self._node.ask(action)
        self._meanwhile()
        answer(self._node.answers[number])


def left_to_peer(node: Node, meanwhile: Callable[[], None] = lambda: None) -> bool:
    """Carry it out; return whether the peer was asked to do without this copy."""
    engine = EngineOfCore(node, meanwhile)
    asyncio.run(hand_over_to_peer(Call(served_by(engine), lambda: True), "uid 0"))
    return engine.asked


def test_a_replica_is_discarded_when_its_primary_has_synced_what_it_acknowledged() -> None:
    pair = established_pair()
    pair.alpha.write(0, data(1))
    pair.run()
    assert pair.alpha.replies and pair.alpha.durable[:BLOCK] != data(1)

    def meanwhile() -> None:
        pair.run()
        assert not pair.beta.metadata.record.inconsistent
        pair.connect()
        pair.run()

    assert left_to_peer(pair.beta, meanwhile)
    assert pair.alpha.durable[:BLOCK] == data(1)
    assert pair.alpha.metadata.record.generation.members == (ALPHA_ID,)


def test_a_replica_is_kept_when_its_primary_is_gone_and_nobody_has_noticed() -> None:
    pair = established_pair()
    pair.alpha.hold_incoming = True

    def meanwhile() -> None:
        pair.run()
        pair.advance(TIMEOUT_S + 1)

    with pytest.raises(Refused) as caught:
        left_to_peer(pair.beta, meanwhile)
    assert caught.value.code == "RESYNC_SOURCE" and "--for in-sync" in caught.value.next_step
    assert not pair.beta.metadata.record.inconsistent
    # It has agreed to be left behind, and yet it is the one that has everything.
    assert pair.beta.metadata.record.outdated
    assert pair.beta.volume.query(queries.judge_discard).code == "ADOPT_LAST_COPY"


@pytest.mark.parametrize("stage", ["idle", "target", "first-copy-target", "split-brain", "refused"])
def test_nobody_is_asked_about_a_replica_that_no_peer_counts_on(stage: str) -> None:
    assert not left_to_peer(at(stage))
