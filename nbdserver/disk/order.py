"""The order of disk operations that are in flight together. Pure code without I/O.

A disk completes operations in any order. `Order` holds an operation back until the result is the
same as if all had run one after the other:

- An operation waits for every earlier one that it overlaps, unless both only read.
- A sync waits for every earlier operation with `holds_sync`. The kernel's sync covers only the
  writes that were complete when it began. Nothing waits for a sync.

Operations are kept in buckets by offset, so that each is compared only with its neighbours.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from mypy_extensions import i64

_BUCKET_SHIFT: Final = 18
#: A power of two. Offsets that lie far apart may share a bucket.
_BUCKETS: Final = 256
#: The bucket of all operations that cross the border between two others.
_WIDE: Final = _BUCKETS


class Claim:
    """An operation's use of the bytes from `start` to `end`. `changes` is false for a read."""

    def __init__(self, start: i64, end: i64, changes: bool, holds_sync: bool) -> None:
        self.start = start
        self.end = end
        self.changes = changes
        self.holds_sync = holds_sync
        #: The number of earlier operations that must end before this one begins.
        self.waits: i64 = 0
        #: The later operations that count this one in their `waits`, oldest first.
        self.followers: list[Claim] | None = None
        #: The links of `Order`'s lists: that of all claims, and that of one bucket.
        self.older: Claim | None = None
        self.newer: Claim | None = None
        self.next_in_bucket: Claim | None = None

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
        # Linked lists, because compiled code then allocates nothing for a claim.
        self._buckets: list[Claim | None] = [None] * (_BUCKETS + 1)
        self._newest: Claim | None = None
        #: The number of claims with `changes`.
        self.changing: i64 = 0

    def claims(self) -> list[Claim]:
        """Return all claims, oldest first."""
        found, claim = [], self._newest
        while claim is not None:
            found.append(claim)
            claim = claim.older
        found.reverse()
        return found

    def is_clear(self, start: i64, end: i64, changes: bool) -> bool:
        """Return whether such an operation may run at once. It must end before the next `add`."""
        if self._newest is None or not (changes or self.changing):
            return True
        return self._conflicts(start, end, changes) is None

    def add(self, claim: Claim) -> bool:
        """Queue an operation, and return whether it may begin. If not, `remove` releases it."""
        assert claim.start < claim.end
        if claim.changes or self.changing:
            conflicts = self._conflicts(claim.start, claim.end, claim.changes)
            if conflicts is not None:
                for earlier in conflicts:
                    claim.follow(earlier)
        self._link(claim)
        return not claim.waits

    def add_sync(self, sync: Claim) -> bool:
        """Queue a sync, and return whether it may begin. It needs no `remove`."""
        for earlier in self.claims():
            if earlier.holds_sync:
                sync.follow(earlier)
        return not sync.waits

    def remove(self, claim: Claim) -> list[Claim] | None:
        """Record that an operation has ended. Return those that may begin now, oldest first."""
        assert claim.waits <= 0, "an operation ended before it could begin"
        self._unlink(claim)
        if claim.followers is None:
            return None
        for follower in claim.followers:
            follower.waits -= 1
        return [follower for follower in claim.followers if not follower.waits]

    def advance(self, claim: Claim, start: i64) -> list[Claim]:
        """Record that a running operation is done with the bytes before `start`; see `remove`."""
        assert claim.start <= start < claim.end and not claim.holds_sync
        followers = claim.followers or []
        staying = [follower for follower in followers if follower.end > start]
        claim.followers = [follower for follower in followers if follower.end <= start]
        released = self.remove(claim)
        claim.start, claim.followers = start, staying
        self._link(claim)
        return released or []

    def withdraw(self, claims: Sequence[Claim]) -> list[Claim]:
        """Remove operations that have not begun. Return those that waited only for them."""
        for claim in claims:
            assert claim.waits > 0
            claim.waits = -1  # It stays among the followers of others, and never reaches 0.
        return [released for claim in claims for released in self.remove(claim) or []]

    def _link(self, claim: Claim) -> None:
        key, newest = _key(claim.start, claim.end), self._newest
        claim.next_in_bucket, claim.older = self._buckets[key], newest
        if newest is not None:
            newest.newer = claim
        self._buckets[key] = self._newest = claim
        if claim.changes:
            self.changing += 1

    def _unlink(self, claim: Claim) -> None:
        key = _key(claim.start, claim.end)
        before = self._buckets[key]
        if before is claim:
            self._buckets[key] = claim.next_in_bucket
        else:
            while before is not None and before.next_in_bucket is not claim:
                before = before.next_in_bucket
            assert before is not None, "the operation is not queued"
            before.next_in_bucket = claim.next_in_bucket
        older, newer = claim.older, claim.newer
        if older is not None:
            older.newer = newer
        if newer is None:
            self._newest = older
        else:
            newer.older = older
        claim.older = claim.newer = claim.next_in_bucket = None
        if claim.changes:
            self.changing -= 1

    def _conflicts(self, start: i64, end: i64, changes: bool) -> list[Claim] | None:
        """Return the claims that such an operation must follow, or None if there is none."""
        key = _key(start, end)
        if key == _WIDE:
            return [each for each in self.claims() if _conflict(each, start, end, changes)] or None
        found = _collect(self._buckets[key], start, end, changes, None)
        return _collect(self._buckets[_WIDE], start, end, changes, found)


def _key(start: i64, end: i64) -> i64:
    first = start >> _BUCKET_SHIFT
    if first != (end - 1) >> _BUCKET_SHIFT:
        return _WIDE
    return first & (_BUCKETS - 1)


def _conflict(other: Claim, start: i64, end: i64, changes: bool) -> bool:
    return other.start < end and start < other.end and (changes or other.changes)


def _collect(
    other: Claim | None, start: i64, end: i64, changes: bool, found: list[Claim] | None
) -> list[Claim] | None:
    while other is not None:
        if _conflict(other, start, end, changes):
            found = found or []
            found.append(other)
        other = other.next_in_bucket
    return found
