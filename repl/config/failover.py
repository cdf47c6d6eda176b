"""The `[failover]` table: the engine that decides on a failover, and how to reach it."""

from __future__ import annotations

import hashlib
import os
import re
from collections import Counter
from dataclasses import dataclass, field
from typing import Any

from repl.config import kinds
from repl.config.addresses import Address, parse_address
from repl.config.files import FileContents
from repl.config.schema import KeyPosition, Kind, expect, setting
from repl.system.tls.files import TlsFiles, problem_of

VOTERS_MIN, VOTERS_MAX = 3, 7
_PREFIX = re.compile(r"[A-Za-z0-9/._-]{1,100}", re.ASCII)
PASSWORD_BYTES_MAX = 1024
_PACEMAKERS_JOBS = {
    "start": "make the services resources of Pacemaker, with ocf:repl:mount for the filesystem",
    "prefer": "use a location constraint for the Promoted role",
}


@dataclass(frozen=True, slots=True)
class Endpoint:
    """The client address of one etcd voter."""

    address: Address
    is_encrypted: bool

    def __str__(self) -> str:
        return f"{'https' if self.is_encrypted else 'http'}://{self.address}"


@dataclass(frozen=True, slots=True)
class Login:
    """A user of etcd."""

    user: str
    password: str = field(repr=False)


def _user(value: Any, _place: KeyPosition) -> str:
    expect(value, str, "text in quotes")
    if not (value and value.isprintable()):
        raise ValueError("must be the name of a user of etcd")
    return str(value)


def _endpoints(value: Any, place: KeyPosition) -> tuple[Endpoint, ...]:
    found = []
    for text in kinds.NAMES.parse(value, place):
        scheme, _, rest = text.removesuffix("/").partition("://")
        if scheme not in ("http", "https"):
            raise ValueError(f'{text!r} is not an endpoint; write it as "https://HOST:PORT"')
        address = parse_address(rest.lower())
        if address.is_wildcard:
            raise ValueError(f"{text!r} names no machine; write the voter's own address")
        found.append(Endpoint(address, scheme == "https"))
    return tuple(found)


def _prefix(value: Any, _place: KeyPosition) -> str:
    expect(value, str, "text in quotes")
    if not _PREFIX.fullmatch(value):
        raise ValueError("must be 1 to 100 letters, digits, '/', '.', '_' or '-'")
    return str(value).rstrip("/")


@dataclass(frozen=True, slots=True)
class FailoverSettings:
    engine: str = setting(
        kinds.choice("manual", "etcd", "pacemaker"),
        "Who decides that a node continues without its peer: an operator, etcd or Pacemaker. "
        "`endpoints`, `certificates`, `user`, `password_file` and `prefix` are for etcd.",
        default="manual",
    )
    endpoints: tuple[Endpoint, ...] = setting(
        Kind(f'{VOTERS_MIN} to {VOTERS_MAX} URLs like `"https://10.0.0.1:7791"`', _endpoints),
        "The etcd voters, each on a machine of its own. Both nodes must list the same ones. "
        "`http` is for loopback only.",
        default=(),
        default_text="none",
    )
    certificates: str | None = setting(
        kinds.PATH,
        "The directory with `ca.crt`, `NODE.crt` and `NODE.key` for `https` endpoints. Give "
        "the voters a CA of their own: every certificate of that CA can write to etcd.",
        default=None,
    )
    user: str | None = setting(
        Kind("a name", _user),
        "For an etcd with authentication: the user as which this node logs in. Its role must "
        "be allowed to read and write under `prefix`.",
        default=None,
    )
    password_file: str | None = setting(
        kinds.PATH,
        "The file with the password of `user`, on one line. A reload reads it again.",
        default=None,
    )
    lease_s: float = setting(
        kinds.seconds(0.5, 30),
        "How long the peer may serve reads without hearing from this node. This node takes "
        "over after that time plus 1 s, or after twice that time if that is sooner. It also "
        'applies to volumes with `alone = "ask"`.',
        default=2.0,
    )
    prefix: str = setting(
        Kind("a key prefix", _prefix),
        "The start of the keys in etcd. Clusters may share it, because each key ends with a "
        "volume's random id. Only a clone of a cluster needs its own.",
        default="/repl",
    )
    fence_after_s: float = setting(
        kinds.seconds(1, 3600),
        "For Pacemaker: how long a primary that has lost its peer waits for the peer's "
        "consent to continue alone. It then has the peer fenced. Writes wait meanwhile.",
        default=15.0,
    )

    @property
    def arbiter_id(self) -> str:
        """A text that is equal on two nodes if they use the same records. Empty for "manual"."""
        if self.engine == "manual":
            return ""
        if self.engine == "pacemaker":
            return self.engine
        named = " ".join([self.prefix, *sorted(str(each.address) for each in self.endpoints)])
        return f"{self.engine}:{hashlib.sha256(named.encode()).hexdigest()[:32]}"

    @property
    def is_on_loopback(self) -> bool:
        """Whether all voters run on this machine, which is good only for trying it out."""
        return all(each.address.is_loopback for each in self.endpoints)

    @property
    def warning(self) -> str:
        """What is allowed, but unfit for production. Empty if there is nothing."""
        if self.engine == "manual" and self.endpoints:
            return 'they are not used, because engine is "manual"'
        if self.engine == "etcd" and self.is_on_loopback:
            return (
                "all etcd voters are on loopback, so no other machine can take over from this one"
            )
        return ""

    def tls_files(self, node: str) -> TlsFiles | None:
        """Return the files with which `node` connects to the voters."""
        if self.certificates is None:
            return None
        names = (f"{node}.crt", f"{node}.key", "ca.crt")
        return TlsFiles(*(os.path.join(self.certificates, name) for name in names))

    def read_login(self) -> Login | None:
        """Return the user with its password. Raises ValueError with a message for the operator."""
        if self.user is None or (path := self.password_file) is None:
            return None
        try:
            with open(path, "rb") as file:
                data = file.read(PASSWORD_BYTES_MAX + 1)
        except OSError as error:
            raise ValueError(f"{path}: {error.strerror}") from error
        password = data.decode(errors="surrogateescape").rstrip("\r\n")
        if not (password and password.isprintable()) or len(data) > PASSWORD_BYTES_MAX:
            raise ValueError(f"{path} must hold only the password, as one line of UTF-8")
        return Login(self.user, password)


