"""Why a peer is not connected: a stable code for each cause, and what an operator checks.

The functions classify what the dialer, the listener, TLS and the core report. They do no I/O.
"""

from __future__ import annotations

import errno
import socket
import ssl
from dataclasses import dataclass
from typing import Final, NamedTuple


class Kind(NamedTuple):
    """A kind of cause. `check` is the next step; it is empty if the core gives the advice."""

    meaning: str
    check: str
    #: Whether a peer that is simply down causes this too.
    may_be_down: bool = False


_RELOAD: Final = "then: replctl config reload"
_PEER_STATUS: Final = "on {peer}: replctl status {volume}"

#: All codes, the most telling first. Of several recent causes, status reports the first in here.
KINDS: Final[dict[str, Kind]] = {
    "LINK_DISABLED": Kind(
        "An operator ran `replctl disconnect` on one of the nodes.",
        "on {peer}: replctl connect {volume}",
    ),
    "LINK_PEER_STOPPED": Kind(
        "The volume is stopped on the peer.", f"see how to start it, {_PEER_STATUS}"
    ),
    "LINK_PEER_DISK": Kind("The peer's disk has failed or is full.", ""),
    "LINK_VERSION": Kind(
        "The nodes run releases that cannot talk to each other.",
        "compare repld --version on both nodes, and upgrade the older one, one release at a time",
    ),
    "LINK_REFUSED": Kind("The handshake found replicas that must not be joined.", ""),
    "LINK_TLS_FILES": Kind(
        "This node cannot load its own TLS files.", f"correct the files of [tls], {_RELOAD}"
    ),
    "LINK_TLS_ONE_SIDED": Kind(
        "Only one node has a `[tls]` table.",
        "give both nodes a [tls] table, or neither, and restart repld where you changed it",
    ),
    "LINK_PLAINTEXT": Kind(
        "A node takes no clear-text connection from another machine.",
        "give both nodes a [tls] table, or set insecure = true in [node] on both",
    ),
    "LINK_UNKNOWN_VOLUME": Kind(
        "One node does not have the volume.",
        f"define the volume under the same name on both nodes, {_RELOAD}",
    ),
    "LINK_WRONG_NODE": Kind(
        "The node at the peer's address has another name, or expects another peer.",
        "compare the name and address in [peers] on each node with [node] on the other",
    ),
    "LINK_TLS_EXPIRED": Kind(
        "The peer's certificate or its CA has expired, or is not valid yet.",
        "compare both clocks; if they are right, renew the certificate of {peer}: "
        "replctl tls renew DIR {peer}",
    ),
    "LINK_TLS_UNTRUSTED": Kind(
        "No CA that this node trusts has signed the peer's certificate.",
        f"install the same authority file on both nodes, {_RELOAD}",
    ),
    "LINK_TLS_NAME": Kind(
        "The peer's certificate is that of another node.",
        "install the certificate for {peer} on {peer}; to see its names: replctl tls show FILE",
    ),
    "LINK_TLS_PIN": Kind(
        "The peer's certificate does not have a configured `fingerprint`.",
        "if {peer} has a renewed certificate, add its fingerprint to [peers.{peer}], " + _RELOAD,
    ),
    "LINK_TLS_REJECTED": Kind(
        "The peer rejects this node's certificate.", f"see what it objects to, {_PEER_STATUS}"
    ),
    "LINK_STALLS": Kind(
        "Connections come about, but stall again and again.",
        "check that the path carries large packets: ping -M do -s {ping_bytes} {host}; if it does "
        "not, lower the MTU on both nodes; otherwise look for packet loss or overload",
    ),
    "LINK_CORRUPT": Kind(
        "Damaged or invalid data arrives.",
        "check the cables, the network cards and their offloads: ip -s link",
    ),
    "LINK_PEER_SLOW": Kind(
        "The peer answers, but its disk does not keep up.",
        "look at the disk of {peer}, or raise peer_timeout_s in [timeouts]",
    ),
    "LINK_DROPS": Kind(
        "Connections come about, but end again and again.",
        "see whether repld restarts, on {peer}: replctl events; otherwise look for a firewall or "
        "proxy that resets connections",
    ),
    "LINK_NOT_A_PEER": Kind(
        "Another program answers at the peer's address.",
        "compare the address in [peers.{peer}] with [node] listen on {peer}",
    ),
    "LINK_LOCAL": Kind(
        "This node lacks a resource for the connection, or forbids it.",
        "check this node's firewall and its limit on open files",
    ),
    "LINK_ADDRESS": Kind(
        "The peer's name does not resolve, or its address cannot be used.",
        "correct the address in [peers.{peer}], or the name service: getent hosts {host}",
    ),
    "LINK_PORT_CLOSED": Kind(
        "Nothing listens at the peer's address, or a firewall rejects the connection.",
        "compare the address in [peers.{peer}] with its [node] listen, and check the firewall",
        True,
    ),
    "LINK_NO_ROUTE": Kind(
        "There is no route to the peer, or its machine is off.",
        "check the address in [peers.{peer}], and the route: ip route get {host}",
        True,
    ),
    "LINK_TIMEOUT": Kind(
        "Nothing answers at the peer's address.",
        "check the address in [peers.{peer}], and look for a firewall that drops the packets",
        True,
    ),
    "LINK_SILENT": Kind(
        "The peer's machine takes the connection, but the peer has stopped answering.",
        "see whether repld hangs there, and whether the path loses packets: "
        "ping -M do -s {ping_bytes} {host}",
        True,
    ),
    "LINK_TLS_FAILED": Kind("The TLS handshake failed for another reason.", _PEER_STATUS),
    "LINK_CLOSED": Kind("The peer closed the connection.", f"see why, {_PEER_STATUS}", True),
    "LINK_RESTARTED": Kind("This node ended the connection, and connects again.", "", True),
}
_RANKS: Final = {code: rank for rank, code in enumerate(KINDS)}

