"""`replctl cluster`: set up the machines of a cluster, with one command a machine."""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Sequence
from pathlib import Path
from shlex import quote
from typing import TYPE_CHECKING

import click

from repl.cli import parameters
from repl.cli.commands.tls import days_option
from repl.cli.output import Session, pass_session
from repl.config import kinds
from repl.config.failover import FailoverSettings
from repl.messages import units
from repl.messages.errors import UsageError

if TYPE_CHECKING:
    from repl.cluster.setup.description import Cluster, Machine

_directory = click.option(
    "--dir",
    "folder",
    metavar="DIR",
    type=parameters.PATH,
    default=".",
    help="The directory that `cluster init` wrote. The default is the current one.",
)
_hosts = click.option(
    "--host",
    "hosts",
    metavar="HOST",
    multiple=True,
    help="A floating address or host name by which NBD clients with TLS reach any node. May be "
    "repeated.",
)
_JOIN_EACH = "On one machine after the other, run:  replctl cluster join --overwrite BUNDLE"


@click.group(no_args_is_help=False)
def cluster() -> None:
    """Set up two nodes and a witness, add or replace a machine, move a vote, or renew keys."""


@cluster.command()
@click.argument("folder", metavar="DIR", type=parameters.PATH)
@click.argument("machines", metavar="NODE=IP NODE=IP [WITNESS=IP]", nargs=-1)
@click.option(
    "--volume",
    "volumes",
    metavar="VOL=SIZE",
    multiple=True,
    help="Define a volume, backed by /srv/repl/VOL.img on both nodes. May be repeated.",
)
@click.option(
    "--mount",
    "mounts",
    metavar="VOL=DIRECTORY",
    multiple=True,
    help="Mount that volume on whichever node is its primary. May be repeated.",
)
@click.option(
    "--lease",
    metavar="DURATION",
    help="The lease_s of [failover], 0.5s to 30s; it also sets etcd's election timeout. The "
    f"default is {FailoverSettings().lease_s:g}s.",
)
@click.option(
    "--zone",
    "zones",
    metavar="NODE=ZONE",
    multiple=True,
    help="That node's failure domain, such as its rack. May be repeated.",
)
@click.option(
    "--three-nodes",
    is_flag=True,
    help="Make the third machine a data node too, so that a volume can have three replicas.",
)
@_hosts
@pass_session
def init(
    session: Session,
    folder: Path,
    machines: tuple[str, ...],
    volumes: tuple[str, ...],
    mounts: tuple[str, ...],
    lease: str | None,
    zones: tuple[str, ...],
    three_nodes: bool,
    hosts: tuple[str, ...],
) -> None:
    """Write a bundle for each machine into DIR, with its configuration and certificates.

    The first two machines hold the data. A third one is the witness, which only votes unless you
    give --three-nodes. Without it, an operator decides on a failover. DIR also gets the CA keys, so
    keep it safe. With a witness, `cluster add` adds further nodes.

    A node on several networks takes up to four addresses in order of preference, as in
    alpha=10.0.1.1,10.0.0.1. Replication uses the first that works. etcd uses only the last.
    """
    from repl.cluster.setup import directory
    from repl.cluster.setup.description import Cluster, InitialVolume, Machine, first_roles, new_id

    try:
        sizes, places = _pairs(volumes, "VOL=SIZE"), _pairs(mounts, "VOL=DIRECTORY")
        for name, size in sizes.items():
            size_bytes, note = kinds.volume_size(size)
            if note:
                session.say(f"The size of {name}: {note}.")
                sizes[name] = str(size_bytes)
        if unknown := places.keys() - sizes.keys():
            raise ValueError(f"--mount names {min(unknown)!r}, which no --volume defines")
        places = {name: path.rstrip("/") or path for name, path in places.items()}
        addresses, zone_of = _addresses(machines), _pairs(zones, "NODE=ZONE")
        if unknown := zone_of.keys() - addresses.keys():
            raise ValueError(f"--zone names {min(unknown)!r}, which is not one of the machines")
        if three_nodes and len(addresses) != 3:
            raise ValueError(f"--three-nodes needs three machines, not {len(addresses)}")
        first = []
        for index, (name, own) in enumerate(addresses.items()):
            roles = first_roles(index, len(addresses))
            roles["is_node"] |= three_nodes
            roles["zone"] = zone_of.get(name, "")
            first.append(Machine(name, own[-1], new_id(), **roles).at(own))
        described = Cluster(
            id=new_id(),
            serial=1,
            token=new_id(),
            lease_s=FailoverSettings().lease_s if lease is None else units.parse_duration(lease),
            machines=tuple(first),
            volumes=tuple(
                InitialVolume(name, size, places.get(name, "")) for name, size in sizes.items()
            ),
        )
        if lease is not None and not described.has_voters:
            raise ValueError("--lease needs a witness")
    except ValueError as failure:
        usage = "init DIR NODE=ADDRESS NODE=ADDRESS witness=ADDRESS --volume VOL=SIZE"
        raise _invalid(failure, usage) from failure
    directory.create(folder, described, hosts)
    _list_bundles(session, folder, described, described.machines)
    session.say("Copy each bundle to its machine, and run there:  replctl cluster join BUNDLE")
    session.say(f"Keep {folder} safe: it holds the CA keys, which  replctl cluster replace  needs.")
    if not described.has_voters:
        session.say("There is no witness, so an operator decides on a failover.")
    if three_nodes:
        session.say("For a volume with three replicas:  replctl create VOL 10GiB replicas=3")
    if three_nodes and volumes:
        session.say("The volumes of --volume have two replicas, on the first two machines.")


