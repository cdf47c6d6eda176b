"""`replctl attach`, `detach` and `detach-all`: volumes and snapshots as block devices."""

from __future__ import annotations

from collections.abc import Callable

import click
from click.core import ParameterSource

from repl.attach import operations
from repl.attach.attachments import Attachment
from repl.attach.drivers.driver import FORMER_NAMES, NAMES
from repl.attach.host import stack, udev
from repl.attach.monitor.daemon_liveness import DEAD_AFTER_S, SNAPSHOT_DEAD_AFTER_S
from repl.attach.registry import is_snapshot
from repl.cli import parameters
from repl.cli.commands.wait import DURATION
from repl.cli.confirm import confirm_by_name
from repl.cli.output import Session, pass_session, write_words
from repl.cli.targets import same_holder, same_volume
from repl.cli.terminal import Terminal
from repl.messages.errors import UsageError
from repl.messages.sanitize import one_line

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
        help="Take VOL from the node that has it attached. That node first syncs its device, "
        "which then fails. If it is dead, stuck or still writing, its unsynced writes are lost.",
    )
    confirm = click.option("--confirm", metavar="VOL", help="Confirm --take-over without a prompt.")
    return take_over(confirm(command))


def confirm_take_over(volume: str, given: str | None, command: str) -> None:
    """Raise NotConfirmed unless the operator accepts what --take-over loses."""
    loss = (
        f"the node that has {volume} attached loses its device and any writes that it cannot sync"
    )
    command += f" --take-over --confirm {volume}"
    confirm_by_name(volume, given, command, lambda: f"With --take-over, {loss}.", loss)


keep_hold_option = click.option(
    "--keep-hold",
    is_flag=True,
    help="For a program that has acquired VOL for this node, and will release it. Give it to "
    "attach or mount, and to detach.",
)

driver_option = click.option(
    "--way",
    "driver",
    type=click.Choice([*NAMES, *FORMER_NAMES]),
    help="The driver to use; by default the best available one. nbdfuse means fuse.",
)


@click.command()
@parameters.volume_or_snapshot
@click.option(
    "--no-partitions",
    is_flag=True,
    help="For a virtual machine's disk: make no devices of its partitions, and keep udev from "
    "activating LVM or RAID in it.",
)
@click.option(
    "--hold",
    is_flag=True,
    help="Attach VOL as its holder (the only node that may use it), even if this node is its "
    "primary. The device then survives a failover, and another node can share VOL with --beside.",
)
@click.option(
    "--beside",
    metavar="NODE",
    help="For a live migration to this node: share VOL with NODE, which must be its only holder. "
    "Both can write until one of them detaches.",
)
@dead_after_option
@driver_option
@take_over_options
@keep_hold_option
@pass_session
def attach(
    session: Session,
    volume: str,
    no_partitions: bool,
    hold: bool,
    beside: str | None,
    dead_after_s: float,
    driver: str | None,
    take_over: bool,
    confirm: str | None,
    keep_hold: bool,
) -> None:
    """Attach VOL as a block device of this node and print its path.

    If VOL is already attached, print the existing path. A node of the cluster that is not the
    primary uses VOL over the network. If VOL is defined in configuration files, a node with a
    replica can attach it only as the primary. Its partitions appear as PATHp1, PATHp2 and so on.

    VOL@SNAPSHOT gives a read-only device of that snapshot, on any node of the cluster and beside
    any other user of VOL. If no node serves the snapshot for the time of --dead-after, the device
    is force-detached. For a snapshot, that time is 60 s by default.
    """
    operations.attachments(session.client).check_allowed()
    if is_snapshot(volume):
        _refuse_for_snapshot(volume, {"--take-over": take_over, "--keep-hold": keep_hold})
        _refuse_for_snapshot(volume, {"--hold": hold, "--beside": beside is not None})
        source = click.get_current_context().get_parameter_source("dead_after_s")
        if source is ParameterSource.DEFAULT:
            dead_after_s = SNAPSHOT_DEAD_AFTER_S
        found = operations.attach_snapshot(
            session.client,
            volume,
            dead_after_s,
            driver or "",
            no_partitions=no_partitions,
            warn=Terminal(session).warn,
        )
        _report(session, found)
        return
    if beside == "":
        why = "it needs the node that holds the volume"
        raise UsageError("--beside is empty.", why, f"replctl status {volume}")
    if beside and take_over:
        why = f"--beside keeps the hold of {beside}, and --take-over ends it"
        raise UsageError(
            "--beside cannot be combined with --take-over.", why, "leave out one of the two"
        )
    if take_over:
        command = f"replctl attach {volume}"
        command += " --hold" if hold else ""
        command += " --no-partitions" if no_partitions else ""
        with (
            same_volume(session.client, volume, confirm),
            same_holder(session.client, volume, confirm),
        ):
            confirm_take_over(volume, confirm, command)
    found = operations.attach(
        session.client,
        volume,
        dead_after_s,
        driver or "",
        take_over=take_over,
        keep_hold=keep_hold,
        no_partitions=no_partitions,
        hold=hold,
        beside=beside or "",
    )
    _report(session, found)


