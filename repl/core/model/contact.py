"""What a process has learned from its peers. That tells how far its own record may be stale."""

from __future__ import annotations

import math
from typing import Final, NamedTuple

from repl.core.model.timeouts import SHORT_PAUSE_S
from repl.core.model.vouches import Vouches

#: A caller repeats a forced promotion that is refused for now. After so long, its command is over.
REPEAT_S_MAX: Final = 2.0


class RecordedGeneration(NamedTuple):
    """The generation that the arbiter's record names, and the node id that has the claim, or 0."""

    counter: int
    id: int
    claimed_by: int


class Contact:
    """This node's contact with its peers since its start, or since its last long pause."""

    def __init__(self, now_s: float, wall_clock_s: int, generation_id: int) -> None:
        #: A loss of contact that the record does not date was before this time.
        self.opened_wall_s = wall_clock_s
        #: When this process started, or came back from its last long pause.
        self.running_since_s = now_s
        #: The current generation at that time. Any later one was made since, and is not stale.
        self.generation_at_start = generation_id
        #: Whether this replica has had all of a peer's writes at some moment since that time.
        self.was_made = False
        #: Whether the third replica has shown since that time that no operator has promoted it.
        self.has_heard_third = False
        #: With three replicas: whether this node or its peer has been primary since that time.
        self.has_seen_primary = False
        #: Whether only the worker has restarted at that time, and has inherited its arming.
        self.has_stayed_armed = False
        #: What the arbiter's record held when it was last read; None without a record.
        self.recorded: RecordedGeneration | None = None
        #: The id of the provisional generation whose former member is known to take nothing over.
        self.decided_swap = 0
        #: A peer reported a newer generation, and no rewind or resync has resolved that yet.
        self.superseded = False
        #: The number of handshakes decided. A `--peer-dead` confirmation may be stale after
        #: another.
        self.handshakes_decided = 0
        #: When the last `--peer-dead` command began, and when it was last repeated.
        self.forced_since_s = -math.inf
        self._forced_s = -math.inf
        self.vouches = Vouches()

    def on_forced(self, now_s: float) -> None:
        """Note a `--peer-dead` command, or a repetition of it."""
        if not self.is_being_forced(now_s):
            self.forced_since_s = now_s
        self._forced_s = now_s

    def is_being_forced(self, now_s: float) -> bool:
        """Return whether a `--peer-dead` command is under way."""
        return now_s - self._forced_s <= REPEAT_S_MAX

    def on_pause_ended(self, pause_s: float, now_s: float, generation_id: int) -> None:
        """Treat a long process pause like a new start. Just discount the time of a short one."""
        if pause_s < SHORT_PAUSE_S:
            self.running_since_s += pause_s
        else:
            self.running_since_s, self.generation_at_start = now_s, generation_id
            self.was_made = self.has_heard_third = False
            self.has_seen_primary = self.has_stayed_armed = False