def check_failover(failover: FailoverSettings, node: str, contents: FileContents) -> None:
    """Report the mistakes between the keys of `[failover]`."""
    if failover.engine == "pacemaker":
        for key in ("endpoints", "certificates", "user", "password_file", "prefix"):
            if contents.has("failover", key):
                problem = 'is for engine = "etcd"; remove it, because Pacemaker needs no voters'
                contents.report(("failover", key), problem)
    elif failover.engine == "etcd":
        if contents.has("failover", "fence_after_s"):
            problem = 'is for engine = "pacemaker"; remove it, because etcd fences no node'
            contents.report(("failover", "fence_after_s"), problem)
        _check_voters(failover, node, contents)
        _check_login(failover, contents)


def check_pacemaker_volume(volume: str, contents: FileContents) -> None:
    """Report the keys of a volume whose job Pacemaker does."""
    for key, advice in _PACEMAKERS_JOBS.items():
        if contents.has("volumes", volume, key):
            problem = f'cannot be combined with engine = "pacemaker"; {advice}'
            contents.report(("volumes", volume, key), problem)


def _check_login(failover: FailoverSettings, contents: FileContents) -> None:
    for key, other in (("user", "password_file"), ("password_file", "user")):
        if contents.has("failover", other) and not contents.has("failover", key):
            contents.report(("failover", key), f"required by {other}")
    try:
        failover.read_login()
    except ValueError as problem:
        contents.report(("failover", "password_file"), str(problem))


def _check_voters(failover: FailoverSettings, node: str, contents: FileContents) -> None:
    path, endpoints = ("failover", "endpoints"), failover.endpoints
    voters = len({each.address for each in endpoints})
    if voters != len(endpoints) or not VOTERS_MIN <= voters <= VOTERS_MAX:
        contents.report(
            path,
            f"must name {VOTERS_MIN} to {VOTERS_MAX} different voters, not {voters}: with fewer, "
            "the loss of one machine leaves no majority",
        )
    elif not failover.is_on_loopback and any(each.address.is_loopback for each in endpoints):
        contents.report(
            path, "must not mix loopback and other addresses: both nodes need the same list"
        )
    elif not failover.is_on_loopback:
        host, count = Counter(each.address.host for each in endpoints).most_common(1)[0]
        if 2 * count >= voters:
            contents.report(
                path, f"{count} of {voters} voters are on {host}, and would fail with it"
            )
    for each in endpoints:
        if not (each.is_encrypted or each.address.is_loopback):
            contents.report(path, f"{each} is beyond loopback, and must be https")
    files = failover.tls_files(node)
    if files is None and any(each.is_encrypted for each in endpoints):
        contents.report(("failover", "certificates"), "required by https endpoints")
    elif files is not None and (found := problem_of(files)) is not None:
        contents.report(("failover", "certificates"), found[1])
