"""`python -m tests.sim.mutants.mutated MODULE [ARGUMENT…]`: run MODULE on a changed product.

The standard input is a JSON object with the new text of each changed source file, by its path.
Nothing is copied, so all other modules come from their cached bytecode. The lane's native module is
the file that `REPL_MUTATED_LANE` names, or else the ordinary one.
"""

from __future__ import annotations

import gc
import importlib.util
import json
import os
import runpy
import sys
from importlib.machinery import EXTENSION_SUFFIXES, FileFinder, SourceFileLoader
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
PACKAGES = ("repl", "nbdserver")


def _load_lane() -> None:
    """Load the one compiled module that has no twin in Python."""
    ordinary = ROOT / f"repl/lane/_native{EXTENSION_SUFFIXES[0]}"
    path = os.environ.get("REPL_MUTATED_LANE") or ordinary
    spec = importlib.util.spec_from_file_location("repl.lane._native", path)
    sys.modules[spec.name] = importlib.util.module_from_spec(spec)


def main() -> None:
    # Most hunts are so short that the collector would take a fifth of their time.
    gc.set_threshold(50_000)
    module = sys.argv[1]
    changed = json.load(sys.stdin)
    unloaded = set(changed)

    class Loader(SourceFileLoader):
        def get_code(self, fullname):
            path = str(Path(self.path).resolve())
            if path not in changed:
                return super().get_code(fullname)
            unloaded.discard(path)
            return compile(changed[path], self.path, "exec", dont_inherit=True)

    def find_sources_only(folder: str) -> FileFinder:
        """A compiled module would hide the bug in its source."""
        if not any(Path(folder).resolve().is_relative_to(ROOT / name) for name in PACKAGES):
            raise ImportError(folder)
        return FileFinder(folder, (Loader, [".py"]))

    sys.path_hooks.insert(0, find_sources_only)
    _load_lane()
    sys.argv = sys.argv[1:]
    try:
        runpy.run_module(module, run_name="__main__", alter_sys=True)
    except SystemExit:
        if unloaded:
            raise RuntimeError(f"{module} never loaded {sorted(unloaded)}") from None
        raise
    finally:
        gc.freeze()


if __name__ == "__main__":
    main()
