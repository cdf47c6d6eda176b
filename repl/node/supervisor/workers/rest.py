"""Whether a worker rests, and whether it may. `Sentinels` decides that."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from repl.core.rest import REST_TICK_S
from repl.node.clock import volume_now_s
from repl.node.ipc import Channel, Message

#: A resting worker asks the arbiter at each tick. One that has sent nothing for longer may hang.
RESTING_SILENT_S: Final = REST_TICK_S + 0.5

#: The peer and the filesystem of a backing. Volumes that share both need only one sentinel.
Group = tuple[str, int]


class Rest:
    """The rest of one volume's worker. Only one that has named its group takes these messages.

    is_followed: returns whether something needs the worker's status even while that is idle.
    """

    def __init__(self, volume: str, is_followed: Callable[[], bool]) -> None:
        self.volume = volume
        self._is_followed = is_followed
        self._channel: Channel | None = None
        #: As the worker last reported: its group, if its peer and its disks are sound.
        self.group: Group | None = None
        self.peer_silent_s = 0.0
        self.is_resting = False
        #: When it last sent a message, and when it joined that group.
        self.heard_s = 0.0
        self.grouped_s = 0.0
        self.may_rest = False

    @property
    def explains_silence(self) -> bool:
        """Whether the worker rests, and its next tick is not overdue."""
        return self.is_resting and volume_now_s() - self.heard_s < RESTING_SILENT_S

    def allow(self, is_allowed: bool) -> None:
        """Tell the worker whether it may rest. One whose status is followed never may."""
        is_allowed = is_allowed and not self._is_followed()
        channel = self._channel
        message = {"kind": "rest", "is_allowed": is_allowed}
        if is_allowed != self.may_rest and channel is not None and channel.send(message):
            self.may_rest = is_allowed

    def wake(self, silent_s: float) -> None:
        """End the worker's rest, because its peer may have been dead for this long."""
        if self.may_rest and self._channel is not None:
            self._channel.send({"kind": "rest", "silent_s": silent_s})

    # The worker's process.

    def on_start(self, channel: Channel) -> None:
        self._channel = channel

    def on_heard(self) -> None:
        self.heard_s = volume_now_s()

    def on_status(self, status: Message) -> None:
        group = (named[0], named[1]) if (named := status.get("group")) else None
        if group != self.group:
            self.group = group
            self.grouped_s = self.heard_s
        self.peer_silent_s = status.get("peer_silent_s", 0.0)
        self.is_resting = status.get("is_resting", False)

    def on_end(self) -> None:
        self._channel = None
        self.group = None
        self.is_resting = False
        self.may_rest = False
