"""Certificates for tests, made as an operator makes them, and bad ones."""

from __future__ import annotations

import datetime
import shutil
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID

from repl.cli.main import main
from repl.system.tls.ca import Authority
from tests.support.released import released_tree


def make_certificates(folder: Path, *nodes: str) -> Path:
    """Put an authority and NAME.crt, NAME.key for each node, on loopback, into `folder`."""
    hosts = [
        part
        for node in nodes
        for part in ("--host", f"{node}=127.0.0.1", "--host", f"{node}=localhost")
    ]
    assert main(["tls", "init", str(folder), *nodes, *hosts]) == 0
    return folder


def make_client(folder: Path, name: str) -> Path:
    """A client's folder, of the authority in `folder`, as libnbd and qemu take it."""
    assert main(["tls", "client", str(folder), name]) == 0
    return folder / name


def expire(folder: Path, client: Path) -> None:
    """Replace a client's certificate by one whose time is over."""
    authority = Authority.load((folder / "ca.crt").read_bytes(), (folder / "ca.key").read_bytes())
    then = datetime.datetime.now(datetime.UTC) - datetime.timedelta(days=3)
    certificate, key = authority.certify_client(client.name, then, 1)
    (client / "client-cert.pem").write_bytes(certificate)
    (client / "client-key.pem").write_bytes(key)


def rename(folder: Path, client: Path, names: Iterable[x509.GeneralName]) -> None:
    """Replace a client's certificate by one that has these alternative names."""
    _replace(folder, client, x509.SubjectAlternativeName(names))


def rename_to_bytes(folder: Path, client: Path, name: bytes) -> None:
    """Replace a client's certificate by one for this DNS name, which need not be text."""
    assert len(name) < 100
    entry = bytes((0x82, len(name))) + name
    encoded = bytes((0x30, len(entry))) + entry
    _replace(folder, client, x509.UnrecognizedExtension(x509.SubjectAlternativeName.oid, encoded))


def _replace(folder: Path, client: Path, names: Any) -> None:
    authority = Authority.load((folder / "ca.crt").read_bytes(), (folder / "ca.key").read_bytes())
    now = datetime.datetime.now(datetime.UTC)
    usage = [ExtendedKeyUsageOID.CLIENT_AUTH]
    certificate, key = authority._issue(client.name, now, 1, usage, [names])
    (client / "client-cert.pem").write_bytes(certificate)
    (client / "client-key.pem").write_bytes(key)


def server_folder(folder: Path, node: str) -> Path:
    """A node's certificate under the names that qemu, nbdkit and `--tls-certificates` know."""
    made = folder / f"{node}-server"
    made.mkdir()
    shutil.copy(folder / f"{node}.crt", made / "server-cert.pem")
    shutil.copy(folder / f"{node}.key", made / "server-key.pem")
    shutil.copy(folder / "ca.crt", made / "ca-cert.pem")
    return made


def issue(folder: Path, node: str, *, days: int, begun_days_ago: int = 0, name: str = "") -> None:
    """Replace a node's certificate by one with this lifetime, perhaps for another name."""
    authority = Authority.load((folder / "ca.crt").read_bytes(), (folder / "ca.key").read_bytes())
    then = datetime.datetime.now(datetime.UTC) - datetime.timedelta(days=begun_days_ago)
    certificate, key = authority.certify(name or node, then, days, ["127.0.0.1"])
    (folder / f"{node}.crt").write_bytes(certificate)
    (folder / f"{node}.key").write_bytes(key)


def make_authority(folder: Path, *, days_left: int) -> Path:
    """Put a CA into `folder` that ends after this many days, or has ended."""
    then = datetime.datetime.now(datetime.UTC) - datetime.timedelta(days=100)
    folder.mkdir(exist_ok=True)
    certificate, key = Authority.new(then, 100 + days_left).pem()
    (folder / "ca.crt").write_bytes(certificate)
    (folder / "ca.key").write_bytes(key)
    return folder


def make_released_certificates(folder: Path, *nodes: str) -> Path:
    """Run `tls init` of release 0.1."""
    command = [sys.executable, "-m", "repl.cli.main", "tls", "init", str(folder), *nodes]
    subprocess.run(command, cwd=released_tree(), check=True, capture_output=True)
    return folder
