"""The names that a shell offers for a volume or a node. The running daemon supplies them."""

from __future__ import annotations

import contextlib
import threading

import click
from click.shell_completion import CompletionItem

from repl.api.client import Client
from repl.api.replicas import other_replicas
from repl.config.constants import CONTROL_DEFAULT, NAME_PATTERN
from repl.messages.errors import ReplError

#: The shell is blocked meanwhile, so a daemon that hangs gets no more than this.
WAIT_S = 2.0


def live_names(noun: str, context: click.Context, start: str) -> list[CompletionItem[str]]:
    """Return the names of each "volume" or "node" that begin with `start`. Never fails."""
    client = Client(context.find_root().params.get("socket") or CONTROL_DEFAULT)
    names: list[str] = []

    def ask() -> None:
        with contextlib.suppress(ReplError, LookupError, TypeError):
            status = client.status()
            volumes = status["volumes"]
            if noun == "volume":
                names.extend(volume["name"] for volume in volumes)
            else:
                names.append(status["node"])
                for volume in volumes:
                    names.extend(peer["name"] for peer in other_replicas(volume))

    asking = threading.Thread(target=ask, daemon=True)
    asking.start()
    asking.join(WAIT_S)
    return [
        CompletionItem(name)
        for name in sorted(set(map(str, names)))
        if name.startswith(start) and NAME_PATTERN.fullmatch(name)
    ]
