"""One worker process, from its start to its end."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable

from repl.node.ipc import Channel, Message, channel_pair
from repl.node.supervisor.workers.launcher import Launcher


class Run:
    """A process, its channel, and what has been heard from it. Raises OSError, with nothing left.

    end_turn: lets the launcher start the next worker.
    """

    def __init__(self, launcher: Launcher, end_turn: Callable[[], None]) -> None:
        ours, theirs = channel_pair()
        with theirs, contextlib.ExitStack() as undo:
            undo.callback(ours.close)
            self.process = launcher.start(theirs)
            undo.pop_all()
        self.channel = Channel(ours, asyncio.get_running_loop())
        self._end_turn = end_turn
        self.exited = asyncio.Event()
        #: Set when the process has exited, its channel has broken, or a stop is requested.
        self.attention = asyncio.Event()
        self.is_heard = False
        self.is_heard_since_check = False
        #: True once the worker has pushed a status. Only then is it sent requests.
        self.is_up = False
        self.is_stopping = False
        #: Whether it takes the message `reconfigure`. One of an older release would exit.
        self.takes_settings = False
        #: The same for the messages `holder` and `ailments`.
        self.takes_holder_tls = False
        self.takes_ailments = False
        self.channel.on_close = lambda _reason: self.attention.set()
        self.process.ended.add_done_callback(self._on_end)

    def on_heard(self) -> None:
        self.is_heard = True
        self.is_heard_since_check = True

    def begin_check(self) -> None:
        self.is_heard_since_check = False

    def on_status(self, message: Message) -> None:
        """Note which messages the worker's release takes."""
        self.takes_settings = message.get("takes_settings", False)
        self.takes_holder_tls = message.get("takes_holder_tls", False)
        self.takes_ailments = message.get("takes_ailments", False)

    def mark_up(self) -> None:
        self.is_up = True
        self._end_turn()

    def mark_stopping(self) -> None:
        self.is_stopping = True

    def close(self) -> None:
        self.channel.close()
        self.process.kill()

    def _on_end(self, _how: object) -> None:
        self.exited.set()
        self.attention.set()
