"""The source of a copy: no stale chunk, no hole over a write, nothing cleared or ended early."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import pytest

from repl.core.model.outbox import CopyJob, WriteKind
from repl.core.model.states import Phase
from repl.core.model.throttle import ResyncPriority, ThrottleSettings
from repl.core.resync import pace, source
from repl.core.resync.source import CHUNK_BYTES, WINDOW_BYTES
from repl.core.wire import Type
from tests.core.asking import promote
from tests.core.every_phase import at, behind_pair
from tests.core.pair_of_cores import BLOCK, EXTENT, SIZE, Node, Pair, data, established_pair


def resyncing() -> Node:
    """alpha, source of a resync whose chunks are asked for and not read yet."""
    return at("source")


def finish(node: Node) -> None:
    node.hold_copies = False
    node.pair.run()
    assert node.peer_state.phase is Phase.ESTABLISHED, node.peer_state.phase
    assert node.pair.equal()
    assert not node.broken and not node.other.broken


def dirty(node: Node) -> int:
    return node.volume.maps.dirty[node.peer_name].count


def kinds_since(node: Node, place: int) -> list[Type]:
    return [header.type for header in node.sent[place:]]


@pytest.mark.covers("drbd/storage-migration-uuid", "field/dirty-for-ever")
def test_a_finished_copy_leaves_two_equal_members_and_an_empty_map() -> None:
    node = resyncing()
    finish(node)
    assert dirty(node) == 0
    assert node.volume.record.generation.members == (11, 22)


def test_only_what_changed_is_looked_at() -> None:
    node = resyncing()
    finish(node)
    assert node.session.resync_sent_bytes <= EXTENT


def test_what_differs_everywhere_is_copied_and_hardly_compared(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(source, "CHUNK_BYTES", BLOCK)
    monkeypatch.setattr(source, "WINDOW_BYTES", 4 * BLOCK)
    pair = behind_pair()
    node, blocks = pair.alpha, SIZE // BLOCK
    for block in range(blocks):
        node.write(block * BLOCK, data(block % 250 + 1))
        pair.run()
    place = len(node.sent)
    pair.connect()
    finish(node)
    kinds = kinds_since(node, place)
    assert kinds.count(Type.RESYNC_WRITE) >= blocks
    assert 4 <= kinds.count(Type.DIGEST) < 12 + blocks // source.COMPARE_ONE_IN


@pytest.mark.covers("field/resync-ceiling")
def test_a_copy_never_asks_for_more_than_its_window() -> None:
    pair = Pair()
    pair.alpha.adopt()
    pair.run()
    pair.alpha.disk[:] = data(1, SIZE)
    pair.alpha.hold_copies = True
    pair.connect()
    pair.run()
    assert 0 < sum(job[2] for job in pair.alpha.copy_jobs) < WINDOW_BYTES + CHUNK_BYTES
    assert all(0 < job[2] <= CHUNK_BYTES for job in pair.alpha.copy_jobs)


@pytest.mark.covers("drbd/resync-merge-discards")
def test_many_small_discards_are_sent_as_one_hole_for_a_chunk() -> None:
    pair = established_pair()
    alpha = pair.alpha
    alpha.write(0, data(1, EXTENT))
    pair.run()
    pair.cut()
    for offset in range(0, EXTENT, BLOCK):
        alpha.write(offset, BLOCK, kind=WriteKind.TRIM)
    pair.advance(2.0)
    place = len(alpha.sent)
    pair.connect()
    pair.run()
    kinds = kinds_since(alpha, place)
    assert 0 < kinds.count(Type.RESYNC_ZERO) <= EXTENT // CHUNK_BYTES
    assert Type.RESYNC_WRITE not in kinds and Type.DIGEST not in kinds
    assert pair.equal()


@pytest.mark.covers("drbd/c-min-rate", "field/resync-starved")
def test_writing_clients_leave_a_copy_its_part_of_the_window(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A copy that made way for every write would take days beside a busy application."""
    window_bytes = 4 * CHUNK_BYTES
    monkeypatch.setattr("repl.core.resync.source.WINDOW_BYTES", window_bytes)
    pair = Pair()
    alpha = pair.alpha
    alpha.adopt()
    pair.run()
    alpha.disk[:] = data(1, SIZE)
    alpha.hold_copies = True
    pair.connect()
    pair.run()
    alpha.promote()
    pair.run()
    left_bytes = SIZE
    while alpha.copy_jobs:
        part_bytes = min(window_bytes // source.BUSY_WINDOW_PART, left_bytes)
        assert sum(job[2] for job in alpha.copy_jobs) >= part_bytes
        job, *alpha.copy_jobs = alpha.copy_jobs
        alpha.finish_copies([job])
        left_bytes -= job[2]
        alpha.write(job[1], data(2))
        pair.run()
    assert left_bytes == 0
    assert pair.equal()


@pytest.mark.parametrize("writes", [True, False])
def test_a_copy_takes_all_of_its_window_only_while_nobody_writes(writes: bool) -> None:
    pair = established_pair()
    alpha = pair.alpha
    pair.cut()
    for offset in range(0, SIZE, EXTENT):
        alpha.write(offset, data(1, EXTENT))
    pair.advance(2.0)
    alpha.hold_copies = True
    pair.connect()
    pair.run()
    if writes:
        alpha.write(0, data(2))
    first, alpha.copy_jobs = alpha.copy_jobs, []
    alpha.finish_copies(first)
    pair.run()
    asked = [job[2] for job in alpha.copy_jobs]
    part = source.BUSY_WINDOW_PART if writes else 1
    assert sum(asked) == WINDOW_BYTES // part
    assert max(asked) == CHUNK_BYTES // (source.BUSY_CHUNK_PART if writes else 1)


@pytest.mark.parametrize(("unpaced_bytes", "rests"), [(0, True), (SIZE, False)])
def test_only_a_long_copy_rests_for_the_clients_of_the_node(monkeypatch, unpaced_bytes, rests):
    monkeypatch.setattr(pace, "UNPACED_BYTES", unpaced_bytes)
    monkeypatch.setattr(source, "WINDOW_BYTES", EXTENT)
    pair = established_pair()
    alpha = pair.alpha
    alpha.volume.state.throttle.own = ThrottleSettings(priority=ResyncPriority.CLIENTS)
    pair.cut()
    for offset in range(0, SIZE, EXTENT):
        alpha.write(offset, data(1, EXTENT))
    pair.advance(2.0)
    alpha.volume.budget.on_clients(pair.now_s, 0.2, 0, 0.0)
    pair.connect()
    pair.run()
    assert (alpha.peer_state.phase is Phase.SOURCE) == rests
    pair.advance(1.0)
    finish(alpha)


# Writes and chunks.


def test_chunk_before_write() -> None:
    """A chunk read before a write and queued behind it would bring the old bytes back."""
    node = resyncing()
    old, node.copy_jobs = node.copy_jobs, []
    before = bytes(node.disk)
    op = node.write(0, data(7))
    node.pair.run()
    assert op in node.replies
    now, node.disk = node.disk, bytearray(before)
    place = len(node.sent)
    node.finish_copies(old[:1])
    node.disk = now
    assert not {Type.RESYNC_WRITE, Type.DIGEST, Type.RESYNC_ZERO} & set(kinds_since(node, place))
    node.finish_copies(old[1:])
    finish(node)
    assert node.other.disk[0] == 7


@pytest.mark.covers("field/write-races-resync")
def test_a_stale_chunk_is_read_again() -> None:
    node = resyncing()
    asked = {job[1] for job in node.copy_jobs}
    node.write(0, data(7))
    node.pair.run()
    node.hold_copies = False
    jobs, node.copy_jobs = node.copy_jobs, []
    node.hold_copies = True
    node.finish_copies(jobs)
    node.pair.run()
    assert [job[1] for job in node.copy_jobs] == [0]
    assert 0 in asked
    finish(node)


@pytest.mark.covers("field/false-verify", "field/write-races-resync")
def test_no_chunk_is_read_under_a_write_that_the_local_disk_does_not_have() -> None:
    pair = behind_pair()
    pair.alpha.hold_disk = pair.alpha.hold_copies = True
    pair.alpha.write(0, data(7))
    pair.run()
    pair.connect()
    pair.run()
    assert all(job[1] > 0 for job in pair.alpha.copy_jobs)
    pair.alpha.hold_disk = False
    finish(pair.alpha)


@pytest.mark.covers("drbd/busy-resync-start", "drbd/write-during-resync")
def test_a_write_that_waits_only_for_the_peer_does_not_hold_up_the_copy() -> None:
    """It waits for the settle, so that a settle that waited for it would never end."""
    pair = established_pair()
    pair.alpha.write(0, data(1))
    pair.run()
    pair.cut()
    op = pair.alpha.write(0, data(2))
    pair.run()
    pair.connect()
    pair.run()
    assert pair.alpha.peer_state.phase is Phase.ESTABLISHED
    assert op in pair.alpha.replies
    assert pair.equal()


def first_two_swapped(jobs: list[CopyJob]) -> list[CopyJob]:
    """Return them as two threads may leave them."""
    return [jobs[1], jobs[0], *jobs[2:]]


def zeroed_alone() -> Pair:
    """alpha zeroed its first extent while it was alone; beta has other bytes there."""
    pair = established_pair()
    pair.alpha.write(0, data(5, EXTENT))
    pair.run()
    pair.cut()
    pair.alpha.write(0, EXTENT, kind=WriteKind.TRIM)
    pair.advance(2.0)
    assert pair.alpha.volume.record.alone
    pair.alpha.hold_copies = True
    return pair


@pytest.mark.parametrize("reordered", [sorted, partial(sorted, reverse=True), first_two_swapped])
def test_chunks_asked_for_before_a_hole_was_known_do_not_send_it_again(
    monkeypatch: pytest.MonkeyPatch, reordered: Callable[[list[CopyJob]], list[CopyJob]]
) -> None:
    """Where zeroes have to be written, the target would write them as often as chunks fit into the
    window. Several threads read, and end in any order."""
    monkeypatch.setattr(source, "CHUNK_BYTES", BLOCK)
    pair = zeroed_alone()
    place = len(pair.alpha.sent)
    pair.connect()
    pair.run()
    assert len(pair.alpha.copy_jobs) > 2
    pair.alpha.copy_jobs[:] = reordered(pair.alpha.copy_jobs)
    finish(pair.alpha)
    zeroes = [each.length for each in pair.alpha.sent[place:] if each.type is Type.RESYNC_ZERO]
    assert EXTENT <= sum(zeroes) < 2 * EXTENT


def test_a_hole_does_not_reach_over_a_write_launched_after_it_was_asked_for() -> None:
    pair = zeroed_alone()
    node = pair.alpha
    pair.connect()
    pair.run()
    node.hold_disk = True
    op = node.write(2 * CHUNK_BYTES, data(7))
    pair.run()
    assert [job.op for job in node.disk_jobs] == [op]
    node.hold_copies = False
    pair.run()
    node.hold_disk = False
    finish(node)
    assert node.other.disk[2 * CHUNK_BYTES] == 7


def test_a_hole_does_not_reach_over_a_write_that_was_in_flight_when_it_was_asked_for() -> None:
    """The write is behind the chunk's own blocks, and not on the disk that was asked for holes."""
    pair = zeroed_alone()
    node = pair.alpha
    node.hold_disk = True
    node.write(2 * CHUNK_BYTES, data(7))
    pair.run()
    pair.connect()
    pair.run()
    assert node.peer_state.phase is Phase.SOURCE
    node.hold_copies = False
    pair.run()
    node.hold_disk = False
    finish(node)
    assert pair.beta.disk[2 * CHUNK_BYTES] == 7


@pytest.mark.covers("drbd/busy-resync", "drbd/resync-initial")
def test_writes_during_a_copy_are_mirrored_and_the_copy_ends_equal() -> None:
    pair = Pair()
    pair.alpha.adopt()
    pair.run()
    pair.alpha.disk[:] = data(1, SIZE)
    assert promote(pair.alpha) == ""
    pair.connect()
    ops = []
    for step in range(200):
        if step % 3 == 0:
            offset = (step * 37 % 1000) * BLOCK + step
            kind = WriteKind.TRIM if step % 9 == 0 else WriteKind.WRITE
            what: int | bytes = 9000 if kind is WriteKind.TRIM else data(step % 250, 9000)
            ops.append(pair.alpha.write(offset, what, kind=kind))
        for node in pair.nodes:
            node.step()
    finish(pair.alpha)
    assert sorted(map(str, pair.alpha.replies)) == sorted(ops)


# Bits.


@pytest.mark.covers("field/dirty-map-emptied")
def test_a_dirty_bit_is_cleared_only_at_the_targets_durable_watermark() -> None:
    node = resyncing()
    before = dirty(node)
    node.other.hold_syncs = True
    node.hold_copies = False
    node.pair.run()
    assert node.peer_state.acked_seq == node.peer_state.sent_seq > 0, "everything is applied"
    assert dirty(node) == before
    assert node.peer_state.phase is Phase.SOURCE, "and the copy has not ended"
    node.other.hold_syncs = False
    finish(node)
    assert dirty(node) == 0


def test_an_equal_digest_clears_its_bit_only_when_durable_there() -> None:
    node = at("settle-target").other
    before = dirty(node)
    assert before
    node.other.hold_syncs = True
    node.hold_copies = False
    node.pair.run()
    assert dirty(node) == before
    node.other.hold_syncs = False
    finish(node)
    assert dirty(node) == 0


@pytest.mark.covers("drbd/resync-interrupt-conflict")
def test_a_cut_in_the_middle_loses_no_dirty_bit() -> None:
    node = resyncing()
    before = dirty(node)
    node.other.hold_syncs = True
    node.hold_copies = False
    node.pair.run()
    node.write(3 * EXTENT, data(4))
    node.pair.run()
    node.pair.cut()
    assert dirty(node) == before + 1
    node.other.hold_syncs = False
    node.pair.run()
    node.pair.connect()
    finish(node)


def test_a_source_killed_in_the_middle_still_knows_what_to_copy() -> None:
    node = resyncing()
    before = dirty(node)
    node.pair.restart(node)
    node.hold_copies = False
    node.pair.run()
    assert dirty(node) >= before
    node.pair.connect()
    finish(node)


@pytest.mark.covers("drbd/resync-interrupt-variants")
def test_an_interrupted_copy_goes_on_by_the_map() -> None:
    node = resyncing()
    node.pair.restart(node.other)
    node.pair.run()
    node.pair.connect()
    finish(node)
    assert node.peer_state.decision is not None
    assert node.peer_state.decision.rule == "ancestor"


# The end.


def test_a_copy_does_not_end_before_this_node_is_durable_too() -> None:
    """A target that becomes a member must not hold on disk what its source could still lose."""
    node = resyncing()
    node.hold_syncs = True
    node.hold_copies = False
    node.pair.run()
    assert node.peer_state.phase is Phase.SOURCE
    node.hold_syncs = False
    finish(node)


@pytest.mark.covers("drbd/brief-resync-oos", "field/dirty-behind-cursor")
def test_bits_that_appear_before_the_end_are_looked_at_again() -> None:
    node = resyncing()
    node.other.hold_syncs = True
    node.hold_copies = False
    node.pair.run()
    node.volume.maps.dirty["beta"].mark(3 * EXTENT, BLOCK)
    node.disk[3 * EXTENT] = 9
    node.other.hold_syncs = False
    finish(node)
    assert node.other.disk[3 * EXTENT] == 9


def test_a_settle_ends_with_the_marks_cleared_on_both_sides() -> None:
    pair = established_pair()
    pair.alpha.write(0, data(5))
    pair.run()
    pair.restart(pair.beta, power_loss=True)
    pair.run()
    assert pair.beta.volume.record.cache_lost
    pair.connect()
    pair.run()
    assert pair.equal()
    for node in pair.nodes:
        assert not node.metadata.record.cache_lost
        assert not node.volume.state.intents.suspect.count


def test_wrong_crash_mark() -> None:
    """The primary loses power, its peer only the process: the peer is source and w survives."""
    pair = established_pair()
    pair.alpha.write(0, data(5))
    pair.run()
    assert pair.alpha.durable[0] == 0
    pair.restart(pair.alpha, power_loss=True)
    pair.restart(pair.beta)
    pair.run()
    pair.connect()
    pair.run()
    assert pair.alpha.disk[0] == pair.beta.disk[0] == 5
    assert pair.alpha.peer_state.phase is Phase.ESTABLISHED


def test_join_without_sync() -> None:
    """A joined member holds on disk all that was flushed before it joined."""
    node = resyncing()
    node.hold_copies = False
    node.pair.run()
    assert node.volume.record.generation.members == (11, 22)
    node.pair.restart(node.other, power_loss=True)
    assert node.other.disk[0] == 1
