"""What attachments need from systemd: a scope unit for each monitor, and the state of other units.

A monitor runs in a scope of its own, so it outlives the login that started it. The
scope is ordered after the daemon's unit. At shutdown systemd therefore stops the scope first, and
the monitor unmounts its filesystems while the daemon still serves them. For a volume with services
the order is the opposite: the daemon stops the services first, and unmounts in their order.

On a machine that systemd does not run, nothing here starts a program.
"""

from __future__ import annotations

import os
import signal
import subprocess
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from repl.system.files import read_attribute

#: Asks a monitor to unmount and detach. systemd sends it to every process of the scope, so it has
#: to be a signal that the relay and umount ignore.
RELEASE_SIGNAL: Final = signal.SIGWINCH
SCOPE_PREFIX: Final = "repl-attachment-"
MOUNT_PREFIX: Final = "repl-mount@"
#: At shutdown, these stop the guests of Proxmox and libvirt, which need their devices until then.
GUEST_UNITS: Final = ("pve-guests.service", "pve-ha-lrm.service", "libvirt-guests.service")
#: systemd kills a monitor that is still running after this time. `Release` gives up earlier, unless
#: data is still being written.
SCOPE_STOP_TIMEOUT: Final = "10min"
ANSWER_TIMEOUT_S: Final = 20.0
POLL_PAUSE_S: Final = 0.01

Spawn = Callable[[Sequence[str]], subprocess.Popen[bytes]]


def is_running() -> bool:
    """Return whether systemd is process 1 of this process's PID namespace."""
    return read_attribute("/proc/1/comm") == "systemd" and Path("/run/systemd/system").is_dir()


def unit_of(pid: int) -> str:
    """Return the system service or scope that a process belongs to; "" if there is none."""
    return unit_in(read_attribute(f"/proc/{pid}/cgroup")) if is_running() else ""


def unit_in(cgroups: str) -> str:
    """Return the outermost service or scope in the text of /proc/PID/cgroup."""
    for line in cgroups.splitlines():
        _, controller, path = line.split(":", 2)
        if controller in ("", "name=systemd"):
            for name in path.split("/"):
                if name.endswith((".service", ".scope")):
                    return name
    return ""


def scope_options(
    volume: str, daemon_unit: str, caller_unit: str, *, has_services: bool = False
) -> list[str]:
    """Return the properties of a monitor's scope, as options of systemd-run."""
    # A service that mounts the volume, and whatever needs that service, must stop first.
    before = {f"{MOUNT_PREFIX}{volume}.service", *GUEST_UNITS}
    if caller_unit.endswith(".service") and caller_unit != daemon_unit:
        before.add(caller_unit)
    if has_services and daemon_unit:
        before.add(daemon_unit)
    properties = [
        f"Description=Block device of the replicated volume {volume}",
        f"KillSignal={RELEASE_SIGNAL.name}",
        f"TimeoutStopSec={SCOPE_STOP_TIMEOUT}",
        *(f"Before={unit}" for unit in sorted(before)),
        *([f"After={daemon_unit}"] if daemon_unit and not has_services else []),
    ]
    return [f"--property={each}" for each in properties]


def start_in_scope(
    spawn: Spawn,
    command: Sequence[str],
    volume: str,
    daemon_pid: int,
    *,
    has_services: bool = False,
) -> subprocess.Popen[bytes]:
    """Start a monitor in a scope of its own, or as a plain child if systemd provides none.

    The monitor must wait for its input before it does anything: a first attempt may be killed.
    """
    if not is_running():
        return spawn(command)
    unit = f"{SCOPE_PREFIX}{volume}-{os.getpid()}.scope"
    options = scope_options(
        volume, unit_of(daemon_pid), unit_of(os.getpid()), has_services=has_services
    )
    try:
        process = spawn([*in_scope(), f"--unit={unit}", *options, "--", *command])
    except FileNotFoundError:
        return spawn(command)
    deadline_s = time.monotonic() + ANSWER_TIMEOUT_S
    while process.poll() is None and time.monotonic() < deadline_s:
        if unit_of(process.pid) == unit:
            return process
        time.sleep(POLL_PAUSE_S)
    # systemd starts no unit during a shutdown, and none that is ordered after a starting daemon.
    process.kill()
    process.communicate()
    return spawn(command)


def in_scope() -> list[str]:
    """Return the prefix that runs a command outside the caller's unit; empty without systemd."""
    return ["systemd-run", "--scope", "--quiet", "--collect"] if is_running() else []


def job_of(unit: str) -> str:
    """Return the type of a unit's queued or running job ("stop", "restart"...), or ""."""
    for line in _systemctl("list-jobs", "--no-legend", "--full").splitlines():
        words = line.split()
        if len(words) >= 3 and words[1] == unit:
            return words[2]
    return ""


def is_bringing_up(unit: str) -> bool:
    """Return whether systemd is starting or restarting a service, also after a crash."""
    job = job_of(unit)
    if job:
        return job != "stop"
    # Between a crash and the restart there is no job.
    return _property(unit, "ActiveState") in ("activating", "deactivating")


def is_shutting_down() -> bool:
    """Return whether the machine is on its way to a reboot or a power-off."""
    return job_of("shutdown.target") == "start"


def is_stopping_own_scope() -> bool:
    """Return whether systemd is stopping the calling monitor's scope, or is about to."""
    unit = unit_of(os.getpid())
    return unit.startswith(SCOPE_PREFIX) and job_of(unit) == "stop"


def stop_attachments_of(daemon_unit: str) -> None:
    """Stop the mount units and scopes that use a daemon, and wait for them."""
    later = _property(daemon_unit, "Before").split()
    # systemctl queues one job after the other. A scope that came first would start to unmount
    # before the services that need its mount unit are even asked to stop.
    units = [unit for unit in later if unit.startswith(MOUNT_PREFIX)]
    units += [unit for unit in later if unit.startswith(SCOPE_PREFIX)]
    if units:
        # Each has a time limit of its own. One that fails to stop shows that in its state.
        _systemctl("stop", "--", *units, timeout_s=None)


def _property(unit: str, name: str) -> str:
    return _systemctl("show", f"--property={name}", "--value", "--", unit).strip()


def _systemctl(*arguments: str, timeout_s: float | None = ANSWER_TIMEOUT_S) -> str:
    """Return what systemctl prints; "" if it fails."""
    if not is_running():
        return ""
    try:
        done = subprocess.run(
            ["systemctl", *arguments],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=timeout_s,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired):
        return ""
    return done.stdout if done.returncode == 0 else ""
