"""The pacing rule of `iops_limit` and `bandwidth_limit` (docs/internals/io-limits.md).

`LimitQueue` decides when a client's request may begin, and which client's is next. A request that
waits here has had no effect, so its owner may drop it at any time.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Hashable
from dataclasses import dataclass, field
from typing import Final, Generic, NamedTuple, TypeVar

#: Unused allowance is kept for this long. That also makes up for a timer that fires late.
BURST_S: Final = 0.1
#: The longest wait for a request of a block device. The kernel's nbd driver gives up on a
#: connection after 10 s, and its queue can be almost three times as large as `in_flight_bytes`.
DEVICE_WAIT_S_MAX: Final = 3.0
#: A client is backlogged while its waiting payloads need this much time at the bandwidth limit.
BACKLOG_S: Final = 1.0

Op = TypeVar("Op")


class IoLimits(NamedTuple):
    """A volume's limits. 0 means no limit."""

    requests_per_s: int = 0
    bytes_per_s: int = 0

    @property
    def has_any(self) -> bool:
        return bool(self.requests_per_s or self.bytes_per_s)

    @property
    def request_s(self) -> float:
        """The time that one request takes of the limit on requests."""
        return 1 / self.requests_per_s if self.requests_per_s else 0.0

    def transfer_s(self, size_bytes: int) -> float:
        """Return the time that a transfer takes of the limit on bytes."""
        return size_bytes / self.bytes_per_s if self.bytes_per_s else 0.0

    def cost_s(self, size_bytes: int) -> float:
        """Return the time that a request takes of the limit that is stricter for it."""
        return max(self.request_s, self.transfer_s(size_bytes))


class Allowance(NamedTuple):
    """What the lane needs to begin and charge requests as `LimitQueue` would."""

    requests_per_s: float = 0
    bytes_per_s: float = 0
    burst_s: float = BURST_S
    #: For each limit, the time at which the requests that have begun are paid for.
    requests_paid_s: float = -math.inf
    bytes_paid_s: float = -math.inf


_UNLIMITED: Final = Allowance()
#: No request may overtake those that wait.
_NOTHING: Final = Allowance(requests_paid_s=math.inf, bytes_paid_s=math.inf)


@dataclass(slots=True)
class Waiting(Generic[Op]):
    """A request in the queue."""

    op: Op
    arrived_s: float
    #: What it reads or writes, and the part of that which it holds in memory meanwhile.
    size_bytes: int
    payload_bytes: int


@dataclass(slots=True)
class _Client(Generic[Op]):
    """The waiting requests of one client, in arrival order."""

    wait_s_max: float
    #: The client with the lowest turn is next. See `LimitQueue._turn`.
    turn: float
    requests: deque[Waiting[Op]] = field(default_factory=deque)
    payload_bytes: int = 0

    @property
    def deadline_s(self) -> float:
        return self.requests[0].arrived_s + self.wait_s_max


