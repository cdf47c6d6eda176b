"""The name of a fence: a holder that is no node, and keeps one node from holding the volume."""

from __future__ import annotations

import zlib
from typing import Final

#: No node's name has a colon.
FENCED: Final = "fenced:"


def fence_of(node: str) -> str:
    """Return the holder that takes a fenced node's place. It has at most 64 characters."""
    return FENCED + (node if len(node) <= 56 else f"{node[:48]}:{zlib.crc32(node.encode()):08x}")
