"""The holder of a volume, and what its device shows to be served. See docs/internals/holder.md."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from repl.messages.fences import fence_of

HOLDER_CHARACTERS_MAX: Final = 64


@dataclass(frozen=True, slots=True)
class Hold:
    """A node that may use the volume, and the number that it was given."""

    node: str = ""
    number: int = 0


@dataclass(frozen=True, slots=True)
class Holds:
    """The holds on a volume: none, one, or two during a migration."""

    #: Oldest first. The second of two always has `last_number`.
    current: tuple[Hold, ...] = ()
    #: The last number that was issued.
    last_number: int = 0
    #: Whether the first hold is, or has been, one of two.
    was_shared: bool = False

    @property
    def nodes(self) -> list[str]:
        return [hold.node for hold in self.current]

    @property
    def first(self) -> Hold:
        """The oldest hold. Without any, it has no node and the last number."""
        return self.current[0] if self.current else Hold("", self.last_number)

    @property
    def second(self) -> Hold | None:
        return self.current[1] if len(self.current) > 1 else None

    @property
    def needs_new_marks(self) -> bool:
        """Whether a release that stores only one node and one number would lose a hold."""
        return self.first.number != self.last_number

    def of(self, node: str) -> Hold | None:
        return next((hold for hold in self.current if hold.node == node), None)

    def keeping(self, *nodes: str) -> Holds:
        """Return what is left when the holds of all other nodes end."""
        kept = tuple(hold for hold in self.current if hold.node in nodes)
        return Holds(kept, self.last_number, self.was_shared and bool(kept))

    def without(self, node: str) -> Holds:
        return self.keeping(*(other for other in self.nodes if other != node))

    def adding(self, hold: Hold) -> Holds:
        assert len(self.current) < 2 and hold.number > self.last_number, (self, hold)
        return Holds((*self.current, hold), hold.number, was_shared=bool(self.current))

    def after_fence(self, meant: Hold, new_number: int) -> Holds | None:
        """Return the holds that shut the node of `meant` out. None if it has another hold now.

        Beside another holder no fence is needed, because that holder keeps the node out.
        """
        if self.of(meant.node) is None:
            return self
        if meant not in self.current:
            return None
        left = self.without(meant.node)
        return left if left.current else left.adding(Hold(fence_of(meant.node), new_number))


def are_marks_possible(holder: str, number: int, second_holder: str, shared_number: int) -> bool:
    """Return whether these marks of a generation describe holds that a primary can have made."""
    if second_holder:
        return holder not in ("", second_holder) and 0 < shared_number < number
    return shared_number <= (number if holder else 0)


@dataclass(frozen=True, slots=True)
class Dismissal:
    """Close the connections of one holder, and report when none of their requests is left."""

    node: str
    #: It identifies the report.
    number: int


@dataclass(frozen=True, slots=True)
class Ticket:
    """A device's hold, with the volume and the newest generation that the device has seen."""

    hold: Hold
    volume_id: int
    counter: int
