"""The interface between the runner and a service of any kind."""

from __future__ import annotations

from abc import ABC, abstractmethod

from repl.config.services import ServiceSettings
from repl.errors import Refused, ReplError
from repl.node.supervisor.services.site import Site


class Service(ABC):
    """One entry of `start`. No method blocks the event loop, and each may be cancelled.

    `start` and `stop` succeed if the service is already in that state. The runner relies on this
    to adopt or clean up what a crash has left.
    """

    def __init__(self, settings: ServiceSettings, site: Site) -> None:
        self.settings = settings
        self.name = settings.name
        self._site = site

    @abstractmethod
    async def check(self) -> None:
        """Raise SERVICE_UNAVAILABLE if a start on this node is bound to fail. Changes nothing."""

    @abstractmethod
    async def start(self) -> None:
        """Start the service. Raises ReplError."""

    @abstractmethod
    async def stop(self) -> None:
        """Stop the service. Raises ReplError."""

    async def cut_off(self) -> None:  # noqa: B027  (most kinds have nothing to do)
        """Do what cannot wait for `stop`, because this node has lost the volume."""

    async def why_lost(self) -> str:
        """Return why a service that was started no longer runs; "" if it does, or may."""
        return ""

    async def has_client(self, pid: int) -> bool:
        """Return whether the process, an NBD client, belongs to this service."""
        return False

    def failure(self, verb: str, why: str, next_step: str = "") -> ReplError:
        """Return the error for a failed "start" or "stop"."""
        what = f"{self.name} did not {verb} on {self._site.node}."
        return ReplError(what, why, next_step, code="SERVICE_FAILED")

    def _unavailable(self, why: str, next_step: str) -> Refused:
        what = f"{self.name} cannot start on {self._site.node}."
        return Refused(what, why, next_step, code="SERVICE_UNAVAILABLE")