@cluster.command()
@click.argument("file", metavar="BUNDLE", type=click.Path(readable=False, allow_dash=True))
@click.option(
    "--overwrite",
    is_flag=True,
    help="Replace different settings, certificates and units, and the data of an earlier voter. "
    "Volumes are kept.",
)
@click.option(
    "--cloned",
    is_flag=True,
    help="This machine is a clone of another. Set that one's files aside, and join as a new node.",
)
@click.option("--no-start", is_flag=True, help="Only install, and print the commands that start.")
@click.option(
    "--root",
    metavar="DIR",
    type=parameters.PATH,
    default="/",
    help="Install under DIR and start nothing: for an image, or for a cluster on loopback.",
)
@pass_session
def join(
    session: Session, file: str, overwrite: bool, cloned: bool, no_start: bool, root: Path
) -> None:
    """Install BUNDLE on this machine, then enable and start the daemon and the voter.

    "-" reads the bundle from stdin. The command checks everything before it changes anything, and
    it can be repeated.
    """
    from repl.cluster.setup import bundle as bundles
    from repl.cluster.setup.cloned import join_cloned
    from repl.cluster.setup.files import FRAGMENTS
    from repl.cluster.setup.join import join as join_plainly

    try:
        with click.open_file(file, "rb") as stream:
            bundle = bundles.unpack(stream.read(bundles.BYTES_MAX + 1))
    except (OSError, ValueError) as failure:
        raise UsageError(
            f"{file} is not a usable bundle.",
            getattr(failure, "strerror", None) or str(failure),
            ("copy this machine's NAME.tgz from the directory that `replctl cluster init` wrote"),
            code="CLUSTER_BUNDLE",
        ) from failure
    install = join_cloned if cloned else join_plainly
    joined = install(bundle, Path(os.path.abspath(root)), overwrite=overwrite, start=not no_start)
    session.object(dataclasses.asdict(joined))
    for warning in joined.warnings:
        session.say(f"Warning: {warning}")
    if joined.set_aside:
        session.say(f"The files of the original are kept in {', '.join(joined.set_aside)}.")
        session.say("They include its keys and its data. Remove them when you need nothing there.")
    if joined.backups:
        session.say(f"The replaced files are kept in {os.path.dirname(joined.backups[0])}.")
    if not (joined.started or joined.commands):
        session.say(f"{joined.machine} is installed. Its vote has moved, so it runs nothing.")
    elif joined.started:
        session.say(f"{joined.machine} has joined, and runs {' and '.join(joined.started)}.")
    else:
        session.say(f"{joined.machine} is installed. To start it:")
    for command in joined.commands:
        session.data(command)
    if overwrite or bundle.cluster.serial > 1:
        return  # the cluster is not new, so it probably has volumes
    if joined.volumes or (peer := bundle.cluster.peer_of(bundle.machine)) is None:
        return
    if bundle.cluster.has_voters:
        session.say("To create a volume when all machines have joined:  replctl create VOL SIZE")
    else:
        session.say(
            f"There is no volume yet. On both nodes, write {root / FRAGMENTS}/VOL.toml, then "
            "run  replctl config reload  on each. Here:\n"
            '  [volumes.VOL]\n  size = "SIZE"\n  backing = "PATH"\n'
            f'  peers = ["{peer.name}"]'
        )


