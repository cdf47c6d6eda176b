"""Building the lane's native module with a deliberate bug in it.

The unchanged files are compiled once, without optimisation, and kept. So a mutant costs one small
file and the linker.
"""

from __future__ import annotations

import os
import shlex
import sysconfig
from pathlib import Path

from deploy.setup import c_modules
from tests.sim.mutants.mutant import LANE
from tests.sim.mutants.mutated import ROOT

OBJECTS = ROOT / "build/mutants"


def build(changed: dict[Path, str], folder: Path, *more_flags: str) -> Path:
    """Build the module in a folder, with these texts in place of their files. Return its path."""
    compiler = shlex.split(sysconfig.get_config_var("CC"))
    modules, common_flags = c_modules.settings(ROOT)
    flags = [*common_flags, *c_modules.include_flags(), f"-I{ROOT / LANE}", *more_flags]
    command = [*compiler, *flags, "-fPIC", "-DNDEBUG", "-w"]
    inputs = []
    for source in modules["repl.lane._native"]:
        if source in changed:
            inputs.append(folder / source.name)
            inputs[-1].write_text(changed[source])
        else:
            inputs.append(_compiled(command, source))
    module = folder / "_native.so"
    c_modules.run_compiler([*command, "-shared", *map(str, inputs), "-o", str(module)], ROOT)
    return module


def _compiled(command: list[str], source: Path) -> Path:
    headers = c_modules.headers_of(c_modules.settings(ROOT)[0])
    compiled = OBJECTS / f"{c_modules.digest(command, [source, *headers])[:16]}.o"
    if not compiled.exists():
        OBJECTS.mkdir(parents=True, exist_ok=True)
        # Hunts run side by side.
        unfinished = compiled.with_suffix(f".{os.getpid()}")
        c_modules.run_compiler([*command, "-c", str(source), "-o", str(unfinished)], ROOT)
        unfinished.replace(compiled)
    return compiled
