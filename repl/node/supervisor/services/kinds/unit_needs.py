"""What a systemd unit needs to start, going by the properties that `systemctl show` prints."""

from __future__ import annotations

import grp
import os
import pwd
import re
import shlex
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Final

from repl.node.supervisor.services.kinds.needs import Lack, Prelude

#: With one of these, the unit sees other files than the daemon does.
_OWN_VIEW: Final = (
    *("RootDirectory", "RootImage", "BindPaths", "BindReadOnlyPaths"),
    *("MountImages", "ExtensionImages", "ExtensionDirectories"),
)
#: systemd makes these directories at the start.
_MADE_DIRECTORIES: Final = (
    "StateDirectory",
    "CacheDirectory",
    "LogsDirectory",
    "ConfigurationDirectory",
)
_REQUIREMENTS: Final = ("Requires", "BindsTo", "Requisite")
PROPERTIES: Final = ",".join(
    (
        *("ActiveState", "Type", "RemainAfterExit", "RefuseManualStart", "Wants"),
        *("User", "Group", "SupplementaryGroups", "DynamicUser", "PermissionsStartOnly"),
        *("ExecStartPreEx", "ExecStartEx", "WorkingDirectory", "EnvironmentFiles"),
        *_OWN_VIEW,
        *_MADE_DIRECTORIES,
        *_REQUIREMENTS,
    )
)
#: Units of the other types, such as mounts and devices, appear without a unit file.
_TYPES_WITH_FILES: Final = (".service", ".socket", ".target", ".timer", ".path")
_COMMAND: Final = re.compile(r"\{ path=(.*?) ; argv\[]=.* ; flags=(.*?) ; ")


class UnitNeeds:
    """The needs of one unit, from the lines of `systemctl show --property=PROPERTIES`."""

    def __init__(self, unit: str, lines: Sequence[str]) -> None:
        self._unit = unit
        self._values: dict[str, list[str]] = {}
        for line in lines:
            name, _, value = line.partition("=")
            if value:
                self._values.setdefault(name, []).append(value)

    @property
    def is_active(self) -> bool:
        """Whether the unit runs already, so that a start does nothing."""
        return self._value("ActiveState") == "active"

    def required_units(self) -> list[str]:
        """Return the units that must be installed for this one to start."""
        return [each for each in self._words(*_REQUIREMENTS) if each.endswith(_TYPES_WITH_FILES)]

    def first_lack(self, prelude: Prelude) -> Lack | None:
        """Return the first thing that the unit lacks on this node. It blocks. Raises OSError."""
        if self._value("RefuseManualStart") == "yes":
            why = f"the unit {self._unit} has RefuseManualStart=yes"
            return Lack(why, f"systemctl cat {shlex.quote(self._unit)}")
        # Such a unit counts as started even if a condition skips it, and conditions are not shown.
        may_be_skipped = self._value("Type") == "oneshot" and self._value("RemainAfterExit") == "no"
        if may_be_skipped or self._words(*_OWN_VIEW):
            return None
        return next(filter(None, self._lacks(prelude)), None)

    def _lacks(self, prelude: Prelude) -> Iterator[Lack | None]:
        # systemctl quotes a name that has a backslash.
        pulled_in = [each.strip('"') for each in self._words("Wants", *_REQUIREMENTS)]
        if any(each.endswith((".service", ".mount")) and each != "-.mount" for each in pulled_in):
            prelude = replace(prelude, runs_units=True)
        preparations = self._commands("ExecStartPreEx")
        is_prepared_as_root = self._value("PermissionsStartOnly") == "yes" or any(
            flags & {"privileged", "no-setuid"} for _path, flags in preparations
        )
        if not is_prepared_as_root and not prelude.may_provide_accounts():
            yield from self._lacks_of_accounts()
        if not preparations:  # which may make these files
            yield from self._lacks_of_files(prelude)
        for path, flags in (*preparations, *self._commands("ExecStartEx")):
            if os.path.isabs(path) and "ignore-failure" not in flags:
                yield prelude.lack_of_program(path)
            # This command may make the program of the next one.
            prelude = replace(prelude, runs_commands=True)

    def _lacks_of_files(self, prelude: Prelude) -> Iterator[Lack | None]:
        # A directory that may be missing is shown with "!" before it.
        directory = self._value("WorkingDirectory")
        if os.path.isabs(directory) and not self._words(*_MADE_DIRECTORIES):
            yield prelude.lack_of_file(directory, "its WorkingDirectory")
        for value in self._values.get("EnvironmentFiles", ()):
            path = value.removesuffix(" (ignore_errors=no)")
            is_pattern = any(character in path for character in "*?[")
            if path != value and not is_pattern:
                yield prelude.lack_of_file(path, "its EnvironmentFile")

    def _lacks_of_accounts(self) -> Iterator[Lack]:
        if self._value("DynamicUser") == "yes":
            return
        for user in self._words("User"):
            if _is_unknown(user, pwd.getpwnam):
                yield Lack(f"its user {user} does not exist", _make_account("user"))
        for group in self._words("Group", "SupplementaryGroups"):
            if _is_unknown(group, grp.getgrnam):
                yield Lack(f"its group {group} does not exist", _make_account("group"))

    def _commands(self, name: str) -> list[tuple[str, set[str]]]:
        """Return the program and the flags of each command in a property."""
        matches = filter(None, map(_COMMAND.match, self._values.get(name, ())))
        return [(each[1], set(each[2].split())) for each in matches]

    def _value(self, name: str) -> str:
        return self._values.get(name, [""])[0]

    def _words(self, *names: str) -> list[str]:
        return [word for name in names for word in self._value(name).split()]


def _is_unknown(name: str, look_up: Callable[[str], object]) -> bool:
    if name.isdecimal():
        return False
    try:
        look_up(name)
    except KeyError:
        return True
    return False


def _make_account(kind: str) -> str:
    return f"make the {kind} with {kind}add, and give it the id that it has on the other node"
