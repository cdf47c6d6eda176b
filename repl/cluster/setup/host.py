"""What `join` needs from the machine that it runs on: programs, addresses and systemd."""

from __future__ import annotations

import contextlib
import errno
import os
import re
import shlex
import shutil
import socket
import subprocess
import sys
import sysconfig
from collections.abc import Sequence
from pathlib import Path

from repl.cluster.setup.description import Machine
from repl.messages.errors import Refused, ReplError
from repl.messages.steps import Advice, Step

VERSION_TIMEOUT_S = 20.0
CONNECT_TIMEOUT_S = 0.5
_SYSTEM_PATH = ("/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin")
#: A path that needs no quoting, in a unit or in a shell command inside a unit.
_PLAIN_PATH = re.compile(r"[\w/.+@-]+")


def find_program(name: str, image: Path | None) -> str:
    """Return a program's absolute path. Raises Refused.

    For an `image`, return its path there. If it is missing, return the bare name: it may be
    installed later.
    """
    folders = [*os.get_exec_path(), sysconfig.get_path("scripts"), *_SYSTEM_PATH]
    if name != "etcd" and Path(sys.argv[0]).name == "replctl":
        folders.insert(0, str(Path(sys.argv[0]).resolve().parent))
    for folder in filter(os.path.isabs, folders):
        if shutil.which(f"{image or ''}{folder}/{name}"):
            return os.path.join(folder, name)
    if image is not None:
        return name
    install = "apt install etcd-server" if name == "etcd" else "pip install ."
    raise Refused(
        f"{name} is not installed.",
        "it is not on PATH; nothing was changed",
        f"install it, then join again:  {install}",
        code="TOOL_MISSING",
    )


def etcd_version() -> tuple[int, int] | None:
    """Return the major and minor version of the installed etcd; None if it does not say."""
    machine = os.uname().machine
    # Some builds do not even print their version on these processors without the variable.
    arch = "arm64" if machine == "aarch64" else "arm" if machine.startswith("arm") else machine
    try:
        printed = subprocess.run(
            [find_program("etcd", None), "--version"],
            env={"PATH": os.environ.get("PATH", os.defpath), "ETCD_UNSUPPORTED_ARCH": arch},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=VERSION_TIMEOUT_S,
        ).stdout
    except (OSError, subprocess.TimeoutExpired):
        return None
    found = re.search(rb"^etcd Version: (\d+)\.(\d+)\.", printed, re.MULTILINE)
    return (int(found[1]), int(found[2])) if found else None


def has_packaged_units(root: Path, image: Path | None) -> bool:
    """Return whether the programs in use are those of a package that has its own units."""
    units = (root / folder / "systemd/system/repld.service" for folder in ("usr/lib", "lib"))
    if not any(unit.exists() for unit in units):
        return False
    return find_program("repld", image) in ("/usr/bin/repld", "/bin/repld")


def with_programs(unit: str, programs: dict[str, str]) -> str:
    """Return a unit whose commands name the programs by their paths. Raises Refused."""
    for path in programs.values():
        if not _PLAIN_PATH.fullmatch(path):
            raise Refused(
                f"The units cannot run {path!r}.",
                "its path has a space or another special character",
                "install it under a plain path:  python3 -m venv /opt/repl",
                code="TOOL_MISSING",
            )
    word = re.compile(rf"(?<=[-=+!' ])({'|'.join(programs)})(?= )")
    return "".join(
        word.sub(lambda found: programs[found[1]], line) if line.startswith("Exec") else line
        for line in unit.splitlines(keepends=True)
    )


def check_address(machine: Machine, free_ports: Sequence[int]) -> None:
    """Raise Refused unless this machine has the address, and can listen on the ports."""
    family = socket.AF_INET6 if ":" in machine.address else socket.AF_INET
    for port in (0, *free_ports):
        try:
            with socket.socket(family) as probe:
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                probe.bind((machine.address, port))
        except OSError as failure:
            if failure.errno == errno.EADDRINUSE:
                raise Refused(
                    f"Port {port} of {machine.address} is in use.",
                    f"{machine.name} needs it; nothing was changed",
                    Step("stop the program that uses that port", f"ss -ltnp 'sport = {port}'"),
                    code="ADDRESS_IN_USE",
                ) from failure
            raise Refused(
                f"This bundle is for {machine.name}, at {machine.address}.",
                f"this machine cannot listen on that address: {failure.strerror}",
                "use this machine's own bundle, or check its addresses:  ip -brief address",
                code="CLUSTER_WRONG_MACHINE",
            ) from failure


def is_listening(address: str, port: int) -> bool:
    """Return whether that port accepts a connection."""
    with contextlib.suppress(OSError), socket.create_connection((address, port), CONNECT_TIMEOUT_S):
        return True
    return False


def has_systemd() -> bool:
    """Return whether systemd manages this machine, by the test of sd_booted(3)."""
    return os.path.isdir("/run/systemd/system") and shutil.which("systemctl") is not None


def run_all(commands: Sequence[Sequence[str]]) -> None:
    """Run systemctl commands in turn. The error of one that fails lists those that are left."""
    for index, command in enumerate(commands):
        done = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, text=True, errors="replace"
        )
        if done.returncode:
            left = " && ".join(shlex.join(each) for each in commands[index:])
            raise ReplError(
                f"{shlex.join(command)} has failed.",
                done.stderr.strip() or f"it ended with status {done.returncode}",
                Advice(
                    Step("find the cause", "journalctl -e -u repld -u repl-voter"),
                    Step("then", left),
                ),
                code="CLUSTER_START_FAILED",
            )
