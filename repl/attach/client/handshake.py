"""An attachment's NBD handshakes as the daemon's client, sans-IO.

Each handshake is a generator of steps: `Send` these bytes, or `Need` exactly this many. It returns
when the transmission phase begins. Nothing past the handshake is read, so the socket can be handed
on as it is.

An attachment negotiates only simple replies and one export. Any unexpected reply raises
`HandshakeFailed`.

Spec: proto.md, "Fixed newstyle negotiation", "Option types", "Option reply types".
"""

from __future__ import annotations

import enum
from collections.abc import Generator
from dataclasses import dataclass
from typing import Final

from nbdserver.protocol import (
    CLIENT_FLAGS,
    GREETING,
    INFO_BLOCK_SIZE,
    INFO_EXPORT,
    NBD_FLAG_C_FIXED_NEWSTYLE,
    NBD_FLAG_C_NO_ZEROES,
    NBD_FLAG_FIXED_NEWSTYLE,
    NBD_FLAG_NO_ZEROES,
    NBD_FLAG_READ_ONLY,
    NBD_MAGIC,
    NBD_OPTION_MAGIC,
    NBD_REP_MAGIC,
    OPTION_HEADER,
    OPTION_REPLY,
    U16,
    U32,
    Info,
    Option,
    Reply,
)

#: No valid option reply is longer: names and messages have at most 4096 bytes.
REPLY_BYTES_MAX: Final = 64 << 10
REPLIES_MAX: Final = 100


class HandshakeCause(enum.Enum):
    """Why a handshake failed, in the categories that decide what the caller does next."""

    REFUSED = "refused"  # the server has the export but does not serve it now
    UNKNOWN = "unknown"  # the server has no such export
    NOT_NBD = "not-nbd"  # the other side broke the protocol or speaks another one


class HandshakeFailed(Exception):
    """The handshake ended without an export. The message says why."""

    def __init__(self, cause: HandshakeCause, sentence: str) -> None:
        super().__init__(sentence)
        self.cause = cause
        self.sentence = sentence


@dataclass(frozen=True, slots=True)
class Offer:
    """What a server offers: `flags` are the transmission flags of proto.md."""

    size_bytes: int
    flags: int
    minimum_block_bytes: int = 1

    @property
    def read_only(self) -> bool:
        return bool(self.flags & NBD_FLAG_READ_ONLY)


@dataclass(frozen=True, slots=True)
class Send:
    data: bytes


@dataclass(frozen=True, slots=True)
class Need:
    """A request for exactly `count` bytes, which the caller passes to the generator's `send()`."""

    count: int


Steps = Generator[Send | Need, bytes, Offer]


def ask_for(name: str) -> Steps:
    """Run the client handshake for the export `name`. Raises HandshakeFailed."""
    client_flags = yield from _greeted()
    yield Send(client_flags + _go(name))
    return (yield from _offered())[0]


def refusal_of_go(why: str) -> bytes:
    """Return all that a server sends to refuse the handshake of `ask_for`."""
    text = why.encode()[:4096]
    greeting = GREETING.pack(NBD_MAGIC, NBD_OPTION_MAGIC, NBD_FLAG_FIXED_NEWSTYLE)
    return (
        greeting + OPTION_REPLY.pack(NBD_REP_MAGIC, Option.GO, Reply.ERR_POLICY, len(text)) + text
    )


def ask_for_description(name: str) -> Generator[Send | Need, bytes, tuple[Offer, str]]:
    """Run the client handshake; return the offer and its description. Raises HandshakeFailed."""
    client_flags = yield from _greeted()
    yield Send(client_flags + _go(name, Info.DESCRIPTION))
    return (yield from _offered())


def ask_for_context(name: str, context: str) -> Generator[Send | Need, bytes, tuple[Offer, int]]:
    """Run the client handshake with structured replies and one metadata context.

    Returns the offer and the context's id. Raises HandshakeFailed.
    """
    client_flags = yield from _greeted()
    yield Send(client_flags + _option(Option.STRUCTURED_REPLY))
    yield from _acknowledged(Option.STRUCTURED_REPLY)
    yield Send(_option(Option.SET_META_CONTEXT, _text(name) + U32.pack(1) + _text(context)))
    selected = yield from _acknowledged(Option.SET_META_CONTEXT)
    if len(selected) != 1 or selected[0][U32.size :] != context.encode():
        raise HandshakeFailed(HandshakeCause.REFUSED, f"the NBD server does not offer {context}")
    yield Send(_go(name))
    offer, _ = yield from _offered()
    return offer, U32.unpack_from(selected[0])[0]


