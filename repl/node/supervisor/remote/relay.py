"""Requests about a volume of which this node has no replica. They go to a node that has one.

The callee answers for its own replica, or asks its primary. So no request goes round.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Sequence
from typing import Final, TypeVar

from repl.api.binding import Binding, require_meant
from repl.api.commands import (
    Acquire,
    Fence,
    JsonObject,
    MakeFollower,
    Release,
    Restart,
    ServicesStart,
    Switch,
    VerifyRun,
    no_replica_here,
)
from repl.api.declaration import Command
from repl.api.problems import relayed_from
from repl.api.schema import NodeStatus, VolumeStatus
from repl.messages.errors import NoSuchThing, Refused, ReplError
from repl.node.supervisor.remote.remote_nodes import NOT_RUN, RemoteNodes

#: Services have time limits of their own, which only their nodes know.
SERVICES_TIMEOUT_S: Final = 3600.0

_T = TypeVar("_T")


def _timeout_of(command: Command) -> float | None:
    """Return how long to wait for another node to run a command; None for the command's time."""
    waits_for_services = isinstance(command, Switch | MakeFollower | Restart | ServicesStart)
    return SERVICES_TIMEOUT_S if waits_for_services else None


async def run_on(
    remote: RemoteNodes, node: str, command: Command, name: str, caller_fd: int | None
) -> JsonObject:
    """Run a command about a volume on another node, for a reader here. Raises ReplError."""
    running = remote.run(node, command, name, _timeout_of(command), caller_fd)
    # The advice about a hold is for the node that asks for it.
    if isinstance(command, Acquire | Release | Fence):
        return await running
    try:
        return relayed_from(node, await running)
    except ReplError as error:
        if error.code not in NOT_RUN:
            error.advice = error.advice.commands_on(node)
        raise


def is_former(volume: VolumeStatus, former_ids: Collection[str]) -> bool:
    """Return whether a status is of a volume that has given its name up.

    A node does not say so itself if it runs release 0.5, or has not heard of that from etcd.
    """
    return bool(volume.get("is_former")) or volume.get("entry_id") in former_ids


class Relay:
    """One request about the volume `name`, whose replicas are on `nodes`. Raises ReplError.

    former_ids: the catalogue's ids of the volumes that had this name earlier.
    """

    def __init__(
        self, remote: RemoteNodes, name: str, nodes: Sequence[str], former_ids: Collection[str] = ()
    ) -> None:
        self._former_ids = former_ids
        self._remote = remote
        self._name = name
        self._nodes = nodes

    async def status(self) -> NodeStatus:
        """Return the status of a node that has the volume."""

        async def ask(node: str) -> NodeStatus:
            status = await self._remote.status(node)
            named = (each for each in status["volumes"] if each["name"] == self._name)
            if all(is_former(each, self._former_ids) for each in named):
                raise NoSuchThing(f"there is no volume {self._name} on {node}")
            for each in status["volumes"]:
                each["answered_by"] = node
            return relayed_from(node, status)

        return await self._first(ask, is_query=True)

    async def volume(self) -> VolumeStatus:
        async def ask(node: str) -> VolumeStatus:
            return relayed_from(node, await self._present_on(node)) | {"answered_by": node}

        return await self._first(ask, is_query=True)

    async def _present_on(self, node: str) -> VolumeStatus:
        """Return the volume's status on a node. Raises NoSuchThing if that has a former one."""
        volume = await self._remote.volume(node, self._name)
        if is_former(volume, self._former_ids):
            why = "it still has the replica of an earlier volume of that name"
            raise NoSuchThing(f"there is no volume {self._name} on {node}", why)
        return volume

    async def _require_meant(self, node: str, meant: Binding) -> None:
        """Keep a command from a node that has another volume, or that does not tell."""
        try:
            volume = await self._present_on(node)
        except ReplError as error:
            if error.code != "NODE_SILENT":
                raise
            raise Refused(error.what, error.why, error.advice, code="NODE_UNREACHABLE") from None
        if meant.field == "entry_id" and (entry_id := volume.get("entry_id")):
            require_meant(meant, self._name, entry_id=entry_id, volume_id="")

    async def run(self, command: Command, caller_fd: int | None) -> JsonObject:
        if command.is_local or (isinstance(command, VerifyRun) and command.alone):
            raise no_replica_here(self._name, self._nodes)

        is_query = command.route.startswith("GET")
        meant = Binding.parse(command.meant)
        # A node of release 0.5 does not compare the id itself.
        is_bound = meant.field == "entry_id" and not is_query

        async def ask(node: str) -> JsonObject:
            if self._former_ids or is_bound:
                await self._require_meant(node, meant)
            return await run_on(self._remote, node, command, self._name, caller_fd)

        return await self._first(ask, is_query=is_query)

    async def _first(self, ask: Callable[[str], Awaitable[_T]], *, is_query: bool) -> _T:
        """Ask the nodes in turn. A command that one of them may have run goes to no other."""
        failures: list[ReplError] = []
        for node in self._nodes:
            try:
                return await ask(node)
            except ReplError as error:
                is_absent = error.code in NOT_RUN or (is_query and error.code == "NODE_SILENT")
                # A node lacks the volume until it has followed the catalogue.
                # One whose replica is stopped may still be the primary in an outdated report.
                if not is_absent and error.code not in ("NO_SUCH_VOLUME", "VOLUME_STOPPED"):
                    raise
                failures.append(error)
        for code in ("VOLUME_STOPPED", "NO_SUCH_PEER"):
            if telling := [each for each in failures if each.code == code]:
                raise telling[0]
        raise Refused(
            f"No node that has {self._name} answers.",
            "\n".join(f"{each.what.rstrip('.')}: {each.why}".rstrip(": ") for each in failures),
            failures[0].advice or "replctl list",
            code="NODE_UNREACHABLE",
        )
