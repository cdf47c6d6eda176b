"""The fixed-size plaintext preamble that precedes the first frame of every peer connection.

The dialer sends it. The accepting node's supervisor reads exactly these bytes and passes the
connection to the volume's worker. It replies only to refuse the connection.
docs/internals/peer-protocol.md gives the layout. This module does no I/O.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass

from crc32c import crc32c

from repl.core import wire

PREAMBLE_BYTES = 256
MAGIC = b"REPLPEER"
VERSION = 1
NAME_BYTES = 64
FLAG_TLS = 1
FLAG_FORWARDING = 2
FLAG_CALL = 4
FLAG_DEVICE = 8
#: In the order of their fields in `Preamble`.
_FLAGS = (FLAG_TLS, FLAG_FORWARDING, FLAG_CALL, FLAG_DEVICE)
#: In place of the volume, in the preamble of a call. No volume can have this name.
NO_VOLUME = "*"
#: In the same place, in a call that only says that the sender is a stranger with that name.
FROM_STRANGER = "*stranger"
#: What the node whose name sorts lower sends first on a connection that the other node has dialled.
TAKEN = b"REPLTAKE"

_LAYOUT = struct.Struct(">8sHH64s64s64s48xI")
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


def encode(preamble: Preamble) -> bytes:
    """Return the 256 bytes that open a connection."""
    chosen = (preamble.tls, preamble.forwarding, preamble.call, preamble.device)
    body = _LAYOUT.pack(
        MAGIC,
        VERSION,
        sum(flag for flag, is_set in zip(_FLAGS, chosen, strict=True) if is_set),
        _name(preamble.volume),
        _name(preamble.sender),
        _name(preamble.expected),
        0,
    )[:-4]
    return body + struct.pack(">I", crc32c(body))


def decode(data: bytes) -> Preamble:
    """Parse 256 bytes; raise `PreambleError` with a sentence that says what is wrong."""
    if len(data) != PREAMBLE_BYTES:
        raise PreambleError(f"a preamble has {PREAMBLE_BYTES} bytes, not {len(data)}")
    magic, version, flags, volume, sender, expected, checksum = _LAYOUT.unpack(data)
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
    chosen = (bool(flags & each) for each in _FLAGS)
    return Preamble(_text(volume), _text(sender), _text(expected), *chosen)


def encode_refusal(code: str, sentence: str, *, primary: bool = False) -> bytes:
    """Return the GOODBYE frame that refuses a preamble, to be sent just before closing.

    Set `primary` if the refusing node is the volume's primary.
    """
    body = {"code": code, "sentence": sentence, **({"primary": True} if primary else {})}
    return wire.encode_control(wire.Type.GOODBYE, body)


def _name(text: str) -> bytes:
    raw = text.encode("ascii")
    assert 0 < len(raw) < NAME_BYTES, text
    return raw


def _text(raw: bytes) -> str:
    name = raw.rstrip(b"\0")
    if not name or not all(33 <= byte < 127 for byte in name):
        raise PreambleError("a name in the preamble is empty or not printable ASCII")
    return name.decode("ascii")
