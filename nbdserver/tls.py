"""Loading and validation of the certificate files for TLS with NBD clients.

Files are read only when a function here is called. TLS itself runs in separate processes; see
`TlsProxies`.
"""

from __future__ import annotations

import ssl
from dataclasses import dataclass

from nbdserver.errors import ClientError


@dataclass(frozen=True, slots=True)
class TlsServerFiles:
    """The paths of the server's PEM files.

    If `authority` is set, every TLS client must present a certificate signed by that CA.
    """

    certificate: str
    key: str
    authority: str = ""


class TlsRefused(ClientError):
    """The client's TLS handshake failed. The message gives the reason."""


def server_context(files: TlsServerFiles) -> ssl.SSLContext:
    """Return a TLS 1.3 context. Raises OSError, including ssl.SSLError, for unusable files."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    # Connections are few and long-lived, so clients have no use for session tickets.
    context.num_tickets = 0
    if files.authority:
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_verify_locations(files.authority)
    context.load_cert_chain(files.certificate, files.key, password=_no_password)
    return context


def _no_password() -> str:
    raise ssl.SSLError("the key is protected by a password")


def problem_of(files: TlsServerFiles) -> str:
    """Check the files. Return a description of the first problem, or "" if they are usable."""
    for path in (files.authority, files.certificate, files.key):
        if not path:
            continue
        try:
            with open(path, "rb") as stream:
                stream.read(1)
        except OSError as error:
            return f"{path}: {error.strerror}"
    try:
        if files.authority:
            ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_verify_locations(files.authority)
    except OSError:
        return f"{files.authority} contains no PEM certificate"
    try:
        server_context(files)
    except OSError as error:
        return f"{files.certificate} and {files.key} cannot be used: {reason_of(error)}"
    return ""


def reason_of(error: OSError) -> str:
    """Return a readable reason for `error`, turning OpenSSL's codes into lower-case words."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"certificate not accepted: {error.verify_message}"
    reason = getattr(error, "reason", None)
    return str(reason).lower().replace("_", " ") if reason else error.strerror or str(error)
