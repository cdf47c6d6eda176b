"""`replctl snapshot`: take, list, mount, roll back to and delete snapshots.

`snapshot list` should answer at once, so the other commands import their heavy modules themselves.
"""

from __future__ import annotations

import dataclasses
import time
from typing import TYPE_CHECKING, Any, Final

import click

from repl.api.cluster_commands import ClusterList
from repl.api.commands import SnapshotCreate, SnapshotDelete, SnapshotList, SnapshotRollback
from repl.api.images import looks_temporary
from repl.api.snapshots import (
    doubt_of,
    doubt_of_deletion,
    export_description,
    find_snapshot,
    find_to_read,
)
from repl.cli import parameters, previews
from repl.cli.output import Session, format_time, pass_session, write_words
from repl.health.features.snapshots import describe_rollback, describe_space
from repl.messages.errors import Refused, ReplError, UsageError
from repl.messages.sanitize import one_line
from repl.messages.units import format_size

if TYPE_CHECKING:
    from repl.attach.client.export_image import ExportImage

#: How many names `create` tries for the snapshots of one second.
NAMES_TRIED_MAX: Final = 20

_COLUMNS: Final = ("NAME", "TAKEN", "NODES", "HOLDS", "FREES")
_NAME = click.argument("name", metavar="NAME", type=parameters.SNAPSHOT)
_DIRECTORY = click.argument("directory", metavar="DIR", type=parameters.DIRECTORY)


