"""A CA's directory, as `replctl tls` lays it out: renewing its certificates and changing its CA.

    ca.crt, ca.key       the CA. During a change, ca.crt holds the new CA and then the old one
    NODE.crt, NODE.key   a node's certificate
    CLIENT/              an NBD client's certificate, and a copy of ca.crt

Each file is replaced atomically, and an interrupted command can be repeated.
"""

from __future__ import annotations

import contextlib
import datetime
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from shlex import quote
from typing import NamedTuple

from repl.cluster.setup import files
from repl.messages.errors import Refused, UsageError
from repl.messages.steps import Advice, Step, Steps
from repl.system.tls.ca import Authority, authority_days, is_issued_by, split_pem, validity_of_pem

CERTIFICATE, KEY = "ca.crt", "ca.key"
CLIENT_AUTHORITY, CLIENT_CERTIFICATE = "ca-cert.pem", "client-cert.pem"
CLIENT_KEY = "client-key.pem"


class Holder(NamedTuple):
    """A node or client that has a certificate. The paths are relative to the directory."""

    certificate: str
    key: str
    is_client: bool


def holders(folder: Path) -> dict[str, Holder]:
    """Return the nodes and clients by name."""
    found = {
        path.stem: Holder(path.name, f"{path.stem}.key", False)
        for path in sorted(folder.glob("[!.]*.crt"))
        if path.name != CERTIFICATE
    }
    for path in sorted(folder.glob(f"*/{CLIENT_CERTIFICATE}")):
        name = path.parent.name
        found[name] = Holder(f"{name}/{CLIENT_CERTIFICATE}", f"{name}/{CLIENT_KEY}", True)
    return found


def signer(folder: Path, now: datetime.datetime, rotate: str = "") -> Authority:
    """Return the CA that issues certificates. `rotate` is the command that replaces it.

    Raises OSError, UsageError, or Refused if it has expired.
    """
    rotate = rotate or f"replctl tls rotate {quote(str(folder))}"
    try:
        authority = Authority.load((folder / CERTIFICATE).read_bytes(), (folder / KEY).read_bytes())
    except (ValueError, TypeError) as failure:
        raise _unusable(folder, str(failure)) from failure
    if authority.expires <= now:
        raise Refused(
            f"The CA in {folder} expired on {authority.expires:%F}.",
            "no node would accept a certificate that it signs; nothing was changed",
            Advice(Step("make a new CA", rotate), "then renew all certificates"),
            code="TLS_AUTHORITY_EXPIRED",
        )
    return authority


def shortened(authority: Authority, now: datetime.datetime, days: int) -> str:
    """Return a warning if the CA ends before certificates for `days` days would; otherwise ""."""
    if now + datetime.timedelta(days=days) <= authority.expires:
        return ""
    return f"the CA expires on {authority.expires:%F}, so its new certificates end then too"


def renewed(
    folder: Path,
    authority: Authority,
    names: Collection[str],
    hosts: Mapping[str, Sequence[str]],
    days: int,
) -> dict[str, bytes]:
    """Return new keys and certificates for `names`, with their old names and the new `hosts`."""
    known, now = holders(folder), datetime.datetime.now(datetime.UTC)
    made: dict[str, bytes] = {}
    for name in names:
        if name not in known:
            raise UsageError(
                f"{folder} has no certificate for {name}.",
                f"it has: {', '.join(known) or 'none'}; nothing was changed",
                f"for a new node:  replctl tls init {quote(str(folder))} {quote(name)}",
            )
        holder = known[name]
        try:
            old = (folder / holder.certificate).read_bytes()
            certificate, key = authority.renew(old, now, days, hosts.get(name, ()))
        except ValueError as failure:
            raise _unusable(folder, f"{holder.certificate}: {failure}") from failure
        made |= {holder.key: key, holder.certificate: certificate}
    return made


def begin_rotation(folder: Path, days: int) -> dict[str, bytes]:
    """Return the files that add a new CA. A change that has begun keeps its new CA."""
    now, trusted = datetime.datetime.now(datetime.UTC), _trusted(folder)
    key = files.read_if_present(folder / KEY) or b""
    with contextlib.suppress(ValueError, TypeError):
        current = Authority.load(b"".join(trusted), key)
        if len(trusted) > 1 and current.expires > now and current.pem()[0] == trusted[0]:
            return _trusting(folder, trusted)
        # A CA before the one that has the key is left from an interrupted run.
        trusted = trusted[trusted.index(current.pem()[0]) :]
    certificate, key = Authority.new(now, authority_days(days)).pem()
    return _trusting(folder, [certificate, *trusted]) | {KEY: key}


def finish_rotation(folder: Path, renew: Steps = "") -> dict[str, bytes]:
    """Return the files that drop the old CA. `renew` says how to renew certificates."""
    newest = _trusted(folder)[0]
    left = [
        name
        for name, holder in holders(folder).items()
        if not is_issued_by((folder / holder.certificate).read_bytes(), newest)
    ]
    if left:
        raise Refused(
            f"The old CA is still needed for {', '.join(left)}.",
            "the new CA has not signed their certificates; nothing was changed",
            Advice(renew or f"replctl tls renew {quote(str(folder))}").after(
                "renew and install them first"
            ),
            code="TLS_ROTATION_UNFINISHED",
        )
    return _trusting(folder, [newest])


def is_rotating(folder: Path) -> bool:
    """Return whether an old CA is still trusted."""
    return len(_trusted(folder)) > 1


def has_expired_authority(folder: Path) -> bool:
    """Return whether the oldest trusted CA has expired."""
    return validity_of_pem(_trusted(folder)[-1])[1] <= datetime.datetime.now(datetime.UTC)


def _trusted(folder: Path) -> list[bytes]:
    try:
        return split_pem((folder / CERTIFICATE).read_bytes())
    except ValueError as failure:
        raise _unusable(folder, f"{CERTIFICATE} holds no whole certificate") from failure


def _trusting(folder: Path, certificates: list[bytes]) -> dict[str, bytes]:
    clients = [name for name, holder in holders(folder).items() if holder.is_client]
    paths = [CERTIFICATE, *(f"{name}/{CLIENT_AUTHORITY}" for name in clients)]
    return dict.fromkeys(paths, b"".join(certificates))


def _unusable(folder: Path, why: str) -> UsageError:
    return UsageError(
        f"The CA in {folder} cannot be used.",
        why,
        "restore its files, or begin in an empty folder",
    )
