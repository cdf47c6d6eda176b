"""The JSON form of the link's control messages. docs/internals/forwarding.md specifies it."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Callable, Mapping
from typing import Any, Final

from nbdserver.requests import Extents
from repl.core.forwarding import messages
from repl.core.forwarding.messages import Account, Control, Doubts
from repl.core.handshake.hello import generation_to_json, lineage_from_fields
from repl.core.model.lineage import Lineage
from repl.core.wire import Fields, PeerError

#: No list is longer. The limit on a frame's size is reached first.
ITEMS_MAX: Final = 1 << 24
CONTEXTS_MAX: Final = 1024

_KINDS: Final[Mapping[type, str]] = {
    messages.Offer: "offer",
    messages.Decline: "decline",
    messages.Join: "join",
    messages.Welcome: "welcome",
    messages.Ready: "ready",
    messages.End: "end",
    messages.Generations: "generations",
    messages.NewWriter: "new-writer",
    messages.Settled: "settled",
    messages.AskHeard: "ask-heard",
    messages.Ping: "ping",
}


def encode(message: Control) -> bytes:
    """Return the payload of a CONTROL frame."""
    body: dict[str, Any] = {"kind": _KINDS[type(message)]}
    for field in dataclasses.fields(message):
        value = getattr(message, field.name)
        if isinstance(value, Doubts):
            body["doubts"] = [number for write in value.writes for number in write]
            body["doubts_session"] = value.session
        elif isinstance(value, Account):
            body |= dataclasses.asdict(value)
        elif field.name == "lineage":
            body["lineage"] = [generation_to_json(entry) for entry in value]
        else:
            body[field.name] = value
    return _dump(body)


def decode(payload: memoryview, size_bytes: int) -> Control | None:
    """Parse a CONTROL frame's payload. Return None for a newer version's. Raises PeerError."""
    fields = _load(payload)
    number = fields.number
    parsers: dict[str, Callable[[], Control]] = {
        "offer": lambda: messages.Offer(
            _id(fields, "term"),
            number("volume_id"),
            number("size_bytes"),
            _doubts(fields, number("size_bytes")),
        ),
        "decline": messages.Decline,
        "join": lambda: messages.Join(
            number("term"), _id(fields, "session"), _doubts(fields, size_bytes), _account(fields)
        ),
        "welcome": lambda: messages.Welcome(
            _id(fields, "session"), _lineage(fields), _account(fields)
        ),
        "ready": messages.Ready,
        "end": messages.End,
        "generations": lambda: messages.Generations(_lineage(fields)),
        "new-writer": lambda: messages.NewWriter(_id(fields, "token")),
        "settled": lambda: messages.Settled(_id(fields, "token")),
        "ask-heard": messages.AskHeard,
        "ping": lambda: messages.Ping(number("clients")),
    }
    parse = parsers.get(fields.text("kind", 40))
    return None if parse is None else parse()


def encode_contexts(contexts: Mapping[int, str]) -> bytes:
    """Return the payload of a BLOCK_STATUS request."""
    return _dump({"ids": list(contexts), "names": list(contexts.values())})


def decode_contexts(payload: memoryview) -> dict[int, str]:
    """Reverse `encode_contexts`. Raises PeerError."""
    fields = _load(payload)
    ids, names = fields.numbers("ids", CONTEXTS_MAX), fields.texts("names", CONTEXTS_MAX, 4096)
    if not ids or len(ids) != len(names):
        raise PeerError("a BLOCK_STATUS request does not name its contexts")
    return dict(zip(ids, names, strict=True))


def encode_statuses(statuses: Mapping[int, Extents]) -> bytes:
    """Return the payload of the reply to a BLOCK_STATUS."""
    contexts = [
        {"id": context, "extents": [number for extent in extents for number in extent]}
        for context, extents in statuses.items()
    ]
    return _dump({"contexts": contexts})


def decode_statuses(payload: memoryview) -> dict[int, Extents]:
    """Reverse `encode_statuses`. Raises PeerError."""
    statuses: dict[int, Extents] = {}
    for context in _load(payload).objects("contexts", CONTEXTS_MAX):
        flat = context.numbers("extents", 2 << 20)
        if not flat or len(flat) % 2 or not all(flat[::2]) or max(flat[1::2]) >> 32:
            raise PeerError("a reply to BLOCK_STATUS has invalid extents")
        statuses[context.number("id")] = list(zip(flat[::2], flat[1::2], strict=True))
    return statuses


def _dump(body: dict[str, Any]) -> bytes:
    return json.dumps(body, separators=(",", ":")).encode()


def _load(payload: memoryview) -> Fields:
    try:
        body = json.loads(bytes(payload))
    except (ValueError, RecursionError) as error:
        raise PeerError(f"a frame's body is not JSON: {error}") from None
    if not isinstance(body, dict):
        raise PeerError("a frame's body is not an object")
    return Fields("a forwarding frame", body)


def _id(fields: Fields, name: str) -> int:
    value = fields.number(name)
    if not value:
        raise PeerError(f"a forwarding frame's {name} is 0")
    return value


def _lineage(fields: Fields) -> Lineage:
    lineage = lineage_from_fields(fields)
    if not lineage:
        raise PeerError("a primary has an empty lineage")
    return lineage


def _doubts(fields: Fields, size_bytes: int) -> Doubts:
    flat = fields.numbers("doubts", ITEMS_MAX)
    if len(flat) % 3:
        raise PeerError("a list of writes in doubt is incomplete")
    writes = tuple(zip(flat[::3], flat[1::3], flat[2::3], strict=True))
    is_inside = all(0 < length <= size_bytes - offset for _, offset, length in writes)
    if not is_inside or len(set(flat[::3])) != len(writes):
        raise PeerError("a write in doubt is listed twice, or lies outside the volume")
    return Doubts(writes, fields.number("doubts_session"))


def _account(fields: Fields) -> Account:
    return Account(
        fields.numbers("unstarted", ITEMS_MAX),
        fields.numbers("overwritten", ITEMS_MAX),
        fields.flag("new_writer"),
        fields.number("after_counter"),
    )
