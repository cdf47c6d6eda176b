"""`replctl detach-all`: unmount and detach every volume of this node, before its daemon stops."""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor

import click

from repl.attach.attachments import Attachments
from repl.attach.host import systemd
from repl.cli.commands.attach import attachments
from repl.cli.output import Session, pass_session
from repl.errors import ReplError


@click.command("detach-all")
@click.option(
    "--if-stopping",
    "unit",
    metavar="UNIT",
    help="For ExecStop= of the daemon's systemd unit: if UNIT is only being restarted, sync the "
    "filesystems and leave them mounted.",
)
@pass_session
def detach_all(session: Session, unit: str | None) -> None:
    """Unmount and detach every volume of this node; run it before the daemon stops.

    A device that is still in use after 10 s is synced and then force-detached.
    """
    here = attachments(session)
    here.check_allowed()
    if unit is not None:
        if systemd.job_of(unit) != "stop":
            # systemd also runs ExecStop= after the daemon has exited. A sync would then hang.
            if os.environ.get("MAINPID"):
                here.sync_filesystems()
            session.done({"detached": []}, f"{unit} is not being stopped; the volumes stay.")
            return
        systemd.stop_attachments_of(unit)
    volumes = _release_all(here)
    session.done({"detached": volumes}, "No volume is attached on this node any more.")


def _release_all(here: Attachments) -> list[str]:
    """Release all volumes side by side, so that a stuck one delays no other. Raises ReplError."""
    volumes = here.recorded()
    with ThreadPoolExecutor(max(len(volumes), 1)) as pool:
        reasons = list(pool.map(here.release, volumes))
    forced = {volume: why for volume, why in zip(volumes, reasons, strict=True) if why}
    if forced:
        raise ReplError(
            f"Force-detached: {', '.join(forced)}. The last writes may be lost.",
            "; ".join(f"{volume}: {why}" for volume, why in forced.items()),
            "restart the programs that used it, once it is mounted again:  replctl status",
            code="WRITES_LOST",
        )
    return volumes
