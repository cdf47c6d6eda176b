"""How long a volume is out of service when its primary's machine is sick instead of dead.

Each fault lasts until the sample is taken, and all timeouts are the defaults.
"""

from __future__ import annotations

import contextlib
import os
import random
import signal
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from bench.failover.clients import BLOCK_BYTES, Writer
from bench.failover.cluster import serving_cluster
from bench.processes import ContenderBroke
from bench.scale.curves import Figures
from bench.scale.measuring import Sampling
from repl.core.model.failover import LEASE_DEFAULT_S
from tests.e2e.failover_checks import Reader
from tests.support.daemon import Node, wait_for
from tests.support.lab import Lab, LabNode
from tests.support.lab_machine import LabMachine
from tests.support.ledger_client import judge_over_nbd
from tests.support.services import configure, wait_services
from tests.support.sickness import SICKNESSES, Fault

#: The time before a fault is random, so that the fault meets every phase of the checks.
LOAD_S = (1.0, 3.0)
INTERFACE, PORT, ADDRESS = "service0", "service0-port", "10.9.0.9"
MOUNT_POINT = "/srv/data"
#: A service whose process appends to a file on the volume, and notes each success outside it.
APPLICATION = f"""#!/bin/sh
case $1 in
start) setsid --fork flock --nonblock --no-fork /run/application.lock "$0" run >/dev/null 2>&1
       until "$0" monitor; do sleep 0.01; done ;;
stop) "$0" monitor && kill -KILL "-$(cat /run/application.pid)"
      flock /run/application.lock true; rm -f /run/application.pid ;;
monitor) [ -s /run/application.pid ] &&
         grep -qs '^State:.[^Z]' "/proc/$(cat /run/application.pid)/status" ;;
run) echo $$ >/run/application.pid
     while sleep 0.05; do
         began=$(cut -d' ' -f1 /proc/uptime)
         dd if=/dev/zero of={MOUNT_POINT}/file bs={BLOCK_BYTES} count=1 conv=fsync &&
             echo "$began $(cut -d' ' -f1 /proc/uptime)" >>"$0.writes"
     done ;;
esac
"""


def _on(node: Node) -> LabMachine:
    assert isinstance(node, LabNode) and node.machine is not None
    return node.machine


def _run(node: Node, line: str) -> str:
    """Run a line of shell on the node's machine, and return its output."""
    done = _on(node).call("sh", "-c", line)
    if done.returncode:
        raise ContenderBroke(f"{line}: {done.stderr}")
    return str(done.stdout)


def _takeover_s(
    lab: Lab,
    strike: Callable[[], object],
    is_up: Callable[[], object] = lambda: True,
    end: Callable[[], object] = lambda: None,
) -> Figures:
    """Time from `strike` until beta has acknowledged a write, and `is_up`.

    `end` ends a fault that would keep alpha's clients from disconnecting.
    Raises AssertionError if beta lacks a write that alpha acknowledged.
    """
    old, new = Writer(lab.alpha, part=0), Writer(lab.beta, part=1)
    # These writes need new room and new intents.
    fresh = Writer(lab.alpha, part=3)
    with old.client, new.client:
        old.client.wait_acknowledged(1)
        time.sleep(random.uniform(*LOAD_S))
        if new.client.acknowledged:
            raise ContenderBroke("the volume moved before it was meant to")
        began_s = time.monotonic()
        strike()
        with fresh.client:
            new.client.wait_acknowledged(1)
            wait_for(is_up, what="the service is up on beta")
            took_s = time.monotonic() - began_s
            end()
    for writer in (old, new, fresh):
        writer.check_no_errors()
    judge_over_nbd(old, lab.beta.uri())
    return {"s": took_s}


def sick_disk(_folder: Path, name: str) -> Figures:
    """alpha gets one of `SICKNESSES`."""
    faults: list[Fault] = []

    def prepare(lab: Lab, stack: contextlib.ExitStack) -> None:
        # A machine sees only the mounts that were there at its boot.
        machine = _on(lab.alpha)
        machine.power_off()
        faults.append(SICKNESSES[name].prepare(lab.alpha, stack))
        stack.callback(machine.end)
        stack.callback(faults[0].end)
        machine.boot()
        lab.alpha.write_config()

    with serving_cluster(LEASE_DEFAULT_S, prepare=prepare) as lab:
        reader = Reader(lab.alpha)

        def strike() -> None:
            faults[0].begin()
            if SICKNESSES[name].needs_read:
                reader.send()

        return _takeover_s(lab, strike, end=faults[0].end)


