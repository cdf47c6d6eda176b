"""The program `python -m nbdserver FILE`, which serves files and block devices over NBD.

See `--help` for usage. When it is ready, it prints one line per export with the export's NBD URIs.
On SIGTERM or SIGINT it replies to the requests already received and exits. It also serves as a
benchmark baseline: the cost of the network path without replication.

Exit status: 0 stopped, 2 usage error, 8 unusable file or address, 9 permission denied.
"""

from __future__ import annotations

import asyncio
import errno
import json
import logging
import os
import shlex
import signal
import socket
import stat
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final
from urllib.parse import quote

from nbdserver.admission import TlsMode
from nbdserver.cli.arguments import Served, Settings, parse_arguments
from nbdserver.direct_backend import DirectFileBackend
from nbdserver.disk.direct import DirectRefused
from nbdserver.errors import ListenError
from nbdserver.export import ExportInfo
from nbdserver.file_backend import FileBackend
from nbdserver.file_service import FileService
from nbdserver.linux import signals
from nbdserver.linux.process import raise_descriptor_limit
from nbdserver.logs import log
from nbdserver.net.activation import INHERITED, inherited_sockets
from nbdserver.net.event_loop import new_event_loop
from nbdserver.net.listeners import waits_for_address
from nbdserver.tls import problem_of

EXIT_CANNOT_SERVE: Final = 8
EXIT_PERMISSION: Final = 9


class CannotServe(Exception):
    """A startup error: what failed, why, and what to do next. Carries the process's exit status."""

    def __init__(
        self, what: str, why: str, next_step: str, exit_status: int = EXIT_CANNOT_SERVE
    ) -> None:
        super().__init__(f"{what}\nWhy   {why}\nNext  {next_step}")
        self.exit_status = exit_status


def open_backend(
    loop: asyncio.AbstractEventLoop,
    path: Path,
    *,
    read_only: bool,
    block_bytes: int = 1,
    direct: bool = False,
) -> FileBackend:
    """Open a file or block device as a backend. Raises CannotServe."""
    what, other = f"cannot serve {path}", "specify a file or a block device"
    try:
        mode = path.stat().st_mode
        if stat.S_ISDIR(mode):
            raise CannotServe(what, "it is a directory", other)
        if not stat.S_ISREG(mode) and not stat.S_ISBLK(mode):
            # Opening a FIFO or a character device could block forever.
            raise CannotServe(what, "it is neither a regular file nor a block device", other)
        if direct:
            try:
                found = DirectFileBackend(loop, path, read_only=read_only, block_bytes=block_bytes)
            except DirectRefused as refusal:
                log.warning("%s is cached, because %s", path, refusal)
            else:
                if found.fallback:
                    log.warning("%s: %s", path, found.fallback)
                return found
        return FileBackend(loop, path, read_only=read_only, block_bytes=block_bytes)
    except FileNotFoundError as error:
        create = f"create it: {_truncate_command(path)}"
        raise CannotServe(what, "it does not exist", create) from error
    except OSError as error:
        if error.errno in (errno.EACCES, errno.EPERM, errno.EROFS):
            raise CannotServe(
                what,
                error.strerror or "not permitted",
                "run as a user with write access, or serve it with --read-only",
                EXIT_PERMISSION,
            ) from error
        raise CannotServe(what, error.strerror or str(error), other) from error


def _truncate_command(path: Path) -> str:
    return shlex.join(["truncate", "-s", "1G", f"./{path}" if str(path)[0] == "-" else str(path)])


def export_of(served: Served, settings: Settings, size_bytes: int) -> ExportInfo:
    """Build the `ExportInfo` that is advertised for a file. Raises CannotServe."""
    sizes = settings.block_sizes
    try:
        return ExportInfo(
            served.name,
            size_bytes,
            read_only=served.read_only,
            can_multi_conn=True,
            description=settings.description,
            minimum_block_bytes=sizes.minimum_bytes,
            preferred_block_bytes=sizes.preferred_bytes,
            maximum_block_bytes=sizes.maximum_bytes,
            can_fast_zero=True,
            contexts=FileBackend.contexts,
            writers="many" if served.read_only else settings.writers,
        )
    except ValueError as error:
        raise CannotServe(
            f"cannot serve {served.path}", str(error), "change --block-size"
        ) from error


