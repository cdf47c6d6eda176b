"""`python -m tests.sim.mutants.mutated FILE MODULE [ARGUMENT…]`: run MODULE on a changed product.

The source file FILE is replaced by the standard input. Nothing is copied, so all other modules
come from their cached bytecode.
"""

from __future__ import annotations

import runpy
import sys
from importlib.machinery import FileFinder, SourceFileLoader
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
PACKAGES = ("repl", "nbdserver")


def main() -> None:
    changed, module = sys.argv[1:3]
    text, loaded = sys.stdin.read(), []

    class Loader(SourceFileLoader):
        def get_code(self, fullname):
            if Path(self.path).resolve() != Path(changed):
                return super().get_code(fullname)
            loaded.append(fullname)
            return compile(text, self.path, "exec", dont_inherit=True)

    def find_sources_only(folder: str) -> FileFinder:
        """A compiled module would hide the bug in its source."""
        if not any(Path(folder).resolve().is_relative_to(ROOT / name) for name in PACKAGES):
            raise ImportError(folder)
        return FileFinder(folder, (Loader, [".py"]))

    sys.path_hooks.insert(0, find_sources_only)
    sys.argv = sys.argv[2:]
    try:
        runpy.run_module(module, run_name="__main__", alter_sys=True)
    except SystemExit:
        if not loaded:
            raise RuntimeError(f"{module} never loaded {changed}") from None
        raise


if __name__ == "__main__":
    main()
