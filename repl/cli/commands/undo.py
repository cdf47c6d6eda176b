"""`replctl undo`: list, read and delete the versions of a volume that a command has discarded.

The daemon says where a version is. This process then reads the undo file and the backing itself, so
a slow reader costs the volume's worker nothing.
"""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

import click

from repl.api.binding import replaced_part
from repl.api.commands import UndoDelete, UndoList
from repl.cli import parameters
from repl.cli.confirm import confirm_by_name
from repl.cli.output import Session, format_time, pass_session
from repl.cli.targets import same_volume, unchanged
from repl.messages.errors import NoSuchThing, PermissionRefused, Refused, ReplError
from repl.messages.steps import Step, Steps
from repl.messages.units import format_size

if TYPE_CHECKING:
    from repl.disk.undo.version import Version

_NUMBER = click.option(
    "--number",
    metavar="N",
    type=click.IntRange(min=1),
    help="The version, as `undo list` numbers it. The default is the newest.",
)
_PARTIAL = click.option(
    "--partial",
    is_flag=True,
    help="Accept an incomplete version, and provide only its saved blocks.",
)


@dataclass(frozen=True, slots=True)
class Outlook:
    """Whether the version that a command is about to discard will be kept, and a text for that."""

    fits: bool
    text: str


def undo_outlook(session: Session, volume: str, node: str, needed_bytes: int | None) -> Outlook:
    """Tell whether `node` has room for that many overwritten bytes; None if they are unknown."""
    try:
        room = session.client.run(UndoList(), volume).get("rooms", {}).get(node)
    except ReplError:
        room = None  # the daemon is of an earlier release, or the command itself will fail
    if room is None:
        why = f"{node} reports no undo area; it may run an earlier release"
        return Outlook(False, f"NO UNDO: {why}. Save its backing first if you may need it.")
    free = format_size(room["free_bytes"])
    if not room["free_bytes"] or room["free_bytes"] < (needed_bytes or 0):
        needed = f" for up to {format_size(needed_bytes)}" if needed_bytes else ""
        return Outlook(
            False,
            f"NOT ENOUGH SPACE FOR AN UNDO: {node} has {free}{needed}. What does not fit is "
            f"overwritten for good.\nTo free space there, see `replctl undo list {volume}`, the "
            "free space in state_dir, and the volume's undo_size.",
        )
    limit = f", unless more than {free} differ" if needed_bytes is None else ""
    text = f"Undo    {node} keeps the discarded version{limit}: replctl undo list {volume}"
    if room["has_whole"]:
        text += "\n        The version that it keeps now becomes partial."
    return Outlook(True, text)


def _listing(session: Session, volume: str) -> dict[str, Any]:
    """Return this node's versions. The paths in another node's listing mean nothing here."""
    session.client.volume_here(volume)
    return session.client.run(UndoList(), volume)


@click.group(no_args_is_help=False)
def undo() -> None:
    """Get back what a split-brain resolution, a repair or a full resync overwrote.

    Before one of those overwrites a replica, that node saves the old content as a discarded
    version. Run these commands on that node.
    """


@undo.command("list")
@parameters.volume
@pass_session
def list_(session: Session, volume: str) -> None:
    """List the discarded versions of VOL that this node keeps."""
    found = _listing(session, volume)
    if session.as_json:
        session.object(found)
        return
    lines = [line for version in found["versions"] for line in _lines(version)]
    node = found["node"]
    lines = lines or [f"{node} keeps no discarded version of {volume}."]
    room = format_size(found["rooms"][node]["free_bytes"])
    lines.append(f"Free    {room}; undo_size is {format_size(found['bytes_max'])}")
    if found["versions"]:
        partial = "" if found["versions"][-1]["whole"] else " --partial"
        lines.append(f"Next    replctl undo image {volume} FILE{partial}")
    session.data("\n".join(lines))


def _lines(version: dict[str, Any]) -> Iterator[str]:
    head = f"{version['number']:<7} {'whole' if version['whole'] else 'partial'}"
    if version["made_at_s"] is not None:
        head += f", before the {version['cause']} of {format_time(version['made_at_s'])}"
        head += f", {format_size(version['saved_bytes'])} saved"
    yield head
    if not version["whole"]:
        yield f"        {version['why_partial']}"


@undo.command()
@parameters.volume
@click.argument("file", metavar="FILE")
@_NUMBER
@_PARTIAL
@pass_session
def image(session: Session, volume: str, file: str, number: int | None, partial: bool) -> None:
    """Write a discarded version of VOL to FILE, a new sparse raw image.

    With --partial, the blocks that were not saved are holes, and the output lists the others.
    """
    from repl.system.images import write_image
    from repl.system.lifetime import interruptible

    chosen, version = _open(session, volume, number, partial)
    shows_progress = sys.stderr.isatty() and not session.as_json

    def show(offset: int, size_bytes: int) -> None:
        if shows_progress:
            sys.stderr.write(f"{offset * 100 // size_bytes} %\r")

    with _explained(volume, f"Cannot write {file}."), interruptible():
        write_image(version, Path(file), show)
        ranges = list(version.readable_ranges())
        damaged = version.damaged_ranges()
    written = {"file": file, "version": chosen, "ranges": _listed(ranges)}
    session.object(written | {"damaged": _listed(damaged)})
    if version.is_whole:
        session.say(f"{file} is the whole undo version {chosen['number']} of {volume}.")
    else:
        session.say(f"Only these ranges of {file} (offset, length) are from the discarded version:")
        session.data("\n".join(f"{start} {end - start}" for start, end in ranges))
    _warn_of_damage(session, damaged)


