"""`replctl volume grow`: enlarge the replicas, the attached device and its filesystem."""

from __future__ import annotations

import asyncio
import sys
import time
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import click

from repl.api.client import NODES_AWAY
from repl.api.commands import Grow, GrowStop
from repl.api.schema import VolumeStatus
from repl.api.status import read_volume
from repl.attach.growth_request import GROW_UNMOUNTED, grow_attachment
from repl.cli import parameters
from repl.cli.confirm import confirm_by_name
from repl.cli.output import Session, pass_session
from repl.cli.targets import same_backings, same_volume
from repl.messages import units
from repl.messages.errors import DaemonUnreachable, ReplError, UsageError, from_json
from repl.messages.sanitize import one_line
from repl.messages.steps import Advice, Step

PROGRESS_INTERVAL_S: Final = 5.0
CLIENTS: Final = (
    "An NBD client that is connected now keeps the old size until it reconnects. "
    "A running QEMU must open the disk again, as by a restart of the guest's process."
)


@click.command(context_settings={"ignore_unknown_options": True})
@click.argument("name", metavar="VOL", type=parameters.VOLUME)
@click.argument("size", metavar="SIZE", required=False)
@click.option(
    "--overwrite",
    metavar="NODE",
    type=parameters.NODE,
    multiple=True,
    help="Zero what NODE's backing holds between the old and the new size. Can be repeated.",
)
@click.option(
    "--confirm",
    metavar="VOL",
    help="With --overwrite: the volume's name, to confirm without a prompt.",
)
@click.option("--stop", is_flag=True, help="Without SIZE: stop a grow that is still checking.")
@pass_session
def grow(
    session: Session,
    name: str,
    size: str | None,
    overwrite: tuple[str, ...],
    confirm: str | None,
    stop: bool,
) -> None:
    """Grow VOL to SIZE, or by +SIZE, while it is in use. Run it on any node.

    It grows all replicas, then the primary's device and a mounted ext4 or XFS. To finish a grow
    that was interrupted, repeat the command with the total size.

    It first checks that the backings are blank between the old and the new size. If one is not,
    it refuses and changes nothing.
    """
    if stop and (size is not None or overwrite or confirm is not None):
        raise click.UsageError("--stop cannot be combined with SIZE or another option.")
    if stop:
        session.done(session.client.run(GrowStop(), name), "")
        return
    if size is None:
        raise click.UsageError("Missing argument 'SIZE'.")
    if confirm is not None and not overwrite:
        raise UsageError(
            "--confirm needs --overwrite NODE.",
            "growing into blank space loses nothing and needs no confirmation",
            f"replctl volume grow {name} {one_line(size)}",
        )
    before = session.client.volume(name)
    if isinstance(before.get("problem"), dict):
        raise from_json(before["problem"])
    before_bytes = int(before["size_bytes"])
    size_bytes = _total_bytes(name, size.strip(), before_bytes)
    request: dict[str, Any] = {"size_bytes": size_bytes}
    if overwrite:
        with (
            same_volume(session.client, name, confirm),
            same_backings(session.client, name, confirm),
        ):
            _confirm(name, overwrite, confirm, before_bytes, size_bytes)
        request["overwrite"] = ",".join(overwrite)
    elif sys.stdin.isatty() and sys.stderr.isatty():
        # Only a terminal is refused beside a peer of release 0.2: scripts must keep working.
        request["strict"] = True
    if size_bytes > before_bytes:
        old, new = units.format_size(before_bytes), units.format_size(size_bytes)
        session.say(f"Growing {name} from {old} to {new} ({size_bytes} bytes).")
    try:
        reply = _await_grown(session, name, request)
        sentences = [reply["reason"]]
        is_primary = reply["volume"]["role"] == "primary" and "answered_by" not in before
        if is_primary and not session.client.volume(name).get("attachment"):
            # A daemon that does not run as root cannot see the device.
            run = Path(session.client.socket_path).absolute().parent
            sentences.append(asyncio.run(grow_attachment(run, name, size_bytes)))
    except ReplError as error:
        error.advice = Advice(*(_beside_owner(each, read_volume(before)) for each in error.advice))
        raise
    reply |= {
        "before_bytes": before_bytes,
        "reason": " ".join(filter(None, sentences)),
        "clients": CLIENTS,
    }
    session.object(reply)
    session.say(f"{name} has {units.format_size(size_bytes)}.")
    for text in filter(None, (reply["reason"], CLIENTS)):
        session.say(one_line(text))
    if size_bytes > before_bytes and not before.get("in_catalogue"):
        session.say(
            f"If the configurations name a size, set it on both nodes:  size = {size_bytes}"
        )


