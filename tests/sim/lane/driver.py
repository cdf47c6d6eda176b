"""The real `LaneDriver` in a simulated process.

Whatever Python does in that process first ends the lane's run, as the real event loop does. So the
core always catches up before a turn, and never for a checker.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from functools import partial
from itertools import count
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, cast

from repl.core.lane.access import Permit
from repl.core.model.lane import Credit, Decline, Journal
from repl.disk.delta.files import File
from repl.lane.types import Handed, Outcome
from repl.link.connection import PeerConnection
from repl.node.worker.datapath.lane.driver import Host, LaneDriver
from repl.node.worker.datapath.lane.handover import Handover
from tests.sim.lane.clients import ClientSocket
from tests.sim.lane.habits import Habits
from tests.sim.lane.runs import SteppedLane
from tests.sim.ledger import Op
from tests.sim.network import Socket
from tests.sim.violation import Rule, Violation

if TYPE_CHECKING:
    from tests.sim.node import Node

#: The time of one round of the event loop.
LOOP_S = 0.00005
#: So many visits in a row that all leave one readable socket unread are a busy loop.
UNREAD_VISITS_MAX = 40


def _ignore(*_arguments: object) -> None:
    """Stands for what only statistics and polling need."""


class SimulatedDriver(LaneDriver):
    """The lane of one process."""

    def __init__(self, node: Node, habits: Habits) -> None:
        self._node = node
        self._habits = habits
        self._choice: random.Random = node.world.dice.lane
        self._clock = node.world.clock
        self.counts = node.world.lane_counts
        self.sockets: dict[int, Socket | ClientSocket] = {}
        self._clients: dict[object, ClientSocket] = {}
        self._client_fds = count(-1, -1)
        #: By socket: its oldest unread input, and how many visits have left that there.
        self._unread: dict[int, tuple[object, int]] = {}
        super().__init__(self._simulated_host())
        self.unavailable = None
        self.stepped = SteppedLane(node, self, habits, self._choice)
        self._running_permit: Permit | None = None
        self._switch_later()

    def _simulated_host(self) -> Host:
        node, work = self._node, self._node.work
        loop = SimpleNamespace(
            call_unnoted=self._visit_soon, take_news=self._has_obstacle, free_s=self._free_s
        )
        backing = SimpleNamespace(
            direct=SimpleNamespace(sector_bytes=self._habits.sector_bytes),
            hole_unit_bytes=self._habits.sector_bytes,
            written_offsets=SimpleNamespace(extend=_ignore),
            begin_sync=lambda: not self._has_obstacle(),
            end_sync=_ignore,
            on_sync_failed=node.sync_failed,
        )
        histogram = SimpleNamespace(add=_ignore)
        parts: dict[str, Any] = {
            "loop": loop,
            "backing": backing,
            # The Python path reads again, and meets the same error.
            "reader": SimpleNamespace(on_failed_elsewhere=lambda _request, _error: False),
            "pacer": SimpleNamespace(
                lane_credit=self._credit,
                on_carried=_ignore,
                await_credit=_ignore,
                why_no_credit=Decline.LINK,
            ),
            "spin": SimpleNamespace(stop=_ignore),
            "latency": SimpleNamespace(on_applied=_ignore, peer=histogram, sync=histogram),
        }
        return Host(
            **parts,
            volume=node.core,
            disk=work.disk,
            writer=work.writer,
            applier=work.applier,
            limits=node.client_port.limiter.queue,
            peers={},
            run_turn=self._run_turn,
            deliver_frames=self._deliver_frames,
            queue_sync=work.queue_sync,
            keeps_undo=lambda: self._habits.keeps_undo and node.keeps_version,
            forget_holes=_ignore,
            serve_intents=self._serve_intents,
            serve_saves=self._serve_saves,
            digest_file=lambda: None if node.digests is None else node.digests.digests.file,
            now_s=lambda: self._clock.now_s * node.clock_rate,
        )

    @property
    def is_alive(self) -> bool:
        return self._node.lane is self

    @property
    def carried(self) -> int:
        return self.share.carried + self.stepped.uncounted

    @property
    def lent_file(self) -> File | None:
        return self._digest_file.file

    # The data path, as the driver sees it.

    def _run_turn(self, feed: Callable[[], None]) -> None:
        if self.is_alive:
            self._node.turn(feed)

    def _deliver_frames(self, name: str, connection: PeerConnection, frames: list[Any]) -> None:
        self.counts["withdrawn"] += len(frames)
        if self.is_alive:
            self._node.port_to(name).frames_arrived(connection, frames)

    def prepare(self, unmarked: list[tuple[int, int]], unsaved: list[tuple[int, int]]) -> bool:
        return self._prepare(unmarked, unsaved)

    def _serve_intents(self, spans: list[tuple[int, int]]) -> bool:
        is_served = self._node.work.committer.serve_lane(spans)
        if is_served:
            self.counts["intents asked for in a run" if spans else "commits ended in a run"] += 1
        return is_served

    def _serve_saves(self, spans: list[tuple[int, int]]) -> bool:
        snapshots = self._node.snapshots
        is_served = snapshots is not None and snapshots.jobs.serve_lane(spans)
        if is_served:
            self.counts["saves asked for in a run" if spans else "batches saved in a run"] += 1
        return is_served

    def _has_obstacle(self) -> bool:
        return self._choice.random() < self._habits.obstacles

    def _free_s(self, most_s: float) -> float:
        return most_s * self._choice.random() ** 2 if self._has_obstacle() else most_s

    def _credit(self) -> Credit:
        free_bytes = self._node.client_port.credit_bytes
        if self._has_obstacle():
            return Credit(min(free_bytes, 8 << 10), 16 << 10)
        return Credit(free_bytes, free_bytes // 4)

    def _switch_later(self) -> None:
        if self._habits.switch_s:
            mean_s = self._habits.switch_s if self.is_enabled else self._habits.switch_s / 3
            self._node.later(2 * mean_s * self._choice.random(), self._switch)

    def _switch(self) -> None:
        self.is_enabled = not self.is_enabled
        self.counts["switches"] += 1
        self._switch_later()

    # Sockets.

    def add_link(self, name: str, connection: PeerConnection, socket: Socket) -> None:
        self._host.peers[name] = connection
        for fd, each in list(self.sockets.items()):
            if each.closed and not (isinstance(each, ClientSocket) and each.carried):
                del self.sockets[fd]
        self.sockets[socket.fileno()] = socket
        self.watch(connection)

    def submit(self, op: Op) -> None:
        """Put a request into its client's socket."""
        socket = self._clients.get(op.owner)
        if socket is None:
            fd = next(self._client_fds)
            socket = ClientSocket(self._node, self, fd, self._habits.requests_max)
            self._clients[op.owner] = self.sockets[fd] = socket
            self.watch(socket)
        socket.arrived.append(op)
        self._in_loop(0.0, socket.poll)

    def on_client_left(self, client: object) -> None:
        """The server notices that at once, or when it has served what is in the socket."""
        if (socket := self._clients.pop(client, None)) is not None:
            self._node.later(self._choice.choice((0.0, 0.05)), socket.shut)

    def close_clients(self, client: object = None) -> None:
        """Close one client's connection, or all."""
        if client is None:
            self._clients.clear()
            for socket in self._client_sockets():
                socket.shut()
        elif client in self._clients:
            self._clients.pop(client).shut()

    def _client_sockets(self) -> list[ClientSocket]:
        return [each for each in self.sockets.values() if isinstance(each, ClientSocket)]

    def will_drop(self, op: Op) -> bool:
        """Whether a write of a closed connection waits in the lane, and so will never begin."""
        closed = [socket for socket in self._client_sockets() if socket.closed]
        is_waiting = any(op in socket.carried.values() for socket in closed)
        return is_waiting and not self.stepped.has_begun(op)

    def takes_input(self, fd: int) -> bool:
        """A socket is readable. Return True if the present run reads it, and else end that run."""
        if self.stepped.is_running and self.stepped.receives_on(fd):
            self.stepped.on_event()
            return True
        self.end_run()
        return not self.is_alive

    def _poll_again(self) -> None:
        """An event loop reports a socket for as long as it is readable."""
        for fd, socket in self.sockets.items():
            if isinstance(socket, ClientSocket):
                if socket.arrived:
                    self._in_loop(0.0, socket.poll)
                    self._check_progress(fd, socket.arrived[0])
            elif socket.readable:
                self._in_loop(0.0, partial(socket.loop.poll, fd))
                self._check_progress(fd, next(iter(socket.incoming.arrived), None))

    def _check_progress(self, fd: int, unread: object) -> None:
        before, visits = self._unread.get(fd, (None, 0))
        self._unread[fd] = (unread, visits + 1 if unread is before else 0)
        if visits > UNREAD_VISITS_MAX:
            text = f"{self._node.name} spins, because neither path reads a socket"
            raise Violation(Rule.LIVENESS, text)

    def _in_loop(self, delay_s: float, callback: Callable[[], None]) -> None:
        node = self._node

        def run() -> None:
            if self.is_alive:
                node.until_death(callback)

        self._clock.after(delay_s, lambda: node.backlog.unless_frozen(run))

    # Visits.

    def _visit_soon(self, visit: Callable[[], None]) -> None:
        def run() -> None:
            self.end_run()
            if self.is_alive:
                visit()
            if self.is_alive:
                self._poll_again()

        self._in_loop(LOOP_S, run)

    def on_ring_readable(self) -> None:
        self._wake()

    def judge_sync(self, result: int) -> bool:
        return self._judge_sync(result)

    def _open(self) -> Any:
        host = self._host
        self._lane = lane = cast(Any, self.stepped)
        self._handover = Handover(
            lane, host.volume, host.disk, host.writer, host.applier, self._adopt
        )
        return lane

    def _adopt(self, handed: Handed) -> Any:
        socket = cast(ClientSocket, self._streams[handed.stream].connection)
        return socket.op_of(super()._adopt(handed))

    def _run(self, lane: Any, permit: Permit) -> bool:
        if self.is_alive:
            self._running_permit = permit
            self.counts["runs"] += 1
            self.stepped.start(*self._begin_run(lane, permit))
        return False

    def end_run(self) -> None:
        """End the lane's run, if there is one, and let the core catch up."""
        permit, self._running_permit = self._running_permit, None
        if permit is None:
            return
        needs_visit = self._end_run(permit, self.stepped.stop(), 0)
        if self.stepped.has_results or (needs_visit and not self._park()):
            self._wake()
        elif self.is_alive:
            self._poll_again()

    def _count(self, journal: Journal, outcome: Outcome) -> None:
        self.counts["carried"] += outcome.carried
        self.counts["checked bytes"] += journal.checked_bytes
        self.counts["recalled"] += self._handover.recalls - self._counted_recalls
        self.counts["intents prepared"] += len(journal.unmarked)
        self.counts["saves prepared"] += len(journal.unsaved)
        self.counts["syncs prepared"] += journal.wants_sync
        super()._count(journal, outcome)

    def _count_python(self, requests: int, other_frames: int) -> None:
        self.counts["declined"] += requests
        super()._count_python(requests, other_frames)
        self.counts[f"declined: {self.share.reason.value}"] += requests
