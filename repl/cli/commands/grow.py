"""`replctl volume grow`: enlarge both replicas, the attached device and its filesystem."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path
from typing import Any, Final

import click

from repl import units
from repl.attach.growth_request import grow_attachment
from repl.cli import names, sizes
from repl.cli.output import Session, pass_session
from repl.errors import DaemonUnreachable, ReplError, UsageError, from_json
from repl.sanitize import one_line

PROGRESS_INTERVAL_S: Final = 5.0
CLIENTS: Final = (
    "An NBD client that is connected now keeps the old size until it reconnects. "
    "A running QEMU must open the disk again, as by a restart of the guest's process."
)


@click.command(context_settings={"ignore_unknown_options": True})
@click.argument("name", metavar="VOL", type=names.VOLUME)
@click.argument("size", metavar="SIZE")
@pass_session
def grow(session: Session, name: str, size: str) -> None:
    """Grow VOL to SIZE, or by +SIZE, while it is in use. Run it on either node.

    It grows both replicas, then the primary's device and a mounted ext4 or XFS. To finish a grow
    that was interrupted, repeat the command with the total size.

    It zeroes whatever the backings hold beyond the old size.
    """
    before = session.client.volume(name)
    if isinstance(before.get("problem"), dict):
        raise from_json(before["problem"])
    before_bytes = int(before["size_bytes"])
    size_bytes = _total_bytes(name, size.strip(), before_bytes)
    if size_bytes > before_bytes:
        old, new = units.format_size(before_bytes), units.format_size(size_bytes)
        session.say(f"Growing {name} from {old} to {new} ({size_bytes} bytes).")
    reply = _await_grown(session, name, size_bytes)
    sentences = [reply["reason"]]
    if reply["volume"]["role"] == "primary" and not _has_attachment(session, name):
        # A daemon that does not run as root cannot see the device.
        run = Path(session.client.socket_path).absolute().parent
        sentences.append(asyncio.run(grow_attachment(run, name, size_bytes)))
    reply |= {
        "before_bytes": before_bytes,
        "reason": " ".join(filter(None, sentences)),
        "clients": CLIENTS,
    }
    if session.as_json:
        session.object(reply)
        return
    session.say(f"{name} has {units.format_size(size_bytes)}.")
    for text in filter(None, (reply["reason"], CLIENTS)):
        session.say(one_line(text))
    if size_bytes > before_bytes:
        session.say(
            f"If the configurations name a size, set it on both nodes:  size = {size_bytes}"
        )


def _total_bytes(name: str, size: str, before_bytes: int) -> int:
    if size.startswith("-"):
        raise UsageError(
            f"Cannot grow {name} by {one_line(size)}.",
            "SIZE is a size such as 20G or +10G, and a volume never shrinks",
            "replctl volume grow --help",
        )
    total: int | str = size
    if size.startswith("+"):
        try:
            total = before_bytes + units.parse_size(size[1:])
        except ValueError as problem:
            raise click.BadParameter(str(problem), param_hint="'SIZE'") from None
    try:
        return sizes.VOLUME_SIZE.convert(total, None, None)
    except click.BadParameter as problem:
        problem.param_hint = "'SIZE'"
        raise


def _await_grown(session: Session, name: str, size_bytes: int) -> dict[str, Any]:
    """Repeat the request until the daemon is done, and show the progress meanwhile."""
    shown_s = 0.0
    while True:
        try:
            reply = session.client.act(name, "grow", {"size_bytes": size_bytes})
        except ReplError as error:
            if isinstance(error, DaemonUnreachable) or error.code == "WORKER_SILENT":
                # With +SIZE, the same command would grow the volume a second time.
                error.next_step += f"\nthen repeat:  replctl volume grow {name} {size_bytes}"
            raise
        if reply["done"]:
            return reply
        growth = reply["volume"].get("growth") or {}
        if time.monotonic() - shown_s >= PROGRESS_INTERVAL_S:
            if growth.get("remaining_bytes"):
                left = units.format_size(growth["remaining_bytes"])
                session.say(f"Zeroing the new space: {left} left.")
                shown_s = time.monotonic()
            elif growth.get("waits_for"):
                session.say(f"Waiting for {one_line(growth['waits_for'])}.")
                shown_s = time.monotonic()


def _has_attachment(session: Session, name: str) -> bool:
    return bool(session.client.volume(name).get("attachment"))
