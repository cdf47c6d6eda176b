"""`replctl attach`, `detach` and `detach-all`: volumes as block devices of this node."""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import click

from repl.api.client import Client
from repl.api.commands import ServicesStop
from repl.api.status import read_node
from repl.attach.attachments import Attachments, not_primary
from repl.attach.drivers.driver import NAMES
from repl.attach.host import partitions, systemd
from repl.attach.host.host import Host, logs_to_journal
from repl.attach.monitor.daemon_liveness import DEAD_AFTER_S, listener_pid
from repl.cli import parameters
from repl.cli.commands.switch import act_on_services
from repl.cli.commands.wait import DURATION
from repl.cli.confirm import confirm_by_name
from repl.cli.holding import AnyVolumes
from repl.cli.output import Session, pass_session, write_words
from repl.messages.errors import NoSuchThing, Refused, ReplError
from repl.messages.sanitize import one_line
from repl.system.spawn import own_environment, own_program

dead_after_option = click.option(
    "--dead-after",
    "dead_after_s",
    metavar="S",
    type=DURATION,
    default=str(DEAD_AFTER_S),
    show_default=True,
    help="Force-detach the device when the daemon has been gone for this long.",
)


def take_over_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add --take-over, and its --confirm."""
    take_over = click.option(
        "--take-over",
        is_flag=True,
        help="Take VOL from the node that has it attached. That node's device fails, and its "
        "unsynced writes are lost.",
    )
    confirm = click.option("--confirm", metavar="VOL", help="Confirm --take-over without a prompt.")
    return take_over(confirm(command))


def confirm_take_over(volume: str, given: str | None, command: str) -> None:
    """Raise NotConfirmed unless the operator accepts what --take-over loses."""
    loss = f"the node that has {volume} attached loses its device and its unsynced writes"
    command += f" --take-over --confirm {volume}"
    confirm_by_name(volume, given, command, lambda: f"With --take-over, {loss}.", loss)


def attachments(session: Session, volumes: AnyVolumes | None = None) -> Attachments:
    """Return this node's attachments, whose records are beside the daemon's control socket.

    volumes: has chosen the way to the volume by the time that a monitor starts.
    """
    control = Path(parameters.absolute(session.client.socket_path))

    def start(settings: dict[str, Any]) -> subprocess.Popen[bytes]:
        chosen = {**volumes.settings, "spin": volumes.spin} if volumes else {}
        return _start_monitor(control, settings | chosen)

    return Attachments(control.parent, Host(), start)


def release_left_hold(session: Session, volume: str) -> list[str]:
    """Release the volume if its monitor could not. Return a warning if that fails too."""
    try:
        with attachments(session).locked(volume):
            AnyVolumes(session.client).release_unused(volume)
    except ReplError as error:
        why = f"{error.what.rstrip('.')}: {error.why}"
        return [f"This node may still hold {volume} ({why}). Later, run:  replctl detach {volume}"]
    return []


def _start_monitor(control: Path, settings: dict[str, Any]) -> subprocess.Popen[bytes]:
    """Start a monitor, under systemd in a scope of its own; it answers on `stdout`."""
    command = own_program("repl.cli.guardian")
    volume = settings["volume"]
    has_services = systemd.is_running() and volume in _with_services(Client(str(control)))
    process = systemd.start_in_scope(
        _spawn, command, volume, listener_pid(str(control)), has_services=has_services
    )
    assert process.stdin is not None
    process.stdin.write(json.dumps({**settings, "control": str(control)}).encode() + b"\n")
    process.stdin.close()
    return process


def _with_services(client: Client) -> list[str]:
    """Return the volumes that have services on this node; none if the daemon does not answer."""
    try:
        volumes = read_node(client.status())["volumes"]
    except ReplError:
        return []
    return [
        each["name"] for each in volumes if (found := each.get("services")) and found["entries"]
    ]


def _spawn(command: Sequence[str]) -> subprocess.Popen[bytes]:
    return subprocess.Popen(
        command,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        # Under systemd its log is the journal.
        stderr=None if logs_to_journal() else subprocess.DEVNULL,
        start_new_session=True,
        env=own_environment(),
    )


keep_hold_option = click.option(
    "--keep-hold",
    is_flag=True,
    help="For a program that has acquired VOL for this node, and will release it. Give it to "
    "attach or mount, and to detach.",
)

driver_option = click.option(
    "--way",
    "driver",
    type=click.Choice(NAMES),
    help="The driver to use; by default the best available one.",
)


@click.command()
@parameters.volume
@dead_after_option
@driver_option
@take_over_options
@keep_hold_option
@pass_session
def attach(
    session: Session,
    volume: str,
    dead_after_s: float,
    driver: str | None,
    take_over: bool,
    confirm: str | None,
    keep_hold: bool,
) -> None:
    """Attach VOL as a block device of this node and print its path.

    If VOL is already attached, print the existing path. A node of the cluster that is not the
    primary uses VOL over the network. For a volume in files, a node with a replica must be the
    primary. Its partitions appear as PATHp1, PATHp2 and so on.
    """
    volumes = AnyVolumes(session.client, take_over=take_over, keep=keep_hold)
    here = attachments(session, volumes)
    here.check_allowed()
    if take_over:
        confirm_take_over(volume, confirm, f"replctl attach {volume}")
    with here.locked(volume):
        found = here.find(volume)
        if found is None:
            role = volumes.role(volume)
            if role != "primary":
                raise not_primary(volume, role, f"replctl promote {volume}")
            found = here.attach(
                volume, volumes.address(volume), "attach", dead_after_s, driver or ""
            )
            partitions.scan(Host(), found.device)
    session.object(
        {
            "volume": volume,
            "device": found.device,
            # `way` keeps its two released values: both FUSE drivers count as "nbdfuse".
            "way": "nbdfuse" if found.driver == "fuse" else found.driver,
            "driver": found.driver,
            "new": found.new,
            "frozen": found.frozen or None,
        }
    )
    session.data(found.device)
    if found.frozen:
        session.say(f"{volume} is frozen: {one_line(found.frozen)}.")


@click.command()
@parameters.volume
@click.option("--force", is_flag=True, help="Detach it even if it is in use or frozen.")
@click.option(
    "--release",
    is_flag=True,
    help="Unmount it first. If it is still in use after 10 s, sync it and force-detach it.",
)
@keep_hold_option
@pass_session
def detach(session: Session, volume: str, force: bool, release: bool, keep_hold: bool) -> None:
    """Remove the block device of VOL from this node.

    Refused while the device is mounted or in use. With --force, unflushed writes are lost.
    """
    here = attachments(session)
    here.check_allowed()
    record = here.folder(volume).load()
    if release and not force and volume in here.recorded():
        _release_all(here, [volume])
    else:
        with here.locked(volume, force=force):
            try:
                here.detach(volume, force=force)
            except Refused as refusal:
                is_left = refusal.code == "NOT_ATTACHED" and not keep_hold
                if not (is_left and _release_after_crash(session, volume)):
                    raise
    result: dict[str, Any] = {"volume": volume, "detached": True}
    if record is not None and record.holder and not keep_hold:
        result["warnings"] = release_left_hold(session, volume)
    session.done(result, f"{volume} is detached.")


def _release_after_crash(session: Session, volume: str) -> bool:
    """Return whether this node held the volume. Raises NoSuchThing if a daemon does not know it."""
    try:
        session.client.volume(volume)
    except NoSuchThing:
        raise
    except ReplError:
        # The daemon is unreachable. The caller's NOT_ATTACHED error is still correct.
        return False
    return AnyVolumes(session.client).release_unused(volume)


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

    The volumes' services are stopped first. A device that is still in use after 10 s is synced and
    then force-detached.
    """
    here = attachments(session)
    here.check_allowed()
    if unit is not None and systemd.job_of(unit) != "stop":
        # systemd also runs ExecStop= after the daemon has exited. A sync would then hang.
        if os.environ.get("MAINPID"):
            here.sync_filesystems()
        session.done({"detached": []}, f"{unit} is not being stopped; the volumes stay.")
        return
    _stop_services(session.client)
    if unit is not None:
        systemd.stop_attachments_of(unit)
    volumes = here.recorded()
    _release_all(here, volumes)
    session.done({"detached": volumes}, "No volume is attached on this node any more.")


def _stop_services(client: Client) -> None:
    """Stop the services of all volumes side by side. The daemon then starts none of them again."""

    def stop(volume: str) -> None:
        try:
            act_on_services(client, volume, ServicesStop(closing=True))
        except ReplError as error:  # the devices have to go in any case
            write_words(error.lines())

    volumes = _with_services(client)
    with ThreadPoolExecutor(max(len(volumes), 1)) as pool:
        list(pool.map(stop, volumes))


def _release_all(here: Attachments, volumes: list[str]) -> None:
    """Release the volumes side by side, so that a stuck one delays no other. Raises ReplError."""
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