class LimitQueue(Generic[Op]):
    """The requests of one volume's clients that wait for its limits.

    A request begins when all earlier ones are paid for, and is itself paid for afterwards. So a
    request of any size can begin, and a large one delays those that follow it.
    """

    def __init__(self) -> None:
        self.limits = IoLimits()
        #: Only clients that have a waiting request.
        self._clients: dict[Hashable, _Client[Op]] = {}
        #: For each limit, the time at which the requests that have begun are paid for.
        self._requests_paid_s = -math.inf
        self._bytes_paid_s = -math.inf
        #: The turn of the last request that began. A client's turn is that of its previous request,
        #: or else this one, plus the cost of its next. That is self-clocked fair queueing: busy
        #: clients get equal shares of the limit, whatever their queue depths and request sizes.
        self._turn = 0.0

    def __len__(self) -> int:
        return sum(len(client.requests) for client in self._clients.values())

    def set_limits(self, limits: IoLimits) -> None:
        """Apply other limits, also to the waiting requests. What is not paid for is forgiven."""
        if limits == self.limits:
            return
        self.limits = limits
        self._requests_paid_s = -math.inf
        self._bytes_paid_s = -math.inf
        self._turn = 0.0
        for client in self._clients.values():
            client.turn = limits.cost_s(client.requests[0].size_bytes)

    def add(self, key: Hashable, request: Waiting[Op], *, is_device: bool) -> None:
        """Queue a request behind those of the client that `key` stands for."""
        client = self._clients.get(key)
        if client is None:
            wait_s_max = DEVICE_WAIT_S_MAX if is_device else math.inf
            client = _Client(wait_s_max, self._turn + self.limits.cost_s(request.size_bytes))
            self._clients[key] = client
        client.requests.append(request)
        client.payload_bytes += request.payload_bytes

    def take_due(self, now_s: float) -> list[Waiting[Op]]:
        """Remove and return the requests that may begin now."""
        due: list[Waiting[Op]] = []
        while self._clients and now_s >= self._paid_s:
            key = min(self._clients, key=lambda each: self._clients[each].turn)
            self._turn = self._clients[key].turn
            request = self._take_first(key)
            self._charge(request.size_bytes, now_s)
            due.append(request)
        # These are not charged: a device that stays over the limit would run up an endless debt.
        for key, client in list(self._clients.items()):
            while client.requests and now_s >= client.deadline_s:
                due.append(self._take_first(key))
        return due

    def allowance(self) -> Allowance:
        """Return what the lane may begin. `on_carried` must follow before anything else."""
        if self._clients:
            return _NOTHING
        if not self.limits.has_any:
            return _UNLIMITED
        return Allowance(
            requests_per_s=self.limits.requests_per_s,
            bytes_per_s=self.limits.bytes_per_s,
            requests_paid_s=self._requests_paid_s,
            bytes_paid_s=self._bytes_paid_s,
        )

    def on_carried(self, requests_paid_s: float, bytes_paid_s: float) -> None:
        """Take the times of the last allowance, as the lane's requests have moved them on."""
        if self.limits.has_any and not self._clients:
            self._requests_paid_s = requests_paid_s
            self._bytes_paid_s = bytes_paid_s

    def is_exhausted(self, now_s: float) -> bool:
        """Return whether a new request would have to wait."""
        return bool(self._clients) or now_s < self._paid_s

    @property
    def next_due_s(self) -> float | None:
        """When `take_due` next returns a request; None if none waits."""
        if not self._clients:
            return None
        return min(self._paid_s, *(client.deadline_s for client in self._clients.values()))

    def has_waiting(self, key: Hashable) -> bool:
        """Return whether a request of this client waits."""
        return key in self._clients

    def backlogged(self) -> set[Hashable]:
        """Return the clients whose further requests should stay in their sockets."""
        return {
            key
            for key, client in self._clients.items()
            if self.limits.transfer_s(client.payload_bytes) >= BACKLOG_S
        }

    def remove(self, key: Hashable) -> list[Waiting[Op]]:
        """Remove and return one client's requests."""
        client = self._clients.pop(key, None)
        return [] if client is None else list(client.requests)

    def remove_all(self) -> list[Waiting[Op]]:
        """Remove and return all requests."""
        return [request for key in list(self._clients) for request in self.remove(key)]

    @property
    def _paid_s(self) -> float:
        return max(self._requests_paid_s, self._bytes_paid_s)

    def _charge(self, size_bytes: int, now_s: float) -> None:
        earliest_s = now_s - BURST_S
        self._requests_paid_s = max(self._requests_paid_s, earliest_s) + self.limits.request_s
        self._bytes_paid_s = max(self._bytes_paid_s, earliest_s) + self.limits.transfer_s(
            size_bytes
        )

    def _take_first(self, key: Hashable) -> Waiting[Op]:
        client = self._clients[key]
        request = client.requests.popleft()
        client.payload_bytes -= request.payload_bytes
        if client.requests:
            client.turn = self._turn + self.limits.cost_s(client.requests[0].size_bytes)
        else:
            del self._clients[key]
        return request
