"""Creation of listening sockets, and socket options for accepted clients.

An address that is in use is reported as such. An existing Unix socket file is removed only if a
test connection to it is refused. Accepting and negotiating are left to `Server`.
"""

from __future__ import annotations

import contextlib
import errno
import os
import socket
import stat
from pathlib import Path
from typing import Any

from nbdserver.errors import ListenError
from nbdserver.limits import Limits
from nbdserver.net.handshake_slots import origin_of

BACKLOG = 512
SEND_BUFFER_BYTES = 4 << 20
UNIX_SOCKET_MODE = 0o660
UNIX_PATH_BYTES_MAX = 107
#: Keepalives sent to a silent client during the second half of `Limits.half_open_s`.
KEEPALIVE_PROBES = 3
KEEPALIVE_S_MAX = 32767  # the kernel's maximum
# Linux constants that the socket module does not export.
SO_SNDBUFFORCE = 32
IP_FREEBIND = 15  # also applies to IPv6 sockets


def prepare_client_socket(sock: socket.socket, limits: Limits | None = None) -> None:
    """Configure an accepted socket: non-blocking, with a send buffer sized for large reads.

    For TCP, also disable Nagle's algorithm and enable the detection of half-open connections.
    Raises OSError.
    """
    limits = limits or Limits()
    sock.setblocking(False)
    is_tcp = sock.family in (socket.AF_INET, socket.AF_INET6)
    if is_tcp:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if limits.half_open_s:
            _watch_for_half_open(sock, limits.half_open_s)
    grow_send_buffer(sock, SEND_BUFFER_BYTES)


def grow_send_buffer(sock: socket.socket, size_bytes: int) -> None:
    """Raise the send buffer to `size_bytes`, as far as the kernel permits. Raises OSError."""
    try:
        sock.setsockopt(socket.SOL_SOCKET, SO_SNDBUFFORCE, size_bytes)
    except PermissionError:
        # Without privileges the size is capped at net.core.wmem_max. Leave TCP sockets alone:
        # autotuning grows their buffer beyond that cap, and setting any size would disable it.
        if sock.family == socket.AF_UNIX:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, size_bytes)


def _watch_for_half_open(sock: socket.socket, after_s: float) -> None:
    """Make the kernel end a TCP connection whose client acknowledges nothing for `after_s`.

    This covers unacknowledged replies and, on an idle connection, unanswered keepalives.
    """
    # Stay idle for the first half of the time, and spread the keepalives over the second half.
    idle_s = min(max(1, round(after_s / 2)), KEEPALIVE_S_MAX)
    interval_s = min(max(1, round(after_s / 2 / KEEPALIVE_PROBES)), KEEPALIVE_S_MAX)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, idle_s)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, interval_s)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, KEEPALIVE_PROBES)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, max(1, round(after_s * 1000)))


def listen_on_unix(path: Path, mode: int = UNIX_SOCKET_MODE) -> socket.socket:
    """Return a socket that listens at `path`, replacing a stale socket file. Raises ListenError."""
    if len(os.fsencode(path)) > UNIX_PATH_BYTES_MAX:
        raise ListenError(str(path), f"the path is over {UNIX_PATH_BYTES_MAX} bytes") from OSError(
            errno.ENAMETOOLONG, "too long"
        )
    _remove_stale(path)
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        _bind_with_mode(sock, path, mode)
        sock.listen(BACKLOG)
    except OSError as error:
        sock.close()
        raise ListenError(str(path), error.strerror or str(error)) from error
    sock.setblocking(False)
    return sock


def listen_on_tcp(host: str, port: int, *, dual_stack: bool = False) -> list[socket.socket]:
    """Return a listening socket for each address of `host`.

    An address that this machine does not have yet is bound anyway, and works once it appears. With
    port 0 the kernel chooses one port for all the sockets, and at least one address must already
    exist. With `dual_stack`, "::" also accepts IPv4 clients, unless the port is in use for IPv4.

    Raises ListenError, in which case no socket is left open.
    """
    where = f"[{host}]:{port}" if ":" in host else f"{host or '*'}:{port}"
    try:
        found = socket.getaddrinfo(
            host or None, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        )
    except socket.gaierror as error:
        raise ListenError(where, error.strerror or "the name cannot be resolved") from error
    except UnicodeError as error:
        raise ListenError(where, "invalid host name") from socket.gaierror(str(error))
    places = list(dict.fromkeys((family, address) for family, _, _, _, address in found))
    sockets: list[socket.socket] = []
    try:
        for family, address in places:
            bound_port = sockets[0].getsockname()[1] if sockets else port
            place = (address[0], bound_port, *address[2:])
            try:
                sockets.append(_listen_at(family, place, dual_stack and len(places) == 1))
            except OSError as error:
                # A name may have IPv6 addresses on a kernel without IPv6.
                if error.errno != errno.EAFNOSUPPORT:
                    raise
        if not sockets:
            raise OSError(errno.EAFNOSUPPORT, os.strerror(errno.EAFNOSUPPORT))
        if not port and all(map(waits_for_address, sockets)):
            raise OSError(errno.EADDRNOTAVAIL, os.strerror(errno.EADDRNOTAVAIL))
    except OSError as error:
        for sock in sockets:
            sock.close()
        why = "another program listens there" if error.errno == errno.EADDRINUSE else error.strerror
        raise ListenError(where, why or str(error)) from error
    return sockets