def _refuse_for_snapshot(name: str, options: dict[str, bool]) -> None:
    """Raise UsageError if one of these options for a volume's holder is given."""
    for option, is_given in options.items():
        if is_given:
            why = "a snapshot is read-only, so it has no holder"
            raise UsageError(
                f"{option} cannot be combined with {name}.", why, f"leave out {option}"
            )


def _report(session: Session, found: Attachment) -> None:
    volume = found.volume
    warnings = _hiding_warnings(found)
    session.object(
        {
            "volume": volume,
            "device": found.device,
            # `way` keeps its two released values: the fuse driver counts as "nbdfuse".
            "way": "nbdfuse" if found.driver == "fuse" else found.driver,
            "driver": found.driver,
            "new": found.new,
            "frozen": found.frozen or None,
            "no_partitions": found.no_partitions,
            "warnings": warnings,
        }
    )
    session.data(found.device)
    if found.frozen:
        session.say(f"{volume} is frozen: {one_line(found.frozen)}.")
    for warning in warnings:
        session.say(f"Warning: {warning}")


def _hiding_warnings(found: Attachment) -> list[str]:
    """Return why the host may not leave a device alone, although it should."""
    warnings = []
    if (found.no_partitions or is_snapshot(found.volume)) and udev.lacks_rule():
        warnings.append(
            f"udev may activate LVM or RAID in {found.device}, because the rule {udev.RULE_NAME} "
            "is not installed. Copy it from deploy/udev to /etc/udev/rules.d."
        )
    if found.no_partitions and stack.partitions(found.device):
        warnings.append(
            f"{found.device} has partition devices anyway. Stop what uses them, then:  partx "
            f"--delete {found.device}"
        )
    return warnings


@click.command()
@parameters.volume_or_snapshot
@click.option("--force", is_flag=True, help="Detach it even if it is in use or frozen.")
@click.option(
    "--release",
    is_flag=True,
    help="Unmount it first. If it is still in use after 10 s, sync it and force-detach it.",
)
@click.option(
    "--deferred",
    is_flag=True,
    help="If this node holds VOL and cannot detach it now, even because it is in use, succeed "
    "with a warning. The daemon detaches it once it is closed, unless VOL is attached again.",
)
@keep_hold_option
@pass_session
def detach(
    session: Session, volume: str, force: bool, release: bool, deferred: bool, keep_hold: bool
) -> None:
    """Remove the block device of VOL, or of its snapshot, from this node.

    Refused while the device is mounted, or a process has it open. With --force, unflushed writes
    are lost. If this node holds VOL and the primary is away, the daemon completes the release
    later.
    """
    if deferred and keep_hold:
        why = "--deferred ends the hold, and --keep-hold keeps it"
        raise UsageError(
            "--deferred cannot be combined with --keep-hold.", why, "leave out one of the two"
        )
    result = operations.detach(
        session.client, volume, force=force, release=release, keep_hold=keep_hold, deferred=deferred
    )
    state = "detached" if result["detached"] else "still attached"
    session.done(result, f"{volume} is {state}.")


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
    volumes = operations.detach_all(session.client, unit, write_words)
    if volumes is None:
        session.done({"detached": []}, f"{unit} is not being stopped; the volumes stay.")
        return
    session.done({"detached": volumes}, "No volume is attached on this node any more.")
