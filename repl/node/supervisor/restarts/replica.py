"""One node's side of `replctl volume restart`: it reports its replica, and restarts it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial

from repl.api import copies
from repl.api.commands import RestartReplica, RestartSight
from repl.api.groups import start_step
from repl.api.schema import VolumeStatus
from repl.api.status import clients_that_hold, is_holder_client
from repl.api.usage import SNAPSHOT_READ, dropping
from repl.messages.errors import Refused
from repl.messages.settings import restart_in_turn
from repl.messages.steps import Advice
from repl.node.ipc import Message
from repl.node.supervisor.backups.backups import Backups
from repl.node.supervisor.lifecycle import Lifecycle
from repl.node.supervisor.remote.peer_calls import PeerHandlers
from repl.node.supervisor.restarts import decision, sights
from repl.node.supervisor.restarts.decision import Condition, Sight
from repl.node.supervisor.workers.worker_process import WorkerProcess


class Replica:
    """`pending` returns the settings that wait for the volume's next start."""

    def __init__(
        self,
        node: str,
        worker: WorkerProcess,
        lifecycle: Lifecycle,
        backups: Backups,
        pending: Callable[[], tuple[str, ...]],
    ) -> None:
        self._node = node
        self._worker = worker
        self._lifecycle = lifecycle
        self._backups = backups
        self._pending = pending

    async def on_sight(self, _command: RestartSight) -> Message:
        lifecycle = self._lifecycle
        start_id = lifecycle.start_id
        was_restarting = lifecycle.is_restarting
        volume = self._completed(await self._worker.ask_volume())
        # The status of the former worker must not count as that of the new one.
        is_restarting = was_restarting or lifecycle.is_restarting or start_id != lifecycle.start_id
        sight = sights.of_status(volume, self._node, is_restarting=is_restarting)
        return sights.to_message(replace(sight, start_id=start_id, pending=self._pending()))

    async def on_restart(self, command: RestartReplica) -> Message:
        """Begin the restart. The reply must leave first, because the worker may carry it."""
        if command.dry_run:
            await self._check_use(await self._worker.await_volume(), command)
        else:
            await self._check(command)
            self._lifecycle.begin_restart(command.operator, partial(self._check, command))
        return {}

    def _completed(self, volume: VolumeStatus) -> VolumeStatus:
        return self._lifecycle.services.with_services(volume) | {"backup": self._backups.status()}

    async def _check(self, command: RestartReplica) -> None:
        """Raise Refused unless the volume can do without this replica now."""
        volume = self._completed(await self._worker.await_volume())
        self._lifecycle.services.require_idle()
        sight = sights.of_status(volume, self._node)
        if sight.condition is not Condition.READY:
            raise self._refusal(sight)
        replicas = 3 if volume.get("replicas") else copies.wanted(volume)
        if not (volume["peers"] and decision.is_spare(sight.role, replicas)):
            why = f"{self._node} has become the {sight.role.value}"
            raise self._refusal(replace(sight, code="VOLUME_BUSY", why=why))
        self._check_clients(volume, command)

    def _refusal(self, sight: Sight) -> Refused:
        what = f"Cannot restart {self._worker.name} on {self._node}."
        return Refused(what, sight.why, sight.advice, code=sight.code)

    async def _check_use(self, volume: VolumeStatus, command: RestartReplica) -> None:
        """Raise Refused if a client or a service would stop the restart when its turn comes."""
        name = volume["name"]
        services = self._lifecycle.services
        if volume["role"] == "primary":
            found = services.with_services(volume).get("services")
            if found and found["state"] == "held":
                what = f"Cannot restart {name} on {self._node}."
                why = "an operator has stopped its services, and the switch would start them"
                raise Refused(what, why, start_step(self._completed(volume)), code="VOLUME_BUSY")
            typed = restart_in_turn(name, only_pending=command.only_pending)
            await services.check_giving(command.drop_clients, typed)
        self._check_clients(volume, command)

    def _check_clients(self, volume: VolumeStatus, command: RestartReplica) -> None:
        """Raise Refused for the clients that stay on this node when it is not primary."""
        leaving = clients_that_hold(volume) if volume["role"] == "primary" else []
        names = [each for each in volume["client_names"] if not is_holder_client(each)]
        names = [each for each in names if each not in leaving]
        if command.drop_clients or not (names or volume.get("snapshot_clients")):
            return
        typed = restart_in_turn(volume["name"], only_pending=command.only_pending)
        raise Refused(
            f"Cannot restart {volume['name']} on {self._node}.",
            f"NBD clients are connected there: {', '.join(names[:8])}" if names else SNAPSHOT_READ,
            Advice("stop them, and run the command again", dropping(typed)),
            code="DEMOTE_CLIENTS",
        )


def peer_handlers(replica: Callable[[], Replica]) -> PeerHandlers:
    """Return what the supervisor of the volume's peer may call."""
    return {
        RestartSight: lambda command: replica().on_sight(command),
        RestartReplica: lambda command: replica().on_restart(command),
    }
