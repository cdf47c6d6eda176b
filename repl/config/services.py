"""The entries of a volume's `start` list: the services that run where the volume is primary."""

from __future__ import annotations

import hashlib
import ipaddress
import json
import os
import re
import shlex
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import permutations, takewhile
from pathlib import PurePosixPath
from typing import Any, Final

from repl.config.constants import NAME_PATTERN, NAME_RULE
from repl.config.files import FileContents
from repl.config.schema import KeyPosition, Kind, expect, shown

SERVICES_MAX: Final = 32
START_TIMEOUT_S: Final = 90.0
#: A filesystem may need a check after a crash.
MOUNT_TIMEOUT_S: Final = 600.0
STOP_TIMEOUT_S: Final = 60.0
MONITOR_TIMEOUT_S: Final = 10.0
FORMS: Final = '"mount:DIR", "device", "unit:NAME", "ip:ADDRESS/PREFIX" or "command:PROGRAM"'

_TABLE_KEYS: Final = ("service", "start_timeout_s", "stop_timeout_s", "options")
_MONITOR_KEYS: Final = ("monitor", "monitor_timeout_s")
_UNIT_NAME: Final = re.compile(r"[A-Za-z0-9_][A-Za-z0-9:_.@\\-]{0,254}", re.ASCII)
_UNIT_TYPES: Final = (".service", ".target", ".socket", ".timer", ".path", ".mount", ".automount")
#: The options with which a mount shows only a part of its filesystem.
_PART_OPTIONS: Final = ("subvol=", "subvolid=", "X-mount.subdir=")
_INTERFACE_NAME: Final = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,14}", re.ASCII)


@dataclass(frozen=True, slots=True)
class ServiceSettings:
    """One service."""

    #: The entry as it was written, such as "unit:nfs-server".
    name: str
    kind: str
    #: The directory; the full name of the unit; the address and perhaps its interface; or the
    #: program and its arguments. A device has none.
    words: tuple[str, ...]
    start_timeout_s: float = START_TIMEOUT_S
    stop_timeout_s: float = STOP_TIMEOUT_S
    #: For a mount: the options for mount(8).
    options: str = ""
    #: For a command: whether it knows the word `monitor`. Another may take that for `stop`.
    monitor: bool = False
    monitor_timeout_s: float = MONITOR_TIMEOUT_S
    #: For a mount: the other volume that it mounts. Empty for the volume that lists it.
    volume: str = ""

    @property
    def attaches_own_volume(self) -> bool:
        """Whether it makes a block device of the volume that lists it."""
        return self.kind in ("mount", "device") and not self.volume

    @property
    def place(self) -> str:
        """For a mount: its directory, and the options that choose the files in it; or "device"."""
        options = (each.strip() for each in self.options.split(","))
        parts = [each for each in options if each.startswith(_PART_OPTIONS)]
        return ",".join([*self.words, *parts]) or self.kind

    def runs_like(self, other: ServiceSettings) -> bool:
        """Return whether the two differ at most in their time limits."""
        return other == replace(
            self,
            start_timeout_s=other.start_timeout_s,
            stop_timeout_s=other.stop_timeout_s,
            monitor_timeout_s=other.monitor_timeout_s,
        )

    def to_entry(self) -> dict[str, Any]:
        """Return the table that `parse_service` reads as these settings."""
        values = (self.name, self.start_timeout_s, self.stop_timeout_s, self.options)
        entry: dict[str, Any] = dict(zip(_TABLE_KEYS, values, strict=True))
        if self.monitor:  # release 0.2 reads the entry after a downgrade, and refuses these keys
            entry |= {"monitor": True, "monitor_timeout_s": self.monitor_timeout_s}
        if self.volume:
            entry["volume"] = self.volume
        return entry


