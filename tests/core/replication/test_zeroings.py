"""Beside a snapshot, a long trim goes in pieces, and no other request waits for more than a few."""

from __future__ import annotations

import random

import pytest

from repl.core.model.differences import Difference
from repl.core.model.outbox import WriteKind
from repl.core.model.snapshot_jobs import Save
from repl.core.model.write import Write
from repl.core.replication import zeroings
from repl.core.replication.heals import Verdict
from repl.core.replication.range_locks import Reservation
from tests.core.pair_of_cores import BLOCK, SIZE, Node, data, established_pair

PIECE = 16 * BLOCK
TRIMMED = 3 * SIZE // 4
TRIM, ZERO = WriteKind.TRIM, WriteKind.ZERO


class Area:
    """A node's snapshot, whose disk does one save at a time, and only when it is told to."""

    def __init__(self, node: Node) -> None:
        self.node, self.gate, self.content = node, node.volume.state.gate, bytes(node.disk)
        self.saves: list[Save] = []
        self.saved_bytes = 0
        self.gate.open(tracks=True, saves=True)
        carry_out = node._carry_out

        def with_saves(box) -> None:
            self.saves += [job.work for job in box.snapshots or () if isinstance(job.work, Save)]
            carry_out(box)

        node._carry_out = with_saves
        self._blocks: set[int] = set()

    def save(self) -> None:
        if self.saves:
            save = self.saves.pop(0)
            for offset, length in (*save.writes, *save.zeroings):
                for at in set(range(offset, offset + length, BLOCK)) - self._blocks:
                    assert self._is_unchanged(at), "save-first rule"
                    self._blocks.add(at)
                    self.saved_bytes += BLOCK * any(self.content[at : at + BLOCK])
            self.gate.on_saved()

    def _is_unchanged(self, at: int) -> bool:
        return self.node.disk[at : at + BLOCK] == self.content[at : at + BLOCK]

    def is_whole(self) -> bool:
        return all(at in self._blocks or self._is_unchanged(at) for at in range(0, SIZE, BLOCK))


class Beside:
    """A pair full of data, with a snapshot on the nodes that `savers` names."""

    def __init__(self, savers=("alpha", "beta"), content=None) -> None:
        self.pair = pair = established_pair()
        self.alpha = pair.alpha
        for node in pair.nodes:
            node.disk[:] = content or data(1, SIZE)
        self.areas = [Area(node) for node in pair.nodes if node.name in savers]
        self.alpha.volume.parts.writes.trims.peer_saves = lambda: "beta" in savers

    def saved_until(self, is_done) -> int:
        """Let the areas work. Return the most that one of them has saved meanwhile."""
        before = [area.saved_bytes for area in self.areas]
        self.pair.run()
        while not is_done():
            assert any(area.saves for area in self.areas), "nothing moves"
            for area in self.areas:
                area.save()
            self.pair.run()
        return max(area.saved_bytes - was for area, was in zip(self.areas, before, strict=True))

    def saved_for(self, *ops: str) -> int:
        return self.saved_until(lambda: set(ops) <= set(self.alpha.replies))

    def check(self) -> None:
        assert self.pair.equal() and all(area.is_whole() for area in self.areas)
        assert len(set(self.alpha.replies)) == len(self.alpha.replies)
        assert not self.alpha.volume.parts.writes.pending


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch):
    monkeypatch.setattr(zeroings, "PIECE_BYTES", PIECE)


