"""Chunks come back when the last holder lets go, and the budgets add up."""

from __future__ import annotations

import errno
import mmap
import random

import pytest

from nbdserver.buffers import (
    CHUNK_BYTES,
    CHUNK_BYTES_MAX,
    HUGE_CHUNKS_MAX,
    ByteBudget,
    Chunk,
    ChunkPool,
)
from nbdserver.errors import LocalError
from nbdserver.limits import Limits
from nbdserver.protocol import REQUEST_BYTES

MIB = 1 << 20


def a_pool(limit: int = 512 * MIB, out: int = 128 * MIB, spare: int = 4 * MIB) -> ChunkPool:
    return ChunkPool(ByteBudget(limit), out, spare)


def taken(pool: ChunkPool, capacity: int = CHUNK_BYTES) -> Chunk:
    chunk = pool.take(capacity)
    assert chunk is not None
    return chunk


def test_chunk_returns_to_its_pool_with_the_last_release() -> None:
    pool = a_pool()
    chunk = taken(pool)
    chunk.retain()
    chunk.release()
    assert pool.out_bytes == CHUNK_BYTES
    chunk.release()
    assert pool.out_bytes == 0
    assert taken(pool) is chunk


def test_one_release_too_many_is_our_own_error() -> None:
    chunk = taken(a_pool())
    chunk.release()
    with pytest.raises(LocalError):
        chunk.release()


@pytest.mark.parametrize(("payload_bytes", "depth"), [(MIB, 16), (4 * MIB, 4), (16 * MIB, 1)])
def test_stream_of_large_writes_gets_the_same_buffers_again(payload_bytes: int, depth: int) -> None:
    """A new one costs a page fault and a cleared page for every 4 KiB."""
    pool = a_pool(spare=Limits().spare_buffer_bytes)
    first = {taken(pool, REQUEST_BYTES + payload_bytes) for _ in range(depth)}
    for chunk in first:
        chunk.release()
    assert {taken(pool, REQUEST_BYTES + payload_bytes) for _ in range(depth)} == first


def test_small_spares_make_way_when_writes_become_larger() -> None:
    pool = a_pool(spare=4 * MIB)
    for chunk in [taken(pool) for _ in range(3)]:
        chunk.release()
    large = taken(pool, 3 * MIB)
    large.release()
    assert taken(pool, 3 * MIB) is large
    assert pool.budget.used_bytes == 3 * MIB


def test_length_that_nobody_bounded_is_refused_loudly() -> None:
    with pytest.raises(LocalError):
        a_pool().take(CHUNK_BYTES_MAX + 1)


def test_first_chunk_is_to_be_had_when_the_budget_is_spent() -> None:
    pool = a_pool(limit=0)
    first = taken(pool)
    assert pool.take() is None
    first.release()
    assert taken(pool) is first


def test_allowance_comes_back_with_a_chunk_that_is_not_kept() -> None:
    pool = a_pool(limit=0, spare=0)
    for _ in range(3):
        taken(pool).release()


def test_large_chunk_is_charged_for_what_exceeds_the_allowance() -> None:
    pool = a_pool()
    chunk = taken(pool, 32 * MIB)
    assert pool.budget.used_bytes == 32 * MIB - CHUNK_BYTES
    chunk.release()
    assert pool.budget.used_bytes == 0


@pytest.mark.covers("nbd/limit-buffers")
def test_pool_gives_no_more_than_its_own_limit() -> None:
    pool = a_pool(out=3 * CHUNK_BYTES)
    chunks = [taken(pool) for _ in range(3)]
    assert pool.take() is None
    chunks[0].release()
    assert pool.take() is chunks[0]


def test_chunk_that_came_back_last_is_given_out_first() -> None:
    pool = a_pool()
    chunks = [pool.take(), pool.take(), pool.take()]
    for chunk in chunks:
        assert chunk is not None
        chunk.release()
    assert pool.take() is chunks[2]
    assert pool.take() is chunks[1]


def test_spares_of_one_pool_are_released_for_another() -> None:
    budget = ByteBudget(4 * MIB)
    hoarder = ChunkPool(budget, 128 * MIB, 4 * MIB)
    for chunk in [taken(hoarder) for _ in range(3)]:
        chunk.release()
    assert budget.used_bytes == 2 * CHUNK_BYTES
    other = ChunkPool(budget, 128 * MIB, 4 * MIB)
    assert taken(other, 4 * MIB).capacity == 4 * MIB


