"""Compiles the C modules that pyproject.toml lists. All else about the package is in that file.

The modules are optional. Without a C compiler or Python's headers, the package is installed without
them and does the same work in Python, more slowly. `REPL_COMPILE=no` leaves them out, and
`REPL_COMPILE=yes` makes it an error if they cannot be compiled.

An editable installation compiles nothing here: deploy/setup/c_modules.py builds a source tree.
"""

from __future__ import annotations

import os
import sys
import tomllib
from pathlib import Path

from setuptools import Extension, setup
from setuptools.command.build import build
from setuptools.command.build_ext import build_ext
from setuptools.errors import BaseError, CCompilerError

#: The steps of an installation that compile: not those for metadata, nor an editable one's.
BUILDS = frozenset({"build", "build_ext", "bdist_wheel"})


def extensions() -> list[Extension]:
    """Return the C modules that this step shall compile."""
    wish = os.environ.get("REPL_COMPILE", "auto")
    if wish not in ("auto", "yes", "no"):
        sys.exit(f"REPL_COMPILE={wish}: it is auto, yes or no")
    if wish == "no" or not BUILDS.intersection(sys.argv):
        return []
    table = tomllib.loads(Path("pyproject.toml").read_text())["tool"]["repl"]
    found = []
    for name, patterns in table["c-modules"].items():
        sources = sorted(str(file) for each in patterns.split() for file in Path().glob(each))
        if sources:
            found.append(Extension(name, sources, extra_compile_args=table["c-flags"]))
    return found


def remove_compiled_modules(folder: str) -> None:
    """Delete every compiled module below a build folder."""
    for module in list(Path(folder).rglob("*.so")):
        module.unlink()


class FreshBuild(build):
    """Takes no compiled module from an earlier build in the same checkout.

    Releases up to 0.4 compiled Python files too. Such a leftover would be installed, and Python
    would import it instead of the new source beside it.
    """

    def run(self) -> None:
        remove_compiled_modules(self.build_lib)
        super().run()


class AllOrNothing(build_ext):
    """Compiles every module or installs none, so that there are only two builds to test."""

    def run(self) -> None:
        try:
            super().run()
        except (BaseError, CCompilerError, OSError) as error:
            if os.environ.get("REPL_COMPILE") == "yes":
                raise
            self.warn(f"the package is installed without its C modules, and is slower: {error}")
            remove_compiled_modules(self.build_lib)
            self.extensions = []


setup(ext_modules=extensions(), cmdclass={"build": FreshBuild, "build_ext": AllOrNothing})
