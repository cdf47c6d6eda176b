"""The setting `read_check`, and what the checks of clients' reads have counted."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto

#: The blocks that differ from their stored digests: by its offset, the digest that each one has.
Mismatches = dict[int, bytes]


class ReadCheck(Enum):
    """What a read does about the stored digests of its blocks."""

    #: Compare and heal. Serve a mismatch about which no peer can be asked.
    HEAL = "heal"
    #: Like `HEAL`, but fail such a read.
    STRICT = "strict"
    OFF = "off"


class Answer(Enum):
    """What the engine does with a read that has met a mismatch."""

    SERVE = auto()
    FAIL = auto()
    #: Drop the data. The core tells when to read again.
    WAIT = auto()


@dataclass(slots=True)
class ReadCounts:
    """The clients' reads since this process started."""

    #: The bytes that were served, and those of them that were compared with a digest.
    read_bytes: int = 0
    checked_bytes: int = 0
    #: The blocks of this replica that were healed because a client read them.
    healed_blocks: int = 0
    #: The blocks that contradict their digests now, and that no peer could heal or judge.
    unhealed_blocks: int = 0
    #: The blocks that contradict their digests now, and are the same on all replicas.
    agreed_blocks: int = 0
    #: The checks of mismatches that have not ended.
    open_checks: int = 0
    #: Whether an unhealed block has ever stayed off the list of damage. It may be forgotten by now.
    has_left_unlisted: bool = False