def check_certificates(settings: Settings) -> None:
    """Raise CannotServe if the configured TLS files are unusable."""
    files = settings.encryption.files
    problem = problem_of(files) if files is not None else ""
    if problem:
        next_step = "specify PEM files with a certificate, its key and a CA certificate"
        raise CannotServe("cannot offer TLS", problem, next_step)


def open_listeners(service: FileService, settings: Settings) -> list[socket.socket]:
    """Listen on the inherited sockets and the configured addresses. Raises CannotServe."""
    server = service.server
    try:
        inherited = inherited_sockets(os.environ)
        for sock in inherited:
            server.adopt(sock)
        for path in settings.sockets:
            server.listen_unix(path)
        ports = [port for _, port in settings.addresses]
        for host, port in settings.addresses:
            # If another --listen has the same port, bind [::] for IPv6 only.
            server.listen_tcp(host, port, dual_stack=not port or ports.count(port) == 1)
    except ListenError as error:
        next_step, exit_status = _listen_advice(error)
        raise CannotServe(
            f"cannot listen on {error.address}", error.why, next_step, exit_status
        ) from error
    if not server.sockets:
        raise CannotServe(
            "there is no socket to listen on",
            "the inherited sockets (LISTEN_FDS) are for another process",
            "specify --socket or --listen",
        )
    return list(server.sockets)


def _listen_advice(error: ListenError) -> tuple[str, int]:
    """Return the advice for the operator and the exit status for a failure to listen."""
    if error.address == INHERITED:
        next_step = "pass listening sockets (ListenStream= a path or an address, Accept=no)"
        return f"{next_step}, or specify --socket or --listen", EXIT_CANNOT_SERVE
    cause = error.__cause__
    number = cause.errno if isinstance(cause, OSError) else None
    if isinstance(cause, socket.gaierror) or number == errno.EADDRNOTAVAIL:
        return "specify an address of this machine; `ip address` lists them", EXIT_CANNOT_SERVE
    if number == errno.ENAMETOOLONG:
        return "choose a shorter path for --socket", EXIT_CANNOT_SERVE
    if number == errno.ENOTSOCK:
        return "remove that file, or choose another --socket", EXIT_CANNOT_SERVE
    if number in (errno.ENOENT, errno.ENOTDIR):
        return "create the socket's directory, or choose another path", EXIT_CANNOT_SERVE
    if number in (errno.EACCES, errno.EPERM):
        return "choose another --socket or --listen, or run as a privileged user", EXIT_PERMISSION
    return "stop the other program, or choose another --socket or --listen", EXIT_CANNOT_SERVE


def size_warning(path: Path, size_bytes: int) -> str:
    """Return a warning if the file is empty or ends in a partial block, else an empty string."""
    if not size_bytes:
        return f"{path} is empty, so its export has size 0; try: {_truncate_command(path)}"
    try:
        status = path.stat()
    except OSError:
        # The path was removed or renamed after the file was opened. The file is still served, and
        # the operator who removed it needs no warning.
        return ""
    left = status.st_size - size_bytes
    if stat.S_ISREG(status.st_mode) and left > 0:
        return f"the last {left} bytes of {path} are less than a block and are not served"
    return ""


