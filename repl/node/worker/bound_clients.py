"""The clients that are bound to this node, because a failover would not bring them along."""

from __future__ import annotations

from collections.abc import Collection

from nbdserver.connection import Connection
from repl.api.status import is_holder_client
from repl.node.worker_settings import WorkerSettings


def are_any_bound(connections: Collection[Connection], settings: WorkerSettings) -> bool:
    """Return whether any client is no holder, no service's device, and uses no service address."""
    hosts = [_local_host(each) for each in connections if not is_holder_client(each.peer_name)]
    local_count = hosts.count("")
    if local_count > int(settings.has_service_device):
        return True
    return any(host and host not in settings.service_addresses for host in hosts)


def _local_host(connection: Connection) -> str:
    """Return the address of this node to which the client has connected; "" for a Unix socket."""
    sock = connection.tcp_socket
    if sock is None:
        return ""
    try:
        host: str = sock.getsockname()[0]
    except OSError:
        return ""  # it has just been closed
    # A dual-stack socket shows an IPv4 address as ::ffff:192.0.2.1.
    return host.removeprefix("::ffff:") if "." in host else host
