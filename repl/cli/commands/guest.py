"""`replctl guest`: libvirt's hook, and the takeover of a guest's disks."""

from __future__ import annotations

import shlex
import subprocess
import sys
from pathlib import Path
from typing import Final

import click

from repl.cli.confirm import confirm_by_name
from repl.cli.output import Session, pass_session, report
from repl.libvirt.arrivals import Arrivals
from repl.libvirt.disks import GuestDisks
from repl.libvirt.domain import Domain, read_domain, with_token
from repl.messages.errors import Refused, TimedOut, UsageError
from repl.messages.sanitize import one_line

VIRSH_TIMEOUT_S: Final = 60.0
_LIST_GUESTS: Final = "virsh --connect qemu:///system list --all"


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
    node can write to its volumes. If it still runs on another node, its disks fail there, and its
    unsynced writes are lost. If it runs on this node, it is not disturbed.
    """
    domain = _ask_libvirt(name)
    disks = GuestDisks(session.client, _run_folder(session), domain)
    volumes = disks.volumes()
    if not volumes:
        raise UsageError(
            f"The guest {domain.argument} has no volume as a disk.",
            f"none of its disks is in {_run_folder(session)}/devices",
            f"virsh domblklist {domain.argument}",
        )
    listed = ", ".join(volumes)
    loss = f"any other node that has {listed} attached loses its device and its unsynced writes"
    command = f"replctl guest take-over --confirm={shlex.quote(name)} -- {shlex.quote(name)}"
    if name == domain.argument:
        command = f"replctl guest take-over {name} --confirm {name}"
    confirm_by_name(name, confirm, command, lambda: f"After this, {loss}.", loss, kind="guest")
    disks.take_over()
    result = {"guest": domain.name, "uuid": domain.uuid, "volumes": volumes}
    session.done(result, f"Only this node holds {listed} now.")


@guest.command()
@click.argument("operation", type=click.Choice(["migrate", "prepare", "release"]))
@click.option(
    "--definitions",
    metavar="DIR",
    type=click.Path(path_type=Path),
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
        disks.attach(is_migration=arrivals.take(domain))
    elif operation == "release":
        failures = disks.release()
        for failure in failures[:-1]:
            report(failure, as_json=False)
        if failures:
            raise failures[-1]
    elif disks.volumes():
        # libvirt continues with the XML that the hook prints, or else with its own.
        sys.stdout.buffer.write(with_token(xml, arrivals.announce(domain)))


def _run_folder(session: Session) -> Path:
    return Path(session.client.socket_path).absolute().parent


def _ask_libvirt(name: str) -> Domain:
    """Return the guest with this name or UUID. The hook must not call this: libvirt awaits it."""
    what = f"Cannot read the definition of the guest {name!r}."
    try:
        done = subprocess.run(
            ["virsh", "--connect", "qemu:///system", "dumpxml", "--domain", name],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=VIRSH_TIMEOUT_S,
            check=False,
        )
    except OSError as error:
        why = f"virsh does not run: {error.strerror}"
        raise Refused(what, why, "apt-get install libvirt-clients", code="TOOL_MISSING") from error
    except subprocess.TimeoutExpired:
        raise TimedOut(what, "libvirt does not answer", "systemctl status libvirtd") from None
    if done.returncode != 0:
        why = one_line(done.stderr.decode(errors="replace"))
        raise UsageError(what, why, f"define the guest on this node, or see:  {_LIST_GUESTS}")
    domain = read_domain(done.stdout)
    if name not in (domain.name, domain.uuid):
        # virsh reads a number as the id of a running guest first.
        why = f"libvirt takes it for the guest {domain.argument}"
        raise UsageError(what, why, f"give the guest's UUID:  {_LIST_GUESTS} --uuid --name")
    return domain
