"""Force-detach a device, without waiting for the daemon or for the device's users.

All its requests fail. Every filesystem on it, on its partitions or on a device stacked on it is
shut down and unmounted lazily, and its mount point is made immutable. The device goes when its last
user closes it. Unwritten data is lost, so this is done only to a dead device or on an operator's
command.
"""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Final

from repl.attach.drivers.driver import Driver
from repl.attach.host import partitions, stack
from repl.attach.host.host import CAN_SHUT_DOWN, Host
from repl.attach.host.mounts import Mount
from repl.messages.sanitize import one_line

TOOL_TIMEOUT_S: Final = 5.0

_log = logging.getLogger("repl.attach")


def force_detach(driver: Driver, host: Host, device: Path, *, keeps_mounts: bool = False) -> None:
    """Fail all requests of a device, remove what is on it, and log who still holds it.

    keeps_mounts: leave those filesystems mounted that can be shut down.
    """
    table = host.mounts()
    layers = stack.layers(str(device), table, anywhere=True)
    in_use = host.open_mounted(layers)
    mounted = [mount for mount in table if any(layer.carries(mount) for layer in layers)]
    holders = host.holders([str(device), *(mount.point for mount in mounted)])
    # Listed first: once the device is gone, its number may be given to another one.
    copies = host.mounts_elsewhere(layers)
    bound = stack.binds_of(table, str(device))
    driver.force_detach(device)
    # An unmount does not reach open files or other namespaces, which would read on from the cache.
    for root, mount in [*(("", mount) for mount in reversed(mounted)), *copies]:
        host.shut_down(mount, root)
    # No path leads to a filesystem that another mount hides, or that was unmounted lazily.
    for opened in reversed(in_use):
        host.shut_down_device(opened)
    # Loop and mapper devices are marked for removal while their names are still certain to be
    # theirs. A RAID has no deferred removal.
    raids = [layer for layer in layers if layer.removal[:1] == ("mdadm",)]
    _remove(host, [layer for layer in layers if layer not in raids])
    # A filesystem that was not shut down would go on serving its cache.
    removed = [mount for mount in mounted if not (keeps_mounts and mount.kind in CAN_SHUT_DOWN)]
    host.protect_points(removed)
    for mount in reversed(removed):
        unmount_lazily(host, mount)
    # A bound node keeps no device open, so it would lead to the next device with that number.
    for mount in bound:
        unmount_lazily(host, mount)
    _remove(host, raids)
    partitions.remove_stale(str(device))
    if holders:
        named = ", ".join(holders[:8])
        _log.warning("The device will disappear when these processes close it: %s.", named)


def unmount_lazily(host: Host, mount: Mount) -> None:
    """Unmount lazily, together with whatever is mounted over it on the same directory."""
    point = one_line(mount.point)
    for _ in range(sum(other.point == mount.point for other in host.mounts())):
        if mount not in host.mounts():
            break
        ran = host.run("umount", "--lazy", mount.point, timeout_s=TOOL_TIMEOUT_S)
        if ran.status:
            _log.error("%s could not be unmounted: %s.", point, ran.last_line)
            return
    _log.warning("%s was unmounted; unflushed writes are lost.", point)


def _remove(host: Host, layers: list[stack.Layer]) -> None:
    for layer in reversed(layers):
        if not layer.removal:
            continue
        why = f"{layer.removal[0]} is not installed"
        if host.has(layer.removal[0]):
            ran = host.run(*layer.removal, timeout_s=TOOL_TIMEOUT_S)
            why = ran.last_line if ran.status else ""
        if why:
            _log.error("%s could not be removed: %s.", one_line(layer.shown), why)
