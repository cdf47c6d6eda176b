"""The modules that are written in C, built for a test whichever build the tests meet."""

import functools
import importlib.util
import subprocess
import sysconfig
import tempfile
from pathlib import Path

ROOT = Path(__file__).parents[2]


def load(name, path):
    """Return a new module, which `sys.modules` does not get."""
    spec = importlib.util.spec_from_file_location(name, path)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


@functools.cache
def built(source):
    """Compile a file such as `repl/core/_wire.c`, and return its module."""
    checks = ["-Wall", "-Werror", "-fsanitize=undefined", "-fsanitize-undefined-trap-on-error"]
    with tempfile.TemporaryDirectory() as folder:
        name, include = Path(source).stem, f"-I{sysconfig.get_path('include')}"
        command = ["gcc", "-O1", "-shared", "-fPIC", *checks, include, ROOT / source]
        subprocess.run([*command, "-o", f"{folder}/{name}.so"], check=True)
        return load(name, f"{folder}/{name}.so")
