"""Fixed-newstyle option negotiation, sans-IO: bytes in, bytes and events out.

`Handshake` covers one client from `accept` to the first request. It never touches a socket or a
clock. The caller enforces the deadline in `Limits` and decides which exports the client may use.

Options are handled one at a time. The caller may delay its answer to an event, for example until an
export can be served. Bytes that arrive meanwhile are only buffered, up to `Limits.waiting_bytes`.

Usage:

    handshake.receive_data(received)
    while event := handshake.next_event(): ...   # answer ExportAsked, ListAsked and TlsAsked
    send(handshake.data_to_send())

An unknown option is refused and its data is consumed, so that the next option can be parsed. To
support a new option, add a row to `_OPTION_METHODS`. An announced length is checked against its
limit before the data is waited for. Functions such as `parse_info_request` decode the data.

`_Negotiated` holds everything that has been negotiated so far. STARTTLS replaces it with a fresh
object, and a client that has already sent bytes after its STARTTLS is disconnected. So nothing that
the client or a man in the middle sent in plaintext has any effect after the upgrade. The greeting
is not repeated after STARTTLS.

Spec: proto.md, "Fixed newstyle negotiation", "Option types", "Option reply types", "TLS support";
its branch extension-ext-header for EXTENDED_HEADERS.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from itertools import takewhile
from typing import Final

from nbdserver.admission import Signature, TlsMode
from nbdserver.errors import HandshakeLimit, HandshakeViolation, LocalError
from nbdserver.export import ExportInfo, Refusal
from nbdserver.limits import Limits
from nbdserver.protocol import (
    CLIENT_FLAGS,
    EXPORT_NAME_REPLY,
    EXPORT_NAME_ZEROES_BYTES,
    GREETING,
    NBD_FLAG_C_FIXED_NEWSTYLE,
    NBD_FLAG_C_NO_ZEROES,
    NBD_FLAG_FIXED_NEWSTYLE,
    NBD_FLAG_NO_ZEROES,
    NBD_MAGIC,
    NBD_OPTION_MAGIC,
    NBD_REP_MAGIC,
    OPTION_HEADER,
    OPTION_REPLY,
    U32,
    Option,
    Reply,
)
from nbdserver.terms import ReplyStyle, Terms
from nbdserver.wire import contexts
from nbdserver.wire.options import (
    error_text,
    info_replies,
    name_from,
    parse_context_queries,
    parse_info_request,
    printable,
    server_reply,
)


@dataclass(frozen=True, slots=True)
class ExportAsked:
    """Event: the client named an export in `option`. Answer with `found()` or `refuse()`.

    GO and EXPORT_NAME open the export. INFO, LIST_META_CONTEXT and SET_META_CONTEXT only need
    information about it.
    """

    name: str
    option: Option


@dataclass(frozen=True, slots=True)
class ListAsked:
    """Event: the client asked for the list of exports. Answer with `listed()` or `refuse()`."""


@dataclass(frozen=True, slots=True)
class Agreed:
    """Event: the handshake succeeded. Transmission begins once `data_to_send()` has been sent.

    `leftover` holds the bytes that were received after the last option.
    """

    export: ExportInfo
    terms: Terms
    leftover: bytes
    signature: Signature = field(default=Signature(), compare=False)


@dataclass(frozen=True, slots=True)
class Ended:
    """Event: the handshake ended without a protocol violation. Send `data_to_send()` and close."""

    reason: str


@dataclass(frozen=True, slots=True)
class TlsAsked:
    """Event: STARTTLS was accepted.

    Send `data_to_send()` and run the TLS handshake. Then call `secured()`, or close the connection
    if TLS failed.
    """


Event = ExportAsked | ListAsked | TlsAsked | Agreed | Ended


class State(Enum):
    """The input that the handshake is waiting for."""

    CLIENT_FLAGS = auto()
    OPTION = auto()
    ANSWER = auto()  # the caller's answer to an event
    TLS = auto()  # the TLS handshake; `receive_data` must not be called in this state
    OVER = auto()


@dataclass(frozen=True, slots=True)
class _PendingOption:
    """A parsed option that is waiting for the caller's answer."""

    option: Option
    name: str = ""
    infos: frozenset[int] = frozenset()
    queries: tuple[str, ...] = ()


@dataclass(slots=True)
class _Negotiated:
    """The results of the options before GO. `contexts` apply only to `contexts_export`."""

    style: ReplyStyle = ReplyStyle.SIMPLE
    contexts_export: str | None = None
    contexts: tuple[str, ...] = ()

    def terms(self, asked_name: str, export: ExportInfo) -> Terms:
        """Return the negotiated options for `export`, which the client opened as `asked_name`."""
        chosen: Sequence[str] = ()
        if asked_name == self.contexts_export:
            # The export may have changed since SET_META_CONTEXT. BLOCK_STATUS cannot report a
            # context that is gone. The later ones are dropped too, or they would take its id.
            chosen = list(takewhile(export.contexts.__contains__, self.contexts))
        return Terms(self.style, tuple(chosen))


