#!/usr/bin/env python3
"""Builds the C modules of a source tree in place, each only if one of its inputs has changed.

    .venv/bin/python deploy/setup/c_modules.py

The modules are listed in pyproject.toml. They get the flags of an installation (setup.py), and
every warning is an error. Importing the package `tests` runs this too.
"""

from __future__ import annotations

import fcntl
import hashlib
import shlex
import subprocess
import sys
import sysconfig
import tomllib
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
STRICT_FLAGS = ("-Wall", "-Wextra", "-Werror")
#: The lane compiles with it and without it, so its arrival must cause a new build.
XXHASH_HEADER = Path("/usr/include/xxhash.h")


class BuildFailed(Exception):
    """A module could not be compiled. The text has the compiler's output."""


@dataclass(frozen=True)
class Variant:
    """One way to compile the modules. Each has its own files."""

    #: What a module's file name ends with.
    suffix: str
    flags: tuple[str, ...]


#: Unlike an installation, both variants have their assertions on.
ORDINARY = Variant(sysconfig.get_config_var("EXT_SUFFIX"), ("-O2", "-UNDEBUG"))
#: For sanitize.py. It also makes a signed overflow an error.
SANITIZED = Variant(
    ".sanitized.so",
    (
        "-O1",
        "-fsanitize=address,undefined",
        "-fno-sanitize-recover=all",
        "-fno-omit-frame-pointer",
        "-fno-wrapv",
        "-UNDEBUG",
    ),
)
#: What this interpreter imports.
RUNNING = SANITIZED if "sanitized_imports" in sys.modules else ORDINARY


def settings(root: Path) -> tuple[dict[str, list[Path]], list[str]]:
    """Return each module's sources, by the module's name, and the common flags."""
    table = tomllib.loads((root / "pyproject.toml").read_text())["tool"]["repl"]
    sources = {
        name: sorted(file for each in patterns.split() for file in root.glob(each))
        for name, patterns in table["c-modules"].items()
    }
    return sources, table["c-flags"]


def headers_of(modules: dict[str, list[Path]]) -> list[Path]:
    """Return the headers that lie beside the sources, and the system's optional one."""
    folders = {source.parent for sources in modules.values() for source in sources}
    own = sorted(header for folder in folders for header in folder.glob("*.h"))
    return [*own, XXHASH_HEADER] if XXHASH_HEADER.exists() else own


def include_flags() -> list[str]:
    """Return the flags that find Python's headers."""
    return ["-I" + sysconfig.get_path("include")]


def build(root: Path = ROOT, variant: Variant = RUNNING) -> list[str]:
    """Bring the modules of a tree up to date, and return the names of those that were compiled.

    Raises BuildFailed, after it has removed the outdated module.
    """
    modules, common_flags = settings(root)
    command = [*_installation_command(), *common_flags, *STRICT_FLAGS, *variant.flags]
    headers = headers_of(modules)
    compiled = []
    for name, sources in modules.items():
        module = root / (name.replace(".", "/") + variant.suffix)
        if not sources:
            module.unlink(missing_ok=True)
        elif _update(root, module, command, sources, headers):
            compiled.append(name)
    return compiled


def _installation_command() -> list[str]:
    """Return the compiler and the flags that setuptools would use for this interpreter."""
    variables = sysconfig.get_config_vars("LDSHARED", "CFLAGS", "CCSHARED")
    return [*shlex.split(" ".join(variables)), *include_flags()]


def _update(
    root: Path, module: Path, command: list[str], sources: list[Path], headers: list[Path]
) -> bool:
    """Compile one module unless it was made of these very inputs. Return whether it compiled."""
    stamp = module.with_name(module.name + ".stamp")
    wanted = digest(command, sources + headers)
    if _is_current(module, stamp, wanted):
        return False
    # Test processes start side by side, and only one of them shall compile.
    with stamp.open("a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if _is_current(module, stamp, wanted):
            return False
        stamp.write_text("")
        _compile(root, module, command, sources)
        stamp.write_text(wanted)
    return True


def digest(command: list[str], files: list[Path]) -> str:
    """Return a checksum of the command, the interpreter's version and the files' contents."""
    checksum = hashlib.sha256(repr((command, sys.version)).encode())
    for file in files:
        checksum.update(file.name.encode())
        checksum.update(hashlib.sha256(file.read_bytes()).digest())
    return checksum.hexdigest()


def _is_current(module: Path, stamp: Path, wanted: str) -> bool:
    return module.exists() and stamp.exists() and stamp.read_text() == wanted


def _compile(root: Path, module: Path, command: list[str], sources: list[Path]) -> None:
    # A running daemon has the old file mapped, so the new one takes its place by a rename.
    unfinished = module.with_name(module.name + ".new")
    files = [str(source.relative_to(root)) for source in sources]
    try:
        run_compiler([*command, *files, "-o", str(unfinished)], root)
    except BuildFailed:
        module.unlink(missing_ok=True)
        raise
    unfinished.replace(module)


def run_compiler(command: list[str], folder: Path) -> None:
    """Run a compiler in a folder. Raises BuildFailed."""
    try:
        done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    except FileNotFoundError:
        raise BuildFailed(f"{command[0]} is not installed. Run: make setup") from None
    if done.returncode != 0:
        raise BuildFailed(f"the C code does not compile:\n{done.stdout}{done.stderr}")


def main() -> None:
    try:
        for name in build():
            print(f"set-up: compiled {name}", file=sys.stderr)
    except BuildFailed as error:
        sys.exit(f"set-up: {error}")


if __name__ == "__main__":
    main()
