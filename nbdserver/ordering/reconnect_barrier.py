"""The reconnect barrier: a new client waits for the requests of clients that have left.

A client that loses its connection resends its unacknowledged requests on a new one. If a request
from the old connection took effect after that, it could overwrite newer data. So a new client is
served only once no client that has left can still change anything.

A client has left if its connection is closed with requests in flight, if it is half-closed with
replies still due, or if the socket reports a hang-up while input is still unread. If such a client
does not read its replies, it is closed after `leave_s` so that it cannot block new clients. Its
requests that have not started are dropped. Requests already in the backend are always waited for.

A TCP client that sent data a moment ago may also have left. Its FIN can be queued behind data in
transit, or behind unread data that has closed the receive window. Such a client is polled until one
of these holds:

- It is seen to have left.
- It has been quiet for `QUIET_S` with the receive window open.
- It has acknowledged reply data that was sent after polling began. A closed socket would have
  responded with a reset.
- It has kept sending for `leave_s` with the window open, without acknowledging a new reply. It is
  then assumed to be alive.

Reading more of the client's data proves nothing, because that data may have been sent before the
close. So while the window is closed and no replies are sent, for example because the volume is
frozen, the wait has no time limit.

A close that the network delays for longer is not detected here. `WriteBarrier` stops the late
writes of such a connection from overwriting newer data. Everything here runs on the loop's thread.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final

from nbdserver.connection import Connection
from nbdserver.ordering.write_barrier import WriteBarrier

#: The polling interval for a client whose close may be hidden, and the number of consecutive polls
#: that must find it quiet. By then its FIN has arrived even if it was lost once: Linux retransmits
#: it after 0.2 s (TCP_RTO_MIN) plus the round-trip time.
POLL_S: Final = 0.05
QUIET_POLLS: Final = 6
QUIET_S: Final = POLL_S * QUIET_POLLS


class _ClosePoll:
    """The polling state for one client whose close may be hidden, since a new client arrived."""

    __slots__ = ("_given_bytes", "_quiet", "_received_bytes", "_window_open")

    def __init__(self, connection: Connection) -> None:
        begun = connection.tcp_progress()
        self._given_bytes = begun.given_bytes
        self._received_bytes = begun.received_bytes
        self._quiet = self._window_open = 0

    def check(self, connection: Connection, *, late: bool) -> bool:
        """Poll the client once, and return whether polling can stop.

        It can stop if the client has visibly left, has proved to be alive, or has stayed quiet.
        `late` means that `leave_s` has passed. An open receive window then suffices, even if the
        client is still sending.
        """
        if connection.client_has_left:
            return True
        now = connection.tcp_progress()
        if now.acknowledged_bytes > self._given_bytes:
            return True
        self._window_open = 0 if connection.may_hide_its_end else self._window_open + 1
        received = now.received_bytes > self._received_bytes
        self._quiet = 0 if received or not self._window_open else self._quiet + 1
        self._received_bytes = now.received_bytes
        return (self._window_open if late else self._quiet) >= QUIET_POLLS


class ReconnectBarrier:
    """The reconnect barrier for the connections to one export.

    `gone` is called once for each connection, when it is closed and has no request in flight.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        leave_s: float,
        gone: Callable[[Connection], None],
    ) -> None:
        #: The connections that have started or wait to start. Each stays here until it is closed
        #: and has no request in flight.
        self.connections: set[Connection] = set()
        self._loop = loop
        self._leave_s = leave_s
        self._on_gone = gone
        self._barrier = WriteBarrier(loop, leave_s)
        self._waiting: list[tuple[set[Connection], Callable[[], None]]] = []

    def begin(self, connection: Connection, group: str = "") -> None:
        """Start serving `connection` as soon as the clients that have left are finished.

        With `writers = "one"`, it competes only with the connections of its `group`.
        """
        connection.on_idle = self._on_idle
        self._barrier.add(connection, group)
        self.when_clear(connection.start)
        self.connections.add(connection)

    def dismiss(self, group: str, reason: str, then: Callable[[], None]) -> None:
        """Close a group's connections. Call `then` once their requests have ended, or at once."""
        leaving = self._barrier.connections_of(group)
        if not leaving:
            then()
            return
        self._waiting.append((leaving, then))
        for connection in list(leaving):
            connection.abandon(reason)

    def on_foreign_writer(self, then: Callable[[], None]) -> None:
        """Prepare for the first write of a client of another server of the same storage.

        Call `then` once the clients that have left by now are finished, possibly at once.
        """
        self._barrier.on_foreign_writer()
        self.when_clear(then)

    def when_clear(self, then: Callable[[], None]) -> None:
        """Call `then` once the clients that have left by now are finished, possibly at once."""
        # Wait only for earlier connections. Two connections that waited for each other would never
        # start.
        before = set(self.connections)
        uncertain = {
            each: _ClosePoll(each)
            for each in before
            if not each.client_has_left and each.is_being_heard(QUIET_S)
        }
        if uncertain:
            until_s = self._loop.time() + self._leave_s
            wait = partial(self._wait_for_departed, before, then)
            self._loop.call_later(POLL_S, self._poll, uncertain, until_s, wait)
        else:
            self._wait_for_departed(before, then)

    def _poll(
        self, uncertain: dict[Connection, _ClosePoll], until_s: float, then: Callable[[], None]
    ) -> None:
        late = self._loop.time() > until_s
        for each, poll in list(uncertain.items()):
            if poll.check(each, late=late):
                del uncertain[each]
        if uncertain:
            self._loop.call_later(POLL_S, self._poll, uncertain, until_s, then)
        else:
            then()

    def _wait_for_departed(self, before: set[Connection], then: Callable[[], None]) -> None:
        leaving = {each for each in before if each.may_still_act and each.client_has_left}
        if not leaving:
            then()
            return
        self._waiting.append((leaving, then))
        self._loop.call_later(self._leave_s, self._on_leave_timeout, leaving)

    async def clear(self) -> None:
        """Wait until the clients that have left by now are finished."""
        done = self._loop.create_future()
        self.when_clear(lambda: None if done.done() else done.set_result(None))
        await done

    def _on_leave_timeout(self, leaving: set[Connection]) -> None:
        """Close the connections that are still unfinished after `leave_s`.

        Only their requests in the backend are waited for after that.
        """
        for connection in list(leaving):
            connection.abandon("it has disconnected and is delaying a new client", "leave_s")

    def _on_idle(self, connection: Connection) -> None:
        self.connections.discard(connection)
        self._barrier.remove(connection)
        ready = []
        for entry in list(self._waiting):
            leaving, then = entry
            leaving.discard(connection)
            if not leaving:
                self._waiting.remove(entry)
                ready.append(then)
        self._on_gone(connection)
        for then in ready:
            then()
