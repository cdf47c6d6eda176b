"""What the leader of a comparison asks of a replica, and the frames that carry it to the peer."""

from __future__ import annotations

import enum
import struct
from collections.abc import Callable
from dataclasses import dataclass

from repl.core.model.bitmap import runs_of
from repl.core.model.differences import BLOCK_BYTES, Span
from repl.core.model.findings import TEXT_CHARACTERS_MAX
from repl.core.model.verify_jobs import Result
from repl.core.state.volume_state import Peer
from repl.core.wire import DIGEST_BYTES, Frame, PeerError, Type

#: The most that is reserved against writes at once, and copied in one frame.
PIECE_BYTES_MAX = 32 * BLOCK_BYTES
#: The limits of one `Step.DIGEST`.
RANGE_BYTES_MAX = 64 << 20
UNIT_BYTES_MAX = 1 << 20

DECLINED = Result(is_declined=True)
Then = Callable[[Result], None]

_DETAIL = struct.Struct(">I")
_DONE, _DECLINED, _FAILED = range(3)


class Step(enum.IntEnum):
    """The kind of a request. The values are those on the wire."""

    #: Return a digest for each unit of the range.
    DIGEST = 1
    #: Return the content of the blocks.
    READ = 2
    #: Overwrite blocks that differ, and make that durable.
    REPAIR = 3
    #: The same for blocks that the replica cannot read.
    MEND = 4
    #: Make all earlier writes durable.
    SYNC = 5


@dataclass(frozen=True, slots=True)
class Request:
    """A request to one replica."""

    step: Step
    offset: int = 0
    length: int = 0
    #: For `Step.DIGEST`, the size of a unit. Otherwise bit n selects block n of the range.
    detail: int = 0
    data: bytes = b""

    @property
    def spans(self) -> list[Span]:
        """The selected blocks."""
        return spans_of(self.offset, self.length, self.detail)

    @property
    def result_bytes(self) -> int:
        """The size of the data in its result."""
        if self.step is Step.DIGEST:
            return -(-self.length // self.detail) * DIGEST_BYTES
        return span_bytes(self.spans) if self.step is Step.READ else 0


def spans_of(offset: int, length: int, mask: int) -> list[Span]:
    """Return the blocks of a piece that `mask` selects. The last block may be short."""
    return [
        (offset + first * BLOCK_BYTES, min(last * BLOCK_BYTES, length) - first * BLOCK_BYTES)
        for is_set, first, last in runs_of(mask.to_bytes(4, "little"), -(-length // BLOCK_BYTES))
        if is_set
    ]


def span_bytes(spans: list[Span]) -> int:
    """Return the total length."""
    return sum(length for _offset, length in spans)


def send_request(peer: Peer, number: int, request: Request) -> None:
    """Queue a VERIFY_ASK."""
    payload = _DETAIL.pack(request.detail) + request.data
    peer.send(Type.VERIFY_ASK, number, request.offset, request.length, request.step, payload)


def request_from(frame: Frame) -> Request:
    """Parse a VERIFY_ASK, or raise `PeerError`."""
    _kind, _number, offset, length, _generation, step, _payload = frame
    payload = _payload_of(frame)
    if not min(Step) <= step <= max(Step) or len(payload) < _DETAIL.size:
        raise PeerError("VERIFY_ASK: it names no known step")
    (detail,) = _DETAIL.unpack_from(payload)
    request = Request(Step(step), offset, length, detail, payload[_DETAIL.size :])
    if not _is_possible(request):
        raise PeerError(f"VERIFY_ASK: {request.step.name} does not fit {offset}+{length}")
    return request


def _is_possible(request: Request) -> bool:
    if request.step is Step.SYNC:
        return True
    if request.offset % BLOCK_BYTES:
        return False
    if request.step is Step.DIGEST:
        is_unit = 0 < request.detail <= UNIT_BYTES_MAX and not request.detail % BLOCK_BYTES
        return is_unit and 0 < request.length <= RANGE_BYTES_MAX
    if not 0 < request.length <= PIECE_BYTES_MAX or not request.spans:
        return False
    return request.step is Step.READ or len(request.data) == span_bytes(request.spans)


def send_result(peer: Peer, number: int, result: Result) -> None:
    """Queue a VERIFY_ANSWER."""
    if result.error:
        text = result.error.encode(errors="replace")
        peer.send(Type.VERIFY_ANSWER, number, 0, 0, _FAILED, text)
    else:
        outcome = _DECLINED if result.is_declined else _DONE
        peer.send(Type.VERIFY_ANSWER, number, result.hole_end, 0, outcome, result.data)


def result_from(frame: Frame, request: Request) -> Result:
    """Parse the VERIFY_ANSWER to `request`, or raise `PeerError`."""
    hole_end, outcome, payload = frame[2], frame[5], _payload_of(frame)
    if outcome == _DECLINED:
        return DECLINED
    if outcome == _FAILED and payload:
        return Result(error=payload.decode(errors="replace")[:TEXT_CHARACTERS_MAX])
    if outcome != _DONE or len(payload) != request.result_bytes:
        raise PeerError(f"VERIFY_ANSWER: it does not fit its {request.step.name}")
    return Result(payload, hole_end)


def _payload_of(frame: Frame) -> bytes:
    """Return a copy of the payload, because the receive buffer is reused after this turn."""
    payload = frame[6]
    assert isinstance(payload, bytes | bytearray | memoryview)
    return bytes(payload)
