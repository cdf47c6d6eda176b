"""Calls of libvirt, through `virsh`.

libvirt has the guest locked while it waits for the hook. So the hook may only use `set_token_soon`.
"""

from __future__ import annotations

import subprocess
from pathlib import Path
from typing import Final

from repl.libvirt.domain import NAMESPACE, Domain, read_domain
from repl.messages.errors import Refused, TimedOut, UsageError
from repl.messages.sanitize import one_line

TIMEOUT_S: Final = 60.0
_VIRSH: Final = ("virsh", "--connect", "qemu:///system")
_LIST_GUESTS: Final = f"{' '.join(_VIRSH)} list --all"
#: Gets a file, a token and a command. It leaves a process that repeats the command until it
#: succeeds, or until the file no longer has the token, as after a failed start. One attempt waits
#: 30 s for libvirt's lock, and the restore of a large guest holds that for longer.
_REPEAT: Final = """
file=$1 token=$2
shift 2
for attempt in $(seq 60); do
    [ "$(cat "$file")" = "$token" ] || break
    "$@" && break
    sleep 1
done &
"""


def find_guest(name: str) -> Domain:
    """Return the guest with this name or UUID. Raises ReplError."""
    what = f"Cannot read the definition of the guest {name!r}."
    advice = f"define the guest on this node, or see:  {_LIST_GUESTS}"
    domain = read_domain(_run([*_VIRSH, "dumpxml", "--domain", name], what, advice))
    if name not in (domain.name, domain.uuid):
        # virsh reads a number as the id of a running guest first.
        why = f"libvirt takes it for the guest {domain.argument}"
        raise UsageError(what, why, f"give the guest's UUID:  {_LIST_GUESTS} --uuid --name")
    return domain


def set_token(domain: Domain, token: str) -> None:
    """Put the token into the XML of a running guest. Raises ReplError."""
    what = f"Cannot give the guest {domain.argument} a new token."
    advice = f"it must run here, and no migration may be under way:  {_LIST_GUESTS}"
    _run(_setting(domain, token), what, advice)


def set_token_soon(domain: Domain, token: str, stored_in: Path) -> None:
    """Do as `set_token` once libvirt has started the guest, and return at once.

    A failure is not reported here. The guest's first migration is then refused, with the remedy.
    """
    subprocess.run(
        ["/bin/sh", "-c", _REPEAT, "repl-token", stored_in, token, *_setting(domain, token)],
        # libvirt waits until the hook's pipes are closed.
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        cwd="/",
        start_new_session=True,
        check=False,
    )


def _setting(domain: Domain, token: str) -> list[str]:
    element = ["--uri", NAMESPACE, "--key", "repl", "--set", f"<token>{token}</token>"]
    return [*_VIRSH, "metadata", "--domain", domain.uuid, "--live", *element]


def _run(command: list[str], what: str, advice: str) -> bytes:
    """Return the output of virsh. Raises ReplError, with `advice` if libvirt refuses."""
    try:
        done = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, timeout=TIMEOUT_S, check=False
        )
    except OSError as error:
        why = f"virsh does not run: {error.strerror}"
        raise Refused(what, why, "apt-get install libvirt-clients", code="TOOL_MISSING") from error
    except subprocess.TimeoutExpired:
        raise TimedOut(what, "libvirt does not answer", "systemctl status libvirtd") from None
    if done.returncode != 0:
        raise UsageError(what, one_line(done.stderr.decode(errors="replace")), advice)
    return done.stdout