def parse_service(entry: Any) -> ServiceSettings:
    """Read one entry, which is a text or a table. Raises ValueError."""
    table = entry if isinstance(entry, dict) else {"service": entry}
    keys = (*_TABLE_KEYS, *_MONITOR_KEYS, "volume")
    for key in table:
        if key not in keys:
            raise ValueError(f"unknown key {shown(key)}; the keys are {', '.join(keys)}")
    name, options = table.get("service"), table.get("options", "")
    if not isinstance(name, str):
        raise ValueError(f"must be {FORMS}, or a table with one of these as `service`")
    kind, _, target = name.partition(":")
    is_device = name == "device"
    if not is_device and (kind not in _TARGETS or not target.strip() or not name.isprintable()):
        raise ValueError(f"must be {FORMS}")
    if not isinstance(options, str) or not options.isprintable() or (options and kind != "mount"):
        raise ValueError('options must be text like "noatime", and only a mount has them')
    monitor = table.get("monitor", False)
    if not isinstance(monitor, bool) or ("monitor" in table and kind != "command"):
        raise ValueError("monitor must be true or false, and only a command has it")
    if "monitor_timeout_s" in table and not monitor:
        raise ValueError("monitor_timeout_s needs monitor = true")
    start_s = MOUNT_TIMEOUT_S if kind == "mount" else START_TIMEOUT_S
    return ServiceSettings(
        name,
        kind,
        () if is_device else _TARGETS[kind](target.strip()),
        _timeout(table, "start_timeout_s", start_s),
        _timeout(table, "stop_timeout_s", STOP_TIMEOUT_S),
        options,
        monitor,
        _timeout(table, "monitor_timeout_s", MONITOR_TIMEOUT_S),
        _other_volume(table, kind),
    )


def other_mounts(services: Sequence[ServiceSettings]) -> dict[str, str]:
    """Return the mount point of each other volume that a `start` list mounts, in its order."""
    return {each.volume: each.words[0] for each in services if each.volume}


def may_return(former: Sequence[ServiceSettings], new: Sequence[ServiceSettings]) -> bool:
    """Return whether a `start` list may replace the next one without an operator.

    It may not if its programs could then miss what they have written to a volume. An address
    counts as a program, because it leads clients to a server that need not be in the list.
    """
    places = {_own_place(former), _own_place(new)} - {""}
    is_own_same = len(places) < 2 and not _gives_own_volume(former, new)
    return is_own_same and _have_same_other_mounts(former, new)


def may_have_moved_on(
    former: Sequence[ServiceSettings],
    new: Sequence[ServiceSettings],
    started: Sequence[ServiceSettings],
) -> bool:
    """Return whether the `started` entries of a new list may have written where `former` does not.

    They may if one is a former program after other entries, or if one may replace a former program.
    """
    same = takewhile(lambda pair: pair[0].runs_like(pair[1]), zip(former, started, strict=False))
    changed = _programs(started[len(list(same)) :])
    dropped = _programs(former) - _programs(new)
    return bool(changed & _programs(former)) or bool(changed and dropped)


def drops_entry(former: Sequence[ServiceSettings], new: Sequence[ServiceSettings]) -> bool:
    """Return whether a new list lacks an entry of the former one. Any address replaces another."""
    has_address = any(each.kind == "ip" for each in new)
    needed = (each for each in former if not (has_address and each.kind == "ip"))
    return not all(any(map(each.runs_like, new)) for each in needed)


def _programs(services: Sequence[ServiceSettings]) -> set[tuple[str, ...]]:
    return {each.words for each in services if each.kind in ("unit", "command")}


def list_digest(services: Sequence[ServiceSettings]) -> str:
    """Return a short digest of what a list starts. Time limits and monitors do not count."""
    started = [(each.kind, each.words, each.options, each.volume) for each in services]
    return hashlib.sha256(json.dumps(started).encode()).hexdigest()[:16]


def stand_ins(services: Sequence[ServiceSettings]) -> tuple[str, ...]:
    """Return the `list_digest` of each list that may run in the place of this one.

    Those are the list itself, and its beginnings that have all its mounts. Any other difference
    may decide which data a program finds: an option, an argument, or an earlier program.
    """
    mounts = [at for at, each in enumerate(services, 1) if each.kind in ("mount", "device")]
    lengths = range(max(mounts, default=0), len(services) + 1)
    return tuple(list_digest(services[:length]) for length in lengths)


