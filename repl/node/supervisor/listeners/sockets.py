"""Creation and removal of listening sockets, with bind errors explained for the operator.

The daemon must never take over a socket that a running process serves. It unlinks an existing Unix
socket only if a connection to it is refused. On closing, it removes the path only if that still has
the inode that it created.
"""

from __future__ import annotations

import contextlib
import errno
import os
import socket
import stat
from collections.abc import Iterator

from repl.config.resolver import Endpoint
from repl.messages.errors import ConfigInvalid, PermissionRefused, Refused, ReplError

BACKLOG_CONNECTIONS = 512


def listen_tcp(endpoint: Endpoint) -> socket.socket:
    """Listen on one numeric address; "::" accepts IPv4 too. Raises OSError."""
    try:
        sock = socket.socket(endpoint.family, socket.SOCK_STREAM)
    except OSError as error:
        if error.errno == errno.EAFNOSUPPORT and endpoint.host == "::":
            return listen_tcp(Endpoint("0.0.0.0", endpoint.port))
        raise
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if endpoint.host == "::":
            # The default depends on the sysctl net.ipv6.bindv6only.
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        sock.bind(endpoint.sockaddr)
        sock.listen(BACKLOG_CONNECTIONS)
    except OSError:
        sock.close()
        raise
    sock.setblocking(False)
    return sock


def listen_failure(error: OSError, endpoint: Endpoint, setting: str) -> ReplError:
    """Translate an error from `listen_tcp` for the operator. `setting` is the configuration key."""
    if endpoint.lacks_zone:
        return ConfigInvalid(
            f"cannot listen on {endpoint}",
            f"{setting}: a link-local address needs the name of its network interface",
            f'write it like "[{endpoint.host}%INTERFACE]:{endpoint.port}" in {setting}',
        )
    return _failure(error, str(endpoint), setting, f"ss -ltnp 'sport = :{endpoint.port}'")


@contextlib.contextmanager
def listen_unix(path: str, mode: int, setting: str) -> Iterator[socket.socket]:
    """Listen on a Unix socket at `path` with permission bits `mode`, replacing a stale one.

    Creates the directory if it is missing. The mode is set before any client can connect. Raises
    Refused (ADDRESS_IN_USE), PermissionRefused or ConfigInvalid.
    """
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as sock:
        try:
            os.makedirs(os.path.dirname(path) or ".", mode=0o755, exist_ok=True)
            _remove_stale(path, setting)
            sock.bind(path)
            os.chmod(path, mode)
            inode = os.stat(path).st_ino
            sock.listen(BACKLOG_CONNECTIONS)
        except OSError as error:
            raise _failure(error, path, setting, f"ss -lxp src {path}") from error
        sock.setblocking(False)
        try:
            yield sock
        finally:
            with contextlib.suppress(FileNotFoundError):
                if os.stat(path, follow_symlinks=False).st_ino == inode:
                    os.unlink(path)


def _remove_stale(path: str, setting: str) -> None:
    """Unlink `path` if it is a socket without a listener. Raise if anything else is there."""
    try:
        found = os.stat(path, follow_symlinks=False)
    except FileNotFoundError:
        return
    if not stat.S_ISSOCK(found.st_mode):
        raise ConfigInvalid(
            f"cannot listen on {path}",
            f"{setting} names something that exists and is not a socket",
            f"remove {path}, or write another path in {setting}",
        )
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
        probe.setblocking(False)
        try:
            probe.connect(path)
        except ConnectionRefusedError:
            os.unlink(path)
            return
        except FileNotFoundError:
            return
        except BlockingIOError:
            pass  # its backlog is full, so a process is listening
    raise OSError(errno.EADDRINUSE, os.strerror(errno.EADDRINUSE))


def _failure(error: OSError, text: str, setting: str, command: str) -> ReplError:
    what = f"cannot listen on {text}"
    if error.errno == errno.EADDRINUSE:
        return Refused(
            what,
            f"another process listens there ({setting})",
            f"stop it ({command}), or write another address in {setting}",
            code="ADDRESS_IN_USE",
        )
    if error.errno in (errno.EACCES, errno.EPERM, errno.EROFS):
        return PermissionRefused(
            what, f"{setting}: {error.strerror}", f"run as another user or change {setting}"
        )
    return ConfigInvalid(
        what, f"{setting}: {error.strerror}", f"write an address of this machine in {setting}"
    )
