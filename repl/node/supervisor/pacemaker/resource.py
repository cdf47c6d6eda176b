"""One volume as a resource of Pacemaker: what the agent's start, stop, monitor and notify do."""

from __future__ import annotations

import asyncio
import contextlib
import re
import time
from collections.abc import Callable
from typing import Final

from repl.api.commands import (
    PacemakerMonitor,
    PacemakerNotify,
    PacemakerStart,
    Promote,
    caller_gone,
)
from repl.api.schema import VolumeStatus
from repl.config.settings import Config
from repl.messages.errors import Refused, ReplError, TimedOut, UsageError
from repl.messages.pacemaker import move_advice
from repl.node.ipc import Message
from repl.node.supervisor.lifecycle import Lifecycle, is_opening
from repl.node.supervisor.pacemaker import tools
from repl.node.supervisor.pacemaker.output import PacemakerError
from repl.node.supervisor.pacemaker.score import Score
from repl.node.supervisor.pacemaker.stops import StopCount
from repl.node.supervisor.workers.worker_process import WorkerProcess
from repl.node.tasks import Tasks

BY: Final = "Pacemaker"
#: A volume counts as failed if it is not back this long after its worker's timeout.
RESTART_GRACE_S: Final = 20.0
#: How long a probe waits for the score. Pacemaker would demote a primary that it finds without one.
SCORE_WAIT_S: Final = 0.5
#: How often a notification reads the CIB again, while that lacks the result of the stop.
CIB_READS_MAX: Final = 20
CIB_PAUSE_S: Final = 0.1
_RESOURCE_NAME: Final = re.compile(r"\w[\w.-]{0,200}")


def _check_name(verb: str, resource: str) -> None:
    if not _RESOURCE_NAME.fullmatch(resource):
        why = f"{resource!r} is not the name of a resource"
        raise UsageError(f"{verb}: the request cannot be used", why, "crm_mon -1r")


def _gives_way(volume: VolumeStatus) -> bool:
    fitness = volume.get("fitness")
    return fitness is not None and fitness["gives_way"] and volume["problem"] is None