def _own_place(services: Sequence[ServiceSettings]) -> str:
    """Return where programs find the list's own volume, or "" if none do."""
    return _place(services) if _split_at_own_volume(services)[1] else ""


def _place(services: Sequence[ServiceSettings]) -> str:
    return next((each.place for each in services if each.attaches_own_volume), "")


def _other_places(services: Sequence[ServiceSettings]) -> set[tuple[str, str]]:
    return {(each.volume, each.place) for each in services if each.volume}


def _mount_units(services: Sequence[ServiceSettings]) -> set[tuple[str, str]]:
    units = (each.words[0] for each in services if each.kind == "unit")
    return {("", unit) for unit in units if unit.endswith((".mount", ".automount"))}


def _have_same_other_mounts(
    one: Sequence[ServiceSettings], other: Sequence[ServiceSettings]
) -> bool:
    ours, theirs = _mounts_by_program(one), _mounts_by_program(other)
    is_same_order = all(ours[each] == theirs[each] for each in ours.keys() & theirs.keys())
    # A program that is in neither list may use any mount.
    return is_same_order and _other_places(one) == _other_places(other)


def _gives_own_volume(former: Sequence[ServiceSettings], new: Sequence[ServiceSettings]) -> bool:
    """Return whether a program that ran without the list's own volume may now run with it."""
    without_before, with_before = _split_at_own_volume(former)
    without_now, with_now = _split_at_own_volume(new)
    # The same change may give the program another name.
    return bool(without_before - without_now) and bool(with_now - with_before)


def _split_at_own_volume(services: Sequence[ServiceSettings]) -> tuple[set[str], set[str]]:
    """Return the programs that start before the list's own mount or device, and the others."""
    earlier = list(takewhile(lambda each: not each.attaches_own_volume, services))
    without = set(_mounts_by_program(earlier))
    return without, set(_mounts_by_program(services)) - without


def _mounts_by_program(services: Sequence[ServiceSettings]) -> dict[str, set[tuple[str, str]]]:
    return {
        each.name: _other_places(services[:index]) | _mount_units(services[:index])
        for index, each in enumerate(services)
        if each.kind in ("unit", "command", "ip")
    }


def _other_volume(table: Mapping[str, Any], kind: str) -> str:
    if "volume" not in table:
        return ""
    name = table["volume"]
    if kind != "mount":
        raise ValueError("only a mount can name another volume")
    if not isinstance(name, str) or not NAME_PATTERN.fullmatch(name):
        raise ValueError(f"volume must be a volume's name, which is {NAME_RULE}")
    return name


def _timeout(table: Mapping[str, Any], key: str, default_s: float) -> float:
    value = table.get(key, default_s)
    if type(value) not in (int, float) or not 0.1 <= value <= 86400:
        raise ValueError(f"{key} must be 0.1 to 86400 seconds, not {shown(value)}")
    return float(value)


def _directory(target: str) -> tuple[str, ...]:
    directory = os.path.normpath(target)
    if not os.path.isabs(directory) or not directory.strip("/"):
        raise ValueError("needs an absolute directory other than /, as in mount:DIR")
    return (directory,)


def _unit(target: str) -> tuple[str, ...]:
    if not _UNIT_NAME.fullmatch(target):
        raise ValueError("needs the name of one systemd unit, as in unit:nfs-server")
    unit = target if target.endswith(_UNIT_TYPES) else f"{target}.service"
    if unit == "repld.service":
        raise ValueError("the daemon cannot be a service of its own volume")
    if unit.startswith("repl-mount@"):
        raise ValueError('write "mount:DIR" instead, and disable that unit')
    return (unit,)