def stopped_supervisor(_folder: Path) -> Figures:
    with serving_cluster(LEASE_DEFAULT_S) as lab:
        supervisor = lab.alpha.process
        assert supervisor is not None
        send = supervisor.send_signal
        return _takeover_s(lab, partial(send, signal.SIGSTOP), end=partial(send, signal.SIGCONT))


def stalled_log(folder: Path) -> Figures:
    """The pipe that is beta's standard error is full, and then alpha loses power."""
    pipe = folder / "stderr"
    os.mkfifo(pipe)

    def prepare(lab: Lab, _stack: contextlib.ExitStack) -> None:
        assert isinstance(lab.beta, LabNode)
        lab.beta.wrapper = ("sh", "-c", 'exec "$@" 2>"$0"', str(pipe))

    with (
        open(os.open(pipe, os.O_RDWR | os.O_NONBLOCK), "wb", 0) as unread,
        serving_cluster(LEASE_DEFAULT_S, prepare=prepare) as lab,
    ):
        while unread.write(b"\n"):
            pass
        return _takeover_s(lab, partial(lab.power_off, lab.alpha))


def lost_carrier(_folder: Path) -> Figures:
    """The floating address has an interface of its own, and alpha's loses its carrier."""

    def prepare(lab: Lab, _stack: contextlib.ExitStack) -> None:
        for node in (lab.alpha, lab.beta):
            _run(node, f"ip link add {INTERFACE} up type veth peer {PORT} && ip link set {PORT} up")
            configure(node, f"ip:{ADDRESS}/24 dev {INTERFACE}")

    with serving_cluster(LEASE_DEFAULT_S, prepare=prepare) as lab:
        wait_services(lab.alpha, "running")
        return _takeover_s(
            lab,
            partial(_run, lab.alpha, f"ip link set {PORT} down"),
            partial(_run, lab.beta, f"ip address show to {ADDRESS}"),
        )


def broken_service(_folder: Path, fault: str) -> Figures:
    """Run the shell line `fault` on alpha, and time the application's next write on either node."""

    def prepare(lab: Lab, _stack: contextlib.ExitStack) -> None:
        for node in (lab.alpha, lab.beta):
            program = node.folder / "application"
            program.write_text(APPLICATION)
            program.chmod(0o755)
            _run(node, f"mkdir {MOUNT_POINT}")
            configure(
                node,
                {"service": f"mount:{MOUNT_POINT}", "options": "errors=remount-ro"},
                {"service": f"command:{program}", "monitor": True},
            )

    with serving_cluster(LEASE_DEFAULT_S, prepare=prepare, is_ready=False) as lab:
        wait_services(lab.alpha, "unformatted")
        lab.alpha.ctl_ok("mount", "r0", MOUNT_POINT, "--mkfs", "ext4")
        lab.wait_ready()
        wait_for(partial(_first_write_s, lab, 0.0), what="the application writes")
        time.sleep(random.uniform(*LOAD_S))
        began_s = _uptime_s()
        _run(lab.alpha, fault)
        written_s = wait_for(partial(_first_write_s, lab, _uptime_s()), what="it writes again")
        for node in (lab.alpha, lab.beta):
            # Otherwise the loop device would outlive the machine for a while.
            node.begin_stop()
        for node in (lab.alpha, lab.beta):
            node.await_exit()
        return {"s": written_s - began_s}


def _uptime_s() -> float:
    return float(Path("/proc/uptime").read_text().split()[0])


def _first_write_s(lab: Lab, after_s: float) -> float | None:
    """Return the uptime at the end of the application's first write that began after `after_s`."""
    notes = [node.folder / "application.writes" for node in lab.nodes]
    text = "".join(path.read_text() for path in notes if path.exists())
    lines = map(str.split, text.splitlines())
    return min((float(end) for began, end in lines if float(began) > after_s), default=None)


#: ext4 treats a write to this file as an error that it has found itself.
EXT4_ERROR = (
    f"device=$(findmnt --noheadings --output SOURCE --mountpoint {MOUNT_POINT}) && "
    'echo benchmark >"/sys/fs/ext4/${device##*/}/trigger_fs_error"'
)
DISK_FAULTS = (
    *("reads hang", "syncs hang", "device hangs"),
    *("state frozen", "state and backing frozen", "backing full"),
)
LINES: dict[str, Sampling] = {
    **{name: partial(sick_disk, name=name) for name in DISK_FAULTS},
    "supervisor stopped": stopped_supervisor,
    "peer's log stalled, then power cut": stalled_log,
    "carrier lost": lost_carrier,
    "ext4 read-only": partial(broken_service, fault=EXT4_ERROR),
    "service's process killed": partial(
        broken_service, fault='kill -KILL "-$(cat /run/application.pid)"'
    ),
}
