"""What the leader of a comparison asks of a replica, and the frames that carry it to the peer."""

from __future__ import annotations

import enum
import struct
from collections.abc import Callable
from dataclasses import dataclass, replace

from repl.core.model.coverage import EXTENT_SHIFT, STORED_BYTES, spans_of
from repl.core.model.differences import BLOCK_BYTES, Span
from repl.core.model.verify_jobs import VerifyResult
from repl.core.model.verify_results import TEXT_CHARACTERS_MAX
from repl.core.state.volume_state import Peer
from repl.core.wire import DIGEST_BYTES, Frame, PeerError, Type

#: The most that is reserved against writes at once, and copied in one frame.
PIECE_BYTES_MAX = 32 * BLOCK_BYTES
#: The limits of one `VerifyStep.DIGEST`.
RANGE_BYTES_MAX = 64 << 20
UNIT_BYTES_MAX = 1 << 20
#: The range of one `VerifyStep.WANTED`.
WINDOW_BYTES = 4 << 30
#: The flags of a unit in the answer to `VerifyStep.SCAN`.
CONTRADICTS, HAS_OFFER = 1, 2

#: The flags of a block in the answer to `VerifyStep.EXAMINE`.
_HAS_DIGEST, _IS_CONDEMNED = 1, 2
#: The `Hello.digests_level` from which a node knows condemned blocks.
_CONDEMNS_LEVEL = 2

DECLINED = VerifyResult(is_declined=True)
Then = Callable[[VerifyResult], None]

_DETAIL = struct.Struct(">I")
_HOLE_END = struct.Struct(">Q")
_DONE, _DECLINED, _FAILED = range(3)


class VerifyStep(enum.IntEnum):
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
    # The following steps need `Hello.digests`.
    #: Like `DIGEST`, and add a byte of flags for each unit. Keep an offer of the uncovered blocks.
    SCAN = 6
    #: Like `DIGEST` with a block as the unit, and add each block's valid stored digest.
    EXAMINE = 7
    #: Store the offer of a scan where it has the given digests. Without a range: end all storing.
    STORE = 8
    #: Store the given digests for the blocks, in place of any others.
    ADOPT = 9
    #: Overwrite blocks that are proven to be damaged, and make that durable.
    HEAL = 10
    #: Return a bit for each extent of a window that is due for digests. `hole_end` is
    #: the next uncovered block behind the window. With `detail`, only sole copies count.
    WANTED = 11
    #: Have the snapshots save the blocks. It needs `Hello.saves`.
    SAVE = 12
    #: To a resync's target: store the given digests for the whole range, and list the selected
    #: blocks, which are zeroes for lost ones. It needs `Hello.digests_level`.
    LOST = 13
    #: Of the range, condemn the selected blocks and release all others. It needs `can_condemn`.
    CONDEMN = 14


_HASHING = (VerifyStep.DIGEST, VerifyStep.SCAN, VerifyStep.EXAMINE)
#: What a peer without stored digests is asked instead. It is not asked the other new steps.
OLDER_STEPS = {
    VerifyStep.SCAN: VerifyStep.DIGEST,
    VerifyStep.EXAMINE: VerifyStep.DIGEST,
    VerifyStep.HEAL: VerifyStep.REPAIR,
}


