"""Parsing and sending for the lane's rules, in place of stream.c, nbd.c and frames.c."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from itertools import count
from typing import TYPE_CHECKING

from nbdserver.protocol import NBD_CMD_FLAG_FUA
from repl.core import wire
from repl.core.model.lane import Decline
from repl.core.wire import HEADER_BYTES, PeerError, Type
from repl.lane.types import REASONS, Kind, Traffic
from tests.sim.ledger import Op, OpKind

if TYPE_CHECKING:
    from repl.lane._native import Stepper
    from tests.sim.lane.clients import ClientSocket
    from tests.sim.network import Socket

_WHY = {reason: number for number, reason in REASONS.items()}
_REQUEST_KINDS = {
    OpKind.READ: Kind.READ,
    OpKind.WRITE: Kind.WRITE,
    OpKind.FLUSH: Kind.FLUSH,
    OpKind.TRIM: Kind.TRIM,
    OpKind.ZERO: Kind.ZEROES,
}
_FRAME_KINDS = {
    Type.WRITE: Kind.WRITE_FRAME,
    Type.SYNC: Kind.SYNC_FRAME,
    Type.ZERO: Kind.ZERO_FRAME,
    **dict.fromkeys((Type.CLEAR_INTENTS, Type.PINNED, Type.LEVEL), Kind.ORDERED_FRAME),
    **dict.fromkeys((Type.PING, Type.PONG, Type.STATUS), Kind.URGENT_FRAME),
}
_RECEIVE_BYTES = 64 << 10


class Stream(ABC):
    """One socket that is open in the lane.

    `admitted` is shared by all streams. It has the request or the frame header of each slot.
    """

    def __init__(self, rules: Stepper, index: int, fd: int, admitted: dict[int, object]) -> None:
        self._rules = rules
        self._admitted = admitted
        self.index = index
        self.fd = fd
        self.may_receive = False
        self.may_send = False
        #: The slot whose payload is still arriving.
        self._filling: int | None = None

    @abstractmethod
    def receive(self) -> None:
        """Take all that the socket has."""

    @abstractmethod
    def parse(self) -> None:
        """Give the rules what has been received, up to the first thing that they do not take."""

    @abstractmethod
    def take_traffic(self) -> Traffic:
        """Return what has passed in this run."""

    def give_input(self, received: bytes) -> None:
        self.may_receive = True

    def take_input(self) -> bytes:
        if self._filling is not None:
            self._rules.fill(self._filling, None)
        self._filling = None
        self.may_receive = False
        return b""

    def _decline(self, why: Decline) -> None:
        self._rules.decline(self.index, _WHY[why])


class ClientStream(Stream):
    """A client. `on_header` returns a test of whether a write's payload is complete."""

    def __init__(
        self,
        rules: Stepper,
        index: int,
        admitted: dict[int, object],
        socket: ClientSocket,
        on_header: Callable[[], Callable[[], bool]],
    ) -> None:
        super().__init__(rules, index, socket.fileno(), admitted)
        self._socket = socket
        self._on_header = on_header
        self._cookies = count(1)
        self._cookie = 0
        self._is_whole: Callable[[], bool] | None = None
        self._received = 0
        self._requests = 0

    def receive(self) -> None:
        socket = self._socket
        self._received += len(socket.arrived)
        socket.received += socket.arrived
        socket.arrived.clear()

    def parse(self) -> None:
        received = self._socket.received
        while received and (self._filling is not None or self._admit(received[0])):
            if self._is_whole is not None and not self._is_whole():
                return
            op = received.popleft()
            self._requests += 1
            self._socket.carried[self._cookie] = op
            self._admitted[self._filling] = (self._socket, self._cookie)
            self._rules.fill(self._filling, op.payload if op.kind is OpKind.WRITE else b"")
            self._filling = None

    def _admit(self, op: Op) -> bool:
        kind = _REQUEST_KINDS.get(op.kind)
        if kind is None:
            self._decline(Decline.COMMAND)
            return False
        flags = NBD_CMD_FLAG_FUA if op.fua else 0
        self._cookie = next(self._cookies)
        self._filling = self._rules.admit(
            self.index, kind, flags, self._cookie, op.offset, op.length, 0
        )
        has_payload = self._filling is not None and kind is Kind.WRITE
        self._is_whole = self._on_header() if has_payload else None
        return self._filling is not None

    def take_traffic(self) -> Traffic:
        received, self._received = self._received, 0
        socket = self._socket
        requests, self._requests = self._requests, 0
        transfers = [op for op in socket.carried.values() if op.kind in (OpKind.READ, OpKind.WRITE)]
        in_flight = (len(socket.carried), sum(op.length for op in transfers))
        traffic = Traffic(self.index, *in_flight, requests, 0, 0, received, 0, None, None, None)
        return traffic._replace(
            has_unparsed_input=bool(socket.received),
            is_starved=bool(socket.received) and self._filling is None,
            is_filling=self._filling is not None,
        )


