"""`replctl tls`: create, renew and inspect the certificates of nodes and NBD clients."""

from __future__ import annotations

import contextlib
import datetime
import os
from collections.abc import Iterator, Sequence
from pathlib import Path
from shlex import quote
from typing import TYPE_CHECKING, NamedTuple

import click

from repl.cli import parameters
from repl.cli.output import Session, pass_session
from repl.config.constants import NAME_PATTERN, NAME_RULE
from repl.messages.errors import PermissionRefused, Refused, UsageError

if TYPE_CHECKING:
    from repl.system.tls.ca import Authority

DAYS_DEFAULT = 3650
DAYS_MAX = 36500
AUTHORITY_CERTIFICATE = "ca.crt"


@click.group(no_args_is_help=False)
def tls() -> None:
    """Create, renew and inspect the certificates that authenticate nodes and NBD clients."""


days_option = click.option(
    "--days",
    type=click.IntRange(1, DAYS_MAX),
    default=DAYS_DEFAULT,
    show_default=True,
    help="How long the certificates are valid. None outlives its CA.",
)
_hosts = click.option(
    "--host",
    "hosts",
    metavar="NODE=HOST",
    multiple=True,
    help="A host name or IP address by which NBD clients reach NODE. May be repeated.",
)


@tls.command()
@click.argument("folder", metavar="DIR", type=parameters.PATH)
@click.argument("nodes", metavar="NODE...", nargs=-1, required=True)
@_hosts
@days_option
@pass_session
def init(
    session: Session, folder: Path, nodes: tuple[str, ...], hosts: tuple[str, ...], days: int
) -> None:
    """Create a CA in DIR, and a certificate and key for each NODE.

    If DIR already holds a CA, it signs the new certificates. No existing file is overwritten.
    """
    from repl.system.tls.ca import Authority, authority_days

    for node in nodes:
        _check_name(node, "a node's name", "replctl tls init DIR NODE NODE")
        if f"{node}.crt" == AUTHORITY_CERTIFICATE:
            raise UsageError(
                f"No node called {node} can have a certificate here.",
                f"{AUTHORITY_CERTIFICATE} is the CA's certificate",
                "give the node another name, here and in the configurations",
            )
    hosts_of, now = _by_node(nodes, hosts), datetime.datetime.now(datetime.UTC)
    _refuse_taken(folder, [f"{node}.{ending}" for node in nodes for ending in ("crt", "key")])
    made: dict[str, bytes] = {}
    if os.path.exists(folder / AUTHORITY_CERTIFICATE):
        authority = _signer(session, folder, days)
    else:
        authority = Authority.new(now, authority_days(days))
        made[AUTHORITY_CERTIFICATE], made["ca.key"] = authority.pem()
    for node in dict.fromkeys(nodes):
        issued = authority.certify(node, now, days, hosts_of.get(node, ()))
        made[f"{node}.crt"], made[f"{node}.key"] = issued
    _create(folder, made)
    _list_files(session, folder, made)
    session.say(
        "Copy ca.crt, and each node's own .crt and .key, to its node; keep ca.key away from all "
        "of them.\nIn its configuration:  [tls]  certificate = …/NODE.crt  key = …/NODE.key  "
        "authority = …/ca.crt"
    )


@tls.command()
@click.argument("folder", metavar="DIR", type=parameters.PATH)
@click.argument("names", metavar="NAME...", nargs=-1, required=True)
@days_option
@pass_session
def client(session: Session, folder: Path, names: tuple[str, ...], days: int) -> None:
    """Create a certificate and key for each NBD client NAME, signed by the CA in DIR.

    Each client gets a directory DIR/NAME in the layout of libnbd (tls-certificates=) and qemu
    (tls-creds-x509, dir=). To restrict a volume to certain clients, set  clients = ["NAME"]  in its
    configuration.
    """
    from repl.cluster.setup import pki

    for name in names:
        _check_name(name, "a client's name", "replctl tls client DIR backup")
    authority, now = _signer(session, folder, days), datetime.datetime.now(datetime.UTC)
    # The software can tell a client from a node of the same name, but an operator might not.
    _refuse_taken(folder, [taken for name in names for taken in (name, f"{name}.crt")])
    with _reported(folder):
        trusted = (folder / AUTHORITY_CERTIFICATE).read_bytes()
    made: dict[str, bytes] = {}
    for name in dict.fromkeys(names):
        made[f"{name}/{pki.CLIENT_AUTHORITY}"] = trusted
        issued = authority.certify_client(name, now, days)
        made[f"{name}/{pki.CLIENT_CERTIFICATE}"], made[f"{name}/{pki.CLIENT_KEY}"] = issued
    _create(folder, made)
    _list_files(session, folder, made)
    session.say(
        f"Copy the folder {folder / names[0]} to that client only. There, for example:  "
        f"nbdinfo 'nbds://NODE:10809/VOLUME?tls-certificates=…/{names[0]}'"
    )


