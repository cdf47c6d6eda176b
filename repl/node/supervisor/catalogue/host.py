"""What the node's part in the cluster needs from the rest of its supervisor."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from repl.api.schema import (
    VolumeStatus,
    VoterStatus,
)
from repl.cluster.catalogue.model.entries import Trouble
from repl.messages.steps import Steps
from repl.node.supervisor.catalogue.duties import Run


@dataclass(frozen=True, slots=True)
class Host:
    """The supervisor, as a `Participant` sees it."""

    #: Adds the supervisor's part to a worker's status.
    complete: Callable[[VolumeStatus], VolumeStatus]
    #: Runs a command on a volume, on whichever node has that.
    run: Run
    #: Returns the node's worst finding apart from its volumes.
    own_problem: Callable[[], Trouble | None]
    voters: Callable[[], list[VoterStatus]]
    #: Returns what to do if etcd cannot be used, or "".
    etcd_remedy: Callable[[], Steps]
    #: Returns, by node with several addresses, one at which it has just answered.
    answering: Callable[[], dict[str, str]]
    #: Takes the catalogue's address of this node. Returns whether this machine is the node.
    check_listing: Callable[[str], Awaitable[bool]]