def _greeted() -> Generator[Send | Need, bytes, bytes]:
    """Read the greeting; return the client's flags, to be sent before the first option."""
    magic, option_magic, flags = GREETING.unpack((yield Need(GREETING.size)))
    if (magic, option_magic) != (NBD_MAGIC, NBD_OPTION_MAGIC):
        raise HandshakeFailed(HandshakeCause.NOT_NBD, "the other side is not an NBD server")
    if not flags & NBD_FLAG_FIXED_NEWSTYLE:
        raise HandshakeFailed(
            HandshakeCause.NOT_NBD, "the NBD server does not support fixed newstyle"
        )
    client_flags = NBD_FLAG_C_FIXED_NEWSTYLE
    if flags & NBD_FLAG_NO_ZEROES:
        client_flags |= NBD_FLAG_C_NO_ZEROES
    return CLIENT_FLAGS.pack(client_flags)


def _text(text: str) -> bytes:
    encoded = text.encode()
    return U32.pack(len(encoded)) + encoded


def _option(option: Option, data: bytes = b"") -> bytes:
    return OPTION_HEADER.pack(NBD_OPTION_MAGIC, option, len(data)) + data


def _go(name: str, wanted: Info = Info.BLOCK_SIZE) -> bytes:
    return _option(Option.GO, _text(name) + U16.pack(1) + U16.pack(wanted))


def _answer_to(option: Option) -> Generator[Send | Need, bytes, tuple[int, bytes]]:
    """Return the type and data of one reply. Raises HandshakeFailed if it is for another option."""
    header = yield Need(OPTION_REPLY.size)
    magic, replied, kind, length = OPTION_REPLY.unpack(header)
    if magic != NBD_REP_MAGIC or replied != option or length > REPLY_BYTES_MAX:
        raise HandshakeFailed(HandshakeCause.NOT_NBD, "the NBD server sent an invalid option reply")
    return kind, (yield Need(length)) if length else b""


def _acknowledged(option: Option) -> Generator[Send | Need, bytes, list[bytes]]:
    """Return the contexts that the server lists before its ACK. Raises HandshakeFailed."""
    contexts: list[bytes] = []
    for _ in range(REPLIES_MAX):
        kind, answer = yield from _answer_to(option)
        if kind == Reply.ACK:
            return contexts
        if kind != Reply.META_CONTEXT or len(answer) < U32.size:
            raise _refusal(kind, answer)
        contexts.append(answer)
    raise HandshakeFailed(HandshakeCause.NOT_NBD, "the NBD server sent too many option replies")


def _offered() -> Generator[Send | Need, bytes, tuple[Offer, str]]:
    size: tuple[int, int] | None = None
    minimum_block_bytes, description = 1, ""
    for _ in range(REPLIES_MAX):
        kind, answer = yield from _answer_to(Option.GO)
        if kind == Reply.ACK:
            if size is None:
                break
            return Offer(*size, minimum_block_bytes), description
        if kind != Reply.INFO:
            raise _refusal(kind, answer)
        number = U16.unpack_from(answer)[0] if len(answer) >= U16.size else -1
        if number == Info.EXPORT and len(answer) == INFO_EXPORT.size:
            _, size_bytes, transmission_flags = INFO_EXPORT.unpack(answer)
            size = (size_bytes, transmission_flags)
        elif number == Info.BLOCK_SIZE and len(answer) == INFO_BLOCK_SIZE.size:
            _, minimum_block_bytes, _, _ = INFO_BLOCK_SIZE.unpack(answer)
        elif number == Info.DESCRIPTION:
            description = answer[U16.size :].decode(errors="replace")
    raise HandshakeFailed(HandshakeCause.NOT_NBD, "the NBD server did not report the export's size")


def _refusal(kind: int, data: bytes) -> HandshakeFailed:
    cause = HandshakeCause.UNKNOWN if kind == Reply.ERR_UNKNOWN else HandshakeCause.REFUSED
    text = data.decode(errors="replace").strip()
    return HandshakeFailed(cause, text or f"the NBD server refused with 0x{kind:08x}")
