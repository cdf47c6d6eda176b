"""What uses an attached device on this node, and the commands that free it."""

from __future__ import annotations

from dataclasses import dataclass

from repl.attach.host import mounts, shell, stack
from repl.attach.host.host import Host
from repl.attach.host.mounts import Mount
from repl.messages.errors import Refused
from repl.messages.sanitize import one_line

NAMED_MAX = 8


@dataclass(frozen=True, slots=True)
class Usage:
    """The mounts, swap areas and stacked devices of one device. Processes are not counted."""

    mounted: tuple[Mount, ...]
    #: Swap areas, and stacked devices that an operator has to remove.
    devices: tuple[str, ...]
    #: The commands that end all of it, in an order that works.
    steps: tuple[str, ...]

    @property
    def only_point(self) -> str:
        """The directory, if `replctl umount` of it is all that is needed; else ""."""
        if len(self.steps) == len(self.mounted) == 1 and self.mounted[0].point.isprintable():
            return self.mounted[0].point
        return ""

    @property
    def words(self) -> str:
        """A clause such as "mounted on /a, /b and used by /dev/md0"."""
        clauses = []
        if self.mounted:
            clauses.append(f"mounted on {listed([mount.point for mount in self.mounted])}")
        if self.devices:
            clauses.append(f"used by {listed(list(self.devices))}")
        return " and ".join(clauses)

    def freeing(self) -> str:
        """Return the command line that frees the device."""
        if self.only_point:
            return shell.command("replctl", "umount", self.only_point)
        return shell.chain(*self.steps)

    def demoting(self, volume: str) -> str:
        """Return the command line that frees the device, detaches it and demotes the volume."""
        if self.only_point:
            return f"{self.freeing()} --demote"
        return shell.chain(*self.steps, f"replctl detach {volume}", f"replctl demote {volume}")


def listed(names: list[str]) -> str:
    """Return the first few names on one printable line."""
    return one_line(", ".join(names[:NAMED_MAX]))


def usage_of(host: Host, device: str, below: str = "") -> Usage:
    """Return what uses a device.

    below: a mount point of the device. Only what keeps that directory busy is returned then.
    """
    table = host.mounts()
    layers = stack.layers(device, table)
    mounted = stack.mounts_of(table, device)
    if below:
        target = mounts.at(table, below)
        layers = _above(layers, target)
        mounted = [mount for mount in mounted if any(layer.carries(mount) for layer in layers)]
        mounted += [mount for mount in table if mount.point.startswith(f"{below}/")]
    pending = mounts.with_submounts(table, mounted)
    swaps = [area for area in host.swap_areas() if _is_on(area, layers, pending, below)]
    devices = [*swaps, *(layer.shown for layer in layers if layer.removal)]
    steps = [shell.command("swapoff", area) for area in swaps]
    while True:
        steps += _remove_unused(layers, pending)
        if not pending:
            return Usage(tuple(dict.fromkeys(mounted)), tuple(devices), tuple(steps))
        steps.append(shell.command("umount", pending.pop().point))


def check_unused(host: Host, device: str, volume: str) -> None:
    """Raise Refused (DEVICE_IN_USE) if a mount, a swap area or a stacked device uses the device."""
    usage = usage_of(host, device)
    if usage.steps:
        raise Refused(
            f"{volume} is {usage.words}.",
            f"its device {device} cannot be removed while it is in use",
            usage.freeing(),
            code="DEVICE_IN_USE",
        )


def _above(layers: list[stack.Layer], mount: Mount | None) -> list[stack.Layer]:
    """Return the layers that depend on the device of a mount, without that device."""
    paths = {layer.path for layer in layers if mount is not None and layer.carries(mount)}
    found = []
    for layer in layers:
        if paths.intersection(layer.below):
            paths.add(layer.path)
            found.append(layer)
    return found


def _is_on(area: str, layers: list[stack.Layer], mounted: list[Mount], below: str) -> bool:
    """Whether a swap area is one of the layers, or a file in one of the directories."""
    points = [mount.point for mount in mounted] + ([below] if below else [])
    in_a_directory = any(area.startswith(f"{point}/") for point in points)
    return in_a_directory or any(area == layer.path for layer in layers)


def _remove_unused(layers: list[stack.Layer], mounted: list[Mount]) -> list[str]:
    """Take the layers that nothing uses out of the list; return the commands that remove them."""
    steps = []
    for layer in layers[::-1]:
        is_covered = any(layer.path in other.below for other in layers)
        if not is_covered and not any(layer.carries(mount) for mount in mounted):
            layers.remove(layer)
            steps += [shell.command(*layer.removal)] if layer.removal else []
    return steps