@tls.command()
@click.argument("folder", metavar="DIR", type=parameters.PATH)
@click.argument("names", metavar="[NAME]...", nargs=-1)
@_hosts
@days_option
@pass_session
def renew(
    session: Session, folder: Path, names: tuple[str, ...], hosts: tuple[str, ...], days: int
) -> None:
    """Replace the certificate and key in DIR of each node or client NAME, or of all.

    A certificate keeps its names and addresses, and --host adds one. The old certificate stays
    valid until it expires.
    """
    from repl.cluster.setup import files, pki
    from repl.system.tls.ca import fingerprint_of_pem

    with _reported(folder), files.locked(folder):
        known = pki.holders(folder)
        chosen = list(dict.fromkeys(names or known))
        nodes = [name for name, holder in known.items() if not holder.is_client]
        added = _by_node([name for name in nodes if name in chosen], hosts, nodes)
        made = pki.renewed(folder, _signer(session, folder, days), chosen, added, days)
        files.write_all(folder, made)
        is_rotating = pki.is_rotating(folder)
    prints = {name: fingerprint_of_pem(made[known[name].certificate]) for name in chosen}
    _list_files(session, folder, made, fingerprints=prints)
    if renewed := [name for name in nodes if name in chosen]:
        session.say("Copy each node's .crt and .key to it, and run there:  replctl config reload")
        session.say(
            "Only if a node's [peers.NAME] has a `fingerprint`, first add the new one there:"
        )
    for name in renewed:
        session.say(f"  {name}  {prints[name]}")
    if len(renewed) < len(chosen):
        session.say("Copy each client's folder to that client.")
    if is_rotating:
        session.say(f"When all have theirs:  {_rotate_command(folder)} --finish")


@tls.command()
@click.argument("folder", metavar="DIR", type=parameters.PATH)
@click.option("--finish", is_flag=True, help="Drop the old CA, once all certificates are renewed.")
@pass_session
def rotate(session: Session, folder: Path, finish: bool) -> None:
    """Replace the CA in DIR by a new one, without a pause in replication.

    At first ca.crt holds both CAs. Install it everywhere, renew and install all certificates, and
    then run this command with --finish. It does not need the old CA's key.
    """
    from repl.cluster.setup import files, pki

    with _reported(folder), files.locked(folder):
        made = pki.finish_rotation(folder) if finish else pki.begin_rotation(folder, DAYS_DEFAULT)
        files.write_all(folder, made)
    _list_files(session, folder, made)
    session.say(
        "Copy ca.crt to both nodes, and run on each:  replctl config reload\n"
        "Copy each client's ca-cert.pem to that client."
    )
    if not finish:
        session.say(f"When all have it:  replctl tls renew {quote(str(folder))}")


def _rotate_command(folder: Path) -> str:
    """Return the command that changes the CA in `folder`.

    In a cluster directory, `tls rotate` would write no bundles, and would leave etcd's CA as it is.
    """
    from repl.cluster.setup.directory import DESCRIPTION

    parent = folder.resolve().parent
    if os.path.exists(parent / DESCRIPTION):
        return f"replctl cluster rotate --dir {quote(str(parent))}"
    return f"replctl tls rotate {quote(str(folder))}"


def _list_files(session: Session, folder: Path, made: dict[str, bytes], **more: object) -> None:
    session.object({"folder": str(folder), "files": list(made), **more})
    for name in made:
        session.data(str(folder / name))


def _check_name(name: str, what: str, example: str) -> None:
    if not NAME_PATTERN.fullmatch(name):
        raise UsageError(
            f"{name!r} is not usable as {what}.",
            f"a name is {NAME_RULE}",
            f"name each as in the configuration:  {example}",
        )


