"""`replctl guest`: libvirt's hook, the takeover of a guest's disks, and its token."""

from __future__ import annotations

import contextlib
import shlex
import sys
from pathlib import Path

import click

from repl.cli import parameters
from repl.cli.confirm import confirm_by_name
from repl.cli.output import Session, pass_session, report
from repl.cli.targets import same_holder, same_volume
from repl.libvirt import virsh
from repl.libvirt.arrivals import Arrivals
from repl.libvirt.disks import GuestDisks
from repl.libvirt.domain import Domain, read_domain, with_token
from repl.messages.errors import UsageError


@click.group(no_args_is_help=False)
def guest() -> None:
    """Manage the volumes that libvirt's guests use as disks."""


@guest.command("take-over")
@click.argument("name", metavar="GUEST")
@click.option("--confirm", metavar="GUEST", help="Confirm without a prompt.")
@pass_session
def take_over(session: Session, name: str, confirm: str | None) -> None:
    """Take all volumes of GUEST from a failed node, so that it can start on this one.

    GUEST is the name or the UUID of a guest that libvirt knows on this node. Afterwards no other
    node can write to its volumes. If it still runs on another node, that node first syncs its
    disks, which then fail. The writes that it cannot sync are lost, and so is what the guest has
    only in its memory. If it runs on this node, it is not disturbed.
    """
    domain = virsh.find_guest(name)
    disks = _disks_with_volumes(session, domain)
    volumes = disks.volumes()
    listed = ", ".join(volumes)
    loss = f"any other node that has {listed} attached loses its device and what it cannot sync"
    command = f"replctl guest take-over --confirm={shlex.quote(name)} -- {shlex.quote(name)}"
    if name == domain.argument:
        command = f"replctl guest take-over {name} --confirm {name}"
    with contextlib.ExitStack() as checks:
        for volume in volumes:
            checks.enter_context(same_volume(session.client, volume, confirm))
            checks.enter_context(same_holder(session.client, volume, confirm))
        confirm_by_name(name, confirm, command, lambda: f"After this, {loss}.", loss, kind="guest")
    disks.take_over()
    result = {"guest": domain.name, "uuid": domain.uuid, "volumes": volumes}
    session.done(result, f"Only this node holds {listed} now.")


@guest.command("renew-token")
@click.argument("name", metavar="GUEST")
@pass_session
def renew_token(session: Session, name: str) -> None:
    """Let GUEST, which runs on this node, migrate after a volume was plugged into it.

    When a guest starts, the libvirt hook marks it and its volumes' devices with a random token. A
    migration is accepted only if those tokens match, which keeps a stale copy of the guest from
    migrating. A device that you add later has no token, so this command gives a new one to the
    guest and to all its present devices. It does not disturb the guest.
    """
    domain = virsh.find_guest(name)
    disks = _disks_with_volumes(session, domain)
    disks.renew_token()
    result = {"guest": domain.name, "uuid": domain.uuid, "volumes": disks.volumes()}
    session.done(result, f"The guest {domain.argument} and its devices have a new token.")


@guest.command()
@click.argument("operation", type=click.Choice(["migrate", "prepare", "release"]))
@click.option(
    "--definitions",
    metavar="DIR",
    type=parameters.PATH,
    default="/etc/libvirt/qemu",
    show_default=True,
    help="The folder in which libvirt stores the definitions of its guests.",
)
@pass_session
def hook(session: Session, operation: str, definitions: Path) -> None:
    """Attach or release the volumes of the guest whose XML is on stdin.

    libvirt runs this command through /etc/libvirt/hooks/qemu.d/repl. It never takes a volume from
    another node.
    """
    xml = sys.stdin.buffer.read()
    domain = read_domain(xml)
    disks = GuestDisks(session.client, _run_folder(session), domain)
    arrivals = Arrivals(_run_folder(session), definitions)
    if operation == "prepare":
        disks.attach(arrivals.take(domain))
    elif operation == "release":
        failures = disks.release()
        for failure in failures[:-1]:
            report(failure, as_json=False)
        if failures:
            raise failures[-1]
    elif disks.volumes():
        # libvirt continues with the XML that the hook prints, or else with its own.
        sys.stdout.buffer.write(with_token(xml, arrivals.announce(domain)))


def _disks_with_volumes(session: Session, domain: Domain) -> GuestDisks:
    disks = GuestDisks(session.client, _run_folder(session), domain)
    if not disks.volumes():
        raise UsageError(
            f"The guest {domain.argument} has no volume as a disk.",
            f"none of its disks is in {_run_folder(session)}/devices",
            f"virsh domblklist {domain.argument}",
        )
    return disks


def _run_folder(session: Session) -> Path:
    return Path(session.client.socket_path).absolute().parent
