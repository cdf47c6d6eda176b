"""The options negotiated with one client: the wire format and the metadata contexts.

`Terms` stay fixed for the life of a connection. They can be serialized as JSON together with the
export, because the listener may negotiate in one process while another process serves the client.
"""

from __future__ import annotations

import dataclasses
from dataclasses import dataclass
from enum import Enum
from typing import Any

from nbdserver.export import ExportInfo
from nbdserver.protocol import NBD_FLAG_BLOCK_STATUS_PAYLOAD, NBD_FLAG_SEND_DF


class ReplyStyle(Enum):
    """The wire format of requests and replies."""

    SIMPLE = "simple"
    STRUCTURED = "structured"  # compact requests, replies in chunks
    EXTENDED = "extended"  # 32-byte headers in both directions, replies in chunks


@dataclass(frozen=True, slots=True)
class Terms:
    """The negotiated options of one connection.

    `contexts` are the metadata contexts that the client selected for BLOCK_STATUS. `contexts[n]`
    has the id n + 1.
    """

    style: ReplyStyle = ReplyStyle.SIMPLE
    contexts: tuple[str, ...] = ()

    def transmission_flags(self, export: ExportInfo) -> int:
        """Return the export's u16 transmission flags plus those that these options enable."""
        flags = export.transmission_flags
        if self.style is not ReplyStyle.SIMPLE:
            flags |= NBD_FLAG_SEND_DF
        if self.style is ReplyStyle.EXTENDED and self.contexts:
            flags |= NBD_FLAG_BLOCK_STATUS_PAYLOAD
        return flags

    def context_ids(self) -> dict[int, str]:
        """Return a map from the ids that the client was given to the selected contexts' names."""
        return dict(enumerate(self.contexts, 1))


def to_json(export: ExportInfo, terms: Terms) -> dict[str, Any]:
    """Serialize an export and its negotiated options as JSON values. See `from_json`."""
    return {
        "export": dataclasses.asdict(export),
        "style": terms.style.value,
        "contexts": list(terms.contexts),
    }


def from_json(agreement: dict[str, Any]) -> tuple[ExportInfo, Terms]:
    """Reverse `to_json`. Raises KeyError, TypeError or ValueError for malformed input."""
    export = dict(agreement["export"])
    export["contexts"] = tuple(export["contexts"])
    terms = Terms(ReplyStyle(agreement["style"]), tuple(agreement["contexts"]))
    return ExportInfo(**export), terms