def _listed(ranges: Iterable[tuple[int, int]]) -> list[dict[str, int]]:
    return [{"offset": start, "length": end - start} for start, end in ranges]


def _warn_of_damage(session: Session, damaged: list[tuple[int, int]]) -> None:
    if damaged:
        session.say("Warning: these ranges (offset, length) have DAMAGED blocks in this version:")
    for start, end in damaged:
        session.say(f"{start} {end - start}")


@undo.command()
@parameters.volume
@click.argument("path", metavar="SOCKET")
@_NUMBER
@_PARTIAL
@pass_session
def export(session: Session, volume: str, path: str, number: int | None, partial: bool) -> None:
    """Serve a discarded version of VOL read-only over NBD, on a new Unix socket, until Ctrl-C.

    With --partial, a read of a block that was not saved fails.
    """
    import asyncio

    from nbdserver.errors import ListenError
    from repl.disk.undo.export import serve

    chosen, version = _open(session, volume, number, partial)
    uri = f"nbd+unix:///{volume}?socket={quote(os.path.abspath(path))}"

    def announce() -> None:
        damaged = version.damaged_ranges()
        session.object({"uri": uri, "version": chosen, "damaged": _listed(damaged)})
        session.data(uri)
        _warn_of_damage(session, damaged)
        session.say(f"Serving undo version {chosen['number']} of {volume}. Ctrl-C ends it.")

    with _explained(volume, f"Cannot serve the discarded version of {volume}."):
        try:
            asyncio.run(serve(version, volume, Path(path), announce))
        except ListenError as error:
            what = f"Cannot listen on {path}."
            raise ReplError(what, str(error), "name another path", code="UNDO_FILE") from error


@undo.command()
@parameters.volume
@click.argument("number", metavar="N", type=click.IntRange(min=1))
@click.option("--confirm", metavar="VOL", help="The volume's name, to confirm without a prompt.")
@pass_session
def delete(session: Session, volume: str, number: int, confirm: str | None) -> None:
    """Delete the discarded version N of VOL, and free its space."""
    chosen = _choose(_listing(session, volume), number)
    command = f"replctl undo delete {volume} {number} --confirm {volume}"
    stake = "\n".join([*_lines(chosen), "This version is deleted for good."])

    def identify() -> object:
        return _choose(_listing(session, volume), number)["made_at_s"]

    with (
        same_volume(session.client, volume, confirm),
        unchanged(f"undo version {number}", confirm, identify),
    ):
        confirm_by_name(volume, confirm, command, lambda: stake, "the version is deleted for good")
    reply = session.client.run(UndoDelete(number=number), volume)
    session.done(reply, f"Undo version {number} of {volume} is deleted.")


def _choose(found: dict[str, Any], number: int | None) -> dict[str, Any]:
    matches = [each for each in found["versions"] if number in (None, each["number"])]
    if not matches:
        which = "discarded version" if number is None else f"undo version {number}"
        raise NoSuchThing(
            f"{found['node']} keeps no {which} of {found['volume']}.",
            "a version is kept on the node whose replica was overwritten",
            Step(command=f"replctl undo list {found['volume']}", where="each node"),
            code="NO_SUCH_VERSION",
        )
    chosen: dict[str, Any] = matches[-1]
    return chosen


def _open(
    session: Session, volume: str, number: int | None, partial: bool
) -> tuple[dict[str, Any], Version]:
    from repl.disk.undo.version import Version

    found = _listing(session, volume)
    chosen = _choose(found, number)
    if not (chosen["whole"] or partial):
        raise Refused(
            f"Undo version {chosen['number']} of {volume} is no longer whole.",
            chosen["why_partial"],
            "to get the blocks that were saved until then, add --partial",
            code="UNDO_PARTIAL",
        )
    with _explained(volume, f"Cannot read undo version {chosen['number']} of {volume}."):
        version = Version(chosen["path"], found["backing"] if chosen["whole"] else None)
    # The path has only the volume's name and the number, and both can have passed on by now.
    if _choose(_listing(session, volume), chosen["number"])["made_at_s"] != chosen["made_at_s"]:
        raise replaced_part(f"Undo version {chosen['number']}", f"replctl undo list {volume}")
    return chosen, version


@contextlib.contextmanager
def _explained(volume: str, what: str) -> Iterator[None]:
    from repl.disk.delta.format import Damaged
    from repl.disk.undo.version import VersionGone

    try:
        yield
    except VersionGone as error:
        listing = f"replctl undo list {volume}"
        raise Refused(what, error.strerror or "", listing, code="UNDO_PARTIAL") from error
    except Damaged as error:
        next_step: Steps = Step(
            "to read the blocks that are intact", f"replctl undo export {volume} SOCKET"
        )
        raise ReplError(what, error.strerror or "", next_step, code="UNDO_FILE") from error
    except PermissionError as error:
        next_step = "run the command as the user of repld, usually root"
        raise PermissionRefused(what, str(error), next_step) from error
    except FileExistsError as error:
        why = "it exists, and is not overwritten"
        raise Refused(what, why, "name a new file", code="UNDO_FILE") from error
    except OSError as error:
        next_step = "check that path and its free space, and run the command again"
        raise ReplError(what, str(error), next_step, code="UNDO_FILE") from error