def test_whoever_waits_longest_is_called_until_it_is_served() -> None:
    budget = ByteBudget(100)
    first, second, late = (ChunkPool(budget, 128 * MIB, 0) for _ in range(3))
    calls: list[int] = []
    assert budget.take(100, late)
    assert not budget.take(1, first)
    budget.wait(first, lambda: calls.append(1))
    budget.wait(second, lambda: calls.append(2))
    budget.give(10)
    assert calls == [1]
    # What it needs is more than that, and nobody takes it away.
    assert not budget.take(1, second)
    assert not budget.take(1, late)
    budget.wait(first, lambda: calls.append(1))
    budget.give(10)
    assert calls == [1, 1]
    assert budget.take(20, first)
    budget.served(first)
    assert calls == [1, 1, 2]
    second.close()
    budget.give(30)
    assert calls == [1, 1, 2]
    assert budget.take(30, late)


def test_nobody_keeps_spares_while_somebody_waits() -> None:
    pool = a_pool()
    first, second = taken(pool), taken(pool)
    pool.budget.wait(a_pool(), lambda: None)
    second.release()
    assert pool.budget.used_bytes == 0
    first.release()


def test_spares_are_released_as_soon_as_a_client_waits() -> None:
    pool = a_pool()
    first, second = taken(pool), taken(pool)
    first.release()
    second.release()
    calls: list[int] = []
    pool.budget.wait(a_pool(), lambda: calls.append(1))
    assert pool.budget.used_bytes == 0
    assert calls == [1]


def test_allowance_outlives_a_shortage() -> None:
    pool = a_pool(limit=4 * MIB)
    taken(pool).release()
    assert pool.budget.take(2 * MIB, pool)
    large = taken(pool, 3 * MIB)
    assert pool.budget.used_bytes == 5 * MIB - CHUNK_BYTES
    large.release()
    assert pool.budget.take(4 * MIB - pool.budget.used_bytes, pool)
    taken(pool)


def test_closed_pool_frees_what_comes_back_late() -> None:
    pool = a_pool()
    chunks = [taken(pool) for _ in range(3)]
    pool.close()
    for chunk in chunks:
        chunk.release()
    assert pool.budget.used_bytes == 0


def no_memory(*_arguments: object, **_options: object) -> None:
    raise OSError(errno.ENOMEM, "Cannot allocate memory")


def test_buffer_for_which_there_is_no_memory_costs_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    pool = a_pool(limit=64 * MIB)
    for _ in range(3):
        with monkeypatch.context() as patched:
            patched.setattr(mmap, "mmap", no_memory)
            with pytest.raises(OSError, match="allocate"):
                pool.take(30 * MIB)
    assert (pool.budget.used_bytes, pool.out_bytes) == (0, 0)
    taken(pool)
    assert pool.budget.used_bytes == 0


def test_buffer_is_kept_where_no_memory_is_left_to_exchange_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    pool = a_pool()
    large = taken(pool, 4 * MIB)
    before = pool.budget.used_bytes, pool.out_bytes
    with monkeypatch.context() as patched:
        patched.setattr(mmap, "mmap", no_memory)
        # Another client's want of bytes asks for this, and must not end with an error of ours.
        assert pool.exchange(large) is None
    assert (pool.budget.used_bytes, pool.out_bytes) == before
    large.release()
    pool.close()
    assert pool.budget.used_bytes == 0


def test_charges_add_up_over_any_order_of_holds() -> None:
    chance = random.Random(7)
    budget = ByteBudget(64 * MIB)
    pools = [ChunkPool(budget, 40 * MIB, 3 * MIB) for _ in range(3)]
    out: list[Chunk] = []
    for _ in range(2000):
        if out and chance.random() < 0.5:
            out.pop(chance.randrange(len(out))).release()
        else:
            chunk = chance.choice(pools).take(chance.choice((0, MIB, 2 * MIB, 20 * MIB)))
            if chunk is not None:
                out.append(chunk)
        assert 0 <= budget.used_bytes <= budget.limit_bytes
    for chunk in out:
        chunk.release()
    for pool in pools:
        pool.close()
    assert budget.used_bytes == 0


def test_only_a_few_chunks_for_large_requests_take_a_huge_page():
    budget = ByteBudget()
    for _ in range(2):  # the second pool finds all given back
        pool = ChunkPool(budget, 64 << 20, 4 << 20)
        chunks = [pool.take(size) for size in (4096, 8 << 20, *[1 << 20] * (HUGE_CHUNKS_MAX + 1))]
        assert [each.is_huge for each in chunks] == [False, False, *[True] * HUGE_CHUNKS_MAX, False]
        for chunk in chunks:
            assert len(chunk.view) == chunk.capacity
            chunk.release()
        pool.close()
