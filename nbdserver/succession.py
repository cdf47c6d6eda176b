"""No client begins before every request of a client that left is finished.

A client that lost its connection sends again, on a new one, what was not answered. If a request of
the abandoned connection took effect after that, it could undo what was written since. So whoever
lets a client begin asks here first: it waits until nobody who left can still act.

Left means: closed with requests in flight, half-closed with answers still due, or shown by the
socket to be gone while its last bytes are not read yet. A client that left but does not take its
answers is closed after `leave_s`, with what it had not been served yet dropped, so that it holds up
nobody; what is in flight in the backend is always waited for.

A TCP client of which something was heard a moment ago may have left, too: its goodbye stands behind
what is still on its way, or behind unread bytes that have closed its window. It is looked at until
it is quiet with room for more, or until it has acknowledged an answer of now: one that has closed
meets that with a reset. What is still read of it shows nothing, as it may have been sent before the
end; so for as long as its window is closed and it is answered nothing (the volume is frozen, say)
it is waited for. One that goes on sending for `leave_s` and takes no answer is taken to live.

A close that the network delays for longer is not seen here. `write_barrier.py` keeps the writes of
such a connection off newer data. Everything here runs on the loop's thread.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from nbdserver.connection import Connection
from nbdserver.write_barrier import WriteBarrier

#: How often a client that may hide its end is looked at, and how many looks in a row have to find
#: it quiet: its goodbye has come by then, even if it was lost once. Linux sends that again after
#: 0.2 s and the time there and back (TCP_RTO_MIN).
LOOK_S: Final = 0.05
LOOKS_TO_SHOW: Final = 6
QUIET_S: Final = LOOK_S * LOOKS_TO_SHOW


class _Look:
    """At one client that may hide its end, from the moment on at which somebody wants to begin."""

    __slots__ = ("_given_bytes", "_quiet", "_received_bytes", "_with_room")

    def __init__(self, connection: Connection) -> None:
        begun = connection.tcp_progress()
        self._given_bytes = begun.given_bytes
        self._received_bytes = begun.received_bytes
        self._quiet = self._with_room = 0

    def again(self, connection: Connection, *, late: bool) -> bool:
        """Whether it hides nothing: it has left for all to see, lives, or has nothing to add."""
        if connection.client_has_left:
            return True
        now = connection.tcp_progress()
        if now.acknowledged_bytes > self._given_bytes:
            return True
        self._with_room = 0 if connection.may_hide_its_end else self._with_room + 1
        came = now.received_bytes > self._received_bytes
        self._quiet = 0 if came or not self._with_room else self._quiet + 1
        self._received_bytes = now.received_bytes
        return (self._with_room if late else self._quiet) >= LOOKS_TO_SHOW


class Succession:
    """The connections to one export. `gone` is called for each, once, when it can act no more."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        leave_s: float,
        gone: Callable[[Connection], None],
    ) -> None:
        #: Everybody who began or waits to, until he can act no more.
        self.connections: set[Connection] = set()
        self._loop = loop
        self._leave_s = leave_s
        self._gone = gone
        self._barrier = WriteBarrier(loop, leave_s)
        self._waiting: list[tuple[set[Connection], Callable[[], None]]] = []

    def begin(self, connection: Connection) -> None:
        """Start to serve `connection`, now or when those who left are finished."""
        connection.on_idle = self._ended
        self._barrier.add(connection)
        self.when_clear(connection.start)
        self.connections.add(connection)

    def when_clear(self, then: Callable[[], None]) -> None:
        """Call `then` once nobody who has left by now can act any more; now if that is so."""
        # Only who came before is waited for: two that wait for each other would never begin.
        before = set(self.connections)
        hiding = {
            each: _Look(each)
            for each in before
            if not each.client_has_left and each.is_being_heard(QUIET_S)
        }
        if hiding:
            until_s = self._loop.time() + self._leave_s
            self._look_later(hiding, until_s, lambda: self._after_those_who_left(before, then))
        else:
            self._after_those_who_left(before, then)

    def _look_later(
        self, hiding: dict[Connection, _Look], until_s: float, then: Callable[[], None]
    ) -> None:
        self._loop.call_later(LOOK_S, self._look, hiding, until_s, then)

    def _look(
        self, hiding: dict[Connection, _Look], until_s: float, then: Callable[[], None]
    ) -> None:
        late = self._loop.time() > until_s
        for each, look in list(hiding.items()):
            if look.again(each, late=late):
                del hiding[each]
        if hiding:
            self._look_later(hiding, until_s, then)
        else:
            then()

    def _after_those_who_left(self, before: set[Connection], then: Callable[[], None]) -> None:
        leaving = {each for each in before if each.may_still_act and each.client_has_left}
        if not leaving:
            then()
            return
        self._waiting.append((leaving, then))
        self._loop.call_later(self._leave_s, self._hurry, leaving)

    async def clear(self) -> None:
        """Wait until nobody who has left by now can act any more."""
        done = self._loop.create_future()
        self.when_clear(lambda: None if done.done() else done.set_result(None))
        await done

    def _hurry(self, leaving: set[Connection]) -> None:
        """Those who had their time are closed; only what the backend works on is waited for."""
        for connection in list(leaving):
            connection.abandon("it left, and others wait", "leave_s")

    def _ended(self, connection: Connection) -> None:
        self.connections.discard(connection)
        self._barrier.remove(connection)
        ready = []
        for entry in list(self._waiting):
            leaving, then = entry
            leaving.discard(connection)
            if not leaving:
                self._waiting.remove(entry)
                ready.append(then)
        self._gone(connection)
        for then in ready:
            then()
