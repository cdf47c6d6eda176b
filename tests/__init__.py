"""The tests. Importing this package compiles the C modules whose sources have changed.

So pytest, the simulator, the fuzzer and the torture test never run an outdated module.
"""

import importlib
import os
from pathlib import Path

# The copies that run in a guest or with a planted bug have no `deploy`, and bring their modules.
_has_script = (Path(__file__).parents[1] / "deploy/setup/c_modules.py").exists()
# Another Debian release's Python is only a client here, and has no headers (inside_release.py).
if _has_script and "REPL_TEST_EXPORT" not in os.environ:
    # Not an import statement: mypy knows that file by another module name.
    importlib.import_module("deploy.setup.c_modules").main()
