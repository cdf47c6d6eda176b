"""The fixed-size plaintext preamble that precedes the first frame of every peer connection.

The dialer sends it. The accepting node's supervisor reads exactly these bytes and passes the
connection to the volume's worker. It replies only to refuse the connection, or to a question.
docs/internals/peer-protocol.md gives the layout. This module does no I/O.
"""

from __future__ import annotations

import ipaddress
import struct
from dataclasses import dataclass

from crc32c import crc32c

from repl.config.addresses import Address
from repl.core import wire
from repl.link.origin import Origin

PREAMBLE_BYTES = 256
MAGIC = b"REPLPEER"
VERSION = 1
NAME_BYTES = 64
RUN_ID_MAX = (1 << 63) - 1
FLAG_TLS = 1
FLAG_FORWARDING = 2
FLAG_CALL = 4
FLAG_DEVICE = 8
FLAG_QUESTION = 16
#: In the order of their fields in `Preamble`.
_FLAGS = (FLAG_TLS, FLAG_FORWARDING, FLAG_CALL, FLAG_DEVICE, FLAG_QUESTION)
#: In place of the volume, in the preamble of a call. No volume can have this name.
NO_VOLUME = "*"
#: In the same place, in a call that only says that the sender is a stranger with that name.
FROM_STRANGER = "*stranger"
#: In the same place, in a question that tests a path. Release 0.5 takes it for any question.
PROBE = "*probe"
#: What the node whose name sorts lower sends first on a connection that the other node has dialled.
TAKEN = b"REPLTAKE"

_LAYOUT = struct.Struct(">8sHH64s64s64sQ16sH16s6xI")
assert _LAYOUT.size == PREAMBLE_BYTES


class PreambleError(Exception):
    """The peer's first bytes are not a preamble that this version understands."""


class PreambleVersionError(PreambleError):
    """The preamble is that of another release. `volume` is what it seems to ask for."""

    def __init__(self, why: str, volume: bytes) -> None:
        super().__init__(why)
        self.volume = volume.rstrip(b"\0").decode("ascii", "replace")


@dataclass(frozen=True, slots=True)
class Preamble:
    """The volume, the name of the dialling node, and the name of the node it expects to reach."""

    volume: str
    sender: str
    expected: str
    #: Whether a TLS handshake follows the preamble.
    tls: bool = False
    #: Whether the connection carries the requests of the sender's NBD clients, not replication.
    forwarding: bool = False
    #: Whether it carries a call to the supervisor, and concerns no worker.
    call: bool = False
    #: Whether it carries the requests of a device on the sender, which holds the volume.
    device: bool = False
    #: Whether it only asks who runs at this address. The reply is a preamble with this flag too.
    question: bool = False
    #: None from release 0.4 and older, which leave these bytes zero and ignore them.
    origin: Origin | None = None
    #: In a question: a numeric address, or "". The reply repeats it if its machine has it.
    host_in_question: str = ""


def encode(preamble: Preamble) -> bytes:
    """Return the 256 bytes that open a connection."""
    chosen = (preamble.tls, preamble.forwarding, preamble.call, preamble.device, preamble.question)
    origin = preamble.origin or Origin(0, Address("", 0))
    body = _LAYOUT.pack(
        MAGIC,
        VERSION,
        sum(flag for flag, is_set in zip(_FLAGS, chosen, strict=True) if is_set),
        _name(preamble.volume),
        _name(preamble.sender),
        _name(preamble.expected),
        origin.run_id,
        _pack_host(origin.address.host),
        origin.address.port,
        _pack_host(preamble.host_in_question),
        0,
    )[:-4]
    return body + struct.pack(">I", crc32c(body))


def decode(data: bytes) -> Preamble:
    """Parse 256 bytes; raise `PreambleError` with a sentence that says what is wrong."""
    if len(data) != PREAMBLE_BYTES:
        raise PreambleError(f"a preamble has {PREAMBLE_BYTES} bytes, not {len(data)}")
    magic, version, flags, volume, sender, expected, *rest = _LAYOUT.unpack(data)
    run_id, host, port, host_in_question, checksum = rest
    if magic != MAGIC:
        raise PreambleError("the connection does not begin with a peer preamble")
    if version != VERSION:
        why = f"the preamble has version {version}, this node speaks {VERSION}"
        raise PreambleVersionError(why, volume)
    if crc32c(data[:-4]) != checksum:
        raise PreambleError("the preamble's checksum is wrong")
    if flags & ~sum(_FLAGS):
        why = f"the preamble has flags that this node does not know: {flags:#x}"
        raise PreambleVersionError(why, volume)
    if run_id > RUN_ID_MAX or (run_id and not any(host)):
        raise PreambleError("the preamble has an invalid origin")
    return Preamble(
        _text(volume),
        _text(sender),
        _text(expected),
        tls=bool(flags & FLAG_TLS),
        forwarding=bool(flags & FLAG_FORWARDING),
        call=bool(flags & FLAG_CALL),
        device=bool(flags & FLAG_DEVICE),
        question=bool(flags & FLAG_QUESTION),
        origin=Origin(run_id, Address(_unpack_host(host), port)) if run_id else None,
        host_in_question=_unpack_host(host_in_question),
    )


def encode_refusal(code: str, sentence: str, *, primary: bool = False) -> bytes:
    """Return the GOODBYE frame that refuses a preamble, to be sent just before closing.

    Set `primary` if the refusing node is the volume's primary.
    """
    body = {"code": code, "sentence": sentence, **({"primary": True} if primary else {})}
    return wire.encode_control(wire.Type.GOODBYE, body)


def _pack_host(host: str) -> bytes:
    """Return a numeric address as 16 bytes of IPv6, which are zero for ""."""
    if not host:
        return bytes(16)
    return ipaddress.IPv6Address(host if ":" in host else f"::ffff:{host}").packed


def _unpack_host(packed: bytes) -> str:
    number = ipaddress.IPv6Address(packed)
    return "" if number.is_unspecified else str(number.ipv4_mapped or number)


def _name(text: str) -> bytes:
    raw = text.encode("ascii")
    assert 0 < len(raw) < NAME_BYTES, text
    return raw


def _text(raw: bytes) -> str:
    name = raw.rstrip(b"\0")
    if not name or not all(33 <= byte < 127 for byte in name):
        raise PreambleError("a name in the preamble is empty or not printable ASCII")
    return name.decode("ascii")