@dataclass(frozen=True, slots=True)
class VerifyRequest:
    """A request to one replica."""

    step: VerifyStep
    offset: int = 0
    length: int = 0
    #: The size of a unit, if the step has digests of units. Else bit n selects block n.
    detail: int = 0
    data: bytes = b""
    #: For `VerifyStep.ADOPT`: the blocks are lost, and only these digests will tell so. The field
    #: is not sent to a peer. A resync's target takes it for granted.
    proves_loss: bool = False

    @property
    def spans(self) -> list[Span]:
        """The selected blocks."""
        return spans_of(self.offset, self.length, self.detail)

    @property
    def result_bytes(self) -> int:
        """The size of the data in its result."""
        if self.step in _HASHING:
            return self.units * DIGEST_BYTES
        if self.step is VerifyStep.WANTED:
            return (WINDOW_BYTES >> EXTENT_SHIFT) // 8
        return span_bytes(self.spans) if self.step is VerifyStep.READ else 0

    @property
    def stored_bytes(self) -> int:
        """The size of `VerifyResult.stored`, if the replica keeps digests."""
        per_unit = {VerifyStep.SCAN: 1, VerifyStep.EXAMINE: 1 + STORED_BYTES}.get(self.step)
        return self.units * per_unit if per_unit else 0

    @property
    def units(self) -> int:
        """The number of units in its range."""
        return -(-self.length // self.detail)


def store_request(scan: VerifyRequest, digests: bytes, hole_end: int) -> VerifyRequest:
    """Return the request to accept the units of a scan that have these digests, and its hole."""
    data = digests + _HOLE_END.pack(hole_end)
    return VerifyRequest(VerifyStep.STORE, scan.offset, scan.length, scan.detail, data)


def agreed_in(store: VerifyRequest) -> tuple[bytes, int]:
    """Return the digests and the hole's end that `store_request` was given."""
    return store.data[: -_HOLE_END.size], _HOLE_END.unpack(store.data[-_HOLE_END.size :])[0]


def can_condemn(peer: Peer) -> bool:
    """Return whether a connected peer knows `VerifyStep.CONDEMN`, and the flag of such a block."""
    return peer.their_hello is not None and peer.their_hello.digests_level >= _CONDEMNS_LEVEL


def pack_stored(digests: bytes, valid: int, condemned: int = 0) -> bytes:
    """Return `VerifyResult.stored` for EXAMINE: for each block its flags, then its digest."""
    return b"".join(
        bytes([_HAS_DIGEST | _IS_CONDEMNED * (condemned >> block & 1)])
        + digests[at : at + STORED_BYTES]
        if valid >> block & 1
        else bytes(1 + STORED_BYTES)
        for block, at in enumerate(range(0, len(digests), STORED_BYTES))
    )


def stored_of(result: VerifyResult, block: int) -> bytes:
    """Return the valid stored digest of a block in the answer to `VerifyStep.EXAMINE`, or b""."""
    packed = result.stored[block * (1 + STORED_BYTES) : (block + 1) * (1 + STORED_BYTES)]
    return packed[1:] if packed and packed[0] & _HAS_DIGEST else b""


def digested_in(result: VerifyResult) -> int:
    """Return the blocks that have a stored digest in the answer to `VerifyStep.EXAMINE`."""
    flags = result.stored[:: 1 + STORED_BYTES]
    return sum(1 << block for block, each in enumerate(flags) if each & _HAS_DIGEST)


def condemned_in(result: VerifyResult) -> int:
    """Return the condemned blocks in the answer to `VerifyStep.EXAMINE`."""
    flags = result.stored[:: 1 + STORED_BYTES]
    return sum(1 << block for block, each in enumerate(flags) if each & _IS_CONDEMNED)


def without_condemned(result: VerifyResult) -> VerifyResult:
    """Return the answer to `VerifyStep.EXAMINE` as a peer can read it that cannot condemn."""
    stored = bytearray(result.stored)
    for at in range(0, len(stored), 1 + STORED_BYTES):
        stored[at] &= _HAS_DIGEST
    return replace(result, stored=bytes(stored))


def span_bytes(spans: list[Span]) -> int:
    """Return the total length."""
    return sum(length for _offset, length in spans)


def send_request(peer: Peer, number: int, request: VerifyRequest) -> None:
    """Queue a VERIFY_ASK."""
    payload = _DETAIL.pack(request.detail) + request.data
    peer.send(Type.VERIFY_ASK, number, request.offset, request.length, request.step, payload)


def request_from(frame: Frame) -> VerifyRequest:
    """Parse a VERIFY_ASK, or raise `PeerError`."""
    _kind, _number, offset, length, _generation, step, _payload = frame
    payload = _payload_of(frame)
    if not min(VerifyStep) <= step <= max(VerifyStep) or len(payload) < _DETAIL.size:
        raise PeerError("VERIFY_ASK: it names no known step")
    (detail,) = _DETAIL.unpack_from(payload)
    request = VerifyRequest(VerifyStep(step), offset, length, detail, payload[_DETAIL.size :])
    if not _is_possible(request):
        raise PeerError(f"VERIFY_ASK: {request.step.name} does not fit {offset}+{length}")
    return request


def _is_possible(request: VerifyRequest) -> bool:
    step = request.step
    if step is VerifyStep.SYNC or (step is VerifyStep.STORE and not request.length):
        return True
    if step is VerifyStep.WANTED:
        return not request.offset % WINDOW_BYTES
    if request.offset % BLOCK_BYTES:
        return False
    if step is VerifyStep.EXAMINE:
        return request.detail == BLOCK_BYTES and 0 < request.length <= PIECE_BYTES_MAX
    if step in _HASHING or step is VerifyStep.STORE:
        is_unit = 0 < request.detail <= UNIT_BYTES_MAX and not request.detail % BLOCK_BYTES
        if not (is_unit and 0 < request.length <= RANGE_BYTES_MAX):
            return False
        return (
            step in _HASHING or len(request.data) == request.units * DIGEST_BYTES + _HOLE_END.size
        )
    if step is VerifyStep.CONDEMN:
        return 0 < request.length <= PIECE_BYTES_MAX and not request.data
    has_digests = len(request.data) == -(-request.length // BLOCK_BYTES) * STORED_BYTES
    if step is VerifyStep.LOST:
        return 0 < request.length <= UNIT_BYTES_MAX and has_digests
    if not 0 < request.length <= PIECE_BYTES_MAX or not request.spans:
        return False
    if step is VerifyStep.ADOPT:
        return has_digests
    return step in (VerifyStep.READ, VerifyStep.SAVE) or len(request.data) == span_bytes(
        request.spans
    )


def send_result(peer: Peer, number: int, result: VerifyResult) -> None:
    """Queue a VERIFY_ANSWER."""
    if result.error:
        text = result.error.encode(errors="replace")
        peer.send(Type.VERIFY_ANSWER, number, 0, 0, _FAILED, text)
    else:
        outcome = _DECLINED if result.is_declined else _DONE
        peer.send(
            Type.VERIFY_ANSWER, number, result.hole_end, 0, outcome, result.data + result.stored
        )


def result_from(frame: Frame, request: VerifyRequest) -> VerifyResult:
    """Parse the VERIFY_ANSWER to `request`, or raise `PeerError`."""
    hole_end, outcome, payload = frame[2], frame[5], _payload_of(frame)
    if outcome == _DECLINED:
        return DECLINED
    if outcome == _FAILED and payload:
        return VerifyResult(error=payload.decode(errors="replace")[:TEXT_CHARACTERS_MAX])
    data_bytes = request.result_bytes
    if outcome != _DONE or len(payload) not in (data_bytes, data_bytes + request.stored_bytes):
        raise PeerError(f"VERIFY_ANSWER: it does not fit its {request.step.name}")
    return VerifyResult(payload[:data_bytes], hole_end, payload[data_bytes:])


def _payload_of(frame: Frame) -> bytes:
    """Return a copy of the payload, because the receive buffer is reused after this turn."""
    payload = frame[6]
    assert isinstance(payload, bytes | bytearray | memoryview)
    return bytes(payload)
