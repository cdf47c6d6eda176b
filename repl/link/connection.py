"""One TCP connection to a peer: sends and receives frames without copying their payloads.

A received payload is a slice of a large receive buffer. If the caller still needs such slices
(`keep_received`), the buffer is filled to its end and then replaced instead of being overwritten.

A wake-up costs one receive and one send, however many small frames they carry. A large frame gets a
receive of its own, so that its payload begins on a page and the disk can take it from there.

After an invalid frame or a socket error, `on_lost` is called once with the reason. This module does
not interpret frames.
"""

from __future__ import annotations

import asyncio
import contextlib
import mmap
import socket
from collections import deque
from collections.abc import Callable
from typing import Final, cast

from nbdserver.linux.memory import new_memory
from repl.core import wire
from repl.core.model.states import Ending
from repl.core.wire import HEADER_BYTES, PAYLOAD_BYTES_MAX, Frame, PeerError
from repl.link.framed_socket import CARRIED_POLLS_PER_HORIZON, POLLS_PER_HORIZON, FramedSocket
from repl.system.tls.stream import TlsSocket

RECEIVE_BUFFER_BYTES = 2 << 20
#: How many replaced receive buffers are kept, to be used again when no slice of them is left.
RETIRED_BUFFERS_MAX = 8
#: The receive buffer always has this much space from the start of the next frame.
_FRAME_BYTES_MAX = HEADER_BYTES + PAYLOAD_BYTES_MAX
#: For a smaller payload, a receive of its own costs more than a copy.
ALIGNED_PAYLOAD_BYTES_MIN: Final = 128 << 10
_PAGE_BYTES: Final = 4096