def _listen_at(family: int, address: tuple[Any, ...], dual_stack: bool) -> socket.socket:
    """Return a non-blocking socket that listens at one address. Raises OSError."""
    sock = socket.socket(family, socket.SOCK_STREAM, socket.IPPROTO_TCP)
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.setsockopt(socket.IPPROTO_IP, IP_FREEBIND, 1)
        if family == socket.AF_INET6:
            ipv6_only = address[0] == "::" and not dual_stack
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, ipv6_only)
        sock.bind(address)
        sock.listen(BACKLOG)
    except OSError as error:
        sock.close()
        if error.errno == errno.EADDRINUSE and dual_stack and address[0] == "::":
            return _listen_at(family, address, dual_stack=False)
        raise
    sock.setblocking(False)
    return sock


def waits_for_address(sock: socket.socket) -> bool:
    """Return whether a listening socket is bound to an address that this machine lacks now."""
    if sock.family == socket.AF_UNIX:
        return False
    host, _, *rest = sock.getsockname()
    try:
        with socket.socket(sock.family, socket.SOCK_STREAM) as trial:
            trial.bind((host, 0, *rest))
    except OSError as error:
        return error.errno == errno.EADDRNOTAVAIL
    return False


def client_address(sock: socket.socket) -> str:
    """Describe the client for logs and status: its address and port, or its process id."""
    try:
        peer = sock.getpeername()
    except OSError:
        return "disconnected client"
    if sock.family == socket.AF_UNIX:
        credentials = sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
        return f"unix pid {int.from_bytes(credentials[:4], 'little')}"
    # A dual-stack socket shows an IPv4 client as ::ffff:192.0.2.1.
    host = peer[0].removeprefix("::ffff:") if "." in peer[0] else peer[0]
    return f"[{host}]:{peer[1]}" if ":" in host else f"{host}:{peer[1]}"


def client_origin(sock: socket.socket) -> str:
    """Return the origin under which `HandshakeSlots` counts this client's handshake slot."""
    if sock.family == socket.AF_UNIX:
        return client_address(sock)
    try:
        return origin_of(sock.getpeername()[0])
    except OSError:
        return "gone"


def _bind_with_mode(sock: socket.socket, path: Path, mode: int) -> None:
    """Bind so that the socket file never has wider permissions than `mode`, even briefly."""
    # On Linux the file is created with the socket's own mode, masked by the umask.
    os.fchmod(sock.fileno(), mode)
    sock.bind(os.fspath(path))
    os.chmod(path, mode)


def _remove_stale(path: Path) -> None:
    """Unlink `path` if it is a socket without a listener.

    Raises ListenError if the socket is in use, if the file is not a socket, or if the check fails.
    """
    try:
        status = path.lstat()
    except FileNotFoundError:
        return
    except OSError as error:
        raise ListenError(str(path), error.strerror or str(error)) from error
    if not stat.S_ISSOCK(status.st_mode):
        raise ListenError(str(path), "the path exists and is not a socket") from OSError(
            errno.ENOTSOCK, "not a socket"
        )
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
        # Do not block on a listener with a full backlog. EAGAIN already proves that it exists.
        probe.setblocking(False)
        try:
            probe.connect(os.fspath(path))
        except ConnectionRefusedError:
            with contextlib.suppress(FileNotFoundError):
                path.unlink()
            return
        except FileNotFoundError:
            return
        except OSError as error:
            if error.errno not in (errno.EAGAIN, errno.EINPROGRESS):
                raise ListenError(str(path), error.strerror or str(error)) from error
    in_use = OSError(errno.EADDRINUSE, "another program listens there")
    raise ListenError(str(path), str(in_use.strerror)) from in_use
