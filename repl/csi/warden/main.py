"""The entry point of `repl-warden`."""

from __future__ import annotations

import argparse
import logging
import os
import signal
import sys
from collections.abc import Sequence

import repl
from repl.config.constants import CONTROL_DEFAULT
from repl.messages.errors import ReplError


def main(argv: Sequence[str] | None = None) -> int:
    """Run the warden. Return its exit status if it cannot start."""
    parser = argparse.ArgumentParser(
        prog="repl-warden",
        description="In Kubernetes: move the pods of a dead node, and let a drain wait.",
        allow_abbrev=False,
    )
    parser.add_argument(
        "--socket",
        metavar="PATH",
        default=os.environ.get("REPL_SOCKET") or CONTROL_DEFAULT,
        help="the control socket of this node's repld (default: %(default)s)",
    )
    parser.add_argument("--version", action="version", version=f"repl-warden {repl.__version__}")
    found = parser.parse_args(argv)
    logging.basicConfig(level=logging.INFO, format="%(asctime)s [%(levelname)s] %(message)s")
    try:
        from repl.csi.warden.rounds import run

        run(found.socket)
    except ModuleNotFoundError as error:
        why, advice = f"it needs the package {error.name}", "pip install 'repl-nbd[csi]'"
        failure = ReplError("The warden cannot start.", why, advice, code="TOOL_MISSING")
    except ReplError as error:
        failure = error
    print(failure.lines(), file=sys.stderr)
    return failure.exit_status


def entry() -> None:
    """Run as the console script."""
    # A container's first process gets only the signals that it handles. It may end at any step.
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: os._exit(0))
    sys.exit(main())