def uris_of(name: str, sockets: Sequence[socket.socket], tls: TlsMode) -> list[str]:
    """Return the export's URI for each listening socket, without duplicates."""
    scheme = "nbds" if tls is TlsMode.REQUIRED else "nbd"
    export = quote(name, safe="")
    uris = []
    for sock in sockets:
        address = sock.getsockname()
        if sock.family == socket.AF_UNIX:
            place = os.fsencode(address)
            # Show an abstract socket, which can only be inherited, as systemd does: @name.
            shown = b"@" + place[1:] if place[:1] == b"\0" else os.path.abspath(place)
            uris.append(f"nbd+unix:///{export}?socket={quote(shown, safe='/@')}")
            continue
        host, port = address[:2]
        if sock.family == socket.AF_INET6 and address[3]:
            host += "%25" + quote(_zone_name(address[3]), safe="")
        wildcard = host in ("0.0.0.0", "::")
        where = "localhost" if wildcard else f"[{host}]" if ":" in host else host
        uris.append(f"{scheme}://{where}:{port}/{export}")
    return list(dict.fromkeys(uris))


def _zone_name(index: int) -> str:
    try:
        return socket.if_indextoname(index)
    except OSError:
        return str(index)


def print_status(text: str) -> None:
    """Print a status line to stderr and flush it, because scripts wait for these lines.

    The line is lost if stderr has no reader.
    """
    with suppress(OSError):
        print(f"nbdserver: {text}", file=sys.stderr, flush=True)


@contextmanager
def _printing_on(number: signal.Signals, text: Callable[[], str]) -> Iterator[None]:
    """Print `text()` on each signal `number` while in the context; ignore the signal afterwards."""
    loop = asyncio.get_running_loop()
    # Avoid `add_signal_handler`: closing the loop would restore the default action, which
    # terminates the process.
    signal.signal(number, lambda *_: loop.call_soon_threadsafe(lambda: print_status(text())))
    try:
        yield
    finally:
        signal.signal(number, signal.SIG_IGN)


async def serve(settings: Settings) -> None:
    """Serve until SIGTERM or SIGINT. Raises CannotServe."""
    loop = asyncio.get_running_loop()
    stop = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop.set)
    exports = []
    with ExitStack() as undo:
        for served in settings.files:
            block_bytes = settings.block_sizes.minimum_bytes
            backend = open_backend(
                loop,
                served.path,
                read_only=served.read_only,
                block_bytes=block_bytes,
                direct=settings.cache == "direct",
            )
            undo.callback(backend.close)
            exports.append((export_of(served, settings, backend.size_bytes), backend))
        check_certificates(settings)
        undo.pop_all()
    tls = settings.encryption
    service = FileService(exports, settings.limits, tls.mode, tls.files, tls.clients)
    with (
        _printing_on(signal.SIGUSR1, lambda: json.dumps(service.totals())),
        _printing_on(signal.SIGHUP, lambda: "SIGHUP ignored: there is nothing to reload"),
    ):
        try:
            sockets = open_listeners(service, settings)
            _announce(settings, [export for export, _ in exports], sockets)
            await stop.wait()
        finally:
            await service.drain()


def _announce(
    settings: Settings, exports: Sequence[ExportInfo], sockets: Sequence[socket.socket]
) -> None:
    for export in exports:
        uris = " ".join(uris_of(export.name, sockets, settings.encryption.mode))
        print_status(f"ready {uris} ({export.size_bytes} bytes)")
    for served, export in zip(settings.files, exports, strict=True):
        if warning := size_warning(served.path, export.size_bytes):
            print_status(warning)
    for sock in filter(waits_for_address, sockets):
        host = sock.getsockname()[0]
        print_status(
            f"{host} is not an address of this machine yet; clients can connect once it is"
        )


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the program and return its exit status."""
    signals.ignore(signals.HARMLESS)
    settings = parse_arguments(sys.argv[1:] if arguments is None else arguments)
    if settings is None:
        return 0
    logging.basicConfig(
        level=logging.DEBUG if settings.verbose else logging.WARNING,
        format="nbdserver: %(message)s",
    )
    # This package already logs a client's address and error, so asyncio's debug output is noise.
    logging.getLogger("asyncio").setLevel(logging.WARNING)
    raise_descriptor_limit()  # so that only `Limits` restricts the number of clients
    try:
        with asyncio.Runner(loop_factory=new_event_loop) as runner:
            runner.run(serve(settings))
    except CannotServe as error:
        print_status(str(error))
        return error.exit_status
    return 0