@cluster.command()
@click.argument("machine", metavar="NAME[=IP]")
@click.option(
    "--zone",
    metavar="ZONE",
    help="The node's failure domain, such as its rack. No volume gets all its replicas there.",
)
@_directory
@pass_session
def add(session: Session, machine: str, zone: str | None, folder: Path) -> None:
    """Write a bundle for one more data node. The other machines need no change.

    If NAME is the witness, that machine becomes a data node too. Any other new node runs no voter
    (etcd member). The command needs no running machine, and it can be repeated.

    IP may be a list in order of preference, as in gamma=10.0.1.4,10.0.0.4. For an existing node,
    the list replaces its addresses, and must include the one with which it has joined.
    """
    from repl.cluster.setup import directory

    name, addresses = _named(machine, "add NODE=ADDRESS")
    described = directory.add(folder, name, addresses, zone)
    if not described.has_voters:  # without a catalogue, the peer's file has the addresses
        _list_bundles(session, folder, described, described.pair)
        session.say(_JOIN_EACH)
        return
    node = described.machine(name)
    _list_bundles(session, folder, described, [node])
    session.say(f"On {name}, run:  replctl cluster join {name}.tgz")
    if node.addresses or node in described.pair:
        session.say("If it has joined before, add --overwrite.")


@cluster.command()
@click.argument("machine", metavar="NAME[=IP]")
@_directory
@pass_session
def replace(session: Session, machine: str, folder: Path) -> None:
    """Write a new bundle for the lost machine NAME, and replace its voter (etcd member).

    With IP, the new machine has another address. This machine must reach the other voters.
    """
    from repl.cluster.setup import directory
    from repl.cluster.setup.files import FRAGMENTS

    name, addresses = _named(machine, "replace NODE=ADDRESS")
    described, has_moved = directory.replace(folder, name, addresses)
    new = described.machine(name)
    is_in_files = new.is_voter or new in described.pair
    others = [each for each in described.nodes if each != new and has_moved and is_in_files]
    _list_bundles(session, folder, described, [new, *others])
    session.say(f"On the new {name}, run:  replctl cluster join {name}.tgz")
    if peer := described.peer_of(new):
        names = directory.volumes_in_files(folder, described, peer)
        # The bundle may also bring back a volume that was removed.
        if names is None or names or described.volumes:
            defined = f"The files of {peer.name} define {', '.join(names)}. " if names else ""
            session.say(
                f"{defined}If you have changed the volumes in /{FRAGMENTS} since `cluster init`: "
                f"join with --no-start, copy that directory from {peer.name}, correct `peers` in "
                "it, and join again."
            )
    for each in others:
        session.say(
            f"On {each.name}, which needs the new address:  "
            f"replctl cluster join --overwrite {each.name}.tgz"
        )


@cluster.command()
@click.option(
    "--from",
    "leaving",
    metavar="MACHINE",
    required=True,
    help="The name or the address of the voter that is dead, or is to leave.",
)
@click.option(
    "--root",
    metavar="DIR",
    type=parameters.PATH,
    default="/",
    help="Where this machine is installed, for a cluster on loopback.",
)
@pass_session
def vote(session: Session, leaving: str, root: Path) -> None:
    """Move an etcd member (a voter) from another machine to this node.

    The other nodes begin to use the new voter by themselves, and no daemon restarts. etcd must be
    installed on this machine, and all other voters must be running. If it is interrupted, run it
    again.
    """
    from repl.cluster.setup.vote import take_vote

    moved = take_vote(Path(os.path.abspath(root)), leaving, session.say)
    session.object(dataclasses.asdict(moved))
    for warning in moved.warnings:
        session.say(f"Warning: {warning}")
    outcome = "" if moved.changed else "Nothing has changed. "
    session.say(f"{outcome}The voters are {', '.join(moved.voters)}.")


