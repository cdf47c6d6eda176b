"""The sockets that the lane borrows: those of clients, and the links to the other replicas.

While a socket is open in the lane, both sides may send on it, because each sends whole messages and
they never run together. Its input belongs to one side at a time, which has all unparsed bytes.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import TYPE_CHECKING, Final, cast

from nbdserver.connection import Connection
from nbdserver.protocol import (
    NBD_CMD_FLUSH,
    NBD_CMD_READ,
    NBD_CMD_TRIM,
    NBD_CMD_WRITE,
    NBD_CMD_WRITE_ZEROES,
)
from nbdserver.requests import Request
from nbdserver.terms import ReplyStyle
from repl.core.wire import Frame, Type
from repl.lane.types import ClientTerms, Handed, Kind, Speaks, Traffic
from repl.link.connection import PeerConnection
from repl.system.tls.stream import TlsSocket

if TYPE_CHECKING:
    from repl.lane._native import Lane

_SPEAKS: Final = {
    ReplyStyle.SIMPLE: Speaks.SIMPLE,
    ReplyStyle.STRUCTURED: Speaks.STRUCTURED,
    ReplyStyle.EXTENDED: Speaks.EXTENDED,
}
_COMMANDS: Final[dict[int, int]] = {
    Kind.READ: NBD_CMD_READ,
    Kind.WRITE: NBD_CMD_WRITE,
    Kind.FLUSH: NBD_CMD_FLUSH,
    Kind.TRIM: NBD_CMD_TRIM,
    Kind.ZEROES: NBD_CMD_WRITE_ZEROES,
}


class Stream(ABC):
    """One socket that is open in the lane, under the number `index`."""

    connection: Connection | PeerConnection

    def __init__(self, lane: Lane, index: int) -> None:
        self._lane = lane
        self.index = index
        #: Whether the lane has the input. Python must then not read the socket.
        self.is_lent = False
        #: Whether the event loop leaves the input unwatched, because it waits for a slot.
        self.is_muted = False

    @property
    @abstractmethod
    def is_usable(self) -> bool:
        """Whether the lane may still send on this socket."""

    @abstractmethod
    def count(self, traffic: Traffic) -> None:
        """Tell the connection what has passed in a run. It must start no turn."""

    @abstractmethod
    def follow_up(self, traffic: Traffic) -> None:
        """Let the connection act on that, once the core has caught up."""

    @abstractmethod
    def resubmit(self, withdrawn: list[Handed]) -> None:
        """Give Python the requests that the lane has not carried out."""

    def lend_input(self) -> None:
        """Let the lane read the socket, if the connection allows that now."""
        if not self.is_lent and self.connection.may_lend_input:
            self._lane.give_input(self.index, self.connection.lend_input())
            self.is_lent = True

    def return_input(self) -> None:
        """Let Python read the socket again. Resubmit the lane's waiting requests first."""
        if self.is_lent:
            self.is_lent = False
            self.connection.return_input(self._lane.take_input(self.index))

    def close(self) -> None:
        """Take the socket out of the lane, which must have none of its requests."""
        self.return_input()
        self._lane.close_stream(self.index)


