"""One factor for the tests' deadlines and their daemons' timeouts: `REPL_TEST_PATIENCE=3`."""

import os

PATIENCE = float(os.environ.get("REPL_TEST_PATIENCE") or 1)
