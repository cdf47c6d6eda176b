"""A node's TLS files: their paths, their validation, and SSL contexts built from them.

The files are read only on request. This module knows nothing about peers or connections.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
import ssl
from dataclasses import dataclass

#: The lines that begin and end a PEM block, whole or not.
_MARKER = re.compile(rb"^-.*", re.MULTILINE)
_END = re.compile(rb"-----END [A-Z0-9 ]+-----\s*")
#: More than a bundle of all public CAs has.
FILE_BYTES_MAX = 4 << 20


@dataclass(frozen=True, slots=True)
class TlsFiles:
    """The paths of three PEM files: this node's certificate and key, and the CA's certificate."""

    certificate: str
    key: str
    authority: str


def make_context(files: TlsFiles, *, server: bool) -> ssl.SSLContext:
    """Return a TLS 1.3 context that requires and verifies the other side's certificate.

    Raises OSError (or its subclass ssl.SSLError) if a file is unreadable, invalid or mismatched.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if server else ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    # The caller knows which name to expect and checks it, the same way on both sides.
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_verify_locations(files.authority)
    context.load_cert_chain(files.certificate, files.key, password=_no_password)
    if server:
        # Connections are few and long-lived, so session tickets would go unused.
        context.num_tickets = 0
    return context


def _no_password() -> str:
    raise ssl.SSLError("the key is protected by a password")


class Contexts:
    """The contexts of a node's files as they are now, or else as they last were usable.

    So a file that is being copied, or a key that has arrived before its certificate, does no harm.
    """

    def __init__(self, files: TlsFiles) -> None:
        self.files = files
        #: The identity of the files that were loaded, and the client's and the server's context.
        self._loaded: tuple[object, ssl.SSLContext, ssl.SSLContext] | None = None

    def get(self, *, server: bool) -> ssl.SSLContext:
        """Return a context. Raises ValueError with the reason if the files never were usable."""
        self.refresh()
        if self._loaded is None:
            problem = problem_of(self.files)
            raise ValueError(problem[1] if problem else "they are being changed")
        return self._loaded[2] if server else self._loaded[1]

    def refresh(self) -> None:
        """Load the files if they have changed and are usable. Any thread may call this."""
        files = self.files
        paths = (files.authority, files.certificate, files.key)
        with contextlib.suppress(OSError):
            seen = [(each.st_ino, each.st_size, each.st_ctime_ns) for each in map(os.stat, paths)]
            is_new = self._loaded is None or self._loaded[0] != seen
            if is_new and not any(map(_is_cut_off, paths)):
                client, server = (make_context(files, server=each) for each in (False, True))
                self._loaded = seen, client, server


def read_pem(path: str) -> bytes:
    """Return the content of a PEM file. Raises OSError."""
    with open(path, "rb") as stream:
        return stream.read(FILE_BYTES_MAX)


def _is_cut_off(path: str) -> bool:
    """Whether the file ends inside a PEM block. OpenSSL ignores half of a block's first line."""
    data = read_pem(path)
    markers = _MARKER.findall(data)
    if not markers or _END.fullmatch(markers[-1]):
        return False
    return data.endswith(markers[-1]) or markers[-1].startswith(b"-----BEGIN")


def problem_of(files: TlsFiles) -> tuple[str, str] | None:
    """Validate the files. Return (field name, message) for the first problem, or None."""
    for field, path in (
        ("authority", files.authority),
        ("certificate", files.certificate),
        ("key", files.key),
    ):
        try:
            if _is_cut_off(path):
                return field, f"{path} is cut off; copy the whole file"
        except OSError as error:
            return field, f"{path}: {error.strerror}"
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(files.authority)
    except OSError:
        return "authority", f"{files.authority} holds no certificate in PEM form"
    try:
        make_context(files, server=True)
    except OSError as error:
        reason = getattr(error, "reason", None) or str(error)
        if reason == "KEY_VALUES_MISMATCH":
            reason = "the key is not that of the certificate; copy both files"
        return "certificate", (
            f"{files.certificate} and {files.key} cannot be used together: {reason}"
        )
    return None


def fingerprint_of(certificate: bytes) -> str:
    """Return the SHA-256 of a certificate in DER form, as 64 hexadecimal digits."""
    return hashlib.sha256(certificate).hexdigest()
