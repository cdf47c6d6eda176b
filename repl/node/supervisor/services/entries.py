"""Make the services of a `start` list, and pick those of a kind."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import PurePath
from typing import Final

from repl.config.services import ServiceSettings
from repl.node.supervisor.services.group import Group
from repl.node.supervisor.services.kinds.address import AddressService
from repl.node.supervisor.services.kinds.command import CommandService
from repl.node.supervisor.services.kinds.device import DeviceService
from repl.node.supervisor.services.kinds.mount import MountService
from repl.node.supervisor.services.kinds.other_mount import OtherMountService
from repl.node.supervisor.services.kinds.service import Service
from repl.node.supervisor.services.kinds.unit import UnitService
from repl.node.supervisor.services.site import Site

_KINDS: Final[Mapping[str, Callable[[ServiceSettings, Site], Service]]] = {
    "mount": MountService,
    "device": DeviceService,
    "unit": UnitService,
    "ip": AddressService,
    "command": CommandService,
}


def make_service(settings: ServiceSettings, site: Site, group: Group) -> Service:
    if settings.volume:
        return OtherMountService(settings, site, group)
    return _KINDS[settings.kind](settings, site)


def attached_among(services: Iterable[Service]) -> list[Service]:
    return [each for each in services if each.settings.kind in ("mount", "device")]


def directories_among(services: Iterable[Service]) -> set[str]:
    return {each.settings.words[0] for each in services if each.settings.kind == "mount"}


def is_around(service: Service, directories: Iterable[str]) -> bool:
    """Return whether it is a mount on one of these directories, or on a parent of one."""
    own = directories_among([service])
    return any(PurePath(each).is_relative_to(point) for each in directories for point in own)


def other_mounts_among(services: Iterable[Service]) -> list[OtherMountService]:
    return [each for each in services if isinstance(each, OtherMountService)]


def mount_point_of(services: Sequence[ServiceSettings]) -> str:
    """Return the directory on which a list mounts its own volume, or ""."""
    own = (each for each in services if each.kind == "mount" and not each.volume)
    return next((each.words[0] for each in own), "")
