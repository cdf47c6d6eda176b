#!/usr/bin/env python3
"""Checks the sources of the C modules.

.venv/bin/python deploy/setup/check_c.py lint     runs cppcheck
.venv/bin/python deploy/setup/check_c.py arm64    compiles them for arm64, and keeps nothing
"""

from __future__ import annotations

import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path

import c_modules

ARM64 = "aarch64-linux-gnu"
CPPCHECK = (
    "cppcheck",
    "--quiet",
    "--error-exitcode=1",
    "--std=c11",
    "--platform=unix64",
    "--enable=warning,performance,portability",
    "--library=posix,gnu,python",
    "--inline-suppr",
    # Debian 13's cppcheck fails with this note about the depth of its own analysis.
    "--suppress=normalCheckLevelMaxBranches",
    "--template=gcc",
)


def sources() -> list[str]:
    """Return the C files of all modules, relative to the top of the tree."""
    root = c_modules.ROOT
    modules, _ = c_modules.settings(root)
    files = {file for its in modules.values() for file in its}
    return sorted(str(file.relative_to(root)) for file in files)


def lint() -> None:
    """Run the linter, and exit with its status."""
    sys.exit(subprocess.run([*CPPCHECK, *sources()], cwd=c_modules.ROOT, check=False).returncode)


def compile_for_arm64() -> None:
    """Compile each file with the cross compiler. Raises BuildFailed."""
    _, common_flags = c_modules.settings(c_modules.ROOT)
    flags = [*common_flags, *c_modules.STRICT_FLAGS, *c_modules.ORDINARY.flags, "-DNDEBUG"]
    with tempfile.TemporaryDirectory() as folder:
        # Debian has one pyconfig.h for each architecture, and only this machine's is installed.
        # Both architectures are little-endian and have the same type sizes, so it can stand in.
        Path(folder, ARM64).symlink_to(Path("/usr/include", sysconfig.get_config_var("MULTIARCH")))
        command = [f"{ARM64}-gcc", *flags, *c_modules.include_flags(), "-I" + folder]
        for source in sources():
            output = f"{folder}/discarded.o"
            c_modules.run_compiler([*command, "-c", source, "-o", output], c_modules.ROOT)


def main() -> None:
    if sys.argv[1:] == ["lint"]:
        lint()
    elif sys.argv[1:] == ["arm64"]:
        try:
            compile_for_arm64()
        except c_modules.BuildFailed as error:
            sys.exit(f"arm64: {error}")
    else:
        sys.exit(__doc__)


if __name__ == "__main__":
    main()
