"""Find out whether this node lacks a file or an account that a stopped service needs.

An earlier service may still provide it, and a false alarm would refuse a switch that works. So
whatever such a service could provide counts as present. The methods block.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from repl.attach.host.host import SEARCH_PATH
from repl.config.services import ServiceSettings
from repl.messages.steps import Steps
from repl.system.files import read_attribute

#: No service installs programs there.
SYSTEM_DIRECTORIES: Final = ("/usr/bin", "/usr/sbin", "/usr/libexec", "/usr/lib", "/bin", "/sbin")
#: These are empty on a new machine, but hardly ever mount points.
EMPTY_DIRECTORIES: Final = ("/opt", "/usr/local/bin", "/usr/local/sbin")
#: Their files are made at run time.
VOLATILE_DIRECTORIES: Final = ("/run", "/dev", "/tmp")
NSSWITCH: Final = "/etc/nsswitch.conf"
_LOCAL_ACCOUNT_SOURCES: Final = frozenset(("files", "compat", "systemd"))
#: The kernel reads no more of a script's first line.
_SHEBANG_BYTES: Final = 256


@dataclass(frozen=True, slots=True)
class Lack:
    """What is missing, and the command that helps."""

    why: str
    advice: Steps


@dataclass(frozen=True, slots=True)
class Prelude:
    """What happens on this node before a service starts."""

    #: The directories of the earlier `mount:` services.
    directories: tuple[str, ...] = ()
    runs_units: bool = False
    #: A command may prepare anything.
    runs_commands: bool = False

    @classmethod
    def of(cls, earlier: Sequence[ServiceSettings]) -> Prelude:
        """Return the prelude of a service that follows these in the `start` list."""
        kinds = {each.kind for each in earlier}
        directories = tuple(each.words[0] for each in earlier if each.kind == "mount")
        return cls(directories, "unit" in kinds, "command" in kinds)

    def may_provide_accounts(self) -> bool:
        """Return whether a user or group that is unknown now may be known at the start."""
        if self.runs_commands:
            return True
        # A unit may be the directory server, or the client of one.
        lines = re.findall(r"^(?:passwd|group):([^#\n]*)", read_attribute(NSSWITCH), re.MULTILINE)
        sources = set(re.sub(r"\[.*?]", " ", " ".join(lines)).split())
        return self.runs_units and not sources <= _LOCAL_ACCOUNT_SOURCES

    def may_provide(self, path: str) -> bool:
        """Return whether a file that is missing now may be there at the start."""
        real = Path(os.path.realpath(path))
        if any(real.is_relative_to(os.path.realpath(each)) for each in self.directories):
            return True
        if _is_below(real, SYSTEM_DIRECTORIES):
            return False
        if self.runs_units or self.runs_commands or _is_below(real, VOLATILE_DIRECTORIES):
            return True
        # An empty directory may be the mount point of another volume.
        parent = next(each for each in real.parents if each.is_dir())
        return str(parent) not in EMPTY_DIRECTORIES and not any(parent.iterdir())

    def lack_of_file(self, path: str, role: str) -> Lack | None:
        """Return the lack if `path` does not exist. `role` says what it is for."""
        try:
            os.stat(path)
        except FileNotFoundError:
            if not self.may_provide(path):
                shown = path if path.isprintable() else repr(path)
                return Lack(f"{shown}, {role}, does not exist", f"ls -ld {shlex.quote(path)}")
        return None

    def lack_of_program(self, path: str) -> Lack | None:
        """Return the lack if a program is missing or not executable, or its interpreter is."""
        if not os.path.exists(path):
            return self.lack_of_file(path, "its program")
        if not os.access(path, os.X_OK) and not self.may_provide(path):
            return Lack(f"{path} is not an executable file", f"ls -l {shlex.quote(path)}")
        return self.lack_of_interpreter(path)

    def lack_of_interpreter(self, program: str) -> Lack | None:
        """Return the lack if `program` is a script whose interpreter is missing."""
        with open(program, "rb") as file:
            line = file.readline(_SHEBANG_BYTES)
        if not line.startswith(b"#!"):
            return None
        # The kernel takes a carriage return for a part of the name.
        words = re.findall(r"[^ \t\n]+", os.fsdecode(line[2:]))
        if not words or not os.path.isabs(words[0]):
            return None
        return self.lack_of_file(words[0], f"the interpreter of {program}")

    def lack_of_env_interpreter(self, program: str) -> Lack | None:
        """Return the lack if `program` begins with `#!/usr/bin/env NAME`, and NAME is missing."""
        with open(program, "rb") as file:
            found = re.fullmatch(rb"#! ?\S*/env +(\w[\w.+-]*)\s*", file.readline(_SHEBANG_BYTES))
        if found is None:
            return None
        name = found[1].decode()
        if shutil.which(name, path=f"{SEARCH_PATH}:/usr/local/bin"):
            return None
        return Lack(f"{name}, the interpreter of {program}, is not installed", f"install {name}")


def _is_below(path: Path, directories: Sequence[str]) -> bool:
    return any(path.is_relative_to(each) for each in directories)
