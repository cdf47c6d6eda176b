"""The control API's server: HTTP with JSON on a Unix socket.

It passes requests to the backend and writes the result or error. It makes no decisions about
volumes. Each command's route comes from its declaration in `repl.api.commands`. The socket's
permission bits decide who may connect. After `admit_readers`, a user other than root and the
daemon's own may only read the version, the status and the events.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import socket
import struct
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Final, Protocol

from aiohttp import web
from aiohttp.http import HttpProcessingError

import repl
from repl.api import binding
from repl.api.client import require_here
from repl.api.commands import COMMANDS, JsonObject, caller_gone
from repl.api.declaration import Command, parse_body
from repl.api.schema import NodeStatus, VolumeStatus
from repl.messages.errors import (
    ConfigInvalid,
    ConfigMistake,
    NoSuchThing,
    NotConfirmed,
    PermissionRefused,
    Refused,
    ReplError,
    TimedOut,
    UsageError,
)
from repl.messages.sanitize import escaped
from repl.node.http.events import EventStreams
from repl.system import build

#: `struct ucred` of unix(7).
_CREDENTIALS: Final = struct.Struct("=iII")
#: How long requests in progress may take to finish once the server is closing.
CLOSE_TIMEOUT_S: Final = 2.0
BODY_BYTES_MAX: Final = 16 << 10
HTTP_STATUS_OF_CODE: Final[Mapping[str, int]] = {"WORKER_SILENT": 503, "SHUTTING_DOWN": 503}
HTTP_STATUS_OF_CLASS: Final[Mapping[type[ReplError], int]] = {
    UsageError: 400,
    ConfigInvalid: 400,
    ConfigMistake: 400,
    PermissionRefused: 403,
    NoSuchThing: 404,
    Refused: 409,
    NotConfirmed: 409,
    TimedOut: 504,
}

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


class Backend(Protocol):
    """The interface that the control API needs from the daemon."""

    async def status(self) -> NodeStatus:
        """Return the current status of the node, within a bounded time."""

    async def status_with(self, name: str) -> NodeStatus:
        """Return the same, but of another node if only other nodes have the volume."""

    def last_status(self) -> NodeStatus:
        """Return the same object as `status` from cached data, without querying the workers."""

    async def volume(self, name: str) -> VolumeStatus:
        """Return one element of `volumes`. Raises NoSuchThing."""

    async def run(self, command: Command, name: str, caller_fd: int | None) -> JsonObject:
        """Run a command on the volume `name`, or on the node if that is "". Raises any ReplError.

        caller_fd: the client's connection, if the command needs its caller. It stays open.
        """


def http_status(error: ReplError) -> int:
    """Return the HTTP status for an error, or 500 if the error has no mapping."""
    return HTTP_STATUS_OF_CODE.get(error.code) or HTTP_STATUS_OF_CLASS.get(type(error), 500)


def http_logger(name: str) -> logging.Logger:
    """Return a logger for an HTTP server. It leaves out aiohttp's traceback of a malformed request.

    Any client could flood the log with those.
    """
    log = logging.getLogger(name)
    log.addFilter(lambda entry: not isinstance((entry.exc_info or (0, 0))[1], HttpProcessingError))
    return log


_log = http_logger("repl.control")


class ControlServer:
    """The HTTP server for `backend` on a listening Unix socket. Call `start`, later `close`."""

    def __init__(self, sock: socket.socket, backend: Backend, streams: EventStreams) -> None:
        self._sock = sock
        self._backend = backend
        self._streams = streams
        self._server: asyncio.AbstractServer | None = None
        self._has_readers = False
        self._runner = web.AppRunner(
            self._application(), access_log=None, logger=_log, shutdown_timeout=CLOSE_TIMEOUT_S
        )

    async def start(self) -> None:
        await self._runner.setup()
        assert self._runner.server is not None, "a runner that is set up has a server"
        loop = asyncio.get_running_loop()
        self._server = await loop.create_unix_server(self._runner.server, sock=self._sock)

    async def close(self) -> None:
        """Give requests in progress `CLOSE_TIMEOUT_S` to finish, then close. Idempotent."""
        if self._server is not None:
            self._server.close()
        self._streams.close()
        await self._runner.cleanup()

    def admit_readers(self) -> None:
        """Let other users only read. Call it before the socket is opened to them.

        It cannot be undone, because a reader's connection may outlast the socket's permission.
        """
        self._has_readers = True

    @web.middleware
    async def _check_caller(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        if self._has_readers and _user_id(request) not in (0, os.geteuid()):
            reading = (self._version, self._status, self._volume, self._events)
            if request.match_info.handler not in reading:
                raise PermissionRefused(
                    "This user may only read the status and the events.",
                    "[node] status_group allows no other command",
                    "run the command as root",
                )
        return await handler(request)

    def _application(self) -> web.Application:
        application = web.Application(
            middlewares=[_errors_as_json, self._check_caller], client_max_size=BODY_BYTES_MAX
        )
        application.add_routes(
            [
                web.get("/v1/version", self._version),
                web.get("/v1/status", self._status),
                web.get("/v1/events", self._events),
                web.get("/v1/volumes/{name}", self._volume),
            ]
        )
        for command in COMMANDS.values():
            if command.route:
                method, path = command.route.replace("NAME", "{name}").split()
                application.add_routes([web.route(method, path, partial(self._run, command))])
        application.add_routes([web.post("/v1/volumes/{name}/{verb}", _refuse_verb)])
        return application

    async def _events(self, request: web.Request) -> web.StreamResponse:
        volume = request.query.get("volume")
        if volume:
            # Raise NoSuchThing for an unknown volume, whose stream would stay empty forever.
            status = await self._backend.volume(volume)
            if "namesake" not in status:  # the former volume's events are here
                require_here(dict(status))
        return await self._streams.serve(request)

    async def _version(self, _request: web.Request) -> web.Response:
        return web.json_response({"version": repl.__version__, "build": build.kind()})

    async def _status(self, request: web.Request) -> web.Response:
        if volume := request.query.get("volume"):
            return web.json_response(await self._backend.status_with(volume))
        return web.json_response(await self._backend.status())

    async def _volume(self, request: web.Request) -> web.Response:
        return web.json_response(await self._backend.volume(request.match_info["name"]))

    async def _run(self, kind: type[Command], request: web.Request) -> web.Response:
        arguments = parse_body(kind, await request.read() if request.method == "POST" else b"")
        if meant := request.headers.get(binding.HEADER):
            arguments["meant"] = escaped(meant)
        uid = _user_id(request)
        command = kind(**arguments, by="" if uid is None else f"uid {uid}")
        with contextlib.ExitStack() as stack:
            caller_fd = None
            if kind.needs_caller:
                caller_fd = connection_of(request, kind.verb)
                stack.callback(os.close, caller_fd)
            result = await self._backend.run(command, request.match_info.get("name", ""), caller_fd)
        return web.json_response(result)


async def _refuse_verb(request: web.Request) -> web.Response:
    verbs = [verb for verb, kind in COMMANDS.items() if kind.route.startswith("POST /v1/volumes/")]
    what = f"there is no verb {request.match_info['verb']!r}"
    raise UsageError(what, f"the verbs are: {', '.join(verbs)}", "replctl --help")


def _user_id(request: web.Request) -> int | None:
    transport = request.transport
    sock = transport.get_extra_info("socket") if transport is not None else None
    if sock is None or sock.family != socket.AF_UNIX:
        return None
    data = sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    _pid, uid, _gid = _CREDENTIALS.unpack(data)
    return int(uid)


def connection_of(request: web.Request, verb_name: str) -> int:
    """Duplicate the caller's socket, so that the worker can detect a disconnect.

    Raises Refused (`CALLER_GONE`) if the caller has already disconnected. That happens after a
    process pause, when the daemon reads commands that were sent long ago.
    """
    transport = request.transport
    if transport is None or transport.is_closing():
        raise caller_gone(verb_name)
    return os.dup(transport.get_extra_info("socket").fileno())


@web.middleware
async def _errors_as_json(request: web.Request, handler: Handler) -> web.StreamResponse:
    try:
        return await handler(request)
    except ReplError as error:
        if error.code == "CALLER_GONE":
            # The caller will not see this error, so log it.
            _log.warning("%s: %s Why: %s.", request.path, error.what, error.why)
        return _error_response(error, http_status(error))
    except web.HTTPException as refusal:
        return _error_response(_of_http(request, refusal), refusal.status)
    except Exception as bug:  # A bug must fail only this request.
        # The caller gets an error and the log gets the traceback. Volumes and other requests are
        # not affected.
        _log.exception("A control request failed: %s %s", request.method, request.path)
        return _error_response(
            ReplError(
                f"{request.method} {request.path} failed: {type(bug).__name__}: {bug}",
                "this is a bug; the daemon's log has the details",
                "journalctl -u repld",
            ),
            500,
        )


def _of_http(request: web.Request, refusal: web.HTTPException) -> ReplError:
    return UsageError(
        f"{request.method} {request.path}: {refusal.reason}",
        "the control API has no such path, or it expects another method or form",
        "replctl --help",
    )


def _error_response(error: ReplError, status: int) -> web.Response:
    return web.json_response({"error": error.to_json()}, status=status)
