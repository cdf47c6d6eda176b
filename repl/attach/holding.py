"""`attach` and `mount` as the holder of a volume, which any node can be.

The command chooses between the local replica and a hold. The monitor acquires and releases.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, TypeVar

from repl.api.client import Client, holder_socket_path
from repl.api.commands import Acquire, Release, Route
from repl.api.schema import HolderStatus
from repl.api.status import read_node, read_volume
from repl.attach.daemon_volumes import DaemonVolumes
from repl.attach.monitor.history import Generation, Lineage
from repl.attach.monitor.holder_link import Replica
from repl.attach.registry import Folder
from repl.messages.errors import Refused, ReplError, UsageError
from repl.messages.fences import FENCED
from repl.messages.wording.reasons import reason
from repl.system.tls.files import TlsFiles

#: How long a release may take. A forced detach waits for it.
RELEASE_S: Final = 8.0
RETRY_PAUSE_S: Final = 0.3

T = TypeVar("T")


class AnyVolumes(DaemonVolumes):
    """The daemon as `attach` and `mount` see it. `role` chooses the way to the volume."""

    def __init__(
        self, client: Client, *, take_over: bool = False, promote: bool = False, keep: bool = False
    ) -> None:
        super().__init__(client)
        self._keep = keep
        self._take_over = take_over
        self._promote = promote
        #: Another node's hold, which must end before the local replica is attached.
        self._rival: HolderStatus | None = None
        #: What the monitor of a hold is told. Empty for a device on the local replica.
        self.settings: dict[str, Any] = {}
        #: The volume's setting, which its device follows.
        self.spin = False

    def _folder(self, volume: str) -> Folder:
        return Folder(Path(self._client.socket_path).absolute().parent, volume)

    def role(self, volume: str) -> str:
        """Return "primary" if the volume can be attached as it is."""
        status = read_volume(self._client.volume(volume))
        holder, self.spin = status.get("holder"), status.get("spin", False)
        node = read_node(self._client.status())
        me, has_replica = node["node"], any(each["name"] == volume for each in node["volumes"])
        # A service of the volume must not outlast the primary role.
        is_service = os.environ.get("REPL_VOLUME") == volume
        is_mine = holder is not None and holder["node"] == me and not is_service
        if self._keep and not is_mine:
            why = "--keep-hold needs a hold that this node has already"
            raise Refused(
                f"{me} does not hold {volume}.", why, "leave out --keep-hold", code="NOT_ATTACHED"
            )
        # The secondary of a catalogue's volume uses it as any other node of the cluster does.
        is_remote = status.get("in_catalogue") and status["export"]["primary"] not in (None, me)
        if has_replica and not is_mine and (self._promote or is_service or not is_remote):
            if holder is not None and not self._take_over:
                held = reason("held", holder=holder["node"], volume=volume)
                if (fenced := holder["node"].removeprefix(FENCED)) != holder["node"]:
                    held = reason("held-fenced", holder=fenced, volume=volume)
                raise Refused(f"Cannot attach {volume} on {me}.", *held.words, code="VOLUME_HELD")
            self._rival = holder
            return super().role(volume)
        if self._promote and not has_replica:
            why = "this node uses the volume over the network"
            raise UsageError(f"{me} has no replica of {volume}.", why, "leave out --promote")
        stale = holder["number"] if holder is not None and is_mine else 0
        self.settings = {"hold": {"node": me, "force": self._take_over, "stale": stale}}
        self.settings["hold"] |= {"keep": True} if self._keep else {}
        return "primary"

    def address(self, volume: str) -> str:
        if self.settings:
            return str(self._folder(volume).tunnel_socket)
        if (rival := self._rival) is not None:
            self._client.run(Release(node=rival["node"], number=rival["number"]), volume)
            self._rival = None
        return super().address(volume)

    def other_clients(
        self, volume: str, own_pid: int, own_clients: int, *, demoting: bool = False
    ) -> list[str]:
        record = self._folder(volume).load()
        if record is None or not record.holder:
            return super().other_clients(volume, own_pid, own_clients, demoting=demoting)
        if demoting:
            why = "this node uses the volume over the network"
            raise UsageError(f"{volume} cannot be demoted here.", why, "leave out --demote")
        return []

    def release_unused(self, volume: str) -> bool:
        """End this node's hold if it has no device, as after a crash. Return whether it had one.

        The caller must have the volume's lock. Raises ReplError.
        """
        if self._folder(volume).load() is not None:
            return False
        holder = read_volume(self._client.volume(volume)).get("holder")
        if holder is None or holder["node"] != self._client.status()["node"]:
            return False
        self._client.run(Release(node=holder["node"], number=holder["number"]), volume)
        return True


class Hold:
    """Implements `Holds` for a monitor. As its `Daemon`, it leaves every check to the primary."""

    def __init__(
        self, client: Client, volume: str, node: str, force: bool, stale: int, keep: bool = False
    ) -> None:
        self._keep = keep
        self._client = client
        self._volume = volume
        self._acquire = Acquire(node=node, force=force, stale=stale)

    def route(self) -> tuple[TlsFiles | None, list[Replica]]:
        return route_to(self._client, self._volume)

    def acquire(self) -> tuple[int, str]:
        found = _at_the_primary(lambda: self._client.run(self._acquire, self._volume))
        return found["number"], found["ticket"]

    def release(self, number: int) -> None:
        if self._keep:
            return
        release = Release(node=self._acquire.node, number=number)
        _at_the_primary(lambda: self._client.run(release, self._volume, RELEASE_S))

    def lineage(self, volume: str) -> Lineage:
        return Lineage(1, [Generation(1, 1)])

    def generation(self, volume: str) -> int:
        return 1


def route_to(client: Client, volume: str) -> tuple[TlsFiles | None, list[Replica]]:
    """Return this node's TLS files, and the nodes that have a replica. Raises ReplError."""
    found = client.run(Route(volume=volume), timeout_s=Route.timeout_s)
    local_path = holder_socket_path(client.socket_path)
    replicas = [
        Replica(
            each["node"],
            [(host, port) for host, port in each["addresses"]],
            each["fingerprint"],
            bytes.fromhex(each["preamble"]),
            local_path if each["node"] == found["node"] else "",
        )
        for each in found["replicas"]
    ]
    tls = found["tls"]
    return tls and TlsFiles(tls["certificate"], tls["key"], tls["authority"]), replicas


def _at_the_primary(call: Callable[[], T]) -> T:
    """Repeat a call for a moment while the primary changes."""
    deadline_s = time.monotonic() + RELEASE_S / 2
    while True:
        try:
            return call()
        except ReplError as error:
            is_passing = error.code in ("NOT_PRIMARY", "NODE_UNREACHABLE")
            if not is_passing or time.monotonic() > deadline_s:
                raise
        time.sleep(RETRY_PAUSE_S)