class ClientStream(Stream):
    """An NBD client. `on_failed_read` gets a read and its errno, and returns whether it took it."""

    connection: Connection

    def __init__(
        self,
        lane: Lane,
        index: int,
        connection: Connection,
        on_failed_read: Callable[[Request, int], bool],
    ) -> None:
        super().__init__(lane, index)
        self.connection = connection
        self._on_failed_read = on_failed_read
        #: Its requests in the lane, which the connection counts as in flight.
        self._in_flight = 0
        self._in_flight_bytes = 0
        self._tls = cast(TlsSocket | None, connection.tls)
        tls_objects = None if self._tls is None else self._tls.session_objects()
        lane.open_stream(index, connection.fileno(), _SPEAKS[connection.reply_style], tls_objects)

    @property
    def is_usable(self) -> bool:
        return self.connection.takes_whole_replies

    def set_terms(self) -> None:
        """Tell the lane what this client may ask in the next run."""
        connection = self.connection
        export = connection.export
        terms = ClientTerms(
            size_bytes=export.size_bytes,
            block_bytes=export.minimum_block_bytes,
            may_write=connection.write_gate is None and not export.read_only,
            requests_max=self._in_flight + connection.free_requests,
            free_bytes=connection.free_bytes,
            shared_free_bytes=connection.shared_free_bytes,
        )
        self._lane.set_client(self.index, terms)

    def return_input(self) -> None:
        self._set_muted(False)
        super().return_input()

    def _set_muted(self, is_muted: bool) -> None:
        # The connection may have begun to watch its socket again, so muting is repeated.
        if is_muted or self.is_muted:
            self.is_muted = is_muted
            self.connection.watch_input(not is_muted)

    def count(self, traffic: Traffic) -> None:
        if self._tls is not None:
            self._tls.on_used(traffic.unsent_ciphertext)
        if traffic.unsent is not None:
            self.connection.queue_carried(traffic.unsent)
        change_bytes = traffic.in_flight_bytes - self._in_flight_bytes
        if change_bytes or traffic.unsent is not None:
            self._in_flight_bytes = traffic.in_flight_bytes
            self.connection.charge_carried(change_bytes)
        change = traffic.in_flight - self._in_flight
        self._in_flight = traffic.in_flight
        self.connection.on_carried(
            change,
            traffic.requests,
            traffic.read_bytes,
            traffic.written_bytes,
            traffic.received_bytes,
        )

    def follow_up(self, traffic: Traffic) -> None:
        if traffic.error is not None:
            self.connection.on_carrier_error(_socket_error(traffic.error))
        self.connection.after_carrier()
        self._set_muted(self.is_lent and traffic.is_starved)

    def adopt(self, handed: Handed) -> Request:
        """Return the `Request` for one that has left the lane."""
        payload = memoryview(handed.payload) if handed.kind == Kind.WRITE else None
        request = Request(
            self.connection,
            _COMMANDS[handed.kind],
            handed.flags,
            handed.id.to_bytes(8, "big"),
            handed.offset,
            handed.length,
            payload,
        )
        self._in_flight -= 1
        if handed.kind in (Kind.READ, Kind.WRITE):
            self._in_flight_bytes -= handed.length
        self.connection.adopt(request, handed.age_s)
        return request

    def resubmit(self, withdrawn: list[Handed]) -> None:
        requests: list[Request] = []
        for handed in withdrawn:
            request = self.adopt(handed)
            if not (handed.error and self._on_failed_read(request, handed.error)):
                requests.append(request)
        self.connection.resubmit(requests)


class LinkStream(Stream):
    """A connection to another replica. `deliver` runs a turn for its frames."""

    connection: PeerConnection

    def __init__(
        self,
        lane: Lane,
        index: int,
        connection: PeerConnection,
        deliver: Callable[[PeerConnection, list[Frame]], None],
    ) -> None:
        super().__init__(lane, index)
        self.connection = connection
        self._deliver = deliver
        lane.open_stream(index, connection.fileno(), Speaks.FRAMES, connection.tls_objects())

    @property
    def is_usable(self) -> bool:
        return not self.connection.closed

    def count(self, traffic: Traffic) -> None:
        connection = self.connection
        connection.on_carried(traffic.received_bytes, traffic.sent_bytes)
        if traffic.error is not None:
            connection.on_carrier_error(_socket_error(traffic.error))
        elif traffic.unsent is not None or traffic.unsent_ciphertext is not None:
            connection.send_carried(traffic.unsent_ciphertext, traffic.unsent)

    def follow_up(self, traffic: Traffic) -> None:
        """A link reports its end from the event loop, so nothing is left to do."""

    def resubmit(self, withdrawn: list[Handed]) -> None:
        self._deliver(self.connection, [frame_of(handed) for handed in withdrawn])


def frame_of(handed: Handed) -> Frame:
    """Return a withdrawn frame as the decoder would have."""
    kind = Type(handed.frame_type)
    payload = memoryview(handed.payload)
    return kind, handed.id, handed.offset, handed.length, handed.generation, handed.flags, payload


def _socket_error(error: BaseException) -> OSError:
    """Return the error that has ended a connection. Any other exception is a bug, and is raised."""
    if not isinstance(error, OSError):
        raise error
    return error
