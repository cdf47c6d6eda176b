"""`replctl volume create`: write a volume's file into `conf.d`, and reload."""

from __future__ import annotations

import os
from shlex import quote
from typing import Any

import click

from repl.api import config_edits
from repl.cli import parameters
from repl.cli.output import Session, pass_session
from repl.config.files import read_files
from repl.config.new_volume import check_name_is_free, new_backing, only_peer, usage_error
from repl.config.settings import Config, load_config
from repl.messages import units
from repl.messages.sanitize import one_line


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
    """Add VOL to this node's configuration files, and start it. Then run it on the peer too.

    A lost replica of such a volume is never rebuilt. In a cluster, use `replctl create`.
    """
    if peer and no_peer:
        raise usage_error(name, "--peer and --no-peer contradict each other", f"--peer {peer}")
    if size_bytes is None and not (backing and os.path.exists(backing)):
        raise usage_error(name, "a new backing needs a size", "")
    if backing is not None and not (backing and backing.isprintable()):
        raise usage_error(name, f"{backing!r} cannot be the path of a backing", "--backing PATH")
    with config_edits.editing(session.client, name) as (main, node):
        config, file = load_config(main, node), main.parent / "conf.d" / f"{name}.toml"
        check_name_is_free(config, name, file)
        peers = [] if no_peer else [peer] if peer else only_peer(config, name)
        path = os.path.abspath(backing) if backing else new_backing(config, name)
        table: dict[str, Any] = {"size": _size_text(size_bytes)} if size_bytes else {}
        # Where the files describe both nodes, they must stay fit to be copied to the peer.
        is_shared = peers and node in read_files(str(main)).values.get("peers", {})
        table |= {"backing": path, "peers": sorted([node, *peers]) if is_shared else peers}
        if directory is not None:
            table["start"] = [f"mount:{directory}"]
        plan, volume = config_edits.add_volume(session.client, main, file, name, table)
    notes = [*plan["notes"], *_prepare_mount(config, name, directory, bool(peers))]
    if config.cluster is not None:
        step = f"Once {peers[0]} has it too, change that:  replctl import {name}" if peers else ""
        note = f"{name} is defined in configuration files, so a lost replica is never rebuilt."
        notes.append(f"{note} {step}".strip())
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


def _size_text(size_bytes: int) -> str:
    """Return the exact size, in the largest unit that divides it."""
    for unit, shift in (("TiB", 40), ("GiB", 30), ("MiB", 20)):
        if size_bytes % (1 << shift) == 0:
            return f"{size_bytes >> shift}{unit}"
    return f"{size_bytes >> 10}KiB"