class PeerConnection(FramedSocket):
    """A connected, non-blocking peer socket. Use it only on the event loop's thread."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        sock: socket.socket | TlsSocket,
        on_frames: Callable[[PeerConnection, list[Frame]], None],
        on_lost: Callable[[PeerConnection, str], None],
        peer_timeout_s: float,
    ) -> None:
        memory = new_memory(RECEIVE_BUFFER_BYTES)
        super().__init__(loop, sock, memoryview(memory), peer_timeout_s)
        self._on_frames = on_frames
        self._on_lost = on_lost
        self._memory = memory
        self._retired: deque[mmap.mmap] = deque(maxlen=RETIRED_BUFFERS_MAX)
        #: The size of the last large payload. It is 0 once a receive has brought small ones only.
        self._large_bytes = 0
        self._kept = False
        #: A carrier has returned the start of a frame. It would only return it again.
        self._completes_frame = False
        #: The data path sets this if the core has ended the connection.
        self.ending = Ending.CLOSED
        #: Called when the socket is readable. True means that a carrier looks after it.
        self.divert: Callable[[PeerConnection], bool] | None = None

    def keep_received(self) -> None:
        """Keep the receive buffer intact after this turn: the caller still uses slices of it."""
        self._kept = True

    def release_memory(self) -> None:
        """Free the receive buffers. A slice that is still in use keeps its own buffer alive."""
        self._retired.clear()
        if self._start != self._end:
            return
        with contextlib.suppress(OSError):  # the old buffer still serves
            self._memory = new_memory(RECEIVE_BUFFER_BYTES)
            self._buffer = memoryview(self._memory)
            self._start = self._end = 0

    @property
    def may_lend_input(self) -> bool:
        """Whether a carrier may read the socket."""
        if self.closed or self._paused or self._completes_frame or self.divert is None:
            return False
        if self._tls is not None and self._tls.is_flooded:
            return False
        return not (self._returned or self._ending or self.error is not None)

    def lend_input(self) -> bytes:
        """Remove and return the start of the next frame. Only a carrier reads from here on."""
        received = bytes(self._buffer[self._start : self._end])
        self._end = self._start
        self._polls_per_horizon = CARRIED_POLLS_PER_HORIZON
        return received

    def return_input(self, received: bytes) -> None:
        """End `lend_input`, and deliver the frames in what the carrier has left."""
        self._returned = memoryview(received)
        self._completes_frame = bool(received)
        self._polls_per_horizon = POLLS_PER_HORIZON
        if self.closed or self._paused:
            return
        if received:
            self._readable()
        else:
            self._read_again_if_pending()

    def _report_lost(self, reason: str) -> None:
        self._on_lost(self, reason)

    def _readable(self) -> None:
        if self.divert is not None and not self._returned and self.divert(self):
            return
        frames: list[Frame] = []
        while True:
            limit = self._place_large_frame() if self._large_bytes else RECEIVE_BUFFER_BYTES
            if self._completes_frame and not self._returned:
                limit = self._end_of_frame(limit)
            if not self._receive(limit):
                break
            try:
                found, self._start = wire.decode_frames(self._buffer, self._start, self._end)
            except PeerError as error:
                self._ending, self.broken = f"a broken frame: {error}", True
                break
            if found:
                self._large_bytes = _last_large_bytes(found)
                frames = frames + found if frames else found
            if found and self._completes_frame and not self._returned:
                break
            if self._end < limit or RECEIVE_BUFFER_BYTES - self._start < _FRAME_BYTES_MAX:
                break
        # Valid frames that preceded the end of the connection are delivered before it is reported.
        if frames:
            self._kept = False
            self._completes_frame = False
            self._on_frames(self, frames)
        if self._ending:
            self._lost(self._ending)
        elif not self.closed:
            self._make_room()
            self._read_again_if_pending()

    def _end_of_frame(self, limit: int) -> int:
        """Return where the frame at `_start` ends, so that the carrier gets those behind it."""
        if self._end - self._start < HEADER_BYTES:
            return limit
        # The decoder has checked this header, and has left it because its payload is not whole.
        payload_bytes = wire.decode_header(self._buffer, self._start).payload_bytes
        return self._start + HEADER_BYTES + payload_bytes

    def _place_large_frame(self) -> int:
        """Align the next payload if none of it has arrived yet. Return where to stop receiving.

        That is behind the following header, if the frame is as large as the last large one.
        """
        start, end = self._start, self._end
        shift = -(start + HEADER_BYTES) % _PAGE_BYTES
        has_room = RECEIVE_BUFFER_BYTES - start - shift >= _FRAME_BYTES_MAX
        if shift and end - start <= HEADER_BYTES and has_room:
            self._buffer[start + shift : end + shift] = self._buffer[start:end]
            self._start, self._end = start + shift, end + shift
        limit = self._start + self._large_bytes + 2 * HEADER_BYTES
        return limit if self._end < limit < RECEIVE_BUFFER_BYTES else RECEIVE_BUFFER_BYTES

    def _make_room(self) -> None:
        if self._start == self._end and not self._kept:
            self._start = self._end = 0
        elif RECEIVE_BUFFER_BYTES - self._start < _FRAME_BYTES_MAX:
            rest = bytes(self._buffer[self._start : self._end])
            if self._kept:
                # The slices that are still in use keep the old buffer alive.
                self._replace_buffer()
                self._kept = False
            self._buffer[: len(rest)] = rest
            self._start, self._end = 0, len(rest)

    def _replace_buffer(self) -> None:
        """Switch to other memory. New memory would cost a page fault for every 4 KiB received."""
        retired = self._retired
        memory = next((each for each in retired if _is_unused(each)), None)
        if memory is None:
            memory = new_memory(RECEIVE_BUFFER_BYTES, is_huge=self._large_bytes > 0)
        else:
            retired.remove(memory)
        retired.append(self._memory)
        self._memory, self._buffer = memory, memoryview(memory)


def _last_large_bytes(frames: list[Frame]) -> int:
    """Return the size of the last large payload among the last few frames, or 0."""
    for frame in frames[:-4:-1]:
        size_bytes = len(cast(memoryview, frame[6]))
        if size_bytes >= ALIGNED_PAYLOAD_BYTES_MIN:
            return size_bytes
    return 0


def _is_unused(memory: mmap.mmap) -> bool:
    """Return whether no slice of the memory is left. Python refuses to resize it until then."""
    try:
        memory.resize(len(memory))
    except BufferError:
        return False
    return True
