"""A queue that compiled code handles natively. Each operation on a `deque` is a generic call."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Generic, TypeVar

if TYPE_CHECKING:
    from mypy_extensions import i64

T = TypeVar("T")


class Fifo(Generic[T]):
    """A ring of `count` elements that grows as needed."""

    def __init__(self) -> None:
        #: Its length is a power of two.
        self._ring: list[Any] = [None] * 8
        self._mask: i64 = 7
        self._head: i64 = 0
        self.count: i64 = 0

    def append(self, element: T) -> None:
        """Add an element behind the others."""
        self._make_room()
        self._ring[(self._head + self.count) & self._mask] = element
        self.count += 1

    def appendleft(self, element: T) -> None:
        """Add an element before the others."""
        self._make_room()
        self._head = (self._head - 1) & self._mask
        self._ring[self._head] = element
        self.count += 1

    def first(self) -> T:
        """Return the oldest element. There must be one."""
        assert self.count
        element: T = self._ring[self._head]
        return element

    def popleft(self) -> T:
        """Remove and return the oldest element. There must be one."""
        element = self.first()
        self._ring[self._head] = None
        self._head = (self._head + 1) & self._mask
        self.count -= 1
        return element

    def take_all(self) -> list[T]:
        """Remove and return all elements, oldest first."""
        count: int = self.count
        return [self.popleft() for _ in range(count)]

    def _make_room(self) -> None:
        if self.count > self._mask:
            ring = self._ring
            self._ring = ring[self._head :] + ring[: self._head] + [None] * len(ring)
            self._head, self._mask = 0, len(self._ring) - 1
