"""One HTTP/1.1 request over a Unix socket, as much of it as the control API needs.

`http.client` would do the same. But it imports `email` and `ssl`, which takes longer than the
start of Python itself, and every `replctl` would pay for that.
"""

from __future__ import annotations

import re
import socket
import time
from collections.abc import Iterator, Sequence
from typing import Final

OK: Final = 200
CONNECT_PAUSE_S: Final = 0.02
_HEAD_LINE_BYTES_MAX: Final = 1 << 16
_HEADERS_MAX: Final = 100
_READ_BYTES: Final = 1 << 16
_STATUS_LINE: Final = re.compile(rb"HTTP/1\.[01] (\d{3})\b")


class BrokenResponse(OSError):
    """The response is not HTTP, or it ends too early."""


class Connection:
    """A connection for one request. Every method may raise OSError, such as TimeoutError.

    `timeout_s` limits each wait for the socket, not the whole exchange.
    """

    def __init__(self, socket_path: str, timeout_s: float) -> None:
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_CLOEXEC)
        self._reader = self._socket.makefile("rb")
        self._headers: dict[bytes, bytes] = {}
        try:
            self._socket.settimeout(timeout_s)
            self._connect(socket_path, time.monotonic() + timeout_s)
        except OSError:
            self.close()
            raise

    def close(self) -> None:
        self._reader.close()
        self._socket.close()

    def request(self, method: str, target: str, body: str = "", headers: Sequence[str] = ()) -> int:
        """Send a request with a JSON body, read the head of the response, and return its status."""
        assert target.isprintable() and " " not in target, "the caller quotes the target"
        data = body.encode()
        further = "".join(f"{each}\r\n" for each in headers)
        head = (
            f"{method} {target} HTTP/1.1\r\n"
            "Host: localhost\r\n"
            "Accept: application/json\r\n"
            "Content-Type: application/json\r\n"
            f"{further}"
            f"Content-Length: {len(data)}\r\n\r\n"
        )
        self._socket.sendall(head.encode() + data)
        status = _STATUS_LINE.match(self._read_line())
        if status is None:
            raise BrokenResponse("the response is not HTTP")
        for _ in range(_HEADERS_MAX):
            line = self._read_line()
            if not line:
                return int(status[1])
            name, _, value = line.lower().partition(b":")
            self._headers[name] = value.strip()
        raise BrokenResponse("the response has too many headers")

    def read_body(self, bytes_max: int) -> bytes:
        """Return the response's body. Reading stops once it is longer than `bytes_max`."""
        body = bytearray()
        for piece in self._pieces():
            body += piece
            if len(body) > bytes_max:
                break
        return bytes(body)

    def read_lines(self, bytes_max: int) -> Iterator[bytes]:
        """Yield the body's lines as they arrive. One longer than `bytes_max` is yielded early."""
        rest = b""
        for piece in self._pieces():
            *lines, rest = (rest + piece).split(b"\n")
            yield from lines
            if len(rest) > bytes_max:
                yield rest
                rest = b""
        if rest:
            yield rest

    def _connect(self, socket_path: str, deadline_s: float) -> None:
        """Connect, retrying while the backlog is full: a Unix socket then fails at once."""
        while True:
            try:
                self._socket.connect(socket_path)
                return
            except BlockingIOError:
                if time.monotonic() > deadline_s:
                    raise
            time.sleep(CONNECT_PAUSE_S)

    def _pieces(self) -> Iterator[bytes]:
        """Yield the body in pieces, in whichever of HTTP's three ways its end is marked."""
        if self._headers.get(b"transfer-encoding") == b"chunked":
            while chunk_bytes := _length(self._read_line().partition(b";")[0], base=16):
                yield from self._read_exactly(chunk_bytes)
                self._read_line()
        elif b"content-length" in self._headers:
            yield from self._read_exactly(_length(self._headers[b"content-length"], base=10))
        else:
            while piece := self._reader.read1(_READ_BYTES):
                yield piece

    def _read_exactly(self, missing_bytes: int) -> Iterator[bytes]:
        while missing_bytes:
            piece = self._reader.read1(min(missing_bytes, _READ_BYTES))
            if not piece:
                raise BrokenResponse(f"the response lacks its last {missing_bytes} bytes")
            missing_bytes -= len(piece)
            yield piece

    def _read_line(self) -> bytes:
        line = self._reader.readline(_HEAD_LINE_BYTES_MAX)
        if not line.endswith(b"\n"):
            raise BrokenResponse("the response is missing or cut off")
        return line.strip()


def _length(text: bytes, base: int) -> int:
    try:
        length = int(text, base)
    except ValueError:
        length = -1
    if length < 0:
        raise BrokenResponse("the response has an invalid length")
    return length
