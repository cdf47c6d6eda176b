"""The holder of a volume, and what its device shows to be served. See docs/internals/holder.md."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from repl.messages.fences import fence_of

HOLDER_CHARACTERS_MAX: Final = 64


@dataclass(frozen=True, slots=True)
class Hold:
    """The node that alone may use the volume, or "", and the last number that was issued."""

    node: str = ""
    number: int = 0

    def after_fence(self, meant: Hold) -> Hold | None:
        """Return the hold that shuts the node of `meant` out. None if that has another hold now."""
        if self.node != meant.node:
            return self
        return Hold(fence_of(self.node), self.number + 1) if self == meant else None


@dataclass(frozen=True, slots=True)
class Ticket:
    """A device's hold, with the volume and the newest generation that the device has seen."""

    hold: Hold
    volume_id: int
    counter: int
