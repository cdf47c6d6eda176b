"""What a handler in the supervisor works with: the node's parts, the volume and the caller."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from repl.api.commands import JsonObject
from repl.api.declaration import Command
from repl.api.schema import VolumeStatus
from repl.config.settings import Config
from repl.messages.errors import Refused
from repl.node.caller import Caller
from repl.node.clock import volume_now_s
from repl.node.handlers import Handlers
from repl.node.supervisor.catalogue.participant import Participant
from repl.node.supervisor.lifecycle import Lifecycle
from repl.node.supervisor.network_paths import NetworkPaths
from repl.node.supervisor.reload.reloader import Reloader
from repl.node.supervisor.remote.remote_nodes import RemoteNodes
from repl.node.supervisor.volumes import SupervisedVolumes
from repl.node.supervisor.workers.worker_process import WorkerProcess


@dataclass(frozen=True, slots=True)
class Call:
    """One run of a command. `name` is the volume, or "" for a command of the whole node."""

    name: str
    #: The caller's connection, if the command needs its caller.
    caller_fd: int | None
    volumes: SupervisedVolumes
    reloader: Reloader
    #: False while the daemon starts or stops.
    is_up: bool
    status_of: Callable[[str], Awaitable[VolumeStatus]]
    remote_nodes: RemoteNodes
    #: None without a `[cluster]` table.
    participant: Participant | None = None
    paths: NetworkPaths | None = None

    @property
    def config(self) -> Config:
        return self.reloader.config

    @property
    def worker(self) -> WorkerProcess:
        return self.volumes[self.name].worker

    @property
    def lifecycle(self) -> Lifecycle:
        return self.volumes[self.name].lifecycle

    async def forward(self, command: Command) -> JsonObject:
        """Have the worker run the command."""
        worker = self.worker
        result = await worker.run(command, self.caller_fd)
        # Refresh the cached status. A caller may connect an NBD client as soon as `promote`
        # returns, and the NBD listener must not refuse it based on the earlier status.
        await worker.ask_volume()
        return result

    def is_waiting(self, until_s: float = math.inf) -> bool:
        """Return False once a caller that the command needs has left, or `until_s` has passed."""
        return self.caller_fd is None or Caller(self.caller_fd, until_s).is_waiting()

    def wanted(self, command: Command) -> Callable[[], bool]:
        """Return a test of whether the caller still waits, within the command's time."""
        return partial(self.is_waiting, volume_now_s() + command.timeout_s)

    def require_up(self, command: Command) -> None:
        if not self.is_up:
            what, why = f"{command.verb} was not run.", "the daemon is starting or stopping"
            raise Refused(what, why, "try again", code="SHUTTING_DOWN")


handles: Final = Handlers[Call]()
