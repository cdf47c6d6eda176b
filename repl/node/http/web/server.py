"""The page's HTTP server. It has no route that changes anything.

GET /, and the files in `static/`
GET /live[?volume=NAME]     endless NDJSON; repl.node.http.web.feed
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import socket
import ssl
import time
from collections.abc import Callable, Mapping
from importlib import resources
from typing import Final

from aiohttp import web

from repl.node.http.server import Handler, http_logger
from repl.node.http.web.access import Access
from repl.node.http.web.connections import CONNECTIONS_MAX, HttpServer
from repl.node.http.web.feed import Feed, Subscription
from repl.system.background import spawn

#: The most pages that get updates at once. A further page says so, and keeps trying.
PAGES_MAX: Final = 50
TICK_S: Final = 1.0
#: The shortest time between two events about the limits.
CROWDED_INTERVAL_S: Final = 60.0
CLOSE_TIMEOUT_S: Final = 0.2
HEADERS: Final = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; "
    "img-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'none'; "
    "frame-ancestors 'none'; require-trusted-types-for 'script'",
    "Cache-Control": "no-store",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "Server": "repld",
    "X-Content-Type-Options": "nosniff",
}
_TYPES: Final = {
    "html": "text/html",
    "css": "text/css",
    "js": "text/javascript",
    "svg": "image/svg+xml",
}

_log = http_logger("repl.web")


def read_files() -> dict[str, bytes]:
    """Return the page's files by name. Blocks."""
    folder = resources.files("repl.node.http.web") / "static"
    found = (file for file in folder.iterdir() if file.name.rpartition(".")[2] in _TYPES)
    return {file.name: file.read_bytes() for file in found}


class WebServer(HttpServer):
    """The page's server. `emit(code, text, **fields)` emits an event."""

    def __init__(self, feed: Feed, emit: Callable[..., None]) -> None:
        self._feed = feed
        #: The result of `read_files`.
        self.files: Mapping[str, bytes] = {}
        #: May be replaced at any time. An open page is checked again with each update.
        self.access = Access()
        self._emit = emit
        application = web.Application(middlewares=[self._guard])
        application.on_response_prepare.append(_add_headers)
        application.router.add_get("/live", self._live, allow_head=False)
        application.router.add_get("/{name:[^/]*}", self._file)
        runner = web.AppRunner(
            application,
            access_log=None,
            logger=_log,
            handler_cancellation=True,
            shutdown_timeout=CLOSE_TIMEOUT_S,
        )
        super().__init__(runner)
        self._pages = 0
        self._crowded_s = -math.inf
        self._ticked = asyncio.Event()
        self._ticking: asyncio.Task[None] | None = None

    async def start(self) -> None:
        await super().start()
        self._feed.sample()
        self._ticking = spawn(asyncio.get_running_loop(), self._tick(), "sample for the page")

    async def serve(self, listening: socket.socket) -> None:
        try:
            await super().serve(listening)
        except Exception:  # A failed accept loop stops the daemon. The page is not worth that.
            _log.exception("The web page has failed, and accepts no more connections")

    async def close(self) -> None:
        if self._ticking is not None:
            self._ticking.cancel()
        await super().close()
        self._feed.close()

    def _context(self) -> ssl.SSLContext | None:
        return self.access.context

    def _on_full(self) -> None:
        self._on_crowded(f"{CONNECTIONS_MAX} connections; idle ones are closed")

    async def _tick(self) -> None:
        while True:
            await asyncio.sleep(TICK_S)
            self._feed.sample()
            self._close_idle()
            self._ticked.set()
            self._ticked.clear()

    @web.middleware
    async def _guard(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        if (refusal := self._refusal(request)) is not None:
            raise refusal
        self._on_used(request.protocol)
        return await handler(request)

    def _refusal(self, request: web.Request) -> web.HTTPException | None:
        return self.access.refusal(request.headers, request.remote or "", request.secure)

    async def _file(self, request: web.Request) -> web.Response:
        name = request.match_info["name"] or "index.html"
        if name not in self.files:
            raise web.HTTPNotFound
        kind = _TYPES[name.rpartition(".")[2]]
        return web.Response(body=self.files[name], content_type=kind, charset="utf-8")

    async def _live(self, request: web.Request) -> web.StreamResponse:
        if self._pages >= PAGES_MAX:
            self._on_crowded(f"{PAGES_MAX} open pages; one from {request.remote} has to wait")
            refusal = web.Response(status=503, text=f"{PAGES_MAX} pages are open already.\n")
            refusal.force_close()
            return refusal
        # Without the second header, nginx would hold the updates back.
        headers = {"Content-Type": "application/x-ndjson", "X-Accel-Buffering": "no"}
        response = web.StreamResponse(headers=headers)
        self._pages += 1
        try:
            with contextlib.suppress(ConnectionError):
                await response.prepare(request)
                await self._send_updates(request, response)
        finally:
            self._pages -= 1
        return response

    async def _send_updates(self, request: web.Request, response: web.StreamResponse) -> None:
        """Send updates while the page may have them. If it reads none, it is closed as idle."""
        subscription = Subscription(self._feed, request.query.get("volume", ""))
        await subscription.open()
        while self._refusal(request) is None:
            await response.write(subscription.next_update())
            self._on_used(request.protocol)
            await self._ticked.wait()

    def _on_crowded(self, limit: str) -> None:
        if time.monotonic() - self._crowded_s >= CROWDED_INTERVAL_S:
            self._crowded_s = time.monotonic()
            self._emit("WEB_CROWDED", f"the web page is at its limit of {limit}")


async def _add_headers(_request: web.Request, response: web.StreamResponse) -> None:
    response.headers.update(HEADERS)
