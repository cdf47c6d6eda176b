"""The notes that the volumes of two nodes exchange through Pacemaker when their link is down.

A node keeps all its notes in one private, transient attribute, so one query serves every volume.
Such an attribute is not in the CIB, and ends with the node's membership.
"""

from __future__ import annotations

import re
from typing import Final
from urllib.parse import parse_qsl, urlencode

from repl.node.supervisor.pacemaker import tools

ATTRIBUTE: Final = "repl-notes"
#: Any program on the peer can set its attribute. A note of another form is ignored.
_NOTE: Final = re.compile(r"[A-Za-z0-9:._-]{1,100}", re.ASCII)


class Notes:
    """The notes of `node`, and those of the other nodes. One task at a time may use it."""

    def __init__(self, node: str) -> None:
        self._node = node
        self._own: dict[str, str] = {}
        #: The value that Pacemaker last showed or took for this node.
        self._published = ""

    def set(self, volume: str, note: str) -> None:
        """Choose the volume's note for the next `publish`; "" for none."""
        self._own[volume] = note

    @property
    def is_published(self) -> bool:
        """Whether Pacemaker has the notes that were chosen, as far as is known."""
        return self._value() == self._published

    def _value(self) -> str:
        return urlencode(sorted(pair for pair in self._own.items() if pair[1]), safe=":")

    async def publish(self) -> None:
        """Write the notes if they have changed. Raises PacemakerError."""
        if (value := self._value()) != self._published:
            await tools.write_attribute(ATTRIBUTE, value, is_private=True)
            self._published = value

    async def read(self) -> dict[tuple[str, str], str]:
        """Return the notes by node and volume. Raises PacemakerError.

        If Pacemaker has lost this node's, or has an earlier daemon's, `publish` then repairs that.
        """
        values = await tools.read_attribute(ATTRIBUTE)
        self._published = values.get(self._node, "")
        return {
            (node, volume): note
            for node, value in values.items()
            for volume, note in parse_qsl(value)
            if _NOTE.fullmatch(note)
        }
