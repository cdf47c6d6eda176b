"""The holder of a volume, and what its device shows to be served. See docs/internals/holder.md."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

HOLDER_CHARACTERS_MAX: Final = 64


@dataclass(frozen=True, slots=True)
class Hold:
    """The node that alone may use the volume, or "", and the last number that was issued."""

    node: str = ""
    number: int = 0


@dataclass(frozen=True, slots=True)
class Ticket:
    """A device's hold, with the volume and the newest generation that the device has seen."""

    hold: Hold
    volume_id: int
    counter: int