@pytest.mark.parametrize("savers", [("alpha", "beta"), ("alpha",), ("beta",)], ids="+".join)
@pytest.mark.parametrize("request_bytes", [TRIMMED, 4 * PIECE, PIECE // 4])
@pytest.mark.parametrize("kind", [TRIM, ZERO])
def test_other_requests_wait_for_one_piece(kind, request_bytes, savers):
    beside = Beside(savers)
    alpha = beside.alpha
    trims = [alpha.write(at, request_bytes, kind=kind) for at in range(0, TRIMMED, request_bytes)]
    beside.pair.run()
    for request in (
        lambda: alpha.write(TRIMMED, data(2)),
        lambda: alpha.write(TRIMMED, data(3)),  # its block is saved
        alpha.flush,
        lambda: alpha.write(TRIMMED + BLOCK, data(4), fua=True),
        lambda: alpha.write(TRIMMED + 2 * BLOCK, 512, kind=ZERO),
    ):
        assert beside.saved_for(request()) <= PIECE + BLOCK
    assert trims[-1] not in alpha.replies
    beside.saved_for(*trims)
    assert not any(alpha.disk[:TRIMMED])
    beside.check()


def test_a_shorter_trim_takes_turns_with_a_long_one():
    beside = Beside()
    beside.alpha.write(0, TRIMMED, kind=TRIM)
    assert beside.saved_for(beside.alpha.write(TRIMMED, PIECE, kind=TRIM)) <= 3 * PIECE


@pytest.mark.parametrize("is_frozen", [False, True])
def test_an_overlapping_write_follows_the_trim(is_frozen):
    beside = Beside()
    alpha, writes = beside.alpha, beside.alpha.volume.parts.writes
    ops = [alpha.write(0, TRIMMED, kind=TRIM), alpha.write(TRIMMED - BLOCK, data(2))]
    if is_frozen:
        writes.freezes.freeze("test")
    beside.saved_for(*ops)
    assert alpha.disk[:TRIMMED] == bytes(TRIMMED - BLOCK) + data(2)
    beside.check()


@pytest.mark.parametrize("kind", [TRIM, ZERO])
def test_a_freeze_waits_for_one_piece_and_keeps_the_order(kind):
    beside = Beside()
    alpha, writes = beside.alpha, beside.alpha.volume.parts.writes
    trim = alpha.write(0, TRIMMED, kind=kind)
    beside.pair.run()
    writes.freezes.freeze("test")
    write = alpha.write(TRIMMED - BLOCK, data(2))
    assert beside.saved_until(lambda: writes.drained) == PIECE
    assert not alpha.replies and writes.pending == 2
    writes.freezes.thaw("test")
    beside.saved_for(trim, write)
    assert alpha.disk[:TRIMMED] == bytes(TRIMMED - BLOCK) + data(2)
    beside.check()


@pytest.mark.parametrize("ending", ["demotion", "abandon"])
def test_unfinished_trims_are_dropped_without_a_reply(ending):
    beside = Beside()
    alpha, writes = beside.alpha, beside.alpha.volume.parts.writes
    trims = [alpha.write(at, SIZE // 2, kind=TRIM) for at in (0, SIZE // 2)]
    beside.pair.run()
    alpha.demote() if ending == "demotion" else writes.abandon()
    assert beside.saved_until(lambda: not writes.pending) <= PIECE
    assert sorted(alpha.forgotten) == trims and not alpha.replies


@pytest.mark.parametrize("fua", [False, True])
def test_all_pieces_are_synced_before_the_reply(fua):
    beside = Beside()
    beside.saved_for(beside.alpha.write(0, 3 * PIECE, kind=TRIM, fua=fua))
    for node in beside.pair.nodes if fua else [beside.alpha]:
        assert not any(node.durable[: 3 * PIECE]) and node.durable[3 * PIECE]


def test_the_secondary_saves_data_that_is_a_hole_on_the_primary():
    beside = Beside(["beta"])
    beside.alpha.volume.coverage.restart(1, is_zeroes=True)
    beside.alpha.disk[:PIECE] = bytes(PIECE)
    assert beside.saved_for(beside.alpha.write(0, PIECE, kind=TRIM)) == PIECE
    assert not beside.pair.beta.volume.maps.changed.count
    beside.check()


def test_what_a_survey_has_only_called_data_is_surveyed_again(monkeypatch):
    beside = Beside(content=data(1) + bytes(BLOCK) + data(1) + bytes(SIZE - 3 * BLOCK))
    alpha, survey = beside.alpha, beside.alpha._data_in
    alpha.volume.coverage.restart(1, is_zeroes=True)
    answers = [[(0, BLOCK), (2 * BLOCK, SIZE - 2 * BLOCK)]]
    monkeypatch.setattr(
        alpha, "_data_in", lambda *span: answers.pop() if answers else survey(*span)
    )
    beside.saved_for(alpha.write(0, SIZE, kind=TRIM))
    assert alpha.volume.maps.changed.set_bytes <= 2 * PIECE
    beside.check()


@pytest.mark.parametrize("seed", range(20))
def test_pieces_are_bounded_and_cover_the_request(seed):
    dice, queue = random.Random(seed), zeroings.Zeroings()
    start, scale = 512 * dice.randrange(16), dice.choice((1, 30, 3000))
    edges = [start + 512 * at for at in sorted(dice.sample(range(400 * scale), 200))]
    parts = [(at, end - at) for at, end in zip(edges[::2], edges[1::2], strict=True)]
    parts = [(at, min(length, 3 * PIECE)) for at, length in parts]
    whole = Write("op", TRIM, start, edges[-1] + 512 * dice.randrange(2) - start, True)
    whole.limit_changes(parts)
    queue.waiting.append(whole)
    found, position = [], start
    while (piece := queue.take()) is not None:
        own = [(piece.offset, piece.length)] if piece.changes is None else piece.changes
        assert sum(length for _at, length in own) <= PIECE + BLOCK
        assert piece.offset == position and piece.length <= zeroings.HOLE_FACTOR * PIECE + BLOCK
        assert len(own) <= zeroings.PIECE_PARTS + BLOCK // 1024
        found, position = found + own, position + piece.length
        rest = queue.end(piece)
        assert piece.fua == (rest is None) and (rest is None or position % BLOCK == 0)
        queue.waiting += [rest] if rest else []
    assert position == whole.offset + whole.length and zeroings.joined(found) == parts


def find_damage(beside: Beside, monkeypatch, offset: int) -> list[tuple[int, int]]:
    """End a check that lists a block. Return the list of the spans that are judged from now on."""
    state, writes = beside.alpha.volume.state, beside.alpha.volume.parts.writes
    judged: list[tuple[int, int]] = []
    monkeypatch.setattr(
        writes.heals.healer, "judge", lambda span: judged.append(span) or Verdict.PROCEED
    )
    monkeypatch.setattr(
        type(state.coverage),
        "marks_damage_in",
        # Only the first question meets damage, or else the request would sync for that reason.
        lambda _self, start, length: len(judged) == 1 and start <= offset < start + length,
    )
    check = Reservation(SIZE - BLOCK, BLOCK, lambda: None)
    writes.locks.reserve(check)
    state.listed = (Difference(offset, offset + BLOCK, BLOCK),)
    writes.locks.release(check)
    return judged


def suspend(beside: Beside) -> str:
    """Freeze the volume after the first piece of a zeroing, and return that request."""
    writes = beside.alpha.volume.parts.writes
    zeroing = beside.alpha.write(0, PIECE + BLOCK, kind=ZERO)
    beside.pair.run()
    writes.freezes.freeze("test")
    beside.saved_until(lambda: writes.drained)
    return zeroing


def test_the_rest_of_a_zeroing_is_judged_again_after_a_freeze(monkeypatch):
    beside = Beside()
    suspend(beside)
    judged = find_damage(beside, monkeypatch, PIECE)
    beside.alpha.volume.parts.writes.freezes.thaw("test")
    assert judged == [(PIECE, BLOCK)]


def test_a_rest_that_is_judged_again_still_syncs_the_earlier_pieces(monkeypatch):
    beside = Beside()
    writes = beside.alpha.volume.parts.writes
    zeroing = suspend(beside)
    check = Reservation(PIECE, BLOCK, lambda: None)
    writes.locks.reserve(check)
    writes.freezes.thaw("test")
    judged = find_damage(beside, monkeypatch, PIECE)
    writes.locks.release(check)
    beside.saved_for(zeroing)
    assert len(judged) == 2
    assert beside.alpha.durable == beside.alpha.disk


@pytest.mark.parametrize("waits_for", ["its turn", "a slot"])
def test_a_zeroing_that_has_its_lock_is_judged_again_as_a_whole(monkeypatch, waits_for):
    beside = Beside()
    alpha, span = beside.alpha, (SIZE // 2, 3 * PIECE)
    if waits_for == "a slot":
        alpha.volume.state.intents.limit = 1
    first = alpha.write(0, PIECE if waits_for == "its turn" else BLOCK, kind=ZERO)
    second = alpha.write(span[0], span[1], kind=ZERO)
    writes = alpha.volume.parts.writes
    assert writes.slots.waiting if waits_for == "a slot" else writes.trims.pieces.waiting
    judged = find_damage(beside, monkeypatch, sum(span) - BLOCK)
    assert judged == [span, span]
    beside.saved_for(first, second)
    assert not any(alpha.disk[span[0] : sum(span)])
    beside.check()