#: By the code of a GOODBYE frame.
_REFUSALS: Final = {
    "own-address": "LINK_WRONG_NODE",
    "wrong-node": "LINK_WRONG_NODE",
    "unknown-volume": "LINK_UNKNOWN_VOLUME",
    "unknown-sender": "LINK_WRONG_NODE",
    "tls-required": "LINK_TLS_ONE_SIDED",
    "tls-unknown": "LINK_TLS_ONE_SIDED",
    "plaintext": "LINK_PLAINTEXT",
    "certificate": "LINK_TLS_REJECTED",
    "stopped": "LINK_PEER_STOPPED",
    "disconnected": "LINK_DISABLED",
    "DISK_FULL": "LINK_PEER_DISK",
    "DISK_FAILED": "LINK_PEER_DISK",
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
class Cause:
    """A code of `KINDS`, and a clause that says what happened."""

    code: str
    why: str
    #: The code and sentence of the GOODBYE frame, if the peer refused the connection.
    refusal: tuple[str, str] | None = None

    @property
    def rank(self) -> int:
        """The lower, the more the cause tells."""
        return _RANKS[self.code]

    def after(self, context: str) -> Cause:
        """Return the same cause, with `context` before its clause."""
        return Cause(self.code, f"{context}: {self.why}", self.refusal)

    def check(self, volume: str, peer: str, host: str = "ADDRESS", ping_bytes: int = 1472) -> str:
        """Return the next step. `ping_bytes` is the payload that fills a packet to the peer."""
        template = KINDS[self.code].check
        return template.format(volume=volume, peer=peer, host=host, ping_bytes=ping_bytes)


class LinkFailure(Exception):
    """A connection did not come about."""

    def __init__(self, code: str, why: str, refusal: tuple[str, str] | None = None) -> None:
        super().__init__(why)
        self.cause = Cause(code, why, refusal)


def code_of_refusal(code: str) -> str:
    """Translate the code of a GOODBYE frame."""
    return _REFUSALS.get(code, "LINK_REFUSED")


def of_error(error: OSError) -> Cause:
    """Classify the error of a name lookup, of a socket or of TLS."""
    if isinstance(error, ssl.SSLError):
        return _of_tls_error(error)
    # The errors of getaddrinfo(3) are negative.
    is_lookup = isinstance(error, socket.gaierror) or (error.errno or -1) < 0
    code = "LINK_ADDRESS" if is_lookup else _ERRORS.get(error.errno, "LINK_LOCAL")
    return Cause(code, error.strerror or str(error))


def _of_tls_error(error: ssl.SSLError) -> Cause:
    if isinstance(error, ssl.SSLCertVerificationError):
        # X509_V_ERR_CERT_NOT_YET_VALID and X509_V_ERR_CERT_HAS_EXPIRED
        code = "LINK_TLS_EXPIRED" if error.verify_code in (9, 10) else "LINK_TLS_UNTRUSTED"
        return Cause(code, f"its certificate is not accepted: {error.verify_message}")
    reason = str(getattr(error, "reason", None) or error)
    if meaning := _ALERTS.get(reason.partition("_ALERT_")[2]):
        return Cause("LINK_TLS_REJECTED", f"it rejects this node's certificate: {meaning}")
    if reason in ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE"):
        return Cause("LINK_NOT_A_PEER", "it does not speak TLS")
    return Cause("LINK_TLS_FAILED", f"TLS failed: {reason}")


def of_end(reason: str, error: OSError | None, *, is_broken: bool, is_stalled: bool) -> Cause:
    """Classify the end of a connection.

    `reason` is the connection's or the core's sentence, and `error` the socket's error. A stalled
    connection had stopped carrying packets, so that explains whichever side gave up first.
    """
    if error is not None and (cause := of_error(error)).code == "LINK_TLS_REJECTED":
        return cause
    if is_broken or reason.startswith("it broke the protocol"):
        return Cause("LINK_CORRUPT", reason)
    if reason.startswith("it did not answer for"):
        is_silent = is_stalled or reason.endswith("it has sent nothing")
        return Cause("LINK_SILENT" if is_silent else "LINK_PEER_SLOW", reason)
    if is_stalled or (error is not None and error.errno == errno.ETIMEDOUT):
        return Cause("LINK_SILENT", f"no packets got through; {reason}")
    if error is not None or reason.startswith(("the peer closed", "replaced by")):
        return Cause("LINK_CLOSED", reason)
    return Cause("LINK_RESTARTED", reason)
