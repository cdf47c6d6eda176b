"""The supervisor's link to Pacemaker, which serves the cluster requests of all workers.

It reports facts. The rules that turn them into grants are in the core, which expects that results
may be late or lost.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Final

from repl.config.settings import Config
from repl.core.model.failover import Blocker, PacemakerRequest, PacemakerView
from repl.messages.steps import Advice
from repl.node.supervisor.lifecycle import Lifecycle
from repl.node.supervisor.pacemaker import tools
from repl.node.supervisor.pacemaker.fencer import Fencer
from repl.node.supervisor.pacemaker.notes import Notes
from repl.node.supervisor.pacemaker.output import PacemakerError, Summary
from repl.node.supervisor.pacemaker.resource import Resource
from repl.node.supervisor.pacemaker.stops import FencingCount
from repl.node.supervisor.workers.worker_process import WorkerProcess
from repl.node.tasks import Tasks

#: The time between two readings of the summary: while it shows no blocker, and while it does.
SUMMARY_INTERVAL_S: Final = 10.0
BLOCKED_INTERVAL_S: Final = 2.0
#: How long a daemon that stops tries to withdraw its notes.
WITHDRAW_S: Final = 1.0

Reply = Callable[[PacemakerView], object]


@dataclass(slots=True)
class _Peer:
    fencer: Fencer
    fencings: FencingCount
    #: The last history listed a fencing that has not ended.
    is_pending: bool = False


class PacemakerLink:
    """One node's use of Pacemaker. Create it in a running loop, and `close` it.

    `emit` takes an event's code, text and fields. `emit_for` takes a volume's name before them.
    """

    def __init__(self, node: str, emit: Callable[..., None], emit_for: Callable[..., None]) -> None:
        #: By volume.
        self.resources: dict[str, Resource] = {}
        self._node = node
        self._emit = emit
        self._emit_for = emit_for
        self._notes = Notes(node)
        self._peers: dict[str, _Peer] = {}
        #: The newest request of each volume that no read has begun for.
        self._waiting: dict[str, tuple[PacemakerRequest, Reply]] = {}
        self._has_work = asyncio.Event()
        self._is_unreachable = False
        self._summary: Summary | None = None
        self._tasks = Tasks()
        self._tasks.start(self._keep_reading(), "ask Pacemaker", essential=True)
        self._tasks.start(self._keep_summary(), "watch Pacemaker's configuration")

    async def close(self) -> None:
        """End the link. Call it when the workers have stopped."""
        await self._tasks.close()
        for peer in self._peers.values():
            await peer.fencer.close()
        for name, resource in self.resources.items():
            self._notes.set(name, "")
            await resource.close()
        with contextlib.suppress(PacemakerError, TimeoutError):
            await asyncio.wait_for(self._notes.publish(), WITHDRAW_S)

    # Volumes.

    def add(self, config: Config, worker: WorkerProcess, lifecycle: Lifecycle) -> None:
        """Serve a volume, or take the new peer of one that is stopped."""
        name = worker.name
        if name not in self.resources:
            emit = partial(self._emit_for, name)
            self.resources[name] = Resource(config, worker, lifecycle, emit)
            worker.arbiter_calls.use_pacemaker(partial(self._serve, name))
            worker.watchers.append(partial(self._on_status, name))
        self.reconfigure(config)

    def reconfigure(self, config: Config) -> None:
        """Take a new configuration."""
        for resource in self.resources.values():
            resource.reconfigure(config)
            if resource.peer and resource.peer not in self._peers:
                fencer = Fencer(resource.peer, self._is_managed, self._emit)
                self._peers[resource.peer] = _Peer(fencer, FencingCount())

    async def remove(self, volume: str) -> None:
        """Forget a volume. Its stop has withdrawn its note and its wish for a fencing."""
        await self.resources[volume].close()
        self.resources.pop(volume).worker.watchers.clear()

    def is_managing(self, volume: str) -> bool:
        """Return whether a resource of Pacemaker has taken the volume over."""
        return bool(self.resources[volume].name)

    # Requests.

    def _serve(self, volume: str, request: PacemakerRequest, reply: Reply) -> None:
        self._notes.set(volume, request.note)
        self._peers[request.peer].fencer.want(volume, request.fence)
        self._waiting[volume] = request, reply
        self._has_work.set()

    def _on_status(self, volume: str) -> None:
        """Withdraw what a worker has asked for, once it has ended."""
        if self.resources[volume].worker.pid is None and (peer := self.resources[volume].peer):
            self._waiting.pop(volume, None)
            self._peers[peer].fencer.want(volume, False)
            self._notes.set(volume, "")
            if not self._notes.is_published:
                self._has_work.set()

    async def _keep_reading(self) -> None:
        """Serve the waiting requests together. One that arrives meanwhile gets the next read."""
        while True:
            await self._has_work.wait()
            self._has_work.clear()
            batch, self._waiting = self._waiting, {}
            try:
                notes = await self._read({request.peer for request, _ in batch.values()})
            except PacemakerError as error:
                self._on_outcome(str(error))
                for request, reply in batch.values():
                    reply(PacemakerView(request.number, error=str(error)))
                continue
            self._on_outcome("")
            for volume, (request, reply) in batch.items():
                if volume not in self.resources:
                    continue  # it was removed during the read
                peer = self._peers[request.peer]
                stops = peer.fencings.count + self.resources[volume].stops.count
                is_fencing = (
                    peer.is_pending or peer.fencer.is_busy or peer.fencings.needs_node_state
                )
                note = notes.get((request.peer, volume), "")
                reply(PacemakerView(request.number, stops, is_fencing, note))

    async def _read(self, peers: set[str]) -> dict[tuple[str, str], str]:
        """Publish the notes, bring the peers' fencings up to date, and return all notes."""
        await self._notes.publish()
        notes = await self._notes.read()
        for name in peers:
            await self._read_fencings(name)
        return notes

    async def _read_fencings(self, name: str) -> None:
        peer = self._peers[name]
        # A fencing that ends during the read may be missing from the history.
        was_busy = peer.fencer.is_busy
        history = await tools.read_history(name)
        peer.is_pending = history.is_pending or was_busy
        peer.fencings.on_history(history, time.monotonic())
        if peer.fencings.needs_node_state:
            state = await tools.read_node_state(name)
            if peer.fencings.on_node_state(state, time.monotonic()):
                self._emit("PEER_FENCED", f"Pacemaker has fenced {name}", peer=name)
                return
        if not peer.is_pending:
            peer.fencer.start_if_due()

    def _on_outcome(self, error: str) -> None:
        if error and not self._is_unreachable:
            self._emit("ARBITER_UNREACHABLE", f"{self._node} cannot ask Pacemaker: {error}")
        elif self._is_unreachable and not error:
            self._emit("ARBITER_REACHABLE", "Pacemaker answers again")
        self._is_unreachable = bool(error)

    # Blockers.

    async def _keep_summary(self) -> None:
        read_s = 0.0
        while True:
            running = [name for name, each in self.resources.items() if each.worker.pid]
            is_blocked = self._summary is None or any(any(self.blockers(n)) for n in running)
            interval_s = BLOCKED_INTERVAL_S if is_blocked else SUMMARY_INTERVAL_S
            if not running:
                self._summary, read_s = None, 0.0
            elif time.monotonic() - read_s >= interval_s:
                try:
                    self._summary = await tools.read_summary()
                except PacemakerError:
                    self._summary = None  # the core reports that Pacemaker does not answer
                read_s = time.monotonic()
            await asyncio.sleep(BLOCKED_INTERVAL_S / 4)

    def _is_managed(self, volume: str, summary: Summary) -> bool:
        resource = self.resources.get(volume)
        return resource is not None and (resource.name, self._node) in summary.managed

    def blockers(self, volume: str) -> Iterator[Blocker]:
        """Yield the failover blockers that concern the cluster."""
        resource, summary, node = self.resources[volume], self._summary, self._node
        peer = resource.peer
        if not resource.name:
            why = f"{volume} was started by hand on {node}, and no resource has taken it over"
            advice = "configure an ocf:repl:repl resource, or let it probe:  crm_resource --refresh"
            yield Blocker("NOT_MANAGED", why, Advice(advice))
        elif summary is not None and not self._is_managed(volume, summary):
            why = f"Pacemaker does not manage {resource.name} on {node} now"
            yield Blocker("NOT_MANAGED", why, Advice("end the maintenance; see:  crm_mon -1r"))
        if summary is None or not peer:
            return
        if not summary.is_fencing_enabled:
            advice = f"switch it on:  crm_attribute --name {summary.fencing_option} --update true"
            yield Blocker("FENCING_OFF", "Pacemaker's fencing is switched off", Advice(advice))
        elif not summary.has_fence_device:
            advice = "configure one; the agents are listed by:  stonith_admin --list-installed"
            yield Blocker("NO_FENCE_DEVICE", "Pacemaker has no fence device", Advice(advice))
        if peer not in summary.nodes:
            advice = "use Pacemaker's node names in the configuration of repld:  crm_node --list"
            yield Blocker("PEER_NOT_IN_CLUSTER", f"Pacemaker has no node {peer}", Advice(advice))
        if self._peers[peer].is_pending:
            advice = f"wait for its end; see:  stonith_admin --history {peer} --verbose"
            yield Blocker("FENCING_PENDING", f"a fencing of {peer} has not ended", Advice(advice))