class _WithName(click.Command):
    """A command that also takes its first two arguments as one: VOL@NAME."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        options = [each for each in self.params if isinstance(each, click.Option)]
        with_value = {form for each in options if not each.is_flag for form in each.opts}
        at = 0
        while at < len(args) and args[at].startswith("-"):
            at += 2 if args[at] in with_value else 1
        first = args[at].split("@", 1) if at < len(args) else []
        return super().parse_args(ctx, [*args[:at], *first, *args[at + 1 :]])


@click.group()
def snapshot() -> None:
    """Take, mount and roll back to snapshots of a volume.

    A snapshot keeps the content of a volume at one instant. Each node with a replica stores it, so
    it survives a failover. It takes space only as the volume's blocks are overwritten.
    """


@snapshot.command(cls=_WithName)
@click.argument("volumes", metavar="VOL[,VOL]…")
@click.argument("name", metavar="[NAME]", required=False)
@pass_session
def create(session: Session, volumes: str, name: str | None) -> None:
    """Take a snapshot of VOL, and call it NAME. Run it on any node.

    If you name several volumes, their snapshots are all from the same instant.

    Without NAME, the snapshot is called `manual-DATE-TIME`, in UTC. The retention of a snapshot
    schedule does not apply to it.
    """
    first, *others = (parameters.VOLUME.convert(each, None, None) for each in volumes.split(","))
    together = ",".join(others)
    if name is not None and looks_temporary(name):
        why = "export and clone use such names, so the daemon might delete the snapshot by itself"
        raise UsageError(f"{name} cannot be the name of your snapshot.", why, "choose another name")
    if name is None:
        reply = _create_with_any_name(session, first, together)
    else:
        reply = session.client.run(SnapshotCreate(name=name, together=together), first)
    if not reply.get("doubt") and (doubt := doubt_of(session.client, first, reply)):
        reply |= {"doubt": doubt, "reason": "; ".join(filter(None, (reply["reason"], doubt)))}
    session.object(reply)
    session.say(f"Snapshot {reply['name']} of {', '.join(reply['volumes'])} is taken.")
    if reply["reason"]:
        session.say(f"Note: {reply['reason']}.")


def _create_with_any_name(session: Session, volume: str, together: str) -> dict[str, Any]:
    """Take a snapshot that is named after the time. A further one in that second gets a number."""
    stem = time.strftime("manual-%Y%m%d-%H%M%S", time.gmtime(time.time()))
    attempt = 1
    while True:
        name = stem if attempt == 1 else f"{stem}-{attempt}"
        try:
            return session.client.run(SnapshotCreate(name=name, together=together), volume)
        except ReplError as error:
            if error.code != "SNAPSHOT_EXISTS" or attempt == NAMES_TRIED_MAX:
                raise
        attempt += 1


@snapshot.command("list")
@parameters.optional_volume
@pass_session
def list_(session: Session, volume: str | None) -> None:
    """List the snapshots of VOL, or of all volumes, oldest first.

    The column HOLDS is the space that a snapshot takes on this node. FREES is the space that
    deleting it would free, which is less if an older snapshot needs some of its blocks. If this
    node has no replica of the volume, both figures are from a node that has one.
    """
    if volume is None:
        _list_all(session)
        return
    found = session.client.run(SnapshotList(), volume)
    session.object(found)
    if not found["snapshots"]:
        session.say(f"{volume} has no snapshots. To take one:  replctl snapshot create {volume}")
        return
    _print_table(session, [_COLUMNS, *map(_row, found["snapshots"])])
    session.say(f"On {found['node']}: {describe_space(found['summary'])}")


def _list_all(session: Session) -> None:
    """List the snapshots of every volume that answers. Then fail if one has not."""
    listings: list[dict[str, Any]] = []
    failures: dict[str, ReplError] = {}
    for name in _volume_names(session):
        try:
            listings.append(session.client.run(SnapshotList(), name) | {"volume": name})
        except ReplError as failure:
            if failure.code == "DAEMON_UNREACHABLE":
                raise
            failures[name] = failure
    unlisted = [{"volume": name, "error": error.to_json()} for name, error in failures.items()]
    session.object({"volumes": listings, "unlisted": unlisted})
    rows = [(found["volume"], *_row(each)) for found in listings for each in found["snapshots"]]
    if rows:
        _print_table(session, [("VOLUME", *_COLUMNS), *rows])
    elif not failures:
        session.say("No volume has a snapshot. To take one:  replctl snapshot create VOL")
    for name, error in failures.items():
        cause = one_line(f"{error.what} {error.why}".strip())
        write_words(f"The snapshots of {name} are not listed. {cause}  [{error.code}]")
    if failures:
        raise click.exceptions.Exit(next(iter(failures.values())).exit_status)


def _volume_names(session: Session) -> list[str]:
    """Return the names of this node's volumes, and of those in the cluster's catalogue."""
    status = session.client.status()
    names = {each["name"] for each in status["volumes"]}
    if status.get("cluster"):
        # Only its own nodes answer for a volume in files, which has no id.
        listed = session.client.run(ClusterList())["volumes"]
        names.update(each["name"] for each in listed if each["id"])
    return sorted(names)


def _print_table(session: Session, rows: list[tuple[str, ...]]) -> None:
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        session.data("  ".join(map(str.ljust, row, widths)).rstrip())


def _row(each: dict[str, Any]) -> tuple[str, ...]:
    flaw = "damaged" if each["damaged"] else "unverified" if each.get("doubted") else ""
    nodes = ", ".join(each["nodes"])
    suspect_on = each.get("suspect_on", [])
    if suspect_on:
        nodes += f"; suspect on {', '.join(suspect_on)}"
    if flaw == "damaged" or (flaw and not suspect_on):
        nodes += f"; {flaw} on this node"
    sizes = (each["used_bytes"], each["freed_bytes"])
    shown = ("-" if size is None else format_size(size) for size in sizes)
    return each["name"], format_time(each["made_at_s"]), nodes, *shown


@snapshot.command(cls=_WithName)
@parameters.volume
@_NAME
@_DIRECTORY
@click.option(
    "--partition",
    metavar="N",
    type=click.IntRange(min=1),
    help="The partition to mount, if several hold a filesystem.",
)
@click.option("--allow-nonempty", is_flag=True, help="Mount even if that hides files in DIR.")
@pass_session
def mount(
    session: Session,
    volume: str,
    name: str,
    directory: str,
    partition: int | None,
    allow_nonempty: bool,
) -> None:
    """Mount the snapshot NAME read-only at DIR, to copy files out of it.

    Run it as root on a node with a replica, even while VOL is mounted. It needs FUSE and loop
    devices. The filesystem's journal is replayed into a temporary file in $TMPDIR or /var/tmp, so
    every synced file is there and the snapshot does not change.

    A background process serves the mount until `umount DIR` or `replctl snapshot umount DIR`.
    Meanwhile the snapshot cannot be deleted. If the daemon stops, reads wait for 60 s, and then
    fail until it is back.
    """
    from repl.attach.host import shell
    from repl.attach.host.host import Host
    from repl.attach.mount import image
    from repl.attach.operations import attachments

    export = f"{volume}@{name}"
    attachments(session.client).check_allowed()
    image.check_possible(export)
    source = _connect(session, volume, name)
    done = image.mount(Host(), source, export, directory, partition, allow_nonempty=allow_nonempty)
    session.done(
        {"volume": volume, "name": name, **dataclasses.asdict(done)},
        f"Snapshot {name} of {volume} is mounted read-only on {done.directory}.",
    )
    session.say(f"Afterwards:  {shell.command('replctl', 'snapshot', 'umount', done.directory)}")


def _connect(session: Session, volume: str, name: str) -> ExportImage:
    from repl.attach.client.connect import NoConnection
    from repl.attach.client.export_image import ExportImage
    from repl.attach.daemon_volumes import DaemonVolumes
    from repl.cli.terminal import Terminal

    session.client.volume_here(volume)
    found = find_to_read(session.client, volume, name, Terminal(session).warn)
    address = DaemonVolumes(session.client).address(volume)
    descriptions = [export_description(found["id"])]
    if session.client.status()["node"] in found.get("suspect_on", ()):
        session.say(f"Warning: this copy of {volume}@{name} is suspect. Check what you copy.")
        descriptions.append(export_description(found["id"], is_suspect=True))
    try:
        return ExportImage(address, f"{volume}@{name}", *descriptions)
    except NoConnection as error:
        listing = session.client.run(SnapshotList(), volume)
        raise Refused(
            f"Cannot read snapshot {name} of {volume} on this node.",
            str(error),
            f"see which nodes hold it:  replctl snapshot list {volume}",
            code="SNAPSHOT_FAILED" if listing["node"] in found["nodes"] else "SNAPSHOT_NOT_HELD",
        ) from error


@snapshot.command()
@_DIRECTORY
@pass_session
def umount(session: Session, directory: str) -> None:
    """Unmount the snapshot at DIR. This needs no daemon, and a plain `umount DIR` does the same."""
    from repl.attach.host.host import Host
    from repl.attach.mount import image
    from repl.attach.operations import attachments

    attachments(session.client).check_allowed()
    done = image.umount(Host(), directory)
    volume, _, name = done.image.partition("@")
    what = f"Snapshot {name} of {volume}" if name else f"Backup {volume.removeprefix('backup-')}"
    kept = f"another mount, a container or a program still uses {done.device}, and so the snapshot"
    session.done(
        {
            "volume": volume,
            "name": name,
            "directory": done.directory,
            "warnings": [] if done.released else [kept],
        },
        f"{what} is unmounted from {done.directory}.",
    )


@snapshot.command(cls=_WithName)
@parameters.volume
@_NAME
@pass_session
def delete(session: Session, volume: str, name: str) -> None:
    """Delete the snapshot NAME on all nodes. Its space is freed in the background."""
    doubt = doubt_of_deletion(session.client, volume, name)
    reply = session.client.run(SnapshotDelete(name=name), volume)
    reply["reason"] = f"{reply['reason']} {doubt}".strip()
    session.object(reply)
    session.say(f"Snapshot {name} of {volume} is deleted. {reply['reason']}".rstrip())


@snapshot.command(cls=_WithName)
@parameters.volume
@click.argument("name", metavar="NAME", type=parameters.SNAPSHOT, required=False)
@click.option("--confirm", metavar="VOL", help="The volume's name, to confirm without a prompt.")
@click.option(
    "--abandon",
    is_flag=True,
    help="Instead of NAME: abandon a rollback that cannot finish. VOL is then served with a "
    "mixture of old and new blocks, which may damage its files.",
)
@previews.DRY_RUN
@pass_session
def rollback(
    session: Session,
    volume: str,
    name: str | None,
    confirm: str | None,
    abandon: bool,
    dry_run: bool,
) -> None:
    """Roll VOL back to the snapshot NAME, on all its nodes.

    First stop the volume's services and clients. No snapshot is deleted. The present data is first
    saved as a new snapshot, so you can undo the rollback. If this command is interrupted, the
    rollback continues.
    """
    from repl.cli import lost, overwrites
    from repl.cli.commands.grow import size_hint
    from repl.cli.progress_line import ProgressLine
    from repl.cli.targets import same_history, same_volume, unchanged
    from repl.cluster.catalogue.requests.consequences import rollback_to

    if abandon == (name is not None):
        why = "it needs either the name of a snapshot or --abandon"
        raise UsageError(f"Cannot roll {volume} back.", why, f"replctl snapshot list {volume}")
    targets = [] if abandon else [_find(session, volume, name)]
    stake = rollback_to(volume, name or "", targets)
    check = SnapshotRollback(name=name or "", abandon=abandon, dry_run=True)
    command = f"replctl snapshot rollback {volume} {name or '--abandon'} --confirm {volume}"
    has_lost = not abandon and lost.warn_of_undo(session.client, volume)
    if dry_run:
        previews.show(session, overwrites.dry_run(session.client, stake, check))
        return

    def identify() -> object:
        return None if abandon else _find(session, volume, name)["id"]

    with (
        same_volume(session.client, volume, confirm),
        same_history(session.client, volume, confirm),
        unchanged(f"the snapshot {name}", confirm, identify),
    ):
        previews.confirm(
            volume,
            confirm,
            command,
            lambda: overwrites.describe_stake(session.client, stake, check),
        )
    overwrites.warn_of_group(session, volume)
    request = SnapshotRollback(name=name or "", abandon=abandon)
    with ProgressLine(plain=True) as line:
        while not (reply := session.client.run(request, volume))["done"]:
            if (state := reply["rollback"]) and state["total_bytes"]:
                share = state["done_bytes"] / state["total_bytes"]
                line.show(volume, describe_rollback(state), 100 * share)
            if ticket := reply.get("ticket"):  # release 0.5 gives none
                request = SnapshotRollback(name=ticket)
    session.object(reply)
    session.say(f"{volume} is rolled back to {name}." if name else f"{volume} is served as it is.")
    if name and (hint := size_hint(session, volume, targets[0]["size_bytes"])):
        session.say(hint)
    if reply["undo"]:
        session.say(lost.way_back(volume, reply["undo"], has_lost))


def _find(session: Session, volume: str, name: str | None) -> dict[str, Any]:
    return find_snapshot(session.client.run(SnapshotList(), volume), volume, name)
