"""The description of an export, and the interface to its storage.

`ExportInfo` is what the server advertises to a client, `Refusal` is the reason to deny a client an
export, and `Backend` executes requests. Clients rely on the guarantees in `ExportInfo`, so the code
that builds one must make sure that its backend meets them, especially `can_multi_conn`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal, Protocol, get_args

from nbdserver.protocol import (
    NBD_FLAG_CAN_MULTI_CONN,
    NBD_FLAG_HAS_FLAGS,
    NBD_FLAG_READ_ONLY,
    NBD_FLAG_SEND_CACHE,
    NBD_FLAG_SEND_FAST_ZERO,
    NBD_FLAG_SEND_FLUSH,
    NBD_FLAG_SEND_FUA,
    NBD_FLAG_SEND_TRIM,
    NBD_FLAG_SEND_WRITE_ZEROES,
    PAYLOAD_BYTES_MAX,
    STRING_BYTES_MAX,
    Reply,
)

# The type of a backend's `connection` parameter: `Responder`, or `Connection` for a backend that
# needs more of it. The default keeps a plain `Backend` valid as an annotation. Only type checkers
# see it, because `typing.TypeVar` takes no default before Python 3.13.
if TYPE_CHECKING:
    from typing_extensions import TypeVar

    from nbdserver.requests import Request, Responder

    _ResponderT = TypeVar("_ResponderT", bound=Responder, contravariant=True, default=Any)
else:
    from typing import TypeVar

    _ResponderT = TypeVar("_ResponderT", contravariant=True)

SIZE_BYTES_MAX = (1 << 63) - 1
MINIMUM_BLOCK_BYTES_MAX = 64 << 10

Writers = Literal["many", "one"]
WRITERS: tuple[Writers, ...] = get_args(Writers)


@dataclass(frozen=True, slots=True)
class ExportInfo:
    """One export as a client sees it. Raises ValueError for values the protocol cannot express.

    `can_multi_conn` guarantees that a FLUSH on one connection covers the writes acknowledged on all
    connections, and that every connection sees those writes. `can_fast_zero` guarantees that a
    WRITE_ZEROES with FAST_ZERO is either fast or changes nothing. `contexts` names the metadata
    contexts that BLOCK_STATUS supports.

    With `writers="one"`, the newest connection that writes evicts the previous writer, and
    multi-conn is not advertised. `ReconnectBarrier` enforces that through its `WriteBarrier`.
    """

    name: str
    size_bytes: int
    read_only: bool = False
    can_multi_conn: bool = False
    description: str = ""
    minimum_block_bytes: int = 1
    preferred_block_bytes: int = 4096
    maximum_block_bytes: int = PAYLOAD_BYTES_MAX
    can_fast_zero: bool = False
    contexts: tuple[str, ...] = ()
    writers: Writers = "many"

    def __post_init__(self) -> None:
        if self.writers not in WRITERS:
            raise ValueError(f'writers must be "many" or "one", not {self.writers!r}')
        if not 0 <= self.size_bytes <= SIZE_BYTES_MAX:
            raise ValueError(f"size of {self.size_bytes} bytes is not within 0…2⁶³-1")
        for text in (self.name, self.description, *self.contexts):
            if "\0" in text or len(text.encode()) > STRING_BYTES_MAX:
                raise ValueError(f"a string exceeds {STRING_BYTES_MAX} bytes or contains a NUL")
        if not all(":" in name for name in self.contexts):
            raise ValueError("a metadata context's name must have the form namespace:leaf")
        minimum, preferred = self.minimum_block_bytes, self.preferred_block_bytes
        if minimum & (minimum - 1) or not 1 <= minimum <= MINIMUM_BLOCK_BYTES_MAX:
            raise ValueError(f"minimum block of {minimum} bytes is not a power of two <= 64 KiB")
        if preferred & (preferred - 1) or preferred < max(minimum, 512):
            raise ValueError(
                f"preferred block of {preferred} bytes is too small or not a power of two"
            )
        if not preferred <= self.maximum_block_bytes <= PAYLOAD_BYTES_MAX:
            raise ValueError(f"maximum block of {self.maximum_block_bytes} bytes is out of range")
        if self.size_bytes % minimum:
            raise ValueError(f"size of {self.size_bytes} bytes is not a multiple of {minimum}")

    @property
    def transmission_flags(self) -> int:
        """The export's capability flags. `Terms.transmission_flags` adds the negotiated ones."""
        flags = NBD_FLAG_HAS_FLAGS | NBD_FLAG_SEND_FLUSH | NBD_FLAG_SEND_FUA | NBD_FLAG_SEND_CACHE
        if self.read_only:
            flags |= NBD_FLAG_READ_ONLY
        else:
            flags |= NBD_FLAG_SEND_TRIM | NBD_FLAG_SEND_WRITE_ZEROES
            if self.can_fast_zero:
                flags |= NBD_FLAG_SEND_FAST_ZERO
        if self.can_multi_conn and self.writers == "many":
            flags |= NBD_FLAG_CAN_MULTI_CONN
        return flags


@dataclass(frozen=True, slots=True)
class Refusal:
    """The reason to deny a client an export: an option error (`Reply.ERR_*`) and a message."""

    option_error: Reply
    message: str


class Backend(Protocol[_ResponderT]):
    """The executor of requests. Its methods run on the event loop thread and must not block.

    `submit` gets requests in the order of their arrival. The backend may complete them in any
    order, during the call or later. It must reply exactly once to each: with `connection.reply`,
    with `reply_sparse` for a READ that contains holes, or with `reply_status` for a BLOCK_STATUS.
    After each batch of replies it must call `connection.send_replies()` once.

    Every request is already validated against the export and the negotiated options. It is in
    range, aligned to the minimum block size and not empty, and it writes only to a writable export.
    A FLUSH always has offset 0 and length 0.

    A payload is valid until the reply. To keep it longer, call `request.chunk.retain()`, and later
    `release()`.
    """

    def submit(self, connection: _ResponderT, requests: Sequence[Request]) -> None:
        """Accept `requests`. The backend must complete them even if the connection closes first."""

    def disconnected(self, connection: _ResponderT) -> None:
        """Handle the close of `connection`. Called once, even if requests are still in flight."""
