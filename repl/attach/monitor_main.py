"""The attachment monitor's program, `python -m repl.attach.monitor_main`.

It reads its settings as one JSON line from stdin, and replies with one line on stdout: the device
or an error. After that it writes only to its log. The log is the journal if systemd started it, and
otherwise a file beside the record.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import sys
from pathlib import Path
from typing import Any

from nbdserver.net.event_loop import new_event_loop
from repl.api.client import Client
from repl.api.snapshots import SnapshotTicket
from repl.attach.attachments import drivers_for
from repl.attach.daemon_volumes import DaemonVolumes
from repl.attach.drivers.driver import choose
from repl.attach.holding import Hold
from repl.attach.host.host import Host, logs_to_journal
from repl.attach.host.processes import ignore_habitual_signals
from repl.attach.monitor.daemon_liveness import DaemonProcess
from repl.attach.monitor.process import Monitor, MonitorSettings, protect_process
from repl.attach.monitor.reconnect import Daemon
from repl.attach.monitor.snapshot_tunnel import SnapshotTunnel
from repl.attach.monitor.tunnel import Tunnel
from repl.attach.registry import Folder
from repl.attach.snapshots import ClusterSnapshot, LocalSnapshot
from repl.messages.errors import ReplError
from repl.system import log_stream


def main() -> int:
    """Monitor one attachment and return the exit status."""
    ignore_habitual_signals()
    fields = json.loads(sys.stdin.readline())
    # The monitor and its children must not keep the caller's working directory busy. That
    # filesystem may have to be unmounted later.
    os.chdir("/")
    folder = Folder(Path(fields["run"]), fields["volume"])
    _log_to(folder)
    protect_process()
    settings = MonitorSettings(
        volume=fields["volume"],
        address=fields["address"],
        made_by=fields["made_by"],
        dead_after_s=float(fields["dead_after_s"]),
        spin=fields.get("spin", False),
        no_partitions=fields.get("no_partitions", False),
        snapshot_id=fields.get("snapshot_id", ""),
    )
    host = Host()
    try:
        driver = choose(drivers_for(folder), fields["way"])
        client = Client(fields["control"])
        if settings.snapshot_id:
            snapshot, way = _snapshot_source(client, settings, is_local=fields["is_local"])
            monitor = Monitor(settings, folder, driver, host, snapshot, _announce, tunnel=way)
        elif "hold" in fields:
            hold = Hold(client, settings.volume, **fields["hold"])
            tunnel = Tunnel(settings.volume, folder.tunnel_socket, hold)
            monitor = Monitor(settings, folder, driver, host, hold, _announce, tunnel=tunnel)
        else:
            daemon = DaemonVolumes(client, fields.get("meant", ""))
            process = DaemonProcess(fields["control"])
            monitor = Monitor(settings, folder, driver, host, daemon, _announce, process)
        with asyncio.Runner(loop_factory=new_event_loop) as runner:
            return runner.run(monitor.run())
    except ReplError as error:
        folder.remove()
        _answer({"error": error.to_json()})
        return error.exit_status
    except Exception:  # a bug: log it with the volume's name
        logging.getLogger("repl.attach").exception("The monitor of %s failed.", settings.volume)
        return ReplError.exit_status


def _snapshot_source(
    client: Client, settings: MonitorSettings, *, is_local: bool
) -> tuple[Daemon, Tunnel | None]:
    """Return what checks a snapshot's connections, and the tunnel if any node may serve them."""
    volume, _, name = settings.volume.partition("@")
    ticket = SnapshotTicket(name, settings.snapshot_id)
    if is_local:
        return LocalSnapshot(client, volume, ticket), None
    snapshot = ClusterSnapshot(client, volume, ticket)
    return snapshot, SnapshotTunnel(settings.volume, snapshot, settings.dead_after_s)


def _announce(device: str) -> None:
    _answer({"device": device})
    # Release the caller's pipes. A caller that reads until EOF would otherwise block.
    null = os.open(os.devnull, os.O_RDWR | os.O_CLOEXEC)
    for stream in (sys.stdin, sys.stdout):
        os.dup2(null, stream.fileno())
    os.close(null)


def _answer(answer: dict[str, Any]) -> None:
    os.write(sys.stdout.fileno(), json.dumps(answer).encode() + b"\n")


def _log_to(folder: Folder) -> None:
    if logs_to_journal():
        fd, line_format = sys.stderr.fileno(), "%(message)s"
    else:
        fd = os.open(folder.log_path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o666)
        line_format = "%(asctime)s %(message)s"
    logging.basicConfig(stream=log_stream.install(fd), level=logging.INFO, format=line_format)


if __name__ == "__main__":
    sys.exit(main())
