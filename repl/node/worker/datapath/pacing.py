"""Keeping a peer's send queue short, so that no load makes a ping late.

The core sends a write to the peer as soon as it may, and frames never overtake each other. So
`Pacer` gives the core only as many client writes as the connection's `SendWindow` takes, and splits
a larger one. It holds back the reads of a resync in the same way. Reads and flushes of clients send
no data, and never wait here.

A write that waits here has not begun. To the core it is like one that is still in the client's
socket.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

from nbdserver.protocol import NBD_CMD_TRIM, NBD_CMD_WRITE, NBD_CMD_WRITE_ZEROES
from nbdserver.requests import Request
from repl.core import link_queries
from repl.core.model.lane import Credit, Decline
from repl.core.model.link_load import PIECE_BYTES_MIN, UNLIMITED_BYTES, LinkLoad
from repl.core.model.outbox import CopyJob
from repl.core.resync.backlog import SILENT_S
from repl.core.volume import Volume
from repl.link.connection import PeerConnection
from repl.link.send_window import ALLOWANCE_BYTES_MAX, HORIZON_S_MAX
from repl.node.worker.datapath.resync_reads import ResyncReader
from repl.node.worker.datapath.split_writes import WaitingWrites, payload_bytes

_CHANGES: Final = (NBD_CMD_WRITE, NBD_CMD_WRITE_ZEROES, NBD_CMD_TRIM)
#: A write is split only when this part of the window is free. That keeps the pieces large.
PIECES_PER_WINDOW: Final = 4
#: The window for a member without a connection. What the core holds back is sent when it returns.
ABSENT_WINDOW_BYTES: Final = ALLOWANCE_BYTES_MAX


class Pacer:
    """The client writes and the resync reads of one volume that wait for a link.

    `peers` is the data path's own table of connections. `feed` gives requests to the core.
    """

    def __init__(
        self,
        volume: Volume,
        peers: dict[str, PeerConnection],
        reader: ResyncReader,
        feed: Callable[[Sequence[Request]], None],
    ) -> None:
        self._volume = volume
        self._peers = peers
        self._reader = reader
        self._feed = feed
        self._load: LinkLoad = volume.query(link_queries.link_load)
        self._load.credit_bytes = 0
        self._writes = WaitingWrites()
        #: By peer. No entry is empty.
        self._copies: dict[str, deque[CopyJob]] = {}
        #: As of the last `_measure`: the peer that gets client writes, or "", and its window.
        #: With a follower, it is the one of the two whose link takes less.
        self._receiver = ""
        self._window_bytes = UNLIMITED_BYTES
        #: The payload of the writes that the core has accepted, and not sent yet.
        self._unsent_bytes = 0
        #: While both wait for one link: how far the resync is ahead of its share beside clients.
        self._resync_lead_bytes = 0
        #: By peer: the `delivered_bytes` at which a newcomer's next chunk is due.
        self._chunk_due_bytes: dict[str, int] = {}
        #: What has limited the last `lane_credit`.
        self.why_no_credit = Decline.LINK

    @property
    def is_waiting(self) -> bool:
        """Whether `release` has anything to look at."""
        return not self._writes.is_empty or bool(self._copies) or self._load.is_awaited

    # What the data path reports.

    def on_connected(self, name: str) -> None:
        """Begin to use a new connection. The chunks of the previous one are of no use any more."""
        self._forget_copies(name)
        self._chunk_due_bytes[name] = 0
        peer = self._peers[name]
        peer.measure()
        self.on_window(name)

    def on_window(self, name: str) -> None:
        """Take note that a connection's window may have changed."""
        self.expire_credit()
        if (peer := self._peers.get(name)) is not None:
            self._load.set_window(name, peer.window_bytes, peer.free_bytes)

    def expire_credit(self) -> None:
        """Measure again before the next write, for example because a peer's state has changed."""
        self._load.credit_bytes = 0

    def tick(self) -> None:
        """Follow the lease, which a handshake or a new configuration can change."""
        lease_s: float = self._volume.query(link_queries.shortest_lease_s)
        for name, peer in self._peers.items():
            peer.window.set_lease(lease_s)
            self.on_window(name)

    # Requests and chunks.

    def admit(self, requests: Sequence[Request], may_measure: bool) -> Sequence[Request]:
        """Return the requests that the core gets now, and keep the others.

        `may_measure` must be False while the core's outbox may hold frames.
        """
        load = self._load
        if self._writes.is_empty:
            size_bytes = 0
            for request in requests:
                size_bytes += payload_bytes(request)
            if not size_bytes:
                return requests
            if size_bytes > load.credit_bytes and may_measure:
                self._measure()
            if size_bytes <= load.credit_bytes:
                load.credit_bytes -= size_bytes
                return requests
        others: list[Request] = []
        for request in requests:
            if request.command in _CHANGES:
                self._writes.append(request)
            else:
                others.append(request)
        return others

    def lane_credit(self) -> Credit:
        """Return what the lane may send now. The core's outbox must be empty."""
        credit = self._credit_of_links()
        backlog_bytes: int | None = self._volume.query(link_queries.free_backlog_bytes)
        self.why_no_credit = Decline.LINK
        if backlog_bytes is None:
            return credit
        if backlog_bytes <= credit.free_bytes:
            self.why_no_credit = Decline.RESYNC_PACE
        # Python takes a larger write, and then holds the following ones back.
        return Credit(min(credit.free_bytes, backlog_bytes), 0)

    def _credit_of_links(self) -> Credit:
        if self._load.credit_bytes <= self._window_bytes // 2:
            self._measure()
        free_bytes = self._load.credit_bytes
        # Python can queue a newcomer's writes beyond its window, but the lane has no queue.
        newcomer = self._peers.get(self._volume.query(link_queries.newcomer_of_writes))
        if newcomer is not None and newcomer.free_bytes < free_bytes:
            free_bytes = newcomer.free_bytes
            return Credit(free_bytes if self._writes.is_empty else 0, 0)
        if self._copies:
            # Only the writes that wait here get their share of a full link beside the resync.
            return Credit(free_bytes if self._writes.is_empty else 0, 0)
        if not self._writes.is_empty:
            return Credit(0, UNLIMITED_BYTES)
        peer = self._peers.get(self._receiver)
        # Only deliveries within a horizon make a window grow, so a run must be no longer than that.
        if newcomer is not None or peer is None or peer.window.horizon_s < HORIZON_S_MAX:
            return Credit(free_bytes, self._window_bytes)
        return Credit(free_bytes, self._window_bytes, peer.window.earned_bytes)

    def await_credit(self) -> None:
        """Measure again soon, because a write waits in the lane for more credit."""
        self.expire_credit()
        for peer in self._peers.values():
            peer.await_window()

    def on_carried(self, size_bytes: int) -> None:
        """Record the payload of the writes that the lane has sent."""
        self._load.credit_bytes -= size_bytes

    def read(self, jobs: list[CopyJob]) -> None:
        """Begin the reads whose digests are sent. Keep those whose data is sent, for `release`."""
        digests: list[CopyJob] = []
        for job in jobs:
            _number, _offset, _length, is_digest, name = job
            if is_digest:
                digests.append(job)
            else:
                self._copies.setdefault(name, deque()).append(job)
        self._reader.read(digests)

    def take_all_writes(self) -> list[Request]:
        """Remove and return the waiting writes, because their clients are being closed."""
        return self._writes.take_all()

    def release(self) -> bool:
        """Start what the links take now. Return whether the core may have new effects.

        Call it when the core's outbox is empty. If something is left, a connection's `on_window`
        follows.
        """
        volume = self._volume
        if not self._writes.is_empty and (volume.is_changing_holder or not volume.serving):
            self._feed(self._writes.take_all())  # the core refuses them
            return True
        self._measure()
        if self._resync_lead_bytes > 0:
            has_started = self._release_writes() or self._release_copies()
        else:
            has_started = self._release_copies() or self._release_writes()
        if not has_started:
            self._await_windows()
        return has_started

    def _measure(self) -> None:
        """Compute the credit for writes. The core may send all that it holds at any moment."""
        for name, each in self._peers.items():
            each.measure()
            self._load.set_window(name, each.window_bytes, each.free_bytes)
        self._receiver = self._volume.query(link_queries.receiver_of_writes)
        if self._is_hung_target(self._receiver):
            self._receiver = ""
        follower: str = self._volume.query(link_queries.follower_of_writes)
        if follower and self._free_bytes(follower) < self._free_bytes(self._receiver):
            self._receiver = follower
        if not self._receiver:
            self._window_bytes = UNLIMITED_BYTES
            self._unsent_bytes = 0
            self._load.credit_bytes = UNLIMITED_BYTES
            return
        peer = self._peers.get(self._receiver)
        self._window_bytes = ABSENT_WINDOW_BYTES if peer is None else peer.window_bytes
        self._unsent_bytes = self._volume.query(link_queries.unsent_write_bytes)
        self._load.credit_bytes = self._free_bytes(self._receiver) - self._unsent_bytes

    def _free_bytes(self, name: str) -> int:
        peer = self._peers.get(name)
        return ABSENT_WINDOW_BYTES if peer is None else peer.free_bytes

    def _is_hung_target(self, name: str) -> bool:
        """Return whether a peer that is no member has stopped taking data.

        Clients would wait until it is dropped. No lease depends on its pings, so their writes queue
        up for it instead, within the clients' own limits.
        """
        peer = self._peers.get(name)
        if peer is None or peer.window.stalled_s <= SILENT_S:
            return False
        return self._volume.query(link_queries.may_outrun_receiver)

    @property
    def _piece_bytes(self) -> int:
        return max(PIECE_BYTES_MIN, self._window_bytes // PIECES_PER_WINDOW)

    def _release_writes(self) -> bool:
        load = self._load
        if load.is_awaited and load.credit_bytes > 0:
            load.is_awaited = False
            return True
        if self._writes.is_empty:
            return False
        requests = self._writes.take(max(0, load.credit_bytes), self._piece_bytes)
        if not requests:
            return False
        size_bytes = sum([payload_bytes(request) for request in requests])
        load.credit_bytes -= size_bytes
        if self._receiver in self._copies:
            self._add_to_lead(-size_bytes * self._volume.query(link_queries.resync_weight))
        self._feed(requests)
        return True

    def _release_copies(self) -> bool:
        jobs: list[CopyJob] = []
        for name in list(self._copies):
            if name not in self._peers or self._volume.failed:
                self._forget_copies(name)
            elif name != self._receiver or not self._is_turn_of_writes():
                jobs += self._take_copies(name)
        self._reader.read(jobs)
        return bool(jobs)

    def _is_turn_of_writes(self) -> bool:
        """Return whether the resync must leave the window to client writes.

        It never waits for writes that the core holds back: those may be waiting for the resync.
        """
        if self._resync_lead_bytes <= 0 or self._writes.is_empty:
            return False
        needed_bytes = self._writes.needed_bytes(self._piece_bytes)
        return self._unsent_bytes + needed_bytes <= self._window_bytes

    def _take_copies(self, name: str) -> list[CopyJob]:
        waiting = self._copies[name]
        peer = self._peers[name]
        free_bytes = peer.free_bytes
        if name != self._receiver and peer.delivered_bytes >= self._chunk_due_bytes[name]:
            # Client writes do not wait for a newcomer, and can keep its window full. Its resync
            # still gets half of the link.
            free_bytes = max(free_bytes, 1)
        free_bytes -= self._reader.reading_bytes(name)
        jobs: list[CopyJob] = []
        size_bytes = 0
        # The last chunk may exceed the window. The core sizes chunks at half of it.
        while waiting and size_bytes < free_bytes:
            jobs.append(waiting.popleft())
            size_bytes += jobs[-1][2]
        if not waiting:
            self._forget_copies(name)
        if jobs:
            self._chunk_due_bytes[name] = peer.delivered_bytes + 2 * size_bytes
        if name == self._receiver:
            self._load.credit_bytes -= size_bytes
            if not self._writes.is_empty:
                self._add_to_lead(size_bytes)
        return jobs

    def _forget_copies(self, name: str) -> None:
        self._copies.pop(name, None)
        self._load.backed_up.discard(name)

    def _add_to_lead(self, size_bytes: int) -> None:
        # Neither side saves up a claim while something other than the link holds it back.
        limit_bytes = 4 * self._window_bytes
        lead_bytes = self._resync_lead_bytes + size_bytes
        self._resync_lead_bytes = min(max(lead_bytes, -limit_bytes), limit_bytes)

    def _await_windows(self) -> None:
        """Poll each link that has data on its way. Any other wait ends in a turn anyway."""
        has_writes = not self._writes.is_empty or self._load.is_awaited
        self._load.backed_up.clear()
        for name, peer in self._peers.items():
            has_copies = name in self._copies
            is_needed = has_copies or (has_writes and name == self._receiver)
            if is_needed and peer.free_bytes < peer.window_bytes:
                peer.await_window()
            if has_copies and self._reader.reading_bytes(name) < peer.window_bytes // 2:
                self._load.backed_up.add(name)
