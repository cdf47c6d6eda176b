"""`replctl volume create`: write a volume's file into `conf.d`, and reload."""

from __future__ import annotations

import itertools
import os
from pathlib import Path
from shlex import quote
from typing import Any

import click

from repl.cli import config_edits, parameters
from repl.cli.output import Session, pass_session
from repl.config.editing import to_toml
from repl.config.files import read_files
from repl.config.settings import Config, load_config
from repl.messages import errors, units
from repl.messages.errors import Refused, UsageError
from repl.messages.sanitize import one_line

#: The problems of a new volume that are no reason to take it back.
_EXPECTED_CODES = ("BACKING_UNKNOWN", "VOLUME_STOPPED", "WORKER_SILENT")


@click.command()
@click.argument("name", metavar="VOL", type=parameters.VOLUME)
@click.option(
    "--size",
    "size_bytes",
    metavar="SIZE",
    type=parameters.Parsed("size", parameters.volume_size),
    help="Such as 10G. It may be left out for a backing that exists.",
)
@click.option(
    "--backing",
    metavar="PATH",
    help="A block device or a file. By default a new file beside the other volumes' files.",
)
@click.option(
    "--peer", metavar="NODE", type=parameters.NODE, help="By default the node's only peer."
)
@click.option("--no-peer", is_flag=True, help="Keep a single replica.")
@click.option(
    "--mount",
    "directory",
    metavar="DIR",
    type=parameters.DIRECTORY,
    help="Have the daemon mount it on DIR wherever it is primary. DIR is created.",
)
@pass_session
def create(
    session: Session,
    name: str,
    size_bytes: int | None,
    backing: str | None,
    peer: str | None,
    no_peer: bool,
    directory: str | None,
) -> None:
    """Add VOL on this node while the daemon runs. Then run it on the peer too.

    A lost replica of such a volume is never rebuilt. In a cluster, use `replctl create`.
    """
    if peer and no_peer:
        raise _usage(name, "--peer and --no-peer contradict each other", f"--peer {peer}")
    if size_bytes is None and not (backing and os.path.exists(backing)):
        raise _usage(name, "a new backing needs a size", "")
    if backing is not None and not (backing and backing.isprintable()):
        raise _usage(name, f"{backing!r} cannot be the path of a backing", "--backing PATH")
    with config_edits.editing(session.client, name) as (main, node):
        config, file = load_config(main, node), main.parent / "conf.d" / f"{name}.toml"
        _check_name_is_free(config, name, file)
        peers = [] if no_peer else [peer] if peer else _only_peer(config, name)
        path = os.path.abspath(backing) if backing else _new_backing(config, name)
        table: dict[str, Any] = {"size": _size_text(size_bytes)} if size_bytes else {}
        # Where the files describe both nodes, they must stay fit to be copied to the peer.
        is_shared = peers and node in read_files(str(main)).values.get("peers", {})
        table |= {"backing": path, "peers": sorted([node, *peers]) if is_shared else peers}
        if directory is not None:
            table["start"] = [f"mount:{directory}"]
        edits = {file: to_toml({"volumes": {name: table}}).encode()}
        plan = config_edits.apply(session.client, main, edits, create=name)
        volume = session.client.volume(name)
        if (problem := volume["problem"]) and problem["code"] not in _EXPECTED_CODES:
            config_edits.apply(session.client, main, {file: None}, remove=name)
            cause = errors.from_json(problem)
            advice = "correct that, or choose another --backing or --size, and repeat the command"
            why = f"{cause.what} {cause.why}"
            raise type(cause)(f"{name} was not created.", why, advice, code=cause.code)
    notes = [*plan["notes"], *_prepare_mount(config, name, directory, bool(peers))]
    if config.cluster is not None:
        step = f"Once {peers[0]} has it too, change that:  replctl import {name}" if peers else ""
        notes.append(
            f"{name} is a volume in files, so a lost replica is never rebuilt. {step}".strip()
        )
        notes.append("For a new volume in a cluster, use:  replctl create VOL SIZE")
    size_bytes = volume["size_bytes"] or size_bytes
    command = f"replctl volume create {name}"
    command += f" --size {_size_text(size_bytes)}" if size_bytes else ""
    command += f" --backing {quote(path)}" if backing else ""
    command += f" --peer {node}" if peer else ""
    command += f" --mount {quote(directory)}" if directory else ""
    on_peer = command if peers else None
    created = {"file": str(file), "backing": path, "run_on_peer": on_peer}
    session.object(created | {"volume": volume, "notes": notes})
    size = f" ({units.format_size(size_bytes)})" if size_bytes else ""
    session.say(one_line(f"Added {name}{size} on {node}, with the backing {path}, in {file}."))
    for note in notes:
        session.say(one_line(note))
    if peers:
        session.say(f"Unless {peers[0]} has it already, run there:  {one_line(command)}")


def _prepare_mount(config: Config, name: str, directory: str | None, has_peer: bool) -> list[str]:
    """Create the mount point, if there is one. Return the notes on mounting the volume."""
    if directory is None:
        if config.failover.engine != "etcd" or not has_peer:
            return []
        return [
            f"A mount of {name} will not follow a failover. For that, create it with --mount DIR, "
            f'or give it  start = ["mount:DIR"]  on both nodes, reload, and restart the volume.'
        ]
    try:
        os.makedirs(directory, exist_ok=True)
    except OSError as error:
        return [f"{directory} could not be created: {error.strerror}."]
    command = f"replctl mount {name} {quote(directory)} --mkfs ext4"
    return [f"If it is blank, create its filesystem once, on the primary:  {command}"]


def _check_name_is_free(config: Config, name: str, file: Path) -> None:
    if name in config.volumes:
        why, advice = f"{config.node.name} has a volume of that name", f"replctl status {name}"
    elif os.path.lexists(file):
        why, advice = f"{file} exists, and is not overwritten", "rename that file"
    else:
        return
    raise Refused(f"Cannot create {name}.", why, advice, code="VOLUME_EXISTS")


def _only_peer(config: Config, name: str) -> list[str]:
    if len(config.peers) > 1:
        raise _usage(name, f"this node has several peers: {', '.join(config.peers)}", "--peer NODE")
    return list(config.peers)


def _new_backing(config: Config, name: str) -> str:
    """Return a path that does not exist. A removed volume's file may have the plain name."""
    used = [volume.backing for volume in config.volumes.values()]
    folders = {os.path.dirname(path) for path in used if not Path(path).is_block_device()}
    folders = {folder for folder in folders if not f"{folder}/".startswith("/dev/")}
    if len(folders) > 1:
        why = f"the other backings are in several directories: {', '.join(sorted(folders))}"
        raise _usage(name, why, "--backing PATH")
    default = config.cluster.backings if config.cluster else config.node.state_dir
    stem = os.path.join(folders.pop() if folders else default, name)
    paths = (f"{stem}.img" if n == 1 else f"{stem}.{n}.img" for n in itertools.count(1))
    return next(path for path in paths if not os.path.lexists(path) and path not in used)


def _size_text(size_bytes: int) -> str:
    """Return the exact size, in the largest unit that divides it."""
    for unit, shift in (("TiB", 40), ("GiB", 30), ("MiB", 20)):
        if size_bytes % (1 << shift) == 0:
            return f"{size_bytes >> shift}{unit}"
    return f"{size_bytes >> 10}KiB"


def _usage(name: str, why: str, options: str) -> UsageError:
    command = f"replctl volume create {name} --size SIZE {options}"
    return UsageError(f"Cannot create {name}.", why, command.rstrip())
