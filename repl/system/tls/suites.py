"""The order of a context's TLS 1.3 cipher suites, which Python's `ssl` module cannot change."""

from __future__ import annotations

import _ssl
import ctypes
import ssl
import sys
from typing import Final

AES_128: Final = "TLS_AES_128_GCM_SHA256"
AES_256: Final = "TLS_AES_256_GCM_SHA384"
#: Up to this version of CPython, OpenSSL's `SSL_CTX *` is the first field of an `SSLContext`.
_NEWEST_KNOWN_PYTHON: Final = (3, 14)


def suites_of(context: ssl.SSLContext) -> list[str]:
    """Return the TLS 1.3 suites that the context permits, the preferred one first."""
    return [each["name"] for each in context.get_ciphers() if each["protocol"] == "TLSv1.3"]


def prefer_aes_128(context: ssl.SSLContext) -> None:
    """Move AES-128 ahead of AES-256, which needs 14 rounds for a block instead of 10.

    The system's configuration still decides which suites are permitted. With an interpreter that
    does not expose OpenSSL's function, the order stays as it is.
    """
    suites = suites_of(context)
    if AES_256 not in suites or AES_128 not in suites[suites.index(AES_256) :]:
        return
    if sys.implementation.name != "cpython" or sys.version_info[:2] > _NEWEST_KNOWN_PYTHON:
        return
    try:
        set_suites = ctypes.PyDLL(_ssl.__file__).SSL_CTX_set_ciphersuites
    except (AttributeError, OSError):
        return
    suites.remove(AES_128)
    suites.insert(suites.index(AES_256), AES_128)
    native = ctypes.c_void_p.from_address(id(context) + object.__basicsize__)
    set_suites(native, ":".join(suites).encode())