#: The options that are allowed in plaintext when TLS is required.
_BEFORE_TLS: Final = (Option.STARTTLS, Option.ABORT)
_EXPORT_OPTIONS: Final = (
    Option.EXPORT_NAME,
    Option.INFO,
    Option.GO,
    Option.LIST_META_CONTEXT,
    Option.SET_META_CONTEXT,
)


class Handshake:
    """One client's negotiation, from the greeting to `Agreed` or `Ended`."""

    def __init__(self, limits: Limits | None = None, tls: TlsMode = TlsMode.OFF) -> None:
        self._limits = limits or Limits()
        self._tls = tls
        self._secured = False
        self._received = bytearray()
        self._outgoing = bytearray(
            GREETING.pack(NBD_MAGIC, NBD_OPTION_MAGIC, NBD_FLAG_FIXED_NEWSTYLE | NBD_FLAG_NO_ZEROES)
        )
        self._events: deque[Event] = deque()
        self._state = State.CLIENT_FLAGS
        self._pending: _PendingOption | None = None
        self._fixed_newstyle = False
        self._no_zeroes = False
        self._options: list[int] = []
        self._infos: frozenset[int] = frozenset()
        self._negotiated = _Negotiated()

    @property
    def state(self) -> State:
        """The current state. The caller's handshake deadline is paused in `State.ANSWER`."""
        return self._state

    @property
    def signature(self) -> Signature:
        """The options that the client has sent so far."""
        return Signature(tuple(self._options), self._infos)

    def receive_data(self, received: bytes | bytearray | memoryview) -> None:
        """Process bytes from the client.

        Raises HandshakeViolation if the client broke the protocol or exceeded a limit, and
        LocalError if called in `State.TLS` or `State.OVER`.
        """
        if self._state in (State.OVER, State.TLS):
            raise LocalError(f"data passed to a handshake in state {self._state.name}")
        self._received += received
        self._advance()

    def data_to_send(self) -> bytes:
        """Return the bytes to send to the client, and remove them from the output buffer."""
        outgoing = bytes(self._outgoing)
        self._outgoing.clear()
        return outgoing

    def next_event(self) -> Event | None:
        """Remove and return the oldest pending event, or return None if there is none."""
        return self._events.popleft() if self._events else None

    # The caller's answers to events.

    def found(self, export: ExportInfo) -> None:
        """Answer `ExportAsked` by granting `export` to the client.

        GO and EXPORT_NAME end the handshake. After any other option, negotiation continues.
        """
        pending = self._take_pending(*_EXPORT_OPTIONS)
        option = pending.option
        if option in (Option.LIST_META_CONTEXT, Option.SET_META_CONTEXT):
            self._answer_contexts(pending, export)
            self._advance()
            return
        terms = self._negotiated.terms(pending.name, export)
        if option is Option.INFO:
            # nbdinfo selects no context before it asks what the export can do.
            terms = Terms(terms.style, export.contexts)
        flags = terms.transmission_flags(export)
        if option is Option.EXPORT_NAME:
            self._outgoing += EXPORT_NAME_REPLY.pack(export.size_bytes, flags)
            if not self._no_zeroes:
                self._outgoing += bytes(EXPORT_NAME_ZEROES_BYTES)
            self._agree(export, terms)
            return
        for info in info_replies(export, flags, pending.infos):
            self._reply(option, Reply.INFO, info)
        self._reply(option, Reply.ACK)
        if option is Option.GO:
            self._agree(export, terms)
        else:
            self._advance()

    def _answer_contexts(self, pending: _PendingOption, export: ExportInfo) -> None:
        if pending.option is Option.SET_META_CONTEXT:
            names = contexts.selected(export.contexts, pending.queries)
            self._negotiated.contexts_export = pending.name
            self._negotiated.contexts = tuple(names)
            # This numbering must match `Terms.context_ids`.
            numbers: Sequence[int] = range(1, len(names) + 1)
        else:
            names = contexts.listed(export.contexts, pending.queries)
            numbers = [0] * len(names)
        for number, name in zip(numbers, names, strict=True):
            self._reply(pending.option, Reply.META_CONTEXT, U32.pack(number) + name.encode())
        self._reply(pending.option, Reply.ACK)

    def refuse(self, refusal: Refusal) -> None:
        """Answer `ExportAsked` or `ListAsked` with an error.

        The client may then send another option, unless the refused one was EXPORT_NAME.
        """
        pending = self._take_pending(Option.LIST, *_EXPORT_OPTIONS)
        if pending.option is Option.EXPORT_NAME:
            # EXPORT_NAME has no error reply. The protocol requires closing the connection.
            self._end(f"refused export {printable(pending.name)}: {refusal.message}")
            return
        self._refuse(pending.option, refusal.option_error, refusal.message)
        self._advance()

    def listed(self, exports: Sequence[tuple[str, str]]) -> None:
        """Answer `ListAsked` with (name, description) of every export the client may see."""
        pending = self._take_pending(Option.LIST)
        for name, description in exports:
            self._reply(pending.option, Reply.SERVER, server_reply(name, description))
        self._reply(pending.option, Reply.ACK)
        self._advance()

    def secured(self) -> None:
        """Answer `TlsAsked`: TLS is established, and all further input arrives through it."""
        if self._state is not State.TLS:
            raise LocalError("secured() was called without a pending STARTTLS")
        assert not self._received, "plaintext is never carried over the upgrade"
        self._secured = True
        self._negotiated = _Negotiated()
        self._state = State.OPTION

    # Parsing.

    def _advance(self) -> None:
        if self._state is State.CLIENT_FLAGS:
            self._take_client_flags()
        while self._state is State.OPTION and self._take_option():
            pass
        if self._state is State.ANSWER and len(self._received) > self._limits.waiting_bytes:
            text = f"sent over {self._limits.waiting_bytes} bytes without waiting for a reply"
            raise HandshakeLimit("waiting_bytes", text)

    def _take_client_flags(self) -> None:
        if len(self._received) < CLIENT_FLAGS.size:
            return
        (flags,) = CLIENT_FLAGS.unpack_from(self._received)
        if flags & ~(NBD_FLAG_C_FIXED_NEWSTYLE | NBD_FLAG_C_NO_ZEROES):
            raise HandshakeViolation(f"client flags 0x{flags:08x} have bits that were not offered")
        del self._received[: CLIENT_FLAGS.size]
        self._fixed_newstyle = bool(flags & NBD_FLAG_C_FIXED_NEWSTYLE)
        self._no_zeroes = bool(flags & NBD_FLAG_C_NO_ZEROES)
        self._state = State.OPTION

    def _take_option(self) -> bool:
        """Handle the next option if it is complete. Return False if more bytes are needed."""
        if len(self._received) < OPTION_HEADER.size:
            return False
        magic, number, length = OPTION_HEADER.unpack_from(self._received)
        if magic != NBD_OPTION_MAGIC:
            raise HandshakeViolation(f"option magic 0x{magic:016x} is not IHAVEOPT")
        if length > self._limits.option_bytes:
            text = f"option {number} announces {length} bytes, over {self._limits.option_bytes}"
            raise HandshakeLimit("option_bytes", text)
        if not self._fixed_newstyle and number != Option.EXPORT_NAME:
            raise HandshakeViolation(f"option {number} without the fixed-newstyle flag")
        end = OPTION_HEADER.size + length
        if len(self._received) < end:
            return False
        self._options.append(number)
        self._infos = frozenset()
        if len(self._options) > self._limits.options:
            raise HandshakeLimit("options", f"sent over {self._limits.options} options")
        option_data = bytes(self._received[OPTION_HEADER.size : end])
        del self._received[:end]
        method = _OPTION_METHODS.get(number)
        if self._tls is TlsMode.REQUIRED and not self._secured and number not in _BEFORE_TLS:
            self._demand_tls(number)
        elif method is None:
            self._refuse(number, Reply.ERR_UNSUP, "this server does not support the option")
        else:
            method(self, Option(number), option_data)
        return True

    def _demand_tls(self, number: int) -> None:
        """Refuse an option that arrived in plaintext although TLS is required."""
        if number == Option.EXPORT_NAME:
            self._end("sent NBD_OPT_EXPORT_NAME without the required TLS")
        else:
            self._refuse(number, Reply.ERR_TLS_REQD, "this server requires TLS")

    def _export_name(self, option: Option, option_data: bytes) -> None:
        if self._negotiated.style is ReplyStyle.EXTENDED:
            raise HandshakeViolation("NBD_OPT_EXPORT_NAME after extended headers")
        self._ask(_PendingOption(option, name_from(option_data)))

    def _abort(self, option: Option, option_data: bytes) -> None:
        self._reply(option, Reply.ACK)
        self._end("client aborted the handshake")

    def _list(self, option: Option, option_data: bytes) -> None:
        if self._has_no_data(option, option_data):
            self._ask(_PendingOption(option))

    def _starttls(self, option: Option, option_data: bytes) -> None:
        if not self._has_no_data(option, option_data):
            return
        if self._secured:
            self._refuse(option, Reply.ERR_INVALID, "TLS is already active")
        elif self._tls is TlsMode.OFF:
            self._refuse(option, Reply.ERR_UNSUP, "this listener does not offer TLS")
        elif self._received:
            # A man in the middle may have injected these bytes, so that they would be treated as
            # the client's after the upgrade.
            raise HandshakeViolation("sent plaintext after NBD_OPT_STARTTLS")
        else:
            self._reply(option, Reply.ACK)
            self._state = State.TLS
            self._events.append(TlsAsked())

    def _info_or_go(self, option: Option, option_data: bytes) -> None:
        try:
            name, infos = parse_info_request(option_data)
        except HandshakeViolation as violation:
            # The framing is intact, so the protocol requires an error reply, not a disconnect.
            self._refuse(option, Reply.ERR_INVALID, str(violation))
            return
        self._ask(_PendingOption(option, name, infos))

    def _structured_reply(self, option: Option, option_data: bytes) -> None:
        if not self._has_no_data(option, option_data):
            return
        if self._negotiated.style is ReplyStyle.EXTENDED:
            message = "extended headers were negotiated, which structured replies cannot replace"
            self._refuse(option, Reply.ERR_EXT_HEADER_REQD, message)
            return
        self._negotiated.style = ReplyStyle.STRUCTURED
        self._reply(option, Reply.ACK)

    def _extended_headers(self, option: Option, option_data: bytes) -> None:
        if self._has_no_data(option, option_data):
            self._negotiated.style = ReplyStyle.EXTENDED
            self._reply(option, Reply.ACK)

    def _meta_context(self, option: Option, option_data: bytes) -> None:
        if option is Option.SET_META_CONTEXT:
            # SET_META_CONTEXT clears the previous selection even if it fails.
            self._negotiated.contexts_export = None
            self._negotiated.contexts = ()
        try:
            name, queries = parse_context_queries(option_data)
        except HandshakeViolation as violation:
            self._refuse(option, Reply.ERR_INVALID, str(violation))
            return
        if self._negotiated.style is ReplyStyle.SIMPLE:
            message = "metadata contexts need structured replies or extended headers first"
            self._refuse(option, Reply.ERR_INVALID, message)
            return
        self._ask(_PendingOption(option, name, queries=queries))

    # Shared steps.

    def _has_no_data(self, option: Option, option_data: bytes) -> bool:
        """Return True if the option carries no data. Otherwise refuse it and return False."""
        if option_data:
            self._refuse(option, Reply.ERR_INVALID, f"NBD_OPT_{option.name} takes no data")
        return not option_data

    def _ask(self, pending: _PendingOption) -> None:
        self._pending = pending
        self._infos = pending.infos
        self._state = State.ANSWER
        self._events.append(
            ListAsked()
            if pending.option is Option.LIST
            else ExportAsked(pending.name, pending.option)
        )

    def _take_pending(self, *options: Option) -> _PendingOption:
        pending = self._pending
        if pending is None or pending.option not in options:
            raise LocalError("the client has no such option pending")
        self._pending = None
        self._state = State.OPTION
        return pending

    def _agree(self, export: ExportInfo, terms: Terms) -> None:
        self._state = State.OVER
        self._events.append(Agreed(export, terms, bytes(self._received), self.signature))
        self._received.clear()

    def _end(self, reason: str) -> None:
        self._state = State.OVER
        self._received.clear()
        self._events.append(Ended(reason))

    def _reply(self, option: int, reply: Reply, reply_data: bytes = b"") -> None:
        self._outgoing += OPTION_REPLY.pack(NBD_REP_MAGIC, option, reply, len(reply_data))
        self._outgoing += reply_data

    def _refuse(self, option: int, error: Reply, message: str) -> None:
        self._reply(option, error, error_text(message))


_OPTION_METHODS: Final[dict[int, Callable[[Handshake, Option, bytes], None]]] = {
    Option.EXPORT_NAME: Handshake._export_name,
    Option.ABORT: Handshake._abort,
    Option.LIST: Handshake._list,
    Option.STARTTLS: Handshake._starttls,
    Option.INFO: Handshake._info_or_go,
    Option.GO: Handshake._info_or_go,
    Option.STRUCTURED_REPLY: Handshake._structured_reply,
    Option.LIST_META_CONTEXT: Handshake._meta_context,
    Option.SET_META_CONTEXT: Handshake._meta_context,
    Option.EXTENDED_HEADERS: Handshake._extended_headers,
}
