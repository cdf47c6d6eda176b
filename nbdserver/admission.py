"""Access control for exports, by the client's transport and TLS certificate.

This module holds the rule and its error messages, and does no I/O. The TLS code authenticates the
clients. A client on a Unix socket needs no certificate, because the permissions of the socket file
have already admitted it.

Spec: proto.md, "TLS support" (NOTLS, FORCEDTLS and SELECTIVETLS modes).
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field
from enum import Enum
from typing import Final

from nbdserver.export import Refusal
from nbdserver.protocol import Reply

#: Certificate names are chosen by the client and appear in logs, events and status output, so their
#: displayed length is limited.
SHOWN_CHARACTERS_MAX: Final = 200


class TlsMode(Enum):
    """Whether TLS is unavailable, optional or mandatory for clients."""

    OFF = "off"
    ALLOWED = "allowed"
    REQUIRED = "required"

    def towards(self, *, local: bool) -> TlsMode:
        """Return the mode that applies on one socket.

        TLS is never required on a Unix socket (`local`), which cannot be eavesdropped on.
        """
        return TlsMode.ALLOWED if local and self is TlsMode.REQUIRED else self


@dataclass(frozen=True, slots=True)
class Signature:
    """How a client has negotiated so far. It can identify a program, but it authenticates nothing.

    `options` are the numbers of all its options, in order. `infos` are the information types that
    the last one requested.
    """

    options: tuple[int, ...] = ()
    infos: frozenset[int] = frozenset()


@dataclass(frozen=True, slots=True)
class Credentials:
    """A client's transport and identity.

    `names` holds the subject alternative names of the client's verified certificate, or its common
    name if it has none. It is empty if the server requested no certificate.
    """

    local: bool = False
    encrypted: bool = False
    names: tuple[str, ...] = ()
    fingerprint: str = ""
    signature: Signature = field(default=Signature(), compare=False)
    #: When the certificate expires, in seconds since 1970; 0 without one.
    expires_time_s: float = field(default=0.0, compare=False)
    #: Those of `names` that the certificate has as DNS names.
    dns_names: tuple[str, ...] = field(default=(), compare=False)

    @property
    def shown(self) -> str:
        """The names, escaped and truncated for display; empty without a certificate."""
        names = ", ".join(ascii(name)[1:-1] for name in self.names)
        if len(names) <= SHOWN_CHARACTERS_MAX:
            return names
        return names[: SHOWN_CHARACTERS_MAX - 1] + "…"


def refusal(client: Credentials, allowed: Collection[str]) -> Refusal | None:
    """Return the reason to deny `client` an export, or None if access is granted.

    `allowed` lists the certificate names that may use the export. If it is empty, every client may.
    """
    if not allowed or client.local or not set(allowed).isdisjoint(client.names):
        return None
    if not client.encrypted:
        return Refusal(Reply.ERR_TLS_REQD, "this export requires TLS with a client certificate")
    return Refusal(
        Reply.ERR_POLICY,
        f"access denied for the client's certificate names: {client.shown or 'none'}",
    )
