"""Start the monitor of a new attachment."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from repl.api.client import Client
from repl.api.schema import ServiceStatus
from repl.api.status import read_node
from repl.attach.host import systemd
from repl.attach.host.host import logs_to_journal
from repl.attach.monitor.daemon_liveness import listener_pid
from repl.attach.registry import is_snapshot, volume_of
from repl.messages.errors import ReplError
from repl.system.spawn import own_environment, own_program


def start_monitor(control: Path, settings: dict[str, Any]) -> subprocess.Popen[bytes]:
    """Start a monitor, under systemd in a scope of its own; it answers on `stdout`."""
    command = own_program("repl.attach.monitor_main")
    # A snapshot's name may have characters that a unit's cannot. No service uses its device.
    volume = volume_of(settings["volume"])
    has_services = (
        systemd.is_running()
        and not is_snapshot(settings["volume"])
        and _is_used_by_services(Client(str(control)), volume)
    )
    process = systemd.start_in_scope(
        _spawn, command, volume, listener_pid(str(control)), has_services=has_services
    )
    assert process.stdin is not None
    process.stdin.write(json.dumps({**settings, "control": str(control)}).encode() + b"\n")
    process.stdin.close()
    return process


def volumes_with_services(client: Client) -> list[str]:
    """Return the volumes that have services on this node; none if the daemon does not answer."""
    return list(_services_by_volume(client))


def _is_used_by_services(client: Client, volume: str) -> bool:
    lists = _services_by_volume(client)
    mounted = {each.get("volume") for entries in lists.values() for each in entries}
    return volume in lists or volume in mounted


def _services_by_volume(client: Client) -> dict[str, list[ServiceStatus]]:
    try:
        volumes = read_node(client.status())["volumes"]
    except ReplError:
        return {}
    return {
        each["name"]: found["entries"]
        for each in volumes
        if (found := each.get("services")) and found["entries"]
    }


def _spawn(command: Sequence[str]) -> subprocess.Popen[bytes]:
    return subprocess.Popen(
        command,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        # Under systemd its log is the journal.
        stderr=None if logs_to_journal() else subprocess.DEVNULL,
        start_new_session=True,
        env=own_environment(),
    )