def _address(target: str) -> tuple[str, ...]:
    text, *rest = target.split()
    if rest and not (len(rest) == 2 and rest[0] == "dev" and _INTERFACE_NAME.fullmatch(rest[1])):
        raise ValueError(
            "only an interface may follow the address, as in ip:ADDRESS/PREFIX dev INTERFACE"
        )
    try:
        address = ipaddress.ip_interface(text)
    except ValueError:
        address = None
    if address is None or "/" not in text or "%" in text:
        raise ValueError("needs a numeric address and its prefix length, as in ip:ADDRESS/PREFIX")
    host, network = address.ip, address.network
    edges = (network.network_address, network.broadcast_address)
    is_edge = address.version == 4 and network.prefixlen < 31 and host in edges
    if is_edge or host.is_multicast or host.is_loopback or host.is_unspecified:
        raise ValueError(f"{host} cannot be the address of a machine in {network}")
    if not network.prefixlen:
        raise ValueError("needs the prefix length of its subnet, which is not 0")
    return (str(address), *rest[1:])


def _command(target: str) -> tuple[str, ...]:
    try:
        words = shlex.split(target)
    except ValueError:
        raise ValueError("has a quote that is not closed, or ends with a backslash") from None
    if not os.path.isabs(words[0]):
        raise ValueError("needs the absolute path of a program, as in command:/usr/local/bin/app")
    return tuple(words)


_TARGETS: Final[Mapping[str, Callable[[str], tuple[str, ...]]]] = {
    "mount": _directory,
    "unit": _unit,
    "ip": _address,
    "command": _command,
}


def _services(value: Any, place: KeyPosition) -> tuple[ServiceSettings, ...]:
    value = [value] if isinstance(value, str) else value
    expect(value, list, "a list")
    if len(value) > SERVICES_MAX:
        raise ValueError(f"has {len(value)} entries; a volume has at most {SERVICES_MAX}")
    found = []
    for number, entry in enumerate(value, 1):
        try:
            found.append(parse_service(entry))
        except ValueError as problem:
            place.report(f"entry {number} ({shown(entry)}): {problem}")
    return tuple(found)


SERVICES: Final = Kind("a list of services", _services)


def exclusive_resource(service: ServiceSettings) -> tuple[str, ...] | None:
    """Return the mount point, unit or address that only one volume can have, or None.

    A command is told its volume, so several volumes may share it.
    """
    if service.kind == "ip":
        return service.kind, service.words[0].partition("/")[0]
    if service.kind in ("mount", "unit"):
        return service.kind, service.words[0]
    return None


def check_services(lists: Mapping[str, Sequence[ServiceSettings]], contents: FileContents) -> None:
    """Report services that get in each other's way. `lists` has each volume's `start`."""
    owners: dict[tuple[str, ...], str] = {}
    for volume, services in lists.items():
        path = ("volumes", volume, "start")
        if sum(service.kind == "mount" and not service.volume for service in services) > 1:
            contents.report(path, "has more than one mount; a volume is mounted in one place")
        elif sum(service.attaches_own_volume for service in services) > 1:
            contents.report(path, 'attaches the volume twice; keep one "device" or one mount')
        others = [service.volume for service in services if service.volume]
        if volume in others:
            contents.report(path, f"names {volume} itself; leave `volume` out of its own mount")
        for name in sorted({each for each in others if others.count(each) > 1}):
            contents.report(path, f"mounts {name} twice; a volume is mounted in one place")
        points = [PurePosixPath(each.words[0]) for each in services if each.kind == "mount"]
        for inner, outer in permutations(points, 2):
            # One order hides the inner volume. The other needs a directory in the bare mount
            # point, which then cannot be made immutable.
            if others and outer in inner.parents:
                contents.report(
                    path,
                    f"mounts {str(inner)!r} inside {str(outer)!r}; mount the volumes side by side, "
                    "and use a symbolic link",
                )
        for service in (each for each in services if each.words):
            claim = exclusive_resource(service) or (volume, *service.words)
            if claim in owners:
                contents.report(path, f"{service.name!r} is already a service of {owners[claim]}")
            owners.setdefault(claim, volume)
