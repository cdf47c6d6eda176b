"""Why a peer is not connected, as a code of `repl.messages.wording.link` and a clause.

The functions classify what the dialer, the listener, TLS and the core report. They do no I/O.
"""

from __future__ import annotations

import errno
import socket
import ssl
from dataclasses import dataclass
from typing import Final

from repl.core.model.states import Ending
from repl.messages.steps import Advice
from repl.messages.wording.link import KINDS

_RANKS: Final = {code: rank for rank, code in enumerate(KINDS)}

#: By the code of a GOODBYE frame.
_REFUSALS: Final = {
    "own-address": "LINK_WRONG_NODE",
    "wrong-node": "LINK_WRONG_NODE",
    "unknown-volume": "LINK_UNKNOWN_VOLUME",
    "unknown-sender": "LINK_WRONG_NODE",
    "stranger": "LINK_STRANGER",
    "tls-required": "LINK_TLS_ONE_SIDED",
    "tls-unknown": "LINK_TLS_ONE_SIDED",
    "plaintext": "LINK_PLAINTEXT",
    "certificate": "LINK_TLS_REJECTED",
    "stopped": "LINK_PEER_STOPPED",
    "disconnected": "LINK_DISABLED",
    "DISK_FULL": "LINK_PEER_DISK",
    "DISK_FAILED": "LINK_PEER_DISK",
    "DISK_STUCK": "LINK_PEER_DISK",
    "STATE_UNWRITABLE": "LINK_PEER_DISK",
}

_ERRORS: Final[dict[int | None, str]] = {
    errno.ECONNREFUSED: "LINK_PORT_CLOSED",
    errno.ETIMEDOUT: "LINK_TIMEOUT",
    **dict.fromkeys((errno.ECONNRESET, errno.ECONNABORTED, errno.EPIPE), "LINK_CLOSED"),
    **dict.fromkeys(
        (errno.ENETUNREACH, errno.EHOSTUNREACH, errno.ENETDOWN, errno.EHOSTDOWN), "LINK_NO_ROUTE"
    ),
    **dict.fromkeys(
        (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT, errno.EINVAL, errno.ENXIO, errno.ENODEV),
        "LINK_ADDRESS",
    ),
}

#: What the peer means by a TLS alert, by the end of OpenSSL's name for it.
_ALERTS: Final = {
    "UNKNOWN_CA": "it does not trust the CA",
    "DECRYPT_ERROR": "it trusts another CA of the same name",
    "CERTIFICATE_EXPIRED": "by its clock, the certificate or the CA has expired",
    "BAD_CERTIFICATE": "by its clock, the certificate may not be valid yet",
    "UNSUPPORTED_CERTIFICATE": "the certificate is not for both TLS servers and clients",
    "CERTIFICATE_UNKNOWN": "it cannot verify the certificate",
}


@dataclass(frozen=True, slots=True)
class LinkCause:
    """A code of `KINDS`, and a clause that says what happened."""

    code: str
    why: str
    #: The code and sentence of the GOODBYE frame, if the peer refused the connection.
    refusal: tuple[str, str] | None = None

    @property
    def rank(self) -> int:
        """The lower, the more the cause tells."""
        return _RANKS[self.code]

    def after(self, context: str) -> LinkCause:
        """Return the same cause, with `context` before its clause."""
        return LinkCause(self.code, f"{context}: {self.why}", self.refusal)

    def check(
        self, volume: str, peer: str, host: str = "ADDRESS", ping_bytes: int = 1472
    ) -> Advice:
        """Return the advice. `ping_bytes` is the payload that fills a packet to the peer."""
        fields = {"volume": volume, "peer": peer, "host": host, "ping_bytes": ping_bytes}
        return Advice(KINDS[self.code].check).mapped(lambda text: text.format_map(fields))


#: The peer's supervisor has accepted the connection, but no worker has taken it.
UNANSWERED: Final = LinkCause(
    "LINK_CLOSED", "it closed the connection without an answer, as when its volume is not open"
)


class LinkFailure(Exception):
    """A connection did not come about."""

    def __init__(self, code: str, why: str, refusal: tuple[str, str] | None = None) -> None:
        super().__init__(why)
        self.cause = LinkCause(code, why, refusal)


def code_of_refusal(code: str) -> str:
    """Translate the code of a GOODBYE frame."""
    return _REFUSALS.get(code, "LINK_REFUSED")


def of_error(error: OSError) -> LinkCause:
    """Classify the error of a name lookup, of a socket or of TLS."""
    if isinstance(error, ssl.SSLError):
        return _of_tls_error(error)
    # The errors of getaddrinfo(3) are negative.
    is_lookup = isinstance(error, socket.gaierror) or (error.errno or -1) < 0
    code = "LINK_ADDRESS" if is_lookup else _ERRORS.get(error.errno, "LINK_LOCAL")
    return LinkCause(code, error.strerror or str(error))


def _of_tls_error(error: ssl.SSLError) -> LinkCause:
    if isinstance(error, ssl.SSLCertVerificationError):
        # X509_V_ERR_CERT_NOT_YET_VALID and X509_V_ERR_CERT_HAS_EXPIRED
        code = "LINK_TLS_EXPIRED" if error.verify_code in (9, 10) else "LINK_TLS_UNTRUSTED"
        return LinkCause(code, f"its certificate is not accepted: {error.verify_message}")
    reason = str(getattr(error, "reason", None) or error)
    if meaning := _ALERTS.get(reason.partition("_ALERT_")[2]):
        return LinkCause("LINK_TLS_REJECTED", f"it rejects this node's certificate: {meaning}")
    if reason in ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE"):
        return LinkCause("LINK_NOT_A_PEER", "it does not speak TLS")
    return LinkCause("LINK_TLS_FAILED", f"TLS failed: {reason}")


def of_end(ending: Ending, reason: str, error: OSError | None, *, is_stalled: bool) -> LinkCause:
    """Classify the end of a connection.

    `reason` is the connection's or the core's sentence, and `error` the socket's error. A stalled
    connection had stopped carrying packets, so that explains whichever side gave up first.
    """
    if error is not None and (cause := of_error(error)).code == "LINK_TLS_REJECTED":
        return cause
    if ending is Ending.BROKEN:
        return LinkCause("LINK_CORRUPT", reason)
    if ending in (Ending.SILENT, Ending.SLOW):
        is_silent = is_stalled or ending is Ending.SILENT
        return LinkCause("LINK_SILENT" if is_silent else "LINK_PEER_SLOW", reason)
    if is_stalled or (error is not None and error.errno == errno.ETIMEDOUT):
        return LinkCause("LINK_SILENT", f"no packets got through; {reason}")
    if error is not None or ending is Ending.CLOSED:
        return LinkCause("LINK_CLOSED", reason)
    return LinkCause("LINK_RESTARTED", reason)
