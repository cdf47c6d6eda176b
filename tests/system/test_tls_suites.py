"""AES-128 is preferred to AES-256, among the suites that the system permits."""

import os
import ssl
import subprocess
import sys
from pathlib import Path

import pytest

from repl.system.tls import suites
from repl.system.tls.suites import AES_128, AES_256, prefer_aes_128, suites_of

CHACHA = "TLS_CHACHA20_POLY1305_SHA256"
CONFIGURATION = """
openssl_conf = init
[init]
ssl_conf = ssl
[ssl]
system_default = default
[default]
Ciphersuites = {}
"""
PROGRAM = """
import ssl
from repl.system.tls.suites import prefer_aes_128, suites_of
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
prefer_aes_128(context)
print(*suites_of(context))
"""


@pytest.mark.parametrize(
    ("permitted", "expected"),
    [
        ([AES_256, CHACHA, AES_128], [AES_128, AES_256, CHACHA]),
        ([CHACHA, AES_256, AES_128], [CHACHA, AES_128, AES_256]),
        ([AES_128, CHACHA, AES_256], [AES_128, CHACHA, AES_256]),
        ([AES_256, CHACHA], [AES_256, CHACHA]),
    ],
)
def test_only_the_order_of_the_two_changes(
    tmp_path: Path, permitted: list[str], expected: list[str]
) -> None:
    path = tmp_path / "openssl.cnf"
    path.write_text(CONFIGURATION.format(":".join(permitted)))
    environment = os.environ | {"OPENSSL_CONF": str(path)}
    printed = subprocess.check_output([sys.executable, "-c", PROGRAM], env=environment, text=True)
    assert printed.split() == expected


def test_the_context_of_an_unknown_python_is_left_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(suites, "_NEWEST_KNOWN_PYTHON", (3, 10))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    before = suites_of(context)
    prefer_aes_128(context)
    assert suites_of(context) == before