def _beside_owner(step: Step, volume: VolumeStatus) -> Step:
    """Adapt the monitor's step that unmounts, if the daemon or Pacemaker would mount it again."""
    # An older peer's step is only words, which begin with its name.
    place, unmounts, _rest = step.words.partition(GROW_UNMOUNTED)
    if not unmounts:
        return step
    if (failover := volume.get("failover")) and failover["engine"] == "pacemaker":
        return replace(
            step, words=f"stop its users with the cluster in maintenance, and {step.words}"
        )
    entries = services["entries"] if (services := volume.get("services")) else []
    leader = group["leader"] if (group := volume.get("group")) else volume["name"]
    is_mounted = any(e["service"].startswith("mount:") and "volume" not in e for e in entries)
    if not is_mounted and leader == volume["name"]:
        return step
    restart = f"replctl services stop {leader} && replctl services start {leader}"
    words = f"{place}let the daemon grow it unmounted, which interrupts the services"
    return replace(step, words=words, command=restart)


def _confirm(name: str, nodes: tuple[str, ...], given: str | None, start: int, end: int) -> None:
    options = "".join(f" --overwrite {node}" for node in nodes)
    stake = (
        f"On {' and '.join(nodes)}, whatever the backing of {name} holds from byte {start} to byte "
        f"{end} is zeroed. No undo version keeps it."
    )
    command = f"replctl volume grow {name} {end}{options} --confirm {name}"
    confirm_by_name(name, given, command, lambda: stake)


def _total_bytes(name: str, size: str, before_bytes: int) -> int:
    if size.startswith("-"):
        raise UsageError(
            f"Cannot grow {name} by {one_line(size)}.",
            "SIZE is a size such as 20G or +10G, and a volume never shrinks",
            "replctl volume grow --help",
        )
    try:
        total = before_bytes + units.parse_size(size[1:]) if size.startswith("+") else size
        return parameters.volume_size(total)
    except ValueError as problem:
        raise click.BadParameter(str(problem), param_hint="'SIZE'") from None


def _await_grown(session: Session, name: str, request: dict[str, Any]) -> dict[str, Any]:
    """Repeat the request until the daemon is done, and show the progress meanwhile."""
    shown_s, size_bytes = 0.0, request["size_bytes"]
    while True:
        try:
            reply = session.client.run(Grow(**request), name)
        except ReplError as error:
            if isinstance(error, DaemonUnreachable) or error.code in ("WORKER_SILENT", *NODES_AWAY):
                # With +SIZE, the same command would grow the volume a second time.
                error.advice += f"then repeat:  replctl volume grow {name} {size_bytes}"
            raise
        if reply["done"]:
            return reply
        growth = reply["volume"].get("growth") or {}
        if time.monotonic() - shown_s >= PROGRESS_INTERVAL_S:
            if growth.get("remaining_bytes"):
                left = units.format_size(growth["remaining_bytes"])
                work = "Checking" if growth.get("checking") else "Zeroing"
                session.say(f"{work} the new space: {left} left.")
                shown_s = time.monotonic()
            elif growth.get("waits_for"):
                session.say(f"Waiting for {one_line(growth['waits_for'])}.")
                shown_s = time.monotonic()


def size_hint(session: Session, name: str, former_bytes: int) -> str:
    """Return what to do after a volume has got data from when it was smaller, or else ""."""
    if (size_bytes := session.client.volume(name)["size_bytes"]) <= former_bytes:
        return ""
    return (
        f"That data fills {units.format_size(former_bytes)} of {units.format_size(size_bytes)}, so "
        "a filesystem on it has its former size. A `mount:` service grows it. Otherwise mount it, "
        f"and then:  replctl volume grow {name} {size_bytes}"
    )
