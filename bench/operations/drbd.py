"""Disk writes and flushes for each request, beside DRBD's.

Two emulated machines run DRBD with protocol C and internal metadata, and QEMU counts the requests
to their disks. The first one also attaches our volume with the kernel's nbd driver. Each of our
nodes has its backing and its state on an ext4 of its own, whose loop device counts.
"""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path

import click

from bench.contender import Place
from bench.contenders import CONTENDERS
from bench.fio import MIB
from bench.operations.figure import Figure
from tests.e2e.emulated import HOST, EmulatedMachine
from tests.e2e.manual.test_from_drbd import DRBD_CONF, GUEST
from tests.support.attached import own_mounts
from tests.support.own_filesystem import OwnFilesystem

SIZE_BYTES = 512 * MIB
NAMES = ("alpha", "beta")
#: The size of a write, the distance to the next, their number, and whether each is flushed.
LOADS = {
    "4 KiB scattered write": (4096, 4096 * 50021, 500, 0),
    "4 KiB scattered write and flush": (4096, 4096 * 50021, 500, 1),
    "1 MiB sequential write": (MIB, MIB, 32, 0),
}
#: Runs in the guest, at depth 1, and ends with a flush. The guest has neither fio nor `mmap`.
CLIENT = f"""
import ctypes, os, sys
size, distance, count, flushes = map(int, sys.argv[2:])
room = bytearray(b"x" * (size + 4096))
start = -ctypes.addressof(ctypes.c_char.from_buffer(room)) % 4096
fd = os.open(sys.argv[1], os.O_WRONLY | os.O_DIRECT)
for number in range(count):
    os.pwrite(fd, memoryview(room)[start : start + size], number * distance % {SIZE_BYTES})
    if flushes or number == count - 1:
        os.fdatasync(fd)
"""
#: Returns a disk's writes, bytes written and flushes so far.
Counter = Callable[[], tuple[int, int, int]]


def measure(directory: Path) -> list[Figure]:
    """Return each node's counts for each request."""
    if os.geteuid() != 0:
        raise click.UsageError("the figures beside DRBD need root, to mount filesystems")
    with own_mounts(), contextlib.ExitStack() as stack:
        guests = [stack.enter_context(_boot(directory, name)) for name in NAMES]
        _start_drbd(guests)
        client = guests[0]
        figures = _count("DRBD", client, "/dev/drbd0", [partial(_of_guest, g) for g in guests])
        for name in NAMES:
            stack.enter_context(OwnFilesystem.make(directory / name, 4 * SIZE_BYTES))
        place = Place(directory, SIZE_BYTES, is_cached=False)
        nodes = stack.enter_context(CONTENDERS["repl"].serve(place)).nodes
        device = client.ask("attach", [f"{HOST}:{nodes[0].nbd_port}"], "r0", {})
        figures += _count("Ours", client, device, [partial(_of_loop, n.folder) for n in nodes])
    return sorted(figures, key=lambda figure: figure.name)


def _boot(directory: Path, name: str) -> contextlib.AbstractContextManager[EmulatedMachine]:
    image, number = Place(directory, SIZE_BYTES + MIB).backing(name), NAMES.index(name) + 1
    cable = f"addr.type=unix,addr.path={directory}/cable,server={'on' if number == 1 else 'off'}"
    options = [
        *("-drive", f"file={image},if=virtio,format=raw", "-netdev", f"stream,id=peer,{cable}"),
        *("-device", f"virtio-net-pci,netdev=peer,romfile=,mac=02:00:00:00:00:0{number}"),
    ]
    return EmulatedMachine.boot(directory / f"{name}-guest", options, GUEST)


def _start_drbd(guests: list[EmulatedMachine]) -> None:
    """Bring the resource up in sync, with the first guest as its primary."""
    for number, (name, guest) in enumerate(zip(NAMES, guests, strict=True), 1):
        guest.ask("join_network", name, "eth1", f"10.0.0.{number}")
        guest.ask("write", "/etc/drbd.conf", DRBD_CONF.format(meta_disk="internal"))
        guest.ask("run", "mkdir", "-p", "/var/lock", "/var/lib/drbd", "/var/run/drbd")
        guest.ask("run", "bash", "-ec", "drbdadm -- --force create-md r0; drbdadm up r0")
    steps = ("wait-connect", "-- --clear-bitmap new-current-uuid", "primary", "dstate")
    said = guests[0].ask("run", "bash", "-ec", "; ".join(f"drbdadm {step} r0" for step in steps))
    assert "UpToDate/UpToDate" in said, said


def _count(who: str, client: EmulatedMachine, device: str, disks: list[Counter]) -> list[Figure]:
    """Run each load twice, and count the second time, when its blocks are allocated and hot."""
    figures = []
    for title, load in LOADS.items():
        command = (os.path.realpath(sys.executable), "-Bc", CLIENT, device, *map(str, load))
        client.ask("run", *command)
        before = [disk() for disk in disks]
        client.ask("run", *command)
        size_bytes, _, count, _ = load
        units = {"disk writes": count, "bytes ÷ its own": count * size_bytes, "flushes": count}
        for role, disk, earlier in zip(("primary", "secondary"), disks, before, strict=True):
            for (what, unit), old, new in zip(units.items(), earlier, disk(), strict=True):
                figures.append(Figure(f"{title}, {what}, {role}: {who}", [(new - old) / unit]))
    return figures


def _of_guest(guest: EmulatedMachine) -> tuple[int, int, int]:
    (stats,) = (disk["stats"] for disk in guest.monitor("query-blockstats"))
    return stats["wr_operations"], stats["wr_bytes"], stats["flush_operations"]


def _of_loop(mount: Path) -> tuple[int, int, int]:
    number = mount.stat().st_dev
    fields = Path(f"/sys/dev/block/{os.major(number)}:{os.minor(number)}/stat").read_text().split()
    writes, sectors, flushes = (int(fields[index]) for index in (4, 6, 15))
    # The kernel also counts a sync's flush as a write without data.
    return writes - flushes, sectors * 512, flushes