@cluster.command()
@click.argument("machines", metavar="[NAME=IP]...", nargs=-1)
@click.option(
    "--voter",
    "voters",
    metavar="NODE",
    multiple=True,
    help="Make this node a voter too. Give the option twice to go from three voters to five, and "
    "stop the three first.",
)
@_directory
@pass_session
def rebuild(
    session: Session, machines: tuple[str, ...], voters: tuple[str, ...], folder: Path
) -> None:
    """Write bundles that start a new, empty etcd, after two or more voters were lost.

    The volumes keep their data, and the nodes write their records into the empty etcd again.
    NAME=IP gives a machine another address.
    """
    from repl.cluster.setup import directory

    try:
        addresses = _addresses(machines)
    except ValueError as failure:
        raise _invalid(failure, "rebuild NODE=ADDRESS") from failure
    described = directory.rebuild(folder, addresses, voters)
    _list_bundles(session, folder, described, described.machines)
    session.say("On each machine, run:  replctl cluster join --overwrite BUNDLE")


@cluster.command()
@_directory
@_hosts
@days_option
@pass_session
def renew(session: Session, folder: Path, hosts: tuple[str, ...], days: int) -> None:
    """Write bundles with new certificates for all machines.

    Joining one reloads the daemon and restarts the voter, so replication does not pause.
    """
    from repl.cluster.setup import directory, pki

    described, warning = directory.renew(folder, hosts, days)
    _list_bundles(session, folder, described, described.machines)
    rotation = f"replctl cluster rotate --dir {quote(str(folder))}"
    if warning:
        session.say(f"Warning: {warning}. For new CAs:  {rotation}")
    session.say(_JOIN_EACH)
    if pki.is_rotating(folder / "nodes"):
        session.say(f"When all have joined:  {rotation} --finish")


@cluster.command()
@_directory
@click.option("--finish", is_flag=True, help="Drop the old CAs, once all certificates are renewed.")
@pass_session
def rotate(session: Session, folder: Path, finish: bool) -> None:
    """Replace the CAs for replication and for etcd, without a pause in replication.

    This takes three commands: `cluster rotate`, `cluster renew` and `cluster rotate --finish`.
    After each of them, join every machine with its new bundle.
    """
    from repl.cluster.setup import directory, pki

    described = directory.rotate(folder, finish=finish)
    _list_bundles(session, folder, described, described.machines)
    renewal = f"replctl cluster renew --dir {quote(str(folder))}"
    if not finish and pki.has_expired_authority(folder / "nodes"):
        session.say(f"The old CAs have expired, so skip these bundles. Next:  {renewal}")
        return
    session.say(_JOIN_EACH)
    if not finish:
        session.say(f"When all have joined:  {renewal}")


def _pairs(texts: Sequence[str], form: str) -> dict[str, str]:
    from repl.cluster.setup.description import check_distinct

    pairs = [text.partition("=") for text in texts]
    for text, (name, _, value) in zip(texts, pairs, strict=True):
        if not name or not value:
            raise ValueError(f"{text!r} does not have the form {form}")
    check_distinct("name", [name for name, _, _ in pairs])
    return {name: value for name, _, value in pairs}


def _addresses(texts: Sequence[str]) -> dict[str, list[str]]:
    from repl.cluster.setup.description import normal_address

    return {
        name: [normal_address(each) for each in text.split(",")]
        for name, text in _pairs(texts, "NAME=IP").items()
    }


def _named(text: str, usage: str) -> tuple[str, list[str]]:
    """Split NAME[=IP[,IP]...]."""
    name = text.partition("=")[0]
    try:
        return name, _addresses([text])[name] if "=" in text else []
    except ValueError as failure:
        raise _invalid(failure, usage) from failure


def _invalid(failure: ValueError, usage: str) -> UsageError:
    return UsageError(
        "The arguments do not describe a cluster.",
        str(failure),
        f"write it as:  replctl cluster {usage}",
    )


def _list_bundles(
    session: Session, folder: Path, described: Cluster, machines: Sequence[Machine]
) -> None:
    """Print the bundles that have to be installed."""
    from repl.cluster.setup.directory import bundle_path

    paths = {each.name: str(bundle_path(folder, each)) for each in machines}
    engine = "etcd" if described.has_voters else "manual"
    session.object({"folder": str(folder), "engine": engine, "bundles": paths})
    for path in paths.values():
        session.data(path)