class Resource:
    """The resource of one volume. `emit` takes an event's code, text and fields."""

    def __init__(
        self,
        config: Config,
        worker: WorkerProcess,
        lifecycle: Lifecycle,
        emit: Callable[..., None],
    ) -> None:
        self._node = config.node.name
        self.stops = StopCount()
        self.worker = worker
        self.reconfigure(config)
        self._lifecycle = lifecycle
        self._emit = emit
        #: None until the agent has named the resource.
        self._score: Score | None = None
        #: The role and the score that the worker last reported for the open volume.
        self._is_primary = False
        self._last_score: int | None = None
        #: A monitor has reported that this primary gives way. With a score, Pacemaker would demote
        #: it and promote it again.
        self._has_given_way = False
        #: Since when the worker has been restarting, or waiting to resume its role.
        self._unsettled_since_s: float | None = None
        self._promotion = Tasks()
        worker.watchers.append(self._on_status)

    def reconfigure(self, config: Config) -> None:
        """Take a new configuration. The peer changes only while the volume is stopped."""
        self.peer = next(iter(config.volumes[self.worker.name].peers), "")
        self._grace_s = config.timeouts.worker_timeout_s + RESTART_GRACE_S

    @property
    def name(self) -> str:
        """The resource's name in Pacemaker; "" until the agent has called."""
        return "" if self._score is None else self._score.resource

    async def close(self) -> None:
        self.worker.watchers.remove(self._on_status)
        await self._promotion.wait()  # it ends with the worker
        if self._score is not None:
            await self._score.close()

    # The agent's actions. Each returns the resource's state, or raises ReplError.

    async def start(self, action: PacemakerStart, is_wanted: Callable[[], bool]) -> Message:
        _check_name(action.verb, action.resource)
        self._check_node(action.node)
        score = self._score_of(action.resource)
        await self._lifecycle.start(BY, action.timeout_s, is_wanted)
        return await self._report(score, is_probe=False)

    async def stop(self) -> Message:
        await self._lifecycle.stop(BY, drop_clients=True)
        return self._state()

    async def monitor(self, action: PacemakerMonitor) -> Message:
        _check_name(action.verb, action.resource)
        if self.worker.why_stopped is None:
            self._check_node(action.node)
        return await self._report(self._score_of(action.resource), is_probe=action.probe)

    async def notify(self, action: PacemakerNotify, is_wanted: Callable[[], bool]) -> Message:
        _check_name(action.verb, action.resource)
        if self.peer in action.stopped_on.split():
            await self._on_peer_stop(action.resource, is_wanted)
        return self._state()

    async def _report(self, score: Score, *, is_probe: bool) -> Message:
        self._promote_if_unable_to_resume()
        if _gives_way(self.worker.last_volume()):
            self._has_given_way = True
            self._on_status()
        score.repair()
        if is_probe or self._has_given_way:
            await score.wait_written(SCORE_WAIT_S)
        return self._state()

    def with_advice(self, refusal: Refused) -> Refused:
        """Return the refusal, but with Pacemaker's way where it advises a demotion by hand.

        Pacemaker takes such a demotion for a failure, and interrupts the services for longer.
        """
        has_primary = any(peer["role"] == "primary" for peer in self.worker.last_volume()["peers"])
        if refusal.code == "PROMOTE_PEER_REFUSED" and has_primary:
            why = f"{self.peer} is primary, and Pacemaker decides where the primary is"
            return Refused(refusal.what, why, move_advice(self._node), code=refusal.code)
        if refusal.code == "DEMOTE_CLIENTS":
            why = f"{refusal.why}; outside of maintenance mode, Pacemaker would undo this command"
            return Refused(refusal.what, why, refusal.advice, code=refusal.code)
        return refusal

    def _promote_if_unable_to_resume(self) -> None:
        """Promote a primary whose restarted worker finds no peer to agree to its role.

        Pacemaker still holds it for promoted, and so sends no promotion. The core grants this one
        only if the peer was fenced or stopped.
        """

        async def promote() -> None:
            with contextlib.suppress(ReplError):  # the next monitor tries again
                await self.worker.run(Promote(by=BY))

        volume = self.worker.last_volume()
        is_waiting = self.worker.is_responsive and volume.get("resume_pending", False)
        has_peer = any(peer["connection_state"] == "connected" for peer in volume["peers"])
        if is_waiting and not has_peer and not self._promotion:
            self._promotion.start(promote(), f"promote {self.worker.name}")

    def _check_node(self, node: str | None) -> None:
        if node is not None and node != self._node:
            raise Refused(
                f"Pacemaker calls this node {node}, but repld calls it {self._node}.",
                "the peer looks for this node's fencing under its [node] name",
                "use Pacemaker's names in the configuration of repld on both nodes",
                code="WRONG_NODE_NAME",
            )

    def _score_of(self, resource: str) -> Score:
        if self._score is not None and self._score.resource != resource:
            self._score.set(None)
            self._score = None
        if self._score is None:
            self._score = Score(resource, self._node)
            self._score.repair()
            self._score.set(self._last_score)
        return self._score

    # The state.

    def _on_status(self) -> None:
        volume = self.worker.last_volume()
        if not is_opening(volume) and not volume.get("resume_pending"):
            self._unsettled_since_s = None
        elif self._unsettled_since_s is None:
            self._unsettled_since_s = time.monotonic()
        if is_opening(volume):
            return  # a restart of the worker must not move the role
        self._is_primary = volume["role"] == "primary" or volume.get("resume_pending", False)
        failover = volume.get("failover")
        self._has_given_way &= _gives_way(volume)
        self._last_score = None if failover is None or self._has_given_way else failover["score"]
        if self._score is not None:
            self._score.set(self._last_score)

    def _state(self) -> Message:
        """Return the state from the worker's last status, so that it waits for nothing."""
        volume, since_s = self.worker.last_volume(), self._unsettled_since_s
        problem = volume["problem"]
        why = (
            volume["why"] if problem is None else f"{problem['what'].rstrip('.')}: {problem['why']}"
        )
        if self.worker.why_stopped is not None:
            return {"state": "stopped", "why": why}
        if since_s is not None:
            has_failed = time.monotonic() - since_s > self._grace_s
        else:
            # A secondary with a failed disk only loses its score. A restart would not repair it.
            has_failed = bool(problem) or (self._is_primary and volume["disk_state"] == "failed")
        role, fitness = "primary" if self._is_primary else "secondary", volume.get("fitness")
        if fitness is not None and _gives_way(volume):
            own = (each["why"] for each in fitness["ailments"] if each["node"] == self._node)
            has_failed, why = True, next(own, why)
        return {
            "state": f"failed-{role}" if has_failed else role,
            "why": why,
            "withdrawn": fitness is not None and fitness["withdrawn"],
        }

    # Notifications.

    async def _on_peer_stop(self, resource: str, is_wanted: Callable[[], bool]) -> None:
        name, peer = self.worker.name, self.peer
        try:
            for _ in range(CIB_READS_MAX):
                state = await tools.read_node_state(peer)
                if not StopCount.is_premature(state, resource):
                    break
                await asyncio.sleep(CIB_PAUSE_S)
        except PacemakerError as error:
            what = f"The stop of {name} on {peer} cannot be verified."
            raise TimedOut(what, str(error), "crm_mon -1", code="ARBITER_UNREACHABLE") from None
        # Pacemaker starts the peer's instance again only after this notification has ended.
        if not is_wanted():
            raise caller_gone("pacemaker-notify")
        if self.stops.on_notification(state, resource):
            self._emit("PEER_STOPPED", f"Pacemaker has stopped {name} on {peer}", peer=peer)
