"""The certificates of the relay's tests."""

from __future__ import annotations

import pytest

from repl.system.tls.files import TlsFiles
from tests.support.certificates import make_certificates


@pytest.fixture(scope="package")
def tls_files(tmp_path_factory: pytest.TempPathFactory) -> TlsFiles:
    folder = make_certificates(tmp_path_factory.mktemp("tls"), "alpha")
    return TlsFiles(*(str(folder / name) for name in ("alpha.crt", "alpha.key", "ca.crt")))


@pytest.fixture(params=["plain", "tls"])
def tls(request: pytest.FixtureRequest, tls_files: TlsFiles) -> TlsFiles | None:
    """Run a test without TLS and with it."""
    return tls_files if request.param == "tls" else None