class LinkStream(Stream):
    """The connection to another replica."""

    def __init__(
        self, rules: Stepper, index: int, admitted: dict[int, object], socket: Socket
    ) -> None:
        super().__init__(rules, index, socket.fileno(), admitted)
        self._socket = socket
        self._input = bytearray()
        self._unsent = bytearray()
        self._error: OSError | None = None
        self._has_ended = False
        self._received_bytes = 0
        self._sent_bytes = 0

    def give_input(self, received: bytes) -> None:
        super().give_input(received)
        self._input += received

    def take_input(self) -> bytes:
        super().take_input()
        received = bytes(self._input)
        self._input.clear()
        return received

    def receive(self) -> None:
        while self._socket.readable and not self._has_ended:
            buffer = bytearray(_RECEIVE_BYTES)
            try:
                size_bytes = self._socket.recv_into(memoryview(buffer))
            except OSError as error:
                self._error = error
                size_bytes = 0
            self._input += buffer[:size_bytes]
            self._received_bytes += size_bytes
            self._has_ended = not size_bytes

    def parse(self) -> None:
        try:
            while len(self._input) >= HEADER_BYTES and self._take_frame():
                pass
        except PeerError:
            self._decline(Decline.CONTROL_FRAME)

    def _take_frame(self) -> bool:
        header = wire.decode_header(self._input)
        if header.type is Type.ACK:
            wire.verify(header, bytes(self._input[:HEADER_BYTES]), b"")
            if not self._rules.ack(self.index, header.seq, header.offset, header.length):
                return False
            del self._input[:HEADER_BYTES]
            return True
        if header.type not in _FRAME_KINDS:
            self._decline(Decline.CONTROL_FRAME)
            return False
        if self._filling is None:
            self._filling = self._rules.admit(
                self.index,
                _FRAME_KINDS[header.type],
                header.flags,
                header.seq,
                header.offset,
                header.length,
                header.generation,
                header.type,
                header.payload_bytes,
            )
        end = HEADER_BYTES + header.payload_bytes
        if self._filling is None or len(self._input) < end:
            return False
        frame = bytes(self._input[:end])
        wire.verify(header, frame, frame[HEADER_BYTES:])
        del self._input[:end]
        self._admitted[self._filling] = header
        self._rules.fill(self._filling, frame[HEADER_BYTES:])
        self._filling = None
        return True

    def send(self, data: bytes) -> None:
        """Send a frame. What the socket refuses is kept for Python, and so is all that follows."""
        sent_bytes = 0
        if self.may_send and self._socket.writable:
            sent_bytes = self._socket.sendmsg([data])
        self._sent_bytes += sent_bytes
        if sent_bytes < len(data):
            self.may_send = False
            self._unsent += data[sent_bytes:]

    def needs_python(self) -> bool:
        """Decline a connection that has ended. Return whether output waits for Python."""
        if self._has_ended:
            self._decline(Decline.CLOSED)
        return bool(self._unsent)

    def take_traffic(self) -> Traffic:
        traffic = Traffic(
            stream=self.index,
            in_flight=0,
            in_flight_bytes=0,
            requests=0,
            read_bytes=0,
            written_bytes=0,
            received_bytes=self._received_bytes,
            sent_bytes=self._sent_bytes,
            unsent=[bytes(self._unsent)] if self._unsent else None,
            unsent_ciphertext=None,
            error=self._error,
            has_unparsed_input=bool(self._input) and self._filling is None,
            is_starved=len(self._input) >= HEADER_BYTES and self._filling is None,
        )
        self._received_bytes = 0
        self._sent_bytes = 0
        self._unsent = bytearray()
        self._error = None
        self._has_ended = False
        return traffic
