"""Moments of a verify that random seeds seldom hit, on two simulated nodes."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator

import pytest

from repl.core import actions
from repl.core.model.verdict import Verdict
from repl.core.model.verify_jobs import VerifyOrder
from repl.core.model.verify_results import RunState
from repl.core.wire import PeerError, Type
from tests.sim.client import Client, Load
from tests.sim.geometry import Geometry, applied
from tests.sim.ledger import Op, OpKind
from tests.sim.node import Node
from tests.sim.verifying.damage import Damage, Mark, blocks_of
from tests.sim.world import World

PLACE = 8192
GEOMETRY = Geometry(extent_shift=18)


class Rig:
    """A pair in sync, with alpha as primary and one client that writes when told to."""

    def __init__(self) -> None:
        self.world = World(1, GEOMETRY)
        self.damage = Damage(self.world)
        self.damage.preparation_s = (0.002,)
        self.alpha, self.beta = self.world.nodes.values()
        for node in (self.alpha, self.beta):
            node.make_metadata(known_zeroes=True)
            node.start()
        self.until(self.world.established)
        self.world.promote(self.alpha)
        self.until(lambda: self.alpha.serving)
        self.client = Client(self.world, Load())
        self.client.attach_to(self.alpha)
        self.write_and_wait()

    def until(self, holds: Callable[[], object]) -> None:
        assert self.world.clock.run_until(self.world.clock.now_s + 20.0, holds)

    def run(self, seconds: float) -> None:
        self.world.clock.run_until(self.world.clock.now_s + seconds)

    def write(self, offset: int = PLACE + 512) -> Op:
        op = Op(self.world.next_version(), OpKind.WRITE, offset, 512, False)
        self.client.submit(op)
        return op

    def write_and_wait(self) -> None:
        """Write outside the piece of `PLACE`, which keeps the intent of its extent."""
        op = self.write(192 << 10)
        self.until(lambda: op.acked)
        self.run(0.1)

    def order(self, node: Node, order: VerifyOrder) -> Verdict:
        verdicts: list[Verdict] = []
        while not verdicts or verdicts[-1].code == "VOLUME_BUSY":
            node.command(actions.StartVerify(order), verdicts.append)
            self.run(0.0001)
        return verdicts[-1]

    def finish(self) -> set[int]:
        verifications = [node.core.verification for node in (self.alpha, self.beta)]
        self.until(
            lambda: all(each.results.run and not each.results.running for each in verifications)
        )
        assert verifications[0].results == verifications[1].results
        return blocks_of(verifications[0].results)

    def find_damage(self, node: Node) -> None:
        self.damage.plant(node, PLACE, Mark.FLIPPED)
        assert self.order(self.alpha, VerifyOrder()).ok
        assert self.finish() == {PLACE}


@pytest.fixture
def rig() -> Iterator[Rig]:
    with applied(GEOMETRY):
        yield Rig()


@pytest.mark.parametrize("target", ["alpha", "beta"])
def test_stalled_repair_lets_a_write_pass_and_does_not_undo_it(rig: Rig, target: str) -> None:
    node = rig.world.nodes[target]
    rig.find_damage(node)
    for each in (rig.alpha, rig.beta):
        each.core.parts.pinning._began_s = math.inf
    rig.write_and_wait()  # so that the next write needs no commit, for an intent or a pin
    node.held.add("commits")
    assert rig.order(rig.alpha, VerifyOrder(source=node.peer)).ok
    rig.run(0.3)
    op = rig.write()
    rig.write_and_wait()
    assert not op.acked, "the piece is reserved"
    for _ in range(int(rig.world.timeouts.peer_timeout_s * 10)):
        rig.write_and_wait()
    assert op.acked
    node.release()
    assert rig.finish() == set()
    rig.world.check_equal()


def test_repair_without_space_stops_and_keeps_the_difference(rig: Rig) -> None:
    rig.damage.plant(rig.beta, 512 << 10, Mark.FLIPPED)
    rig.order(rig.beta, VerifyOrder())
    rig.finish()
    rig.beta.full = True
    rig.order(rig.alpha, VerifyOrder(source="alpha"))
    assert rig.finish() == {512 << 10}
    assert rig.alpha.core.verification.results.run.state is RunState.STOPPED
    assert rig.world.established()


@pytest.mark.parametrize(("bad_on", "is_mended"), [(["alpha"], True), (["alpha", "beta"], False)])
def test_mend_needs_one_readable_copy(rig: Rig, bad_on: list[str], is_mended: bool) -> None:
    for name in bad_on:
        rig.damage.plant(rig.world.nodes[name], PLACE, Mark.BAD)
    results: list[bool] = []
    rig.alpha.turn(lambda: rig.alpha.core.verification.urgent.mend(100, 300 << 10, results.append))
    rig.until(lambda: results)
    assert results == [is_mended] == [not rig.damage.marks(rig.alpha)]


@pytest.mark.parametrize("is_brief", [True, False])
def test_mend_waits_a_while_for_a_peer_that_declines(rig: Rig, is_brief: bool) -> None:
    rig.damage.plant(rig.alpha, PLACE, Mark.BAD)
    beta = rig.beta.core.state
    beta.agreed_to = beta.peers["alpha"]  # until it has stored the new primary's generation
    results: list[bool] = []
    rig.alpha.turn(lambda: rig.alpha.core.verification.urgent.mend(PLACE, 512, results.append))
    rig.run(0.5)
    assert results == []
    if is_brief:
        beta.agreed_to = None
    rig.until(lambda: results)
    assert results == [is_brief] == [not rig.damage.marks(rig.alpha)]


def test_holes_on_both_nodes_do_not_count_against_the_rate(rig: Rig) -> None:
    assert rig.order(rig.beta, VerifyOrder(rate_bytes_per_s=4096)).ok
    assert rig.finish() == set()  # 1 MiB at that rate would take minutes


@pytest.mark.parametrize(
    ("order", "code"),
    [
        (VerifyOrder(source="gamma"), "NO_SUCH_PEER"),
        (VerifyOrder(source="beta"), "NOTHING_TO_REPAIR"),
        (VerifyOrder(offset=2 << 20), "VERIFY_RANGE"),
        (VerifyOrder(length=2 << 20), "VERIFY_RANGE"),
    ],
)
def test_refused_order_changes_nothing(rig: Rig, order: VerifyOrder, code: str) -> None:
    verdict = rig.order(rig.beta, order)
    assert (verdict.code, bool(str(verdict.advice))) == (code, True)
    assert rig.beta.core.verification.status() is None


@pytest.mark.parametrize(
    ("kind", "offset", "length", "flags", "payload"),
    [
        (Type.VERIFY_ASK, 0, 4096, 9, b"\0\0\x10\0"),
        (Type.VERIFY_ASK, 0, 4096, 1, b""),
        (Type.VERIFY_ASK, 0, 4096, 1, bytes(4)),
        (Type.VERIFY_ASK, 1, 4096, 1, b"\0\0\x10\0"),
        (Type.VERIFY_ASK, 0, 1 << 20, 2, b"\0\0\0\1"),
        (Type.VERIFY_ASK, 0, 4096, 3, b"\0\0\0\2"),
        (Type.VERIFY_ASK, 0, 4096, 3, b"\0\0\0\1short"),
        (Type.VERIFY_ANSWER, 0, 0, 0, b""),
        (Type.VERIFY_STATE, 0, 0, 0, b"{}"),
    ],
)
def test_malformed_frame_is_a_protocol_error(
    rig: Rig, kind, offset, length, flags, payload
) -> None:
    with pytest.raises(PeerError):
        rig.beta.core.peer_frames("alpha", [(kind, 1, offset, length, 0, flags, payload)])


def test_resumed_verify_says_that_it_continues(rig: Rig) -> None:
    slow = VerifyOrder(rate_bytes_per_s=64 << 10, resumes=True)
    assert rig.order(rig.alpha, slow).reason == "the verify has started"
    verification = rig.alpha.core.verification
    rig.until(lambda: verification.results.run.cursor)
    rig.alpha.command(actions.StopVerify("root"), lambda _verdict: None)
    rig.finish()
    assert rig.order(rig.alpha, slow).reason == "the verify continues"
