"""What `replctl` does on a witness, where no daemon is meant to run."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from repl.messages.errors import DaemonUnreachable
from repl.messages.steps import Advice, Step

if TYPE_CHECKING:
    from repl.cluster.setup.witness import Witness


def witness_at(socket_path: str) -> Witness | None:
    """Return the witness that is installed in place of a daemon with this control socket."""
    if os.path.lexists(socket_path):
        return None
    from repl.cluster.setup.witness import find_witness

    return find_witness(socket_path)


def explain_absence(socket_path: str) -> DaemonUnreachable | None:
    """Return the error for a missing control socket, if this machine is a witness."""
    witness = witness_at(socket_path)
    return None if witness is None else no_daemon_on(witness)


def no_daemon_on(witness: Witness) -> DaemonUnreachable:
    """Return the error for a command that needs a daemon."""
    return DaemonUnreachable(
        "This machine is a witness.",
        "it runs only a voter, and has no repld and no volumes",
        Advice(
            Step("run the command", where=" or ".join(witness.nodes)),
            Step("to check the voter", "replctl status"),
        ),
    )
