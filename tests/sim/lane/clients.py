"""The sockets of a node's clients, as the lane's driver borrows them."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from types import SimpleNamespace
from typing import TYPE_CHECKING

from nbdserver.connection import Connection
from nbdserver.requests import Request
from nbdserver.terms import ReplyStyle
from tests.sim.ledger import Op

if TYPE_CHECKING:
    from tests.sim.lane.driver import SimulatedDriver
    from tests.sim.node import Node

_PLENTY_BYTES = 1 << 40


class ClientSocket(Connection):
    """One client's connection. It holds whole requests in place of bytes.

    A request moves from `arrived` to `received`, and from there either into the lane (`carried`) or
    to the Python path. A closed connection drops those that have not begun, as the real one does.
    """

    def __init__(self, node: Node, driver: SimulatedDriver, fd: int, requests_max: int) -> None:
        self._node = node
        self._driver = driver
        self._port = node.client_port
        self._fd = fd
        self._requests_max = requests_max
        self._is_closed = False
        self.arrived: deque[Op] = deque()
        self.received: deque[Op] = deque()
        #: The requests in the lane, by their cookie.
        self.carried: dict[int, Op] = {}
        self._adopted: dict[Request, Op] = {}
        self.divert: Callable[[Connection], bool] | None = None
        self.reply_style = ReplyStyle.SIMPLE
        self.write_gate = None
        self.tls = None
        self.latency = None
        self.export = SimpleNamespace(
            minimum_block_bytes=1,
            maximum_block_bytes=32 << 20,
            read_only=False,
            size_bytes=node.data.size_bytes,
        )

    def poll(self) -> None:
        """Do what the event loop does for a readable socket."""
        if not self.arrived or self._driver.takes_input(self._fd):
            return
        if self.arrived and not (self.divert is not None and self.divert(self)):
            self._serve(self.arrived)

    def _serve(self, requests: deque[Op]) -> None:
        while requests and self._driver.is_alive:
            self._driver.on_python_requests(1)
            self._port.take(requests.popleft())

    def shut(self) -> None:
        """Close the connection."""
        self._is_closed = True
        for requests in (self.received, self.arrived):
            while requests:
                self._port.free(requests.popleft())

    def op_of(self, request: Request) -> Op:
        """Return the simulator's request for one that has left the lane."""
        return self._adopted.pop(request)

    # What the driver uses of a `Connection`.

    def fileno(self) -> int:
        return self._fd

    @property
    def closed(self) -> bool:
        return self._is_closed

    @property
    def takes_whole_replies(self) -> bool:
        return not self._is_closed

    @property
    def may_lend_input(self) -> bool:
        return not self._is_closed

    @property
    def sends_directly(self) -> bool:
        return True

    @property
    def free_requests(self) -> int:
        return self._requests_max - len(self.carried)

    @property
    def free_bytes(self) -> int:
        return _PLENTY_BYTES

    @property
    def shared_free_bytes(self) -> int:
        return _PLENTY_BYTES

    def charge_carried(self, _change_bytes: int) -> None:
        """Memory is not simulated."""

    def watch_input(self, _is_watched: bool) -> None:
        """The simulated lane always sees the event loop."""

    def return_input(self, _received: bytes) -> None:
        self._serve(self.received)

    def on_carried(self, *_counts: int) -> None:
        """The simulator keeps no statistics."""

    def after_carrier(self) -> None:
        """No reply is ever queued."""

    def adopt(self, request: Request, _age_s: float) -> None:
        op = self.carried.pop(int.from_bytes(request.cookie, "big"))
        assert (request.offset, request.length) == (op.offset, op.length)
        assert request.payload is None or request.payload == op.payload
        self._adopted[request] = op

    def resubmit(self, requests: list[Request]) -> None:
        self._driver.counts["withdrawn"] += len(requests)
        ops = deque(self.op_of(request) for request in requests)
        while ops and not self._is_closed and self._driver.is_alive:
            self._serve(deque([ops.popleft()]))
        for op in ops:
            self._port.free(op)