def _by_node(
    nodes: Sequence[str], hosts: Sequence[str], others: Sequence[str] = ()
) -> dict[str, list[str]]:
    """Return the hosts of each node. A certificate must not carry another node's name."""
    found: dict[str, list[str]] = {}
    for text in hosts:
        node, _, host = text.partition("=")
        is_other_node = host in {*nodes, *others} - {node}
        if node not in nodes or not host.isascii() or not host or is_other_node:
            raise UsageError(
                f"{text!r} is not a valid --host.",
                "it must be NODE=HOST, where NODE is in this command and HOST is not another node",
                f"replctl tls init DIR {' '.join(nodes)} --host NODE=HOST",
            )
        found.setdefault(node, []).append(host)
    return found


@tls.command()
@click.argument("file", metavar="CERTIFICATE", type=parameters.PATH)
@pass_session
def show(session: Session, file: Path) -> None:
    """Show the names, expiry and fingerprint of CERTIFICATE.

    For a directory of `tls init`, list all its certificates with their expiry.
    """
    if file.is_dir():
        _show_all(session, file)
        return
    first, *more = _described(file)
    session.object({**first.to_json(), "more": [each.to_json() for each in more]})
    for each in (first, *more):
        session.data(f"names        {', '.join(each.names) or 'none'}")
        session.data(f"valid until  {each.until:%Y-%m-%d %H:%M} UTC{each.remark}")
        session.data(f"fingerprint  {each.fingerprint}")


class _Shown(NamedTuple):
    names: list[str]
    until: datetime.datetime
    fingerprint: str

    @property
    def remark(self) -> str:
        from repl.system.tls.inspection import WARNING_DAYS

        left = self.until - datetime.datetime.now(datetime.UTC)
        if left.total_seconds() <= 0:
            return " (expired)"
        return " (expires soon)" if left.days < WARNING_DAYS else ""

    def to_json(self) -> dict[str, object]:
        until = self.until.isoformat()
        return {"names": self.names, "valid_until": until, "fingerprint": self.fingerprint}


def _described(file: Path) -> list[_Shown]:
    from repl.system.tls.ca import fingerprint_of_pem, names_of_pem, split_pem

    with _reported(file):
        pem = file.read_bytes()
    try:
        return [_Shown(*names_of_pem(each), fingerprint_of_pem(each)) for each in split_pem(pem)]
    except ValueError as failure:
        raise UsageError(
            f"{file} holds no certificate.", str(failure), "replctl tls init DIR NODE..."
        ) from failure


def _show_all(session: Session, folder: Path) -> None:
    from repl.cluster.setup.pki import holders

    paths = [AUTHORITY_CERTIFICATE, *(each.certificate for each in holders(folder).values())]
    found = [(path, each) for path in paths for each in _described(folder / path)]
    session.object({"certificates": [{"file": path, **each.to_json()} for path, each in found]})
    width = max(map(len, paths))
    for path, each in found:
        session.data(f"{path:{width}}  until {each.until:%F}{each.remark}  {', '.join(each.names)}")


def _refuse_taken(folder: Path, names: list[str]) -> None:
    taken = [name for name in names if os.path.exists(folder / name)]
    if taken:
        raise Refused(
            f"{folder / taken[0]} exists already.",
            "existing files are never overwritten, because they may be in use",
            f"name only new ones, or renew it:  replctl tls renew {quote(str(folder))} NAME",
            code="TLS_FILE_EXISTS",
        )


def _signer(session: Session, folder: Path, days: int) -> Authority:
    from repl.cluster.setup import pki

    now = datetime.datetime.now(datetime.UTC)
    rotate = _rotate_command(folder)
    with _reported(folder):
        authority = pki.signer(folder, now, rotate)
    if warning := pki.shortened(authority, now, days):
        session.say(f"Warning: {warning}. For a new CA:  {rotate}")
    return authority


def _create(folder: Path, made: dict[str, bytes]) -> None:
    """Write files that must not exist yet."""
    from repl.cluster.setup.files import mode_of

    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
    with _reported(folder):
        for name, data in made.items():
            (folder / name).parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            with open(os.open(folder / name, flags, mode_of(name)), "wb") as stream:
                stream.write(data)


@contextlib.contextmanager
def _reported(path: Path) -> Iterator[None]:
    """Turn an OSError into an error for the operator. `path` is for one that names no file."""
    try:
        yield
    except OSError as failure:
        where = failure.filename or path
        family = PermissionRefused if isinstance(failure, PermissionError) else UsageError
        raise family(
            f"Cannot use {where}.",
            failure.strerror or str(failure),
            f"check the path and its permissions:  ls -ld {where}",
        ) from failure
