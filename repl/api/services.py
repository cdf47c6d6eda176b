"""A client's commands that wait for a volume's services."""

from __future__ import annotations

from typing import Any

from repl.api.client import ACTION_TIMEOUT_S, Client
from repl.api.declaration import Command
from repl.api.status import read_volume


def act_on_services(client: Client, volume: str, command: Command) -> dict[str, Any]:
    """Run a command that starts or stops services, and wait as long as they may take."""
    return client.run(command, volume, services_timeout_s(client, volume))


def services_timeout_s(client: Client, volume: str) -> float:
    """Return how long a command may take that starts or stops the volume's services."""
    found = read_volume(client.volume(volume)).get("services")
    entries = found["entries"] if found else []
    limits_s = sum(each["start_timeout_s"] + each["stop_timeout_s"] for each in entries)
    # A failed switch stops the services twice and starts them twice.
    return ACTION_TIMEOUT_S + 2 * limits_s
