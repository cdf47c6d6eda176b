"""The order of disk operations that are in flight together. Pure code without I/O.

A disk completes operations in any order. `Order` holds an operation back until the result is the
same as if all had run one after the other:

- An operation waits for every earlier one that it overlaps, unless both only read.
- A sync waits for every earlier operation with `holds_sync`. The kernel's sync covers only the
  writes that were complete when it began. Nothing waits for a sync.

Operations are kept in buckets by offset, so that each is compared only with its neighbours.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Final

_BUCKET_SHIFT: Final = 18
#: Offsets that lie far apart may share a bucket.
_BUCKETS: Final = 256


class Claim:
    """An operation's use of the bytes from `start` to `end`. `changes` is false for a read."""

    def __init__(self, start: int, end: int, changes: bool, holds_sync: bool) -> None:
        self.start = start
        self.end = end
        self.changes = changes
        self.holds_sync = holds_sync
        #: The number of earlier operations that must end before this one begins.
        self.waits = 0
        #: The later operations that count this one in their `waits`, oldest first.
        self.followers: list[Claim] | None = None

    def follow(self, earlier: Claim) -> None:
        """Wait for `earlier`."""
        self.waits += 1
        if earlier.followers is None:
            earlier.followers = [self]
        else:
            earlier.followers.append(self)


class Order:
    """The operations of one file that are running or waiting, syncs excepted."""

    def __init__(self) -> None:
        #: All claims, oldest first, each with the bucket that it is in.
        self._claims: dict[Claim, list[Claim]] = {}
        self._buckets: defaultdict[int, list[Claim]] = defaultdict(list)
        #: The bucket of all operations that cross the border between two others.
        self._wide: list[Claim] = []
        #: The number of claims with `changes`.
        self.changing = 0

    def claims(self) -> list[Claim]:
        """Return all claims, oldest first."""
        return list(self._claims)

    def is_clear(self, start: int, end: int, changes: bool) -> bool:
        """Return whether such an operation may run at once. It must end before the next `add`."""
        if not self._claims or not (changes or self.changing):
            return True
        return not self._conflicts(self._bucket_of(start, end), start, end, changes)

    def add(self, claim: Claim) -> bool:
        """Queue an operation, and return whether it may begin. If not, `remove` releases it."""
        assert claim.start < claim.end
        bucket = self._bucket_of(claim.start, claim.end)
        has_neighbours = bucket or self._wide or bucket is self._wide
        if has_neighbours and (claim.changes or self.changing):
            for earlier in self._conflicts(bucket, claim.start, claim.end, claim.changes):
                claim.follow(earlier)
        self._enter(claim, bucket)
        return not claim.waits

    def add_sync(self, sync: Claim) -> bool:
        """Queue a sync, and return whether it may begin. It needs no `remove`."""
        for earlier in self._claims:
            if earlier.holds_sync:
                sync.follow(earlier)
        return not sync.waits

    def remove(self, claim: Claim) -> list[Claim] | None:
        """Record that an operation has ended. Return those that may begin now, oldest first."""
        assert claim.waits <= 0, "an operation ended before it could begin"
        bucket = self._claims.pop(claim)
        bucket.remove(claim)
        if claim.changes:
            self.changing -= 1
        if claim.followers is None:
            return None
        for follower in claim.followers:
            follower.waits -= 1
        return [follower for follower in claim.followers if not follower.waits]

    def advance(self, claim: Claim, start: int) -> list[Claim]:
        """Record that a running operation is done with the bytes before `start`; see `remove`."""
        assert claim.start <= start < claim.end and not claim.holds_sync
        followers = claim.followers or []
        staying = [follower for follower in followers if follower.end > start]
        claim.followers = [follower for follower in followers if follower.end <= start]
        released = self.remove(claim)
        claim.start = start
        claim.followers = staying
        self._enter(claim, self._bucket_of(start, claim.end))
        return released or []

    def withdraw(self, claims: Sequence[Claim]) -> list[Claim]:
        """Remove operations that have not begun. Return those that waited only for them."""
        for claim in claims:
            assert claim.waits > 0
            claim.waits = -1  # It stays among the followers of others, and never reaches 0.
        return [released for claim in claims for released in self.remove(claim) or []]

    def _bucket_of(self, start: int, end: int) -> list[Claim]:
        first = start >> _BUCKET_SHIFT
        if first != (end - 1) >> _BUCKET_SHIFT:
            return self._wide
        return self._buckets[first % _BUCKETS]

    def _enter(self, claim: Claim, bucket: list[Claim]) -> None:
        bucket.append(claim)
        self._claims[claim] = bucket
        if claim.changes:
            self.changing += 1

    def _conflicts(self, bucket: list[Claim], start: int, end: int, changes: bool) -> list[Claim]:
        """Return the claims that such an operation, which belongs in `bucket`, must follow."""
        others: Iterable[Claim] = self._claims if bucket is self._wide else bucket + self._wide
        return [
            other
            for other in others
            if other.start < end and start < other.end and (changes or other.changes)
        ]
