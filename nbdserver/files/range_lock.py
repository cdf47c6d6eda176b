"""Ordering of requests that overlap a long operation (WRITE_ZEROES or TRIM).

Zeroing a range can take minutes and many steps. A request that overlaps the range is held until the
operation is done with the request's part of it. A later request that overlaps a held request is
held too, so overlapping requests run in arrival order. All other requests proceed at once.

Each byte has at most one owner: the newest running or held request that covers it. A new request
waits only for the owners of its range, because those in turn wait for all earlier requests. A count
of these owners is therefore enough, and the cost does not grow quadratically with the number of
held requests.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from heapq import heapify, heappop, heappush
from typing import Final

from nbdserver.protocol import NBD_CMD_TRIM, NBD_CMD_WRITE_ZEROES
from nbdserver.requests import Request

_LONG: Final = frozenset((NBD_CMD_TRIM, NBD_CMD_WRITE_ZEROES))


class _Held:
    """A running or held request. Its range is finished up to `position`."""

    __slots__ = ("end", "number", "position", "request", "start", "waiters", "waits_for")

    def __init__(self, request: Request, number: int) -> None:
        self.request = request
        self.number = number
        self.start = request.offset
        self.end = request.offset + request.length
        self.position = request.offset
        self.waits_for = 0
        #: Heap of the requests that wait for this one, as (end offset, arrival number, request).
        #: The operation advances through its range, so it releases them in that order.
        self.waiters: list[tuple[int, int, _Held]] = []


class RangeLock:
    """The long operations on one export, and the requests that wait for them."""

    __slots__ = ("_count", "_ends", "_owners", "_starts", "_working")

    def __init__(self) -> None:
        self._working: dict[Request, _Held] = {}
        self._count = 0
        # Sorted, disjoint ranges and the owner of each, as parallel lists.
        self._starts: list[int] = []
        self._ends: list[int] = []
        self._owners: list[_Held] = []

    @property
    def busy(self) -> bool:
        """Whether a long operation is running. This cheap test lets callers skip `must_wait`."""
        return bool(self._working)

    def begin(self, request: Request) -> None:
        """Register `request` as a running long operation, until `end` is called for it.

        The request must have nothing to wait for. If `advance` or `end` released it, it is already
        registered and this call does nothing.
        """
        if request not in self._working:
            held = self._new(request)
            assert not self._blocking_owners(held), "two long operations on one range"
            self._claim(held)
            self._working[request] = held

    def must_wait(self, request: Request) -> bool:
        """Hold `request` if it overlaps a running or held request, and return whether it is held.

        A later call of `advance` or `end` releases a held request.
        """
        held = self._new(request)
        owners = self._blocking_owners(held)
        if not owners:
            return False
        held.waits_for = len(owners)
        for owner in owners:
            heappush(owner.waiters, (held.end, held.number, held))
        self._claim(held)
        return True

    def advance(self, request: Request, position: int) -> Sequence[Request]:
        """Record that `request` is finished up to `position`. Return the requests this releases.

        The caller must start them now, in the returned order, without calling `must_wait` again.
        Long operations among them are already registered as running.
        """
        held = self._working[request]
        held.position = position
        return self._release_waiters(held, position if position < held.end else None)

    def end(self, request: Request) -> Sequence[Request]:
        """Record that `request` is finished. Return the requests this releases; see `advance`."""
        held = self._working.pop(request)
        self._disown(held)
        return self._release_waiters(held, None)

    def _new(self, request: Request) -> _Held:
        self._count += 1
        return _Held(request, self._count)

    def _release_waiters(self, held: _Held, position: int | None) -> Sequence[Request]:
        """Release the requests that `held` no longer blocks, and return them in arrival order.

        `held` is finished up to `position`, or completely if that is None.
        """
        ready: list[tuple[int, _Held]] = []
        _free(held, position, ready)
        heapify(ready)
        released: list[Request] = []
        while ready:
            _, next_one = heappop(ready)
            request = next_one.request
            released.append(request)
            if request.command in _LONG:
                self._working[request] = next_one
            else:
                self._disown(next_one)
                freed: list[tuple[int, _Held]] = []
                _free(next_one, None, freed)
                for entry in freed:
                    heappush(ready, entry)
        return released

    def _blocking_owners(self, held: _Held) -> set[_Held]:
        """Return the owners that `held` must wait for."""
        first, stop = self._overlapping(held)
        end = held.end
        owners = self._owners[first:stop]
        return {each for each in owners if each.position < end and each.position < each.end}

    def _overlapping(self, held: _Held) -> tuple[int, int]:
        """Return the slice bounds (first, last + 1) of the ranges that `held` overlaps."""
        first = bisect_right(self._ends, held.start)
        return first, max(first, bisect_left(self._starts, held.end))

    def _claim(self, held: _Held) -> None:
        """Make `held` the owner of its range. Previous owners keep their parts outside it."""
        first, stop = self._overlapping(held)
        starts, ends, owners = [held.start], [held.end], [held]
        if first < stop:
            if self._starts[first] < held.start:
                starts.insert(0, self._starts[first])
                ends.insert(0, held.start)
                owners.insert(0, self._owners[first])
            if held.end < self._ends[stop - 1]:
                starts.append(held.end)
                ends.append(self._ends[stop - 1])
                owners.append(self._owners[stop - 1])
        self._replace(first, stop, starts, ends, owners)

    def _disown(self, held: _Held) -> None:
        """Remove the ranges that `held` still owns."""
        first, stop = self._overlapping(held)
        kept = [index for index in range(first, stop) if self._owners[index] is not held]
        self._replace(
            first,
            stop,
            [self._starts[index] for index in kept],
            [self._ends[index] for index in kept],
            [self._owners[index] for index in kept],
        )

    def _replace(
        self, first: int, stop: int, starts: list[int], ends: list[int], owners: list[_Held]
    ) -> None:
        self._starts[first:stop] = starts
        self._ends[first:stop] = ends
        self._owners[first:stop] = owners


def _free(held: _Held, position: int | None, ready: list[tuple[int, _Held]]) -> None:
    """Stop waiting for `held` in each waiter that ends at or before `position` (None: in all).

    A waiter that has no other owner to wait for is appended to `ready`.
    """
    waiters = held.waiters
    while waiters and (position is None or waiters[0][0] <= position):
        _, number, waiter = heappop(waiters)
        waiter.waits_for -= 1
        if not waiter.waits_for:
            ready.append((number, waiter))
