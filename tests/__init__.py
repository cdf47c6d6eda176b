"""The tests. Importing this package compiles the C modules whose sources have changed.

So pytest, the simulator, the fuzzer and the torture test never run an outdated module.
"""

import importlib
from pathlib import Path

# The copies that run in a guest or with a planted bug have no `deploy`, and bring their modules.
if (Path(__file__).parents[1] / "deploy/setup/c_modules.py").exists():
    # Not an import statement: mypy knows that file by another module name.
    importlib.import_module("deploy.setup.c_modules").main()
